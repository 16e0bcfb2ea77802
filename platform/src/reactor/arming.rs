//! Starting what is due before a wait: receives, sends, accepts, the wake-up read.
//!
//! A small answer is sent by this thread itself, as far as the socket takes it at once. By the ring it would be complete as soon as it is
//! submitted, so that the call that is to wait for something new would return with nothing else. Where several peers get something the ring
//! sends, all in one call: whoever is woken by the first of several calls may take the processor before the others have theirs.
//!
//! Invariants:
//! - An operation is started only when the previous one of its kind on the same object is done.
//! - Sends come first: somebody waits for them.
//! - The consumer cannot tell who sent. Where a send by the ring would have told of an error, a completion tells of that of a direct one.
#![expect(
    unsafe_code,
    reason = "io_uring operations, and sends from the same memory"
)]

use std::os::fd::AsRawFd as _;

use super::completions::is_transient;
use super::entry::{Op, outcome_of};
use super::output::Send;
use super::{Kind, Reactor};

/// Longest queue that is sent directly, in bytes: 64 KiB of data fit, with their header. To copy a longer one takes longer than the call
/// that is spared, so it comes behind the disk commands and the small answers of the turn. And a socket seldom takes that much at once: the
/// ring goes on by itself when there is room.
const DIRECT_MAX: usize = 128 * 1024;

impl Reactor {
    /// Sends what is queued.
    pub(super) fn start_sends(&mut self) {
        let connections = &mut self.connections;
        let mut has_queue = |slot: u32| connections.at(slot).is_some_and(|c| c.queued() > 0);
        let is_only = !self.ring.is_offloading()
            && self.dirty.iter().filter(|slot| has_queue(**slot)).count() == 1;
        let mut index = 0;
        while let Some(&slot) = self.dirty.get(index) {
            self.start_send(slot, is_only);
            index += 1;
        }
    }

    /// Sends what is queued for a connection: if it is the only one, directly as much as the socket takes, and by the ring what is left then.
    fn start_send(&mut self, slot: u32, is_only: bool) {
        for is_first in [is_only, false] {
            let Some(connection) = self.connections.at(slot) else {
                return;
            };
            let is_direct = is_first && connection.queued() <= DIRECT_MAX;
            match connection.next_send(&mut self.retired) {
                Ok(None) => return,
                Ok(Some(send)) if is_direct => self.send_directly(slot, &send),
                Ok(Some(send)) => return self.send_by_ring(slot, &send),
                Err(error) => return self.fail(slot, Some(error.into_io())),
            }
        }
    }

    /// Sends as much as the socket takes at once.
    fn send_directly(&mut self, slot: u32, send: &Send) {
        let Some(connection) = self.connections.at(slot) else {
            return;
        };
        let (fd, flags) = (
            connection.descriptor(),
            libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT,
        );
        // SAFETY: the connection keeps the queue, the vectors and the socket, and nobody else uses them during the call.
        let result = unsafe {
            match *send {
                Send::Plain(start, length) => libc::send(fd, start.cast(), length as usize, flags),
                Send::Vectored(header) => libc::sendmsg(fd, header, flags),
            }
        };
        match outcome_of(result) {
            Err(error) if !is_transient(&error) => {
                connection.send_error = Some(error);
                let entry = Op::Nop;
                // SAFETY: the entry names no memory and no descriptor.
                unsafe { self.ring.push(entry.user_data(Kind::Send.user_data(slot))) };
            }
            outcome => self.sent(slot, Ok(outcome.unwrap_or(0))),
        }
    }

    fn send_by_ring(&mut self, slot: u32, send: &Send) {
        let Some(connection) = self.connections.at(slot) else {
            return;
        };
        let fd = connection.descriptor();
        let entry = match *send {
            Send::Plain(start, length) => Op::Send(fd, start, length),
            Send::Vectored(header) => Op::SendMessage(fd, header),
        };
        // SAFETY: the connection keeps the queue, the vectors and the socket until completion.
        unsafe {
            self.ring
                .push_socket(entry.user_data(Kind::Send.user_data(slot)))
        };
    }

