//! Chooses the writes that the client makes durable unasked, so that the flush after them needs no
//! round trip (docs/internals/commits.md, Q11 and Q12).
//!
//! Invariant: a wrong choice only makes a write durable sooner.

use std::time::Duration;

use ashlar_platform::clock::Time;

use crate::engine::common::Context;
use crate::engine::replicas::{ReplicaSet, SMALL_WRITE_BYTES};

/// The most writes of a commit that is predicted.
const COMMIT_WRITES_MAX: u32 = 4;
/// Consecutive commits of equal length that establish the pattern.
const COMMITS_MIN: u8 = 8;
/// The most writes after a flush that are written through.
const THROUGH_WRITES_MAX: u32 = 8;
/// Time between two measurements of the round trip.
const PING_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Forecast {
    Volatile,
    /// Durable, like all writes since the last flush.
    WriteThrough,
    /// The last write of a commit. It is sent as durable, beside a flush of the others.
    EndsCommit,
}

#[derive(Default, Debug)]
pub(super) struct CommitPattern {
    writes_since_flush: u32,
    /// The writes of the last commit, and how many in a row had as many.
    writes: u32,
    commits: u8,
    /// The writes that may still be written through.
    through_writes: u32,
    next_ping: Time,
}

impl CommitPattern {
    /// Counts a client write. `is_alone`: no other is in flight.
    #[inline]
    pub fn on_write(&mut self, bytes: usize, is_alone: bool) -> Forecast {
        self.writes_since_flush = self.writes_since_flush.saturating_add(1);
        if self.through_writes > 0 && bytes < SMALL_WRITE_BYTES {
            self.through_writes -= 1;
            return Forecast::WriteThrough;
        }
        self.through_writes = 0;
        if is_alone && self.commits >= COMMITS_MIN && self.writes_since_flush == self.writes {
            Forecast::EndsCommit
        } else {
            Forecast::Volatile
        }
    }

    /// Whether the predicted commit has more than one write.
    pub fn has_earlier_writes(&self) -> bool {
        self.writes > 1
    }

    pub fn on_flush(&mut self, cx: &mut Context, replicas: &mut ReplicaSet) {
        let writes = std::mem::take(&mut self.writes_since_flush);
        self.commits = match writes {
            1..=COMMIT_WRITES_MAX if writes == self.writes => (self.commits + 1).min(COMMITS_MIN),
            1..=COMMIT_WRITES_MAX => 1,
            _ => 0,
        };
        self.writes = writes;
        self.through_writes = match replicas.are_disks_faster_than_network() {
            true => THROUGH_WRITES_MAX,
            false => 0,
        };
        if cx.now() >= self.next_ping {
            self.next_ping = cx.now().after(PING_INTERVAL);
            for peer in replicas.in_sync().iter() {
                replicas.ping(cx, peer);
            }
        }
    }
}
