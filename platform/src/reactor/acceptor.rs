//! A listening socket that the ring never references.
//!
//! An operation in flight keeps its file open. After a process is killed, kernel workers release
//! those files in the background, through one queue for the whole machine, and any slow close in
//! that queue delays the rest. A ring that accepted directly would keep the address in use for that
//! long. Here the ring polls an epoll instance, which holds no reference to the socket, so the
//! socket closes when the process exits.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use rustix::event::epoll;
use rustix::net::{SocketFlags, accept_with};

use super::entry::Op;

/// See the module.
pub(super) struct Acceptor {
    socket: OwnedFd,
    epoll: OwnedFd,
}

impl Acceptor {
    /// Takes a socket that already listens.
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&socket, true)?;
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let data = epoll::EventData::new_u64(0);
        epoll::add(&epoll, &socket, data, epoll::EventFlags::IN)?;
        Ok(Self { socket, epoll })
    }

    /// An operation that completes when a connection waits. It names a descriptor of `self`.
    pub fn wait_entry(&self) -> Op {
        Op::Readable(self.epoll.as_raw_fd())
    }

    /// Takes a waiting connection; `WouldBlock` if there is none.
    pub fn accept(&self) -> io::Result<OwnedFd> {
        Ok(accept_with(&self.socket, SocketFlags::CLOEXEC)?)
    }
}
