//! The ublk queue of an export. Its requests share admission, QoS limits and statistics with those
//! of NBD connections.
//!
//! Invariants:
//! - A completion goes only to the queue that delivered the request. A later queue reuses the tags.
//! - During a release or close no request starts, and the queue counts as a connection until the
//!   kernel has every completion. The kernel then reissues only requests that never started.

use std::collections::VecDeque;

use ashlar_platform::clock::Time;
use ashlar_platform::ublk::{self, Completion, Operation, Queue};

use super::Export;
use super::connection::Work;
use super::requests::{Kind, Origin};
use crate::client::messages::UblkEvent;
use crate::engine::{ClientError, ClientReply};
use crate::nbd::{Command, MAX_PART_LENGTH, ReplyStyle};

// A read is never split, so its reply arrives in one piece.
const _: () = assert!(ublk::REQUEST_BYTES_MAX <= MAX_PART_LENGTH);

pub(super) struct UblkQueue {
    queue: Queue,
    origin: Origin,
    /// Received and not started. The queue bounds their number and their data.
    waiting: VecDeque<ublk::Request>,
    in_flight: u32,
    completions: Vec<Completion>,
}

impl Export {
    pub fn on_ublk(&mut self, event: UblkEvent) {
        match event {
            UblkEvent::Adopt(queue) => self.adopt_ublk(queue),
            UblkEvent::Ready => self.receive_ublk(),
            UblkEvent::Drop => self.drop_ublk(),
        }
    }

    /// Serves a queue. If the export is closing, the queue is dropped and its device waits.
    fn adopt_ublk(&mut self, queue: Queue) {
        if !self.may_adopt() {
            return;
        }
        self.drop_ublk();
        self.ublk_generation += 1;
        self.ublk = Some(UblkQueue {
            queue,
            origin: Origin::Ublk(self.ublk_generation),
            waiting: VecDeque::new(),
            in_flight: 0,
            completions: Vec::new(),
        });
        self.receive_ublk();
    }

    /// Collects the queue's new requests, or notices its end.
    fn receive_ublk(&mut self) {
        if let Some(ublk) = &mut self.ublk
            && !ublk.queue.receive(&mut ublk.waiting)
        {
            self.drop_ublk();
        }
    }

    /// Drops the queue without completing its requests.
    pub(super) fn drop_ublk(&mut self) {
        if let Some(ublk) = self.ublk.take() {
            self.forget_waiting(ublk.origin);
            self.finish_release();
        }
    }

    /// Starts as many requests as backpressure allows.
    pub(super) fn pump_ublk(&mut self, now: Time) {
        while !self.is_ending()
            && let Some(ublk) = &mut self.ublk
            && self.memory.accepts(self.engine.as_ref())
            && let Some(request) = ublk.waiting.pop_front()
        {
            ublk.in_flight += 1;
            self.asked_for = true;
            let (origin, cookie) = (ublk.origin, u64::from(request.tag));
            let command = command(request);
            let (style, kind) = (ReplyStyle::Simple, Kind::of(&command));
            let slot = self.requests.begin(now, origin, cookie, style, kind);
            match self.throttle(now, (origin, slot), true, Work::of(command, slot)) {
                Some(Work::Part { op, last }) => self.submit(now, slot, last, op),
                // Allocated zeroes, in at most two parts.
                Some(Work::Split(mut parts)) => {
                    while let Some((op, last)) = parts.next_part() {
                        self.submit(now, slot, last, op);
                    }
                }
                None => {}
            }
        }
    }

    pub(super) fn reply_ublk(
        &mut self,
        now: Time,
        origin: Origin,
        tag: u64,
        result: Result<ClientReply, ClientError>,
    ) {
        let Some(completion) = self.requests.finish_ublk_part(now, tag, result) else {
            return;
        };
        match &mut self.ublk {
            Some(ublk) if ublk.origin == origin => {
                ublk.in_flight -= 1;
                ublk.completions.push(completion);
            }
            _ => self.finish_release(),
        }
    }

    /// Passes this loop iteration's completions to the queue, and stops a drained queue.
    pub(super) fn flush_ublk(&mut self) {
        let is_ending = self.is_ending();
        if let Some(ublk) = &mut self.ublk {
            ublk.queue.complete(&mut ublk.completions);
            if is_ending && ublk.in_flight == 0 {
                ublk.queue.stop();
            }
        }
    }
}

fn command(request: ublk::Request) -> Command {
    let (offset, length, fua) = (request.offset, request.length, request.fua);
    match request.operation {
        Operation::Read => Command::Read { offset, length },
        Operation::Write(data) => Command::Write {
            offset,
            data,
            fua,
            first: true,
            last: true,
        },
        Operation::Flush => Command::Flush,
        Operation::Discard => Command::Trim {
            offset,
            length,
            fua,
        },
        Operation::WriteZeroes { no_unmap } => Command::WriteZeroes {
            offset,
            length,
            fua,
            no_hole: no_unmap,
        },
    }
}
