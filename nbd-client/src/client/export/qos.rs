//! QoS limits applied to NBD and ublk requests.
//!
//! Invariants:
//! - A volume without limits has no limiter.
//! - A throttled request counts as in flight. It is delayed, never rejected.
//! - Flushes, block status and in-process requests are never throttled.
//! - Limits are lifted during a close or handover, so that queued requests drain.
//! - Each client of a multi-attach volume enforces its share of the limits.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::reactor::ConnId;
use ashlar_proto::limits::Limits;
use ashlar_proto::wire::{Payload, payload_len};

use super::Export;
use super::connection::{Splitting, Work};
use super::requests::Origin;
use super::throttle::{Cost, Direction, Passed, Throttle};
use crate::client::stats::Histogram;
use crate::engine::ClientOp;

/// Bytes of a write that waits which pass at once. In one piece a large one would hold up the neighbours on its way and at the disks, however
/// seldom its volume may write.
const PART_MAX: usize = 128 * 1024;

/// What waits.
#[derive(Debug)]
pub(super) struct Held {
    origin: Origin,
    slot: u32,
    work: Work,
}

/// The limits of a volume that has some.
pub(super) struct Limiter {
    limits: Limits,
    throttle: Throttle<Held>,
    /// Zeroes that have waited long enough and go on in parts, as the engine accepts them. Not on their connection: another request may be in
    /// parts there by now.
    passing: Option<(Origin, Splitting)>,
    /// How long reads and writes have waited.
    waited: [Histogram; 2],
}

impl Work {
    /// What it costs; `first`: it begins a request. `None`: it is not limited.
    fn cost(&self, first: bool) -> Option<(Direction, Cost)> {
        let (direction, bytes) = match self {
            Self::Part { op, .. } => match op {
                ClientOp::Read { length, .. } => (Direction::Read, u64::from(*length)),
                ClientOp::Write { data, .. } => (Direction::Write, payload_len(data) as u64),
                ClientOp::Trim { .. } | ClientOp::WriteZeroes { .. } => (Direction::Write, 0),
                ClientOp::Flush | ClientOp::Persist | ClientOp::BlockStatus { .. } => return None,
            },
            Self::Split(Splitting::Read { next, end, .. }) => (Direction::Read, end - next),
            // Zeroes that stay allocated are written as data.
            Self::Split(Splitting::Zeroes { next, end, .. }) => (Direction::Write, end - next),
        };
        let data = matches!(self, Self::Part { .. }) && direction == Direction::Write;
        let cost = Cost {
            operations: u64::from(first),
            bytes,
            // Zeroes that are written as data are made when it is their turn.
            memory: if data { bytes } else { 0 },
        };
        Some((direction, cost))
    }
}

impl Work {
    /// Takes the beginning off a long write.
    fn take_part(&mut self) -> Option<Self> {
        let Self::Part {
            op:
                ClientOp::Write {
                    offset,
                    data,
                    // One sync for all of it.
                    fua: false,
                },
            ..
        } = self
        else {
            return None;
        };
        let [data] = &mut data[..] else { return None };
        let length = PART_MAX - (*offset % PART_MAX as u64) as usize;
        if data.len() <= length {
            return None;
        }
        let op = ClientOp::Write {
            offset: *offset,
            data: Payload::from_iter([data.split_to(length)]),
            fua: false,
        };
        *offset += length as u64;
        Some(Self::Part { op, last: false })
    }
}

impl Limiter {
    fn new(now: Time, limits: Limits) -> Self {
        Self {
            limits,
            throttle: Throttle::new(now, &limits),
            passing: None,
            waited: Default::default(),
        }
    }

    fn set(&mut self, now: Time, limits: Limits) {
        if self.limits != limits {
            self.limits = limits;
            self.throttle.set(now, &limits);
        }
    }

