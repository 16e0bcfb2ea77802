//! The schedule by which write-back examines a replica's stored tombstones again.
//!
//! Invariants:
//! - A span of 64 chunks is scheduled at most once, for the earliest of its reasons.
//! - The schedule is not durable. An open schedules every span.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::Version;

/// When a span is reviewed. Earlier times sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum ReviewAt {
    /// In the next pass.
    Once,
    /// When tombstones of this version may be purged (R9).
    Settled(Version),
    /// After [`Reviews::wake`]: a clone or an ancestor changed, or the table has space again.
    Wake,
}

/// The spans that wait for a review.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reviews {
    by_span: BTreeMap<u32, ReviewAt>,
    by_time: BTreeSet<(ReviewAt, u32)>,
}

impl Reviews {
    pub(crate) fn schedule(&mut self, span: u32, at: ReviewAt) {
        let scheduled = self.by_span.entry(span).or_insert(at);
        self.by_time.remove(&(*scheduled, span));
        *scheduled = at.min(*scheduled);
        self.by_time.insert((*scheduled, span));
    }

    /// Whether a review is scheduled for `now` or earlier.
    pub(crate) fn is_due(&self, now: ReviewAt) -> bool {
        self.by_time.first().is_some_and(|(at, _)| *at <= now)
    }

    pub(crate) fn pop_due(&mut self, now: ReviewAt) -> Option<u32> {
        let (_, span) = self.is_due(now).then(|| self.by_time.pop_first())??;
        self.by_span.remove(&span);
        Some(span)
    }

    pub(crate) fn wake(&mut self) {
        for (_, span) in self.by_time.split_off(&(ReviewAt::Wake, 0)) {
            self.schedule(span, ReviewAt::Once);
        }
    }
}
