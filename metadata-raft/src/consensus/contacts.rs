//! The periods in which this member had a leader, and the outage that they show
//! (docs/internals/events.md, E6). Pure.
//!
//! Invariant: members exchange ages, so no wall clock affects the length of an outage.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// A time without a leader that is shorter than this is an ordinary election.
const OUTAGE_MS_MIN: u64 = 5000;

/// A longer pause between two contacts begins a new period.
const PAUSE_MAX: Duration = Duration::from_millis(2500);

const KEPT: usize = 8;

#[derive(Clone, Copy, Debug)]
struct Span {
    term: u64,
    led: bool,
    first: Instant,
    last: Instant,
}

/// A period of contact with a leader, or of a leader with its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Period {
    pub term: u64,
    pub led: bool,
    pub began_ms_ago: u64,
    pub ended_ms_ago: u64,
}

/// This process's latest periods.
#[derive(Default, Debug)]
pub(crate) struct Contacts(VecDeque<Span>);

impl Contacts {
    pub fn note(&mut self, term: u64, led: bool, at: Instant) {
        if let Some(span) = self.0.back_mut()
            && (span.term, span.led) == (term, led)
            && at.saturating_duration_since(span.last) <= PAUSE_MAX
        {
            span.last = span.last.max(at);
            return;
        }
        if self.0.len() >= KEPT {
            self.0.pop_front();
        }
        self.0.push_back(Span {
            term,
            led,
            first: at,
            last: at,
        });
    }

    /// The oldest comes first.
    pub fn periods(&self, now: Instant) -> Vec<Period> {
        let age = |at| now.saturating_duration_since(at).as_millis();
        let age = |at| u64::try_from(age(at)).unwrap_or(u64::MAX);
        let period = |span: &Span| Period {
            term: span.term,
            led: span.led,
            began_ms_ago: age(span.first),
            ended_ms_ago: age(span.last),
        };
        self.0.iter().map(period).collect()
    }
}

/// What preceded a leadership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Before {
    Election,
    Outage {
        lasted_ms: u64,
    },
    /// None of the members has had another leader since its process started.
    Restart,
}

/// Judges the time before the new leader's period `own` by the periods of all members that responded.
pub(crate) fn before(own: Period, periods: &[Period]) -> Before {
    // A restarted leader may continue its term.
    let is_earlier = |period: &&Period| {
        let lead_ms = period.began_ms_ago.saturating_sub(own.began_ms_ago);
        period.term < own.term || (period.term == own.term && lead_ms > OUTAGE_MS_MIN)
    };
    let earlier = periods.iter().filter(is_earlier);
    // A follower cannot tell that its leader has lost the quorum.
    let has_leader = |term| earlier.clone().any(|p| p.led && p.term == term);
    let proven = earlier.clone().filter(|p| p.led || !has_leader(p.term));
    let last = proven.map(|period| period.ended_ms_ago).min();
    match last.map(|ago| ago.saturating_sub(own.began_ms_ago)) {
        None => Before::Restart,
        Some(lasted_ms @ OUTAGE_MS_MIN..) => Before::Outage { lasted_ms },
        Some(_) => Before::Election,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn period(term: u64, led: bool, began: u64, ended: u64) -> Period {
        Period {
            term,
            led,
            began_ms_ago: began * 1000,
            ended_ms_ago: ended * 1000,
        }
    }

    #[test]
    fn an_outage_is_the_time_in_which_no_member_had_a_leader_with_a_quorum() {
        let own = period(5, true, 1, 0);
        let after = |others: &[Period]| before(own, &[&[own], others].concat());
        let outage = Before::Outage { lasted_ms: 70_000 };
        assert_eq!(after(&[period(5, false, 2, 0)]), Before::Restart);
        assert_eq!(after(&[period(4, false, 99, 71)]), outage);
        assert_eq!(after(&[period(5, false, 99, 71)]), outage, "same term");
        let (cut_off, connected) = (period(4, false, 99, 71), period(4, false, 99, 3));
        assert_eq!(after(&[cut_off, connected]), Before::Election);
        assert_eq!(after(&[period(4, true, 99, 71), connected]), outage);
        let quick_restart = [period(3, false, 99, 71), period(5, false, 70, 0)];
        assert_eq!(after(&quick_restart), Before::Election);
    }

    #[test]
    fn a_pause_or_another_term_begins_a_period() {
        let (start, mut contacts) = (Instant::now(), Contacts::default());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (term, second) in [(1, 0), (1, 2), (1, 6), (2, 7)] {
            contacts.note(term, false, at(second));
        }
        let expected = [(1, 9, 7), (1, 3, 3), (2, 2, 2)].map(|(t, b, e)| period(t, false, b, e));
        assert_eq!(contacts.periods(at(9)), expected);
    }
}
