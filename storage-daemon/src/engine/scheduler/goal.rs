//! What the limits aim at, which depends on who uses the disk.

use std::time::Duration;

use super::flow::Kind;
use super::idling::Idling;
use super::limit::Tolerance;
use super::survey::Survey;

/// What the windows add up to if no flow is light. A connection takes twice this before it is paused.
const WINDOWS_TOTAL: u64 = 8 << 20;

/// See the module.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Goal {
    /// All flows are heavy. The device stays saturated, but the queue is in the scheduler.
    Shares,
    /// A light flow commits. Pauses serve it better than tiny batches, which would each need a sync.
    Commits,
    /// The same, and it gets more than its share, so the depth is too tight.
    FastCommits,
    /// The light flows only read, or write without a flush.
    Reads,
    /// The same, and they get less than their guarantee.
    SlowReads,
}

const fn tolerance(factor: f64, slack_micros: u64) -> Tolerance {
    let slack = Duration::from_micros(slack_micros);
    Tolerance { factor, slack }
}

impl Goal {
    pub fn of(survey: &Survey, idling: &Idling) -> Self {
        if !survey.has_light() {
            Self::Shares
        } else if survey.commits && idling.exceeds_share() {
            Self::FastCommits
        } else if survey.commits {
            Self::Commits
        } else if idling.falls_short() {
            Self::SlowReads
        } else {
            Self::Reads
        }
    }

    pub fn is_commits(self) -> bool {
        matches!(self, Self::Commits | Self::FastCommits)
    }

    /// Whether the latency of such work may change the limit on the cost in flight. Writes into the
    /// page cache would raise it many times before the device has answered once, and reads would then
    /// queue behind the write-back that takes their place.
    pub fn learns_from(self, kind: Kind) -> bool {
        !(self == Self::Reads && kind == Kind::Logged)
    }

    /// For the cost in flight.
    pub fn depth_tolerance(self) -> Tolerance {
        match self {
            Self::Shares => tolerance(2.5, 150),
            Self::FastCommits => tolerance(1.6, 10),
            Self::Commits => tolerance(1.3, 10),
            Self::Reads => tolerance(1.2, 10),
            Self::SlowReads => Tolerance::NONE,
        }
    }

    /// For the bytes that a sync covers, if those are limited.
    pub fn sync_tolerance(self) -> Option<Tolerance> {
        match self {
            Self::Shares => None,
            Self::Commits | Self::FastCommits => Some(tolerance(2.0, 50)),
            Self::Reads => Some(tolerance(1.5, 50)),
            Self::SlowReads => Some(Tolerance::NONE),
        }
    }

    /// What the windows of the heavy flows add up to, given the limit on the cost in flight.
    pub fn windows(self, depth: u64) -> u64 {
        match self {
            Self::Shares => WINDOWS_TOTAL.max(2 * depth),
            Self::Commits | Self::FastCommits => depth * 3 / 2,
            Self::Reads | Self::SlowReads => depth,
        }
    }
}
