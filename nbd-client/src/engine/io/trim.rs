//! Trim backoff for a group that is low on tombstone space (R9; docs/internals/replication.md,
//! "Full disks").
//!
//! Invariants:
//! - A rejected trim is retried once, because other replicas may have applied it. Only a second
//!   rejection counts as a full disk.
//! - After a rejection the group gets only single trial trims, until no replica rejects one.
//!   Meanwhile discards are ignored, and zeroes are written as data (`zero_fill`).

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::Version;

use crate::engine::common::{Context, VersionWindow};

/// The delay before the first trial. It doubles with each rejected trial.
const DELAY_MIN: Duration = Duration::from_secs(10);
/// The longest delay, and so the longest time until freed space is noticed.
const DELAY_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Default, Debug)]
pub struct TrimBackoff {
    /// Zero while the group accepts trims.
    delay: Duration,
    next_at: Time,
    /// The last trial, unless it was rejected.
    trial: Version,
}

impl TrimBackoff {
    /// Allocates the version of a trim, if the group may be sent one now.
    pub fn admit(&mut self, cx: &Context, versions: &mut VersionWindow) -> Option<Version> {
        if cx.now() < self.next_at {
            return None;
        }
        let version = versions.allocate(cx.epoch());
        if !self.delay.is_zero() {
            self.next_at = cx.after(self.delay);
            self.trial = version;
        }
        Some(version)
    }

    /// Returns whether this rejection starts the backoff.
    pub fn on_rejected(&mut self, now: Time, version: Version) -> bool {
        let is_first = self.delay.is_zero();
        if is_first || version == self.trial {
            self.delay = (self.delay * 2).clamp(DELAY_MIN, DELAY_MAX);
            self.next_at = now.after(self.delay);
            self.trial = Version::ZERO;
        }
        is_first
    }

    pub fn on_acknowledged(&mut self, version: Version) {
        if version == self.trial {
            *self = Self::default();
        }
    }
}
