//! The bound on what heavy flows write between two syncs, which a commit then waits for, and
//! on some devices also a read.
//!
//! Invariant: writes that the bound holds back lead to a sync. It is delayed only briefly after
//! another one, because a commit that is about to arrive would otherwise wait for two.

use std::time::Duration;

use ashlar_platform::clock::Time;

use super::goal::Goal;
use super::limit::{Limit, Sample};

const FLOOR: u64 = 128 << 10;
/// The longest wait for a commit to start the sync.
const ANTICIPATION_MAX: Duration = Duration::from_millis(2);

/// See the module.
pub(super) struct Unsynced {
    limit: Limit,
    /// Bytes of the writes in flight.
    writing: u64,
    /// Bytes written since the last sync began.
    written: u64,
    /// When the running sync began, and the bytes that it covers.
    running: Option<(Time, u64)>,
    next_sync: Time,
}

impl Unsynced {
    pub fn new() -> Self {
        Self {
            limit: Limit::new(FLOOR, 1),
            writing: 0,
            written: 0,
            running: None,
            next_sync: Time(0),
        }
    }

    /// Whether a write may start, if the bound is `least` or more.
    pub fn admits(&self, least: u64) -> bool {
        (self.limit).admits_at_least(self.writing + self.written, least)
    }

    /// What a sync takes if it covers few heavy writes.
    pub fn baseline(&self) -> Option<Duration> {
        self.limit.baseline(0)
    }

    /// Whether completed writes of heavy flows have yet to be synced.
    pub fn is_pending(&self) -> bool {
        self.written > 0 || self.running.is_some_and(|(_, bytes)| bytes > 0)
    }

    /// When to start a sync, if one is needed and would help.
    pub fn sync_at(&self) -> Option<Time> {
        (self.written > 0 && self.running.is_none()).then_some(self.next_sync)
    }

    pub fn on_reached(&mut self) {
        self.limit.on_reached();
    }

    pub fn on_write_started(&mut self, bytes: u64) {
        self.writing += bytes;
    }

    pub fn on_write_ended(&mut self, bytes: u64) {
        self.writing -= bytes;
        self.written += bytes;
    }

    /// The store was asked for a sync. If it starts none, this is repeated after a pause.
    pub fn on_sync_requested(&mut self, now: Time) {
        self.next_sync = now.after(ANTICIPATION_MAX);
    }

    pub fn on_sync_started(&mut self, now: Time) {
        self.running = Some((now, std::mem::take(&mut self.written)));
    }

    pub fn on_sync_ended(&mut self, now: Time, goal: Goal) {
        let Some((began, bytes)) = self.running.take() else {
            return;
        };
        let latency = now.since(began);
        self.next_sync = match goal.is_commits() {
            true => now.after(latency.min(ANTICIPATION_MAX)),
            false => now,
        };
        if let Some(tolerance) = goal.sync_tolerance() {
            let sample = Sample {
                kind: 0,
                // The floor is reached by a write that begins below it.
                load: bytes.saturating_sub(FLOOR / 2),
                concurrency: 1,
                latency,
            };
            self.limit.sample(sample, tolerance);
        }
    }
}
