//! What a round trip to a replica and a durable write on it take (docs/internals/commits.md, Q11).

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::PAGE_SIZE;

/// A smaller write has no whole page, so it goes to the WAL alone.
pub const SMALL_WRITE_BYTES: usize = PAGE_SIZE;
/// A flush stands in for a durable write if there was none for this long.
const DURABLE_WRITE_AGE_MAX: Duration = Duration::from_secs(1);
/// Weight of the moving average relative to a new sample.
const HISTORY_WEIGHT: u32 = 3;

#[derive(Clone, Copy, Default, Debug)]
pub struct CommitLatency {
    /// The last pings, which are zero at first.
    pings: [Duration; 3],
    /// Moving average, including the round trip.
    durable: Option<Duration>,
    last_durable_write: Option<Time>,
}

impl CommitLatency {
    pub fn on_ping(&mut self, took: Duration) {
        self.pings.rotate_right(1);
        self.pings[0] = took;
    }

    pub fn on_durable_write(&mut self, now: Time, took: Duration) {
        self.last_durable_write = Some(now);
        self.record(took);
    }

    /// A flush shows too little if the disk has started its write early (Q9), or has nothing to write.
    pub fn on_flush(&mut self, now: Time, took: Duration) {
        if (self.last_durable_write).is_none_or(|at| now.since(at) >= DURABLE_WRITE_AGE_MAX) {
            self.record(took);
        }
    }

    /// The quickest recent ping, because the others may have waited behind data.
    pub fn round_trip(&self) -> Duration {
        self.pings.into_iter().min().unwrap_or_default()
    }

    pub fn durable_write(&self) -> Duration {
        self.durable.unwrap_or(Duration::MAX)
    }

    fn record(&mut self, took: Duration) {
        let before = self.durable.unwrap_or(took);
        self.durable = Some((before * HISTORY_WEIGHT + took) / (HISTORY_WEIGHT + 1));
    }
}