    /// Gives the work back if it may go on; `first`: it begins a request.
    pub fn admit(
        &mut self,
        now: Time,
        (origin, slot): (Origin, u32),
        first: bool,
        work: Work,
    ) -> Option<Work> {
        let Some((direction, cost)) = work.cost(first) else {
            return Some(work);
        };
        if self.throttle.passes(now, direction, cost) {
            self.record(direction, Duration::ZERO);
            return Some(work);
        }
        let (mut rest, mut first) = (Some(work), first);
        while let Some(mut work) = rest.take() {
            if let Some(part) = work.take_part() {
                rest = Some(std::mem::replace(&mut work, part));
            }
            if let Some((direction, cost)) = work.cost(first) {
                self.throttle
                    .hold(now, direction, cost, Held { origin, slot, work });
            }
            first = false;
        }
        None
    }

    fn release(&mut self, now: Time) -> Option<Held> {
        let Passed {
            item,
            direction,
            waited,
        } = self.throttle.release(now)?;
        self.record(direction, waited);
        Some(item)
    }

    /// The next part of what goes on in parts: slot, operation, whether it is the last.
    fn next_part(&mut self) -> Option<(u32, ClientOp, bool)> {
        let (_, splitting) = self.passing.as_mut()?;
        let (slot, part) = (splitting.slot(), splitting.next_part());
        if part.as_ref().is_none_or(|(_, last)| *last) {
            self.passing = None;
        }
        part.map(|(op, last)| (slot, op, last))
    }

    fn record(&mut self, direction: Direction, waited: Duration) {
        let [read, write] = &mut self.waited;
        match direction {
            Direction::Read => read.record(waited),
            Direction::Write => write.record(waited),
        }
    }

    /// Whether so much waits that no more requests are to be taken in.
    pub fn is_full(&self) -> bool {
        self.throttle.is_full()
    }
}

impl Export {
    /// Returns the work unless a limit delays it. `first`: it begins a request.
    pub(super) fn throttle(
        &mut self,
        now: Time,
        request: (Origin, u32),
        first: bool,
        work: Work,
    ) -> Option<Work> {
        match &mut self.limiter {
            Some(limiter) => limiter.admit(now, request, first, work),
            None => Some(work),
        }
    }

    /// Goes by the limits that metadata last told.
    pub(super) fn follow_limits(&mut self, now: Time) {
        let told = self.view.as_ref().filter(|_| !self.is_ending());
        let limits = told.map(|v| v.limits.among(self.limited_together));
        let limits = limits.unwrap_or_default();
        match &mut self.limiter {
            Some(limiter) => limiter.set(now, limits),
            None if limits.is_none() => {}
            None => {
                let limiter = Limiter::new(now, limits);
                self.limiter = Some(Box::new(limiter));
            }
        }
    }

    /// So many clients have the limits together from now on. Whether this one's users ask for something, or did since it was last told so.
    pub fn divide_limits(&mut self, now: Time, among: u32) -> bool {
        self.limited_together = among;
        self.follow_limits(now);
        let limiter = self.limiter.as_ref();
        let waits = limiter.is_some_and(|l| !l.throttle.is_empty());
        std::mem::take(&mut self.asked_for) || waits
    }

    /// Gives the engine what has waited long enough, as far as it accepts it.
    pub(super) fn let_through(&mut self, now: Time) {
        while self.engine().accepting()
            && let Some(limiter) = &mut self.limiter
        {
            if let Some((slot, op, last)) = limiter.next_part() {
                self.submit(now, slot, last, op);
                continue;
            }
            let Some(Held { origin, slot, work }) = limiter.release(now) else {
                if limiter.limits.is_none() && limiter.throttle.is_empty() {
                    self.limiter = None;
                }
                return;
            };
            if let (Origin::Nbd(conn), Some((Direction::Read, _))) = (origin, work.cost(true)) {
                self.let_read(conn, slot, work);
                continue;
            }
            match work {
                Work::Part { op, last } => self.submit(now, slot, last, op),
                Work::Split(splitting) => limiter.passing = Some((origin, splitting)),
            }
        }
    }

    /// A read has waited long enough: it begins when its client has taken enough of what was read before.
    fn let_read(&mut self, conn: ConnId, slot: u32, work: Work) {
        let Some(peer) = self.peers.get_mut(&conn) else {
            return;
        };
        peer.let_go.push_back((slot, work));
        if !peer.stalled {
            peer.stalled = true;
            self.stalled.push_back(conn);
        }
    }

