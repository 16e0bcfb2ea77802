//! A connection: its socket, its state, the operations in flight for it.
//!
//! State transitions:
//!
//! | from | event | to |
//! |---|---|---|
//! | Connecting | connected | Open |
//! | Connecting, Open | failure, end of stream | Dead (Closed is reported) |
//! | Connecting, Open | `close` | Dead (nothing is reported) |
//! | Open | `close_after_send` | Lingering |
//! | Lingering | end of stream and everything sent, failure, deadline, `close` | Dead (nothing is reported) |
//! | Open | `release` | Releasing |
//! | Releasing | everything sent, no operation in flight | Dead (Released is reported) |
//! | Releasing | failure, end of stream | Dead (Closed is reported) |
//!
//! Under TLS (`tls`) `input` receives records and `output` holds what was queued before; the consumer's bytes are in
//! `tls`. Without it neither costs more than looking whether it is there.
//!
//! Invariant: a connection leaves the reactor's table only when Dead, its Closed delivered or not wanted,
//! and no operation in flight, so the buffers and the socket outlive every operation on them.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::time::Duration;

use rustix::net::Shutdown;

use super::input::{Input, Retired};
use super::output::{Output, Send};
use super::socket;
use super::tls::{Tls, TlsError};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    Connecting,
    Open,
    /// Sends what is queued, then waits for the peer's end of stream.
    Lingering,
    /// Sends what is queued, then gives its socket back.
    Releasing,
    /// Waits for its operations to end.
    Dead {
        /// Closed by the consumer: nothing is reported any more.
        silent: bool,
    },
}

pub(super) struct Connection {
    /// None if there was not even one to connect with; the connection is Dead then.
    pub socket: Option<OwnedFd>,
    pub state: State,
    pub input: Input,
    pub output: Output,
    pub tls: Option<Box<Tls>>,
    pub connect_in_flight: bool,
    /// The consumer wants nothing more for now.
    pub paused: bool,
    /// The peer's end of stream came while paused, or while lingering with something left to send.
    pub ended: bool,
    /// The consumer wants to hear when everything is sent.
    pub sent_wanted: bool,
    /// What a direct send failed with; the completion that tells so is on its way.
    pub send_error: Option<io::Error>,
    /// On the list of connections to look at before the next wait.
    pub dirty: bool,
    /// Lingering: everything is sent and the peer has been told.
    pub finished: bool,
    /// `Closed` was delivered.
    pub reported: bool,
}

impl Connection {
    pub fn new(socket: Option<OwnedFd>, state: State, receive_buffer: usize) -> Self {
        Self {
            socket,
            state,
            input: Input::new(receive_buffer),
            output: Output::new(),
            tls: None,
            connect_in_flight: false,
            paused: false,
            ended: false,
            sent_wanted: false,
            send_error: None,
            dirty: false,
            finished: false,
            reported: false,
        }
    }

    /// The descriptor for an operation.
    pub fn descriptor(&self) -> RawFd {
        self.socket.as_ref().map_or(-1, AsRawFd::as_raw_fd)
    }

    /// The outcome of the connection attempt; the socket is ready for use if it is a success.
    pub fn connect_outcome(&self, user_timeout: Duration) -> io::Result<()> {
        let socket = self.socket.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        socket::connect_outcome(socket)?;
        socket::prepare(socket, user_timeout)
    }

    /// Shuts the socket down; false if it was not connected.
    pub fn shutdown(&self, how: Shutdown) -> bool {
        self.socket
            .as_ref()
            .is_some_and(|socket| rustix::net::shutdown(socket, how).is_ok())
    }

    /// Whether the kernel may still use this connection's memory or socket.
    pub fn in_flight(&self) -> bool {
        self.connect_in_flight || self.input.in_flight() || self.send_in_flight()
    }

    /// Whether the kernel is sending.
    pub fn send_in_flight(&self) -> bool {
        self.output.in_flight() || self.tls.as_ref().is_some_and(|tls| tls.in_flight())
    }

    /// What the consumer sees as received.
    pub fn plain_input(&mut self) -> &mut Input {
        match &mut self.tls {
            None => &mut self.input,
            Some(tls) => &mut tls.plain,
        }
    }

    /// Where the consumer's bytes are queued.
    pub fn plain_output(&mut self) -> &mut Output {
        match &mut self.tls {
            None => &mut self.output,
            Some(tls) => &mut tls.pending,
        }
    }

    /// Bytes queued and not yet taken by the kernel.
    pub fn queued(&self) -> usize {
        self.output.queued() + self.tls.as_ref().map_or(0, |tls| tls.queued())
    }

    /// What to send next, if anything is to be sent now. The pointers are valid until `sent`.
    pub fn next_send(&mut self, retired: &mut Retired) -> Result<Option<Send>, TlsError> {
        let sends = matches!(
            self.state,
            State::Open | State::Lingering | State::Releasing
        );
        if !sends || self.send_in_flight() {
            return Ok(None);
        }
        if self.output.is_ready() {
            return Ok(Some(self.output.prepare()));
        }
        match &mut self.tls {
            None => Ok(None),
            Some(tls) => tls.prepare(&mut self.input.received, retired),
        }
    }

    /// The send in flight ended; `count` bytes are sent.
    pub fn sent(&mut self, count: usize) {
        match &mut self.tls {
            Some(tls) if !self.output.in_flight() => tls.complete(count),
            _ => self.output.complete(count),
        }
    }

    /// What the end of the socket's stream means; `None` is an orderly end.
    pub fn end_of_stream(&self) -> Option<io::Error> {
        let tls = self.tls.as_ref()?;
        tls.end_of_stream().map(TlsError::into_io)
    }

    /// Whether the table may forget this connection.
    pub fn is_over(&self) -> bool {
        match self.state {
            State::Dead { silent } => (silent || self.reported) && !self.in_flight(),
            State::Connecting | State::Open | State::Lingering | State::Releasing => false,
        }
    }

    pub fn is_alive(&self) -> bool {
        !matches!(self.state, State::Dead { .. })
    }

    /// Whether a receive should be started.
    pub fn wants_input(&self) -> bool {
        match self.state {
            State::Open => {
                !self.paused
                    && !self.ended
                    && !self.input.in_flight()
                    && self.unused() < super::input::INPUT_MAX
            }
            State::Lingering => !self.ended && !self.input.in_flight(),
            State::Connecting | State::Releasing | State::Dead { .. } => false,
        }
    }

    /// Received bytes that the consumer has not used.
    fn unused(&self) -> usize {
        let input = self.tls.as_ref().map_or(&self.input, |tls| &tls.plain);
        input.received.len()
    }
}
