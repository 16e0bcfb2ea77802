//! What completions of operations lead to.
//!
//! Invariant: each completion ends the use of its operation's memory by the kernel before anything else is
//! done with it.
#![expect(unsafe_code, reason = "received bytes")]

use std::io;

use super::connection::State;
use super::disks::Next;
use super::entry::Completion;
use super::{ACCEPT_PAUSE, ConnId, DiskIndex, Event, Kind, ListenerId, Reactor};
use crate::os::clock;

impl Reactor {
    pub(super) fn complete(&mut self, completion: Completion, events: &mut Vec<Event>) {
        let (kind, slot) = Kind::of(completion.user_data);
        match kind {
            Kind::Receive => self.received(slot, completion, events),
            Kind::Send => self.sent(slot, completion.outcome()),
            Kind::Connect => {
                let conn = ConnId {
                    slot,
                    generation: self.connections.generation(slot),
                };
                if let Some(connection) = self.connections.at(slot) {
                    connection.connect_in_flight = false;
                }
                if self.connected(conn) {
                    events.push(Event::Connected { conn });
                }
            }
            Kind::Accept => self.accepted(slot, completion.outcome(), events),
            Kind::Wake => {
                self.wake_in_flight = false;
                events.extend(self.waker.heard().then_some(Event::Woken));
            }
            Kind::Disk => {
                let Some(operation) = self.operations.at(slot) else {
                    return;
                };
                let disk = operation.disk;
                match operation.complete(completion.outcome(), &mut self.disks[disk]) {
                    Next::Continue => self.submit_disk(slot),
                    Next::Finished(completion) => {
                        self.operations.remove(slot);
                        self.limit_unwritten(disk);
                        events.push(Event::Disk {
                            disk: DiskIndex(disk),
                            completion,
                        });
                    }
                }
            }
            Kind::Unattended => {}
        }
    }

    fn received(&mut self, slot: u32, completion: Completion, events: &mut Vec<Event>) {
        let conn = ConnId {
            slot,
            generation: self.connections.generation(slot),
        };
        let Some(connection) = self.connections.at(slot) else {
            return;
        };
        let outcome = completion.outcome();
        let count = *outcome.as_ref().unwrap_or(&0);
        self.ring.count_traffic(count);
        // SAFETY: this is the completion of the receive that `prepare` was called for.
        unsafe { connection.input.complete(count) };
        let is_open = matches!(connection.state, State::Open | State::Lingering);
        if connection.tls.is_some() && count > 0 && is_open {
            return self.received_records(conn, events);
        }
        match (connection.state, outcome) {
            (State::Dead { .. }, _) => self.dead.push(slot),
            (State::Open | State::Lingering, Err(error)) if is_transient(&error) => {
                self.mark(slot);
            }
            (State::Lingering, Ok(1..)) => {
                connection.input.received.clear();
                self.mark(slot);
            }
            (State::Lingering, Ok(0)) if !connection.finished => connection.ended = true,
            (State::Lingering, _) => self.close(conn),
            (State::Releasing, Ok(1..)) => events.extend(self.released(slot)),
            (State::Releasing, Err(error)) if is_cancelled(&error) => {
                events.extend(self.released(slot));
            }
            (State::Open, Ok(0)) if connection.paused => connection.ended = true,
            (_, Ok(0)) => {
                let error = connection.end_of_stream();
                self.fail(slot, error);
            }
            (_, Err(error)) => self.fail(slot, Some(error)),
            (_, Ok(_)) => {
                if !connection.paused {
                    events.push(Event::Received { conn });
                }
                self.mark(slot);
            }
        }
    }

    /// A send ended, by the ring or a direct one. Its events go behind those that are ready: the connection may be a new one.
    pub(super) fn sent(&mut self, slot: u32, outcome: io::Result<usize>) {
        let conn = ConnId {
            slot,
            generation: self.connections.generation(slot),
        };
        let Some(connection) = self.connections.at(slot) else {
            return;
        };
        let outcome = connection.send_error.take().map_or(outcome, Err);
        let count = *outcome.as_ref().unwrap_or(&0);
        self.ring.count_traffic(count);
        connection.sent(count);
        match (connection.state, outcome) {
            (State::Dead { .. }, _) => {
                connection.output.discard();
                self.dead.push(slot);
            }
            (_, Err(error)) if is_transient(&error) => self.mark(slot),
            (State::Lingering, Err(_)) => self.close(conn),
            (_, Err(error)) => self.fail(slot, Some(error)),
            (state, Ok(_)) => {
                if connection.queued() > 0 {
                    self.mark(slot);
                } else if state == State::Lingering {
                    self.finish_lingering(conn);
                } else if state == State::Releasing {
                    let released = self.released(slot);
                    self.ready.extend(released);
                } else if std::mem::take(&mut connection.sent_wanted) {
                    self.ready.push(Event::Sent { conn });
                }
            }
        }
    }

    /// A connection attempt ended; true if it is open now (else a `Closed` is made ready).
    pub(super) fn connected(&mut self, conn: ConnId) -> bool {
        let timeout = self.config.tcp_user_timeout;
        let Some(connection) = self.connections.at(conn.slot) else {
            return false;
        };
        if !connection.is_alive() {
            self.dead.push(conn.slot);
            return false;
        }
        match connection.connect_outcome(timeout) {
            Ok(()) => {
                connection.state = State::Open;
                self.mark(conn.slot);
                true
            }
            Err(error) => {
                self.fail(conn.slot, Some(error));
                false
            }
        }
    }

    fn accepted(&mut self, slot: u32, outcome: io::Result<usize>, events: &mut Vec<Event>) {
        self.listeners_dirty = true;
        let id = ListenerId {
            slot,
            generation: self.listeners.generation(slot),
        };
        let Some(listener) = self.listeners.at(slot) else {
            return;
        };
        listener.accept_in_flight = false;
        if listener.closed {
            self.listeners.remove(slot);
            return;
        }
        let user_timeout = listener.user_timeout;
        match outcome.and_then(|_| listener.acceptor.accept()) {
            Ok(socket) => match self.adopt_for(socket, user_timeout) {
                Ok(conn) => events.push(Event::Accepted { listener: id, conn }),
                Err(error) => {
                    tracing::debug!(%error, "connection closed before it was accepted")
                }
            },
            Err(error)
                if is_transient(&error) || error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection; retrying");
                listener.paused_until = Some(clock::now().after(ACCEPT_PAUSE));
                self.listeners_paused = true;
            }
        }
    }
}

fn is_cancelled(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ECANCELED) || is_transient(error)
}

pub(super) fn is_transient(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINTR | libc::EAGAIN))
}
