//! Memory budgets of a worker: in-flight requests, writes retained until a flush (R5), and unsent
//! replies.
//!
//! The target for a process with one worker is 64 MiB plus 16 MiB per busy volume. A fast stream
//! needs twice the latter, so use beyond [`OWN_BYTES`] draws on [`COMMON_BYTES`]. One volume cannot
//! exhaust that pool, and with many busy volumes the disks are the bottleneck. The remainder covers
//! unused space in receive buffers. Machines with much memory multiply both budgets.
//!
//! Replies have a separate per-client budget of the same form, because a client can leave them
//! unread indefinitely.
//!
//! Invariants:
//! - A volume or client within its own budget never waits for another.
//! - That budget exceeds what an engine retains before it starts a flush, so a blocked volume
//!   resumes when its own requests or flush complete.

use std::cell::Cell;
use std::rc::Rc;

use crate::client::engine_trait::VolumeEngine;

/// Bytes of each volume.
const OWN_BYTES: u64 = 12 * 1024 * 1024;
/// Bytes for whoever needs more.
const COMMON_BYTES: u64 = 24 * 1024 * 1024;

/// Bytes of replies that each client may have waiting, or on their way to it.
pub(super) const OWN_REPLY_BYTES: u64 = 1024 * 1024;
/// The same with those for whoever needs more, as long as there are any.
pub(super) const REPLY_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Those, of all clients.
const COMMON_REPLY_BYTES: u64 = 24 * 1024 * 1024;

/// A volume's part.
#[derive(Debug)]
pub(in crate::client) struct Memory {
    /// Multiplies the budgets for writes.
    factor: u64,
    kept: Part,
    replies: Part,
}

impl Default for Memory {
    fn default() -> Self {
        Self::new(1)
    }
}

/// What a volume has of something that all of them have in common.
#[derive(Default, Debug)]
struct Part {
    /// What all have beyond their own bytes, as of the last turn.
    common: Rc<Cell<u64>>,
    /// This one's part of it.
    beyond: u64,
}

impl Part {
    fn of_another(&self) -> Self {
        Self {
            common: self.common.clone(),
            beyond: 0,
        }
    }

    fn set(&mut self, beyond: u64) {
        self.common.set(self.common.get() - self.beyond + beyond);
        self.beyond = beyond;
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.set(0);
    }
}

fn kept_bytes(engine: &dyn VolumeEngine) -> u64 {
    let stats = engine.stats();
    stats.in_flight_bytes + stats.retained_bytes
}

impl Memory {
    /// Budgets for engines that retain `factor` times the default.
    pub fn new(factor: u64) -> Self {
        Self {
            factor,
            kept: Part::default(),
            replies: Part::default(),
        }
    }

    /// The part of another volume.
    pub fn of_another(&self) -> Self {
        Self {
            factor: self.factor,
            kept: self.kept.of_another(),
            replies: self.replies.of_another(),
        }
    }

    /// Whether a volume may take another request.
    pub fn accepts(&self, engine: &dyn VolumeEngine) -> bool {
        let is_common_left = self.kept.common.get() < self.factor * COMMON_BYTES;
        engine.accepting() && (is_common_left || kept_bytes(engine) < self.factor * OWN_BYTES)
    }

    /// Whether more may be read for a client that is owed so many bytes of replies.
    pub fn has_room_for_replies(&self, owed: u64) -> bool {
        let is_common_left = self.replies.common.get() < COMMON_REPLY_BYTES;
        owed < OWN_REPLY_BYTES || (is_common_left && owed < REPLY_BYTES_MAX)
    }

    /// Counts what a volume keeps now, and what each of its clients is owed.
    pub fn count(&mut self, engine: &dyn VolumeEngine, owed: impl Iterator<Item = u64>) {
        self.kept
            .set(kept_bytes(engine).saturating_sub(self.factor * OWN_BYTES));
        let beyond = owed.map(|owed| owed.saturating_sub(OWN_REPLY_BYTES));
        self.replies.set(beyond.sum());
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use ashlar_platform::clock::Time;

    use super::*;
    use crate::engine::{SessionCommand, SessionConfig, SessionEvent, SessionStats};

    const MIB: u64 = 1024 * 1024;

    /// Keeps so many bytes.
    struct Keeps(u64);

    impl VolumeEngine for Keeps {
        fn step(&mut self, _: Time, _: SessionEvent, _: &mut Vec<SessionCommand>) {}

        fn next_deadline(&self) -> Option<Time> {
            None
        }

        fn accepting(&self) -> bool {
            true
        }

        fn stats(&self) -> SessionStats {
            SessionStats {
                retained_bytes: self.0,
                ..SessionStats::default()
            }
        }
    }

    #[test]
    fn one_busy_volume_is_not_limited_and_many_have_their_own_bytes() {
        let config = SessionConfig::new(Default::default(), Default::default());
        assert!(config.retained_bytes_max / 2 < OWN_BYTES);
        let most = Keeps(config.in_flight_bytes_max + config.retained_bytes_max + MIB);
        let mut first = Memory::default();
        let mut second = first.of_another();
        first.count(&most, iter::empty());
        assert!(first.accepts(&most), "all that its engine takes");
        second.count(&most, iter::empty());
        assert!(!first.accepts(&most) && !second.accepts(&most));
        assert!(second.accepts(&Keeps(OWN_BYTES - 1)));
        drop(first);
        assert!(second.accepts(&most), "what is gone keeps nothing");
    }

    #[test]
    fn a_larger_write_buffer_can_fill_until_its_flush_starts() {
        let config = SessionConfig::new(Default::default(), Default::default());
        let mut greedy = Memory::new(4);
        greedy.count(&Keeps(1024 * MIB), iter::empty());
        assert!(
            greedy
                .of_another()
                .accepts(&Keeps(4 * config.retained_bytes_max / 2))
        );
        assert!(!greedy.of_another().accepts(&Keeps(4 * OWN_BYTES)));
    }

    #[test]
    fn clients_that_take_no_replies_leave_each_other_one_its_own_bytes() {
        let mut stuck = Memory::default();
        let mut other = stuck.of_another();
        assert!(other.has_room_for_replies(REPLY_BYTES_MAX - 1));
        assert!(!other.has_room_for_replies(REPLY_BYTES_MAX));
        stuck.count(&Keeps(0), iter::repeat_n(REPLY_BYTES_MAX, 4));
        assert!(other.has_room_for_replies(OWN_REPLY_BYTES - 1));
        assert!(!other.has_room_for_replies(OWN_REPLY_BYTES));
        assert!(
            other.accepts(&Keeps(OWN_BYTES)),
            "volumes do not wait for them"
        );
        other.count(&Keeps(0), iter::once(OWN_REPLY_BYTES));
        drop(stuck);
        assert!(other.has_room_for_replies(OWN_REPLY_BYTES));
    }
}
