//! State of one NBD connection, and the translation of its commands into engine operations.

use std::collections::VecDeque;

use ashlar_platform::clock::Time;
use ashlar_proto::wire::Payload;
use bytes::Bytes;

use super::requests::part_end;
use crate::engine::ClientOp;
use crate::nbd::{self, Command, MAX_PART_LENGTH, ZEROES};

/// A request, or a part of a write, as the engine gets it.
#[derive(Debug)]
pub(super) enum Work {
    /// As it is; `last`: no part of the request follows.
    Part { op: ClientOp, last: bool },
    /// In parts.
    Split(Splitting),
}

impl Work {
    /// What is asked by the request in this slot.
    pub fn of(command: Command, slot: u32) -> Self {
        let mut last = true;
        let op = match command {
            Command::Read { offset, length } if length <= MAX_PART_LENGTH => {
                ClientOp::Read { offset, length }
            }
            Command::Read { offset, length } => {
                return Self::Split(Splitting::Read {
                    slot,
                    next: offset,
                    end: offset + u64::from(length),
                });
            }
            Command::WriteZeroes {
                offset,
                length,
                fua,
                no_hole: true,
            } => {
                return Self::Split(Splitting::Zeroes {
                    slot,
                    next: offset,
                    end: offset + u64::from(length),
                    fua,
                });
            }
            Command::Write {
                offset,
                data,
                fua,
                last: is_last,
                ..
            } => {
                last = is_last;
                ClientOp::Write {
                    offset,
                    data: Payload::from_iter([data]),
                    fua,
                }
            }
            Command::Flush => ClientOp::Flush,
            Command::Trim {
                offset,
                length,
                fua,
            } => ClientOp::Trim {
                offset,
                length: u64::from(length),
                fua,
            },
            Command::WriteZeroes {
                offset,
                length,
                fua,
                no_hole: false,
            } => ClientOp::WriteZeroes {
                offset,
                length: u64::from(length),
                fua,
            },
            Command::BlockStatus { offset, length, .. } => ClientOp::BlockStatus {
                offset,
                length: u64::from(length),
            },
        };
        Self::Part { op, last }
    }
}

/// A request whose parts are given to the engine one by one, as it accepts them.
#[derive(Debug)]
pub(super) enum Splitting {
    Read {
        slot: u32,
        next: u64,
        end: u64,
    },
    Zeroes {
        slot: u32,
        next: u64,
        end: u64,
        fua: bool,
    },
}

impl Splitting {
    /// Slot of the request.
    pub fn slot(&self) -> u32 {
        match self {
            Self::Read { slot, .. } | Self::Zeroes { slot, .. } => *slot,
        }
    }

    /// The next part, and whether it is the last; `None` after that.
    pub fn next_part(&mut self) -> Option<(ClientOp, bool)> {
        match self {
            Self::Read { next, end, .. } if *next < *end => {
                let offset = *next;
                *next = part_end(offset, *end);
                let length = (*next - offset) as u32;
                Some((ClientOp::Read { offset, length }, next == end))
            }
            Self::Zeroes { next, end, fua, .. } if *next < *end => {
                let (offset, fua) = (*next, *fua);
                *next = part_end(offset, *end);
                let data = zeroes((*next - offset) as usize);
                Some((ClientOp::Write { offset, data, fua }, next == end))
            }
            Self::Read { .. } | Self::Zeroes { .. } => None,
        }
    }
}

/// One NBD client.
#[derive(Debug)]
pub(super) struct NbdConnection {
    pub protocol: nbd::Connection,
    pub in_flight: u32,
    /// Slot of a write whose later parts are still arriving.
    pub writing: Option<u32>,
    pub splitting: Option<Splitting>,
    /// Reads, with their slots, that have waited long enough for a limit.
    pub let_go: VecDeque<(u32, Work)>,
    /// Bytes of replies that are being made.
    pub making: u64,
    pub stalled: bool,
    /// It goes on in the next turn.
    pub postponed: bool,
    pub leaving: bool,
    pub dirty: bool,
    /// The reactor is giving its socket back.
    pub released: bool,
    /// When everything that had come in was last taken.
    pub kept_up: Time,
    /// Until then what comes in may be old, and it is looked whether the client has given the connection up.
    pub doubted_until: Time,
}

impl NbdConnection {
    /// A client that has just connected.
    pub fn new(now: Time, tls: nbd::TlsMode) -> Self {
        Self::with(nbd::Connection::new(tls), now)
    }

    /// A client past the handshake. How long its first requests have waited is not known.
    pub fn in_transmission(negotiated: nbd::Negotiated) -> Self {
        Self::with(nbd::Connection::transmission(negotiated), Time(0))
    }

    fn with(protocol: nbd::Connection, kept_up: Time) -> Self {
        Self {
            protocol,
            in_flight: 0,
            writing: None,
            splitting: None,
            let_go: VecDeque::new(),
            making: 0,
            stalled: false,
            postponed: false,
            leaving: false,
            dirty: true,
            released: false,
            kept_up,
            doubted_until: Time(0),
        }
    }

    /// Whether nothing of it is under way and nothing half received.
    pub fn at_rest(&self) -> bool {
        self.in_flight == 0 && self.splitting.is_none() && self.protocol.at_boundary()
    }

    /// Whether a request has begun and the rest of it is still to be taken in.
    pub fn is_amid_request(&self) -> bool {
        self.has_taken() || !self.protocol.at_boundary()
    }

    /// Whether there is something for the engine that nothing more has to come in for.
    pub fn has_taken(&self) -> bool {
        self.splitting.is_some() || !self.let_go.is_empty()
    }

    /// Bytes of replies that are being made, or that the client has not taken; so many of them are queued at the reactor.
    pub fn owed(&mut self, queued: usize) -> u64 {
        self.making + (self.protocol.output().len() + queued) as u64
    }

    /// The next part of the request that is being split: slot, operation, whether it is the last.
    pub fn next_part(&mut self) -> Option<(u32, ClientOp, bool)> {
        let splitting = self.splitting.as_mut()?;
        let slot = splitting.slot();
        let (op, last) = splitting.next_part()?;
        if last {
            self.splitting = None;
        }
        Some((slot, op, last))
    }
}

/// Zero bytes that take no memory.
pub(super) fn zeroes(length: usize) -> Payload {
    let mut left = length;
    let mut payload = Payload::new();
    while left > 0 {
        let part = left.min(ZEROES.len());
        payload.push(Bytes::from_static(&ZEROES[..part]));
        left -= part;
    }
    payload
}
