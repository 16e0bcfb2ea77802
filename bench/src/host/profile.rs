//! The timing of common kinds of disk. Reads and writes share one queue, in arrival order.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use serde::Serialize;

/// A larger request counts as several, as on cloud disks.
const REQUEST_BYTES_MAX: u64 = 256 << 10;

/// A kind of disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Profile {
    /// 3,000 IOPS, 125 MB/s, 0.6 ms, and no volatile cache
    Cloud,
    /// 10,000 IOPS, 400 MB/s, 0.1 ms, and 3 ms per flush
    ConsumerSsd,
    /// 150 seeks a second, 150 MB/s, and 8 ms per flush
    HardDisk,
}

impl Profile {
    /// Its name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cloud => "Cloud",
            Self::ConsumerSsd => "Consumer SSD",
            Self::HardDisk => "Hard disk",
        }
    }
}

/// The queue of one disk.
#[derive(Debug)]
pub struct Queue {
    /// `None` serves everything at once.
    pub profile: Option<Profile>,
    /// The reads and writes so far.
    pub transfers: u64,
    free_at: Instant,
    /// Where the last request ended.
    position: u64,
    is_dirty: bool,
}

impl Queue {
    /// An empty queue without a profile.
    pub fn new(now: Instant) -> Self {
        Self {
            profile: None,
            transfers: 0,
            free_at: now,
            position: 0,
            is_dirty: false,
        }
    }

    /// Returns when a read or write completes.
    pub fn transfer(&mut self, now: Instant, offset: u64, bytes: u64, is_write: bool) -> Instant {
        let seeks = f64::from(std::mem::replace(&mut self.position, offset + bytes) != offset);
        let (requests, bytes) = (bytes.div_ceil(REQUEST_BYTES_MAX) as f64, bytes as f64);
        self.is_dirty |= is_write;
        self.transfers += 1;
        let (seconds, latency_us) = match self.profile {
            None => return now,
            Some(Profile::Cloud) => ((requests / 3000.0).max(bytes / 125e6), 600),
            Some(Profile::ConsumerSsd) => ((requests / 10_000.0).max(bytes / 400e6), 100),
            Some(Profile::HardDisk) => (seeks / 150.0 + bytes / 150e6, 100),
        };
        self.free_at = self.free_at.max(now) + Duration::from_secs_f64(seconds);
        self.free_at.max(now + Duration::from_micros(latency_us))
    }

    /// Returns when a flush completes. It blocks the queue, unless there is nothing to flush.
    pub fn flush(&mut self, now: Instant) -> Instant {
        let millis = match (self.profile, std::mem::take(&mut self.is_dirty)) {
            (None | Some(Profile::Cloud), _) | (_, false) => return now,
            (Some(Profile::ConsumerSsd), true) => 3,
            (Some(Profile::HardDisk), true) => 8,
        };
        self.free_at = self.free_at.max(now) + Duration::from_millis(millis);
        self.free_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_holds_the_rated_requests() {
        for (profile, bytes, stride, expected) in [
            (Profile::Cloud, 4096, 4096, 3000),
            (Profile::Cloud, 1 << 20, 1 << 20, 119),
            (Profile::HardDisk, 4096, 8192, 150),
            (Profile::HardDisk, 1 << 20, 1 << 20, 143),
        ] {
            let now = Instant::now();
            let mut queue = Queue {
                profile: Some(profile),
                ..Queue::new(now)
            };
            let ends = (0..).map(|n| queue.transfer(now, n * stride, bytes, true) - now);
            assert_eq!(ends.take_while(|end| end.as_secs() < 1).count(), expected);
        }
    }
}