    /// When [`Self::let_through`] has something to do that no event announces.
    pub(super) fn limits_deadline(&self) -> Option<Time> {
        let limiter = self.limiter.as_ref()?;
        let deadline = limiter.throttle.deadline();
        deadline.filter(|_| self.engine().accepting())
    }

    /// How long reads and writes have waited because of limits, if there are any.
    pub fn limit_waits(&self) -> Option<[Histogram; 2]> {
        Some(self.limiter.as_ref()?.waited.clone())
    }

    /// Whether every request that is under way waits because of limits.
    pub fn only_limits_delay(&self) -> bool {
        let waiting = self.limiter.iter().flat_map(|l| l.throttle.waiting());
        // Of one request many parts may wait.
        let slots: BTreeSet<u32> = waiting.map(|held| held.slot).collect();
        !slots.is_empty() && slots.len() >= self.requests.len()
    }

    /// A connection is gone: nobody waits for what waited.
    pub(super) fn forget_waiting(&mut self, origin: Origin) {
        if let Some(limiter) = &mut self.limiter {
            for held in limiter.throttle.take_out(|held| held.origin == origin) {
                self.requests.abandon(held.slot);
            }
            if let Some((_, rest)) = limiter.passing.take_if(|(of, _)| *of == origin) {
                self.requests.abandon(rest.slot());
            }
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::net::UnixStream;

    use ashlar_platform::reactor::{Reactor, ReactorConfig};

    use super::*;
    use crate::nbd::Command;

    #[test]
    fn a_long_write_passes_in_parts_once_it_has_to_wait() {
        let limits = Limits {
            write_bytes_per_second: 1 << 20,
            burst_seconds: 1,
            ..Limits::default()
        };
        let mut limiter = Limiter::new(Time(0), limits);
        let write = |fua| {
            let data = bytes::Bytes::from(vec![7; 1 << 20]);
            let (first, last, offset) = (true, true, 65536);
            let command = Command::Write {
                offset,
                data,
                fua,
                first,
                last,
            };
            Work::of(command, 0)
        };
        let mut reactor = Reactor::new(ReactorConfig::default()).unwrap();
        let (ours, _client) = UnixStream::pair().unwrap();
        let slot = (Origin::Nbd(reactor.adopt(ours.into()).unwrap()), 0);
        for _ in ["the burst", "one in advance"] {
            assert!(limiter.admit(Time(0), slot, true, write(false)).is_some());
        }
        for fua in [false, true] {
            assert!(limiter.admit(Time(0), slot, true, write(fua)).is_none());
        }
        let mut passed = Vec::new();
        for ms in 0..=2000 {
            while let Some(held) = limiter.release(Time(ms * 1_000_000)) {
                if let Work::Part {
                    op: ClientOp::Write { offset, data, .. },
                    last,
                } = held.work
                {
                    passed.push((ms, offset >> 10, payload_len(&data) >> 10, last));
                }
            }
        }
        let expected = [
            (1000, 64, 64, false),
            (1063, 128, 128, false),
            (1188, 256, 128, false),
            (1313, 384, 128, false),
            (1438, 512, 128, false),
            (1563, 640, 128, false),
            (1688, 768, 128, false),
            (1813, 896, 128, false),
            (1938, 1024, 64, true),
            (2000, 64, 1024, true),
        ];
        assert_eq!(passed, expected);
    }

    #[test]
    fn only_data_take_memory_while_they_wait() {
        let zeroes = Command::WriteZeroes {
            offset: 0,
            length: 1 << 30,
            fua: false,
            no_hole: true,
        };
        let read = Command::Read {
            offset: 0,
            length: 4096,
        };
        let memory = |command| {
            Work::of(command, 0)
                .cost(true)
                .map(|(_, c)| (c.bytes, c.memory))
        };
        assert_eq!(memory(zeroes), Some((1 << 30, 0)));
        assert_eq!(memory(read), Some((4096, 0)));
        let write = Command::Write {
            offset: 0,
            data: bytes::Bytes::from_static(&[7; 512]),
            fua: false,
            first: true,
            last: true,
        };
        assert_eq!(memory(write), Some((512, 512)));
    }
}