    /// Starts the receives and accepts that are due.
    pub(super) fn arm(&mut self) {
        if !self.wake_in_flight {
            self.wake_in_flight = true;
            let counter = &raw mut *self.wake_count;
            let entry = Op::ReadCounter(self.waker.descriptor().as_raw_fd(), counter)
                .user_data(Kind::Wake.user_data(0));
            // SAFETY: counter and descriptor live in the reactor, which waits for this in its Drop.
            unsafe { self.ring.push(entry) };
        }
        if self.listeners_dirty {
            self.arm_listeners();
        }
        while let Some(slot) = self.dirty.pop() {
            let Some(connection) = self.connections.at(slot) else {
                continue;
            };
            connection.dirty = false;
            if connection.wants_input() {
                let fd = connection.descriptor();
                let (start, length) = connection.input.prepare(&mut self.retired);
                let entry = Op::Receive(fd, start, length);
                // SAFETY: the connection keeps the landing part, untouched, and the socket until
                // completion.
                unsafe {
                    self.ring
                        .push_socket(entry.user_data(Kind::Receive.user_data(slot)))
                };
            }
        }
    }

    fn arm_listeners(&mut self) {
        self.listeners_dirty = false;
        if self.connections.len() >= self.config.connections_max {
            return;
        }
        for (slot, listener) in self.listeners.iter_mut() {
            if listener.accept_in_flight || listener.closed || listener.paused_until.is_some() {
                continue;
            }
            listener.accept_in_flight = true;
            let entry = listener.acceptor.wait_entry();
            let entry = entry.user_data(Kind::Accept.user_data(slot));
            // SAFETY: no memory; the listener stays in its table while `accept_in_flight`.
            unsafe { self.ring.push(entry) };
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::Read as _;
    use std::os::unix::net::UnixStream;
    use std::thread;
    use std::time::Duration;

    use bytes::Bytes;
    use rustix::net::sockopt::set_socket_send_buffer_size;

    use super::*;
    use crate::reactor::Event;
    use crate::reactor::tests::{also_on_epoll, reactor};

    #[test]
    fn a_small_answer_leaves_before_the_ring_is_entered() {
        let mut reactor = reactor();
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let conn = reactor.adopt(ours.into()).unwrap();
        reactor.send(conn, Bytes::from_static(b"hello"));
        reactor.start_sends();
        assert_eq!(reactor.ring.in_flight(), 0);
        let mut received = [0; 5];
        theirs.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"hello");
    }

    #[test]
    fn what_the_socket_does_not_take_at_once_follows_by_the_ring() {
        const PART: usize = DIRECT_MAX / 8;
        let mut reactor = reactor();
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let socket = ours.try_clone().unwrap();
        let conn = reactor.adopt(ours.into()).unwrap();
        set_socket_send_buffer_size(&socket, PART).unwrap();
        let data: Bytes = (0..DIRECT_MAX).map(|at| (at / 7) as u8).collect();
        for at in (0..DIRECT_MAX).step_by(PART) {
            reactor.send(conn, data.slice(at..at + PART));
        }
        assert!(!reactor.is_sent(conn));
        reactor.start_sends();
        let rest = reactor.send_queued_bytes(conn);
        assert!((1..DIRECT_MAX).contains(&rest), "{rest} bytes are left");
        assert_eq!(reactor.ring.in_flight(), 1);
        let reader = thread::spawn(move || {
            let mut received = vec![0; DIRECT_MAX];
            theirs.read_exact(&mut received).unwrap();
            (received, theirs)
        });
        let (mut events, deadline) = (Vec::new(), reactor.now().after(Duration::from_secs(20)));
        reactor.wait(Some(deadline), &mut events).unwrap();
        assert!(matches!(events[..], [Event::Sent { .. }]), "{events:?}");
        assert!(reader.join().unwrap().0 == data);
    }

    also_on_epoll!(
        a_small_answer_leaves_before_the_ring_is_entered,
        what_the_socket_does_not_take_at_once_follows_by_the_ring,
    );
}
