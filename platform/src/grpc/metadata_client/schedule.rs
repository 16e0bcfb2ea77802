//! Sans-IO retry schedule of one call: when attempts start, time out and stop.
//!
//! All times are measured from the start of the call.
//!
//! Invariants:
//! - A member has at most one attempt in flight.
//! - A round ends only when all its attempts have failed, so a slow member can still respond.
//! - With `outlasts_pauses`, the time by which the driver is late does not count for the deadline.

use std::time::Duration;

use super::policy::{RetryLimit, RetryPolicy};

/// A driver that is this much later than it was told to be has been stopped or starved.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The next action for the driver of a [`Schedule`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Send the request to this member.
    Start(usize),
    /// Cancel the attempt and report it to [`Schedule::failed`].
    TimeOut { member: usize, after: Duration },
    /// This many rounds have now failed, and a backoff begins.
    BackOff { rounds: u32 },
    /// Wait for a response, at most until this time.
    Wait(Duration),
    /// The retry limit is reached.
    Stop,
}

pub(super) struct Schedule {
    policy: RetryPolicy,
    members: usize,
    in_flight: Vec<Attempt>,
    /// Attempts started in this round.
    started: usize,
    /// Member of the latest attempt.
    latest: usize,
    /// When the next attempt is due; `None` if only a failure triggers it.
    next_start: Option<Duration>,
    backoff: Duration,
    failed_rounds: u32,
    past_deadline: bool,
    /// When the driver is due back at the latest. Like the times above, it excludes `paused`.
    due: Duration,
    paused: Duration,
    pub outlasts_pauses: bool,
}

struct Attempt {
    member: usize,
    timeout: Duration,
    expires: Duration,
}

impl Schedule {
    pub fn new(policy: RetryPolicy, members: usize) -> Self {
        Self {
            policy,
            members,
            in_flight: Vec::new(),
            started: 0,
            latest: 0,
            next_start: Some(Duration::ZERO),
            backoff: policy.backoff_min,
            failed_rounds: 0,
            past_deadline: false,
            due: Duration::ZERO,
            paused: Duration::ZERO,
            outlasts_pauses: false,
        }
    }

    /// Advances the schedule. `preferred` is the member that the client currently favours.
    pub fn next(&mut self, now: Duration, preferred: usize) -> Step {
        let now = self.without_pauses(now);
        if self.past_deadline || self.members == 0 {
            return Step::Stop;
        }
        if let Some(attempt) = self.in_flight.iter().find(|a| a.expires <= now) {
            let (member, after) = (attempt.member, attempt.timeout);
            return Step::TimeOut { member, after };
        }
        let next_start = self.next_start.filter(|_| self.started < self.members);
        if next_start.is_some_and(|due| due <= now) {
            return self.start(now, preferred);
        }
        let expiries = self.in_flight.iter().map(|a| a.expires);
        match expiries.chain(next_start).min() {
            Some(until) => {
                self.due = until;
                Step::Wait(until + self.paused)
            }
            None => self.end_round(now),
        }
    }

    /// Records a retryable failure, which makes the next attempt due at once.
    pub fn failed(&mut self, now: Duration, member: usize) {
        let now = self.without_pauses(now);
        self.in_flight.retain(|a| a.member != member);
        self.next_start = Some(now);
        self.past_deadline = matches!(self.policy.limit, RetryLimit::Deadline(at) if now >= at);
    }

    /// Discounts only the lateness, so a caller that is always late still reaches its deadline.
    fn without_pauses(&mut self, now: Duration) -> Duration {
        let late = now.saturating_sub(self.paused + self.due);
        if self.outlasts_pauses && late >= PAUSE_MIN {
            self.paused += late;
        }
        let now = now.saturating_sub(self.paused);
        self.due = self.due.max(now);
        now
    }

    fn start(&mut self, now: Duration, preferred: usize) -> Step {
        let policy = &self.policy;
        // Parallel attempts need distinct members. Sequential ones follow the shared preference,
        // and so skip members that other calls have found unreachable.
        let member = match policy.hedge_after {
            Some(_) if self.started > 0 => (self.latest + 1) % self.members,
            _ => preferred,
        };
        let mut timeout = policy.attempt_timeout;
        if let (RetryLimit::Deadline(at), Some(min)) = (policy.limit, policy.attempt_timeout_min) {
            timeout = timeout.min(at.saturating_sub(now).max(min));
        }
        self.in_flight.push(Attempt {
            member,
            timeout,
            expires: now + timeout,
        });
        self.started += 1;
        self.latest = member;
        self.next_start = policy.hedge_after.map(|delay| now + delay);
        Step::Start(member)
    }

    fn end_round(&mut self, now: Duration) -> Step {
        if self.policy.limit == RetryLimit::OneRound {
            return Step::Stop;
        }
        self.started = 0;
        self.next_start = Some(now + self.backoff);
        self.backoff = (self.backoff * 2).min(self.policy.backoff_max);
        self.failed_rounds = self.failed_rounds.saturating_add(1);
        Step::BackOff {
            rounds: self.failed_rounds,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Runs a call in which member `i` hangs if `hangs[i]`, and otherwise fails at once. Returns
    /// the start times of the attempts and the end time, in milliseconds.
    fn run(policy: RetryPolicy, hangs: &[bool]) -> (Vec<u128>, u128) {
        let mut schedule = Schedule::new(policy, hangs.len());
        let (mut now, mut starts) = (Duration::ZERO, Vec::new());
        loop {
            match schedule.next(now, starts.len() % hangs.len()) {
                Step::Start(member) => {
                    starts.push(now.as_millis());
                    if !hangs[member] {
                        schedule.failed(now, member);
                    }
                }
                Step::TimeOut { member, .. } => schedule.failed(now, member),
                Step::BackOff { .. } => {}
                Step::Wait(until) => now = until,
                Step::Stop => return (starts, now.as_millis()),
            }
        }
    }

    #[test]
    fn hedging_overlaps_attempts_and_waits_for_all_of_them() {
        let policy = RetryPolicy {
            limit: RetryLimit::OneRound,
            hedge_after: Some(ms(500)),
            ..RetryPolicy::with_deadline(ms(0))
        };
        assert_eq!(run(policy, &[true; 3]), (vec![0, 500, 1000], 4000));
        assert_eq!(
            run(policy, &[true, false, false]),
            (vec![0, 500, 500], 3000)
        );
        assert_eq!(run(policy, &[true]), (vec![0], 3000));
    }

    #[test]
    fn backoff_doubles_up_to_its_maximum() {
        let (starts, _) = run(RetryPolicy::with_deadline(ms(3000)), &[false]);
        assert_eq!(starts, [0, 50, 150, 350, 750, 1550, 2550, 3550]);
    }

    #[test]
    fn a_pause_uses_up_the_deadline_unless_the_caller_outlasts_it() {
        for (is_reset, outlasts) in [(false, true), (true, true), (false, false)] {
            let mut schedule = Schedule::new(RetryPolicy::with_deadline(ms(10_000)), 3);
            schedule.outlasts_pauses = outlasts;
            assert_eq!(schedule.next(ms(0), 0), Step::Start(0));
            assert_eq!(schedule.next(ms(0), 0), Step::Wait(ms(3000)));
            if !is_reset {
                let (member, after) = (0, ms(3000));
                assert_eq!(
                    schedule.next(ms(60_000), 0),
                    Step::TimeOut { member, after }
                );
            }
            schedule.failed(ms(60_000), 0);
            let expected = match outlasts {
                true => [Step::Start(1), Step::Wait(ms(63_000))],
                false => [Step::Stop; 2],
            };
            assert_eq!([(); 2].map(|()| schedule.next(ms(60_000), 1)), expected);
        }
    }

    #[test]
    fn a_caller_that_is_always_late_still_stops() {
        let mut schedule = Schedule::new(RetryPolicy::with_deadline(ms(10_000)), 3);
        schedule.outlasts_pauses = true;
        let (mut now, mut starts) = (Duration::ZERO, 0);
        while starts < 99 {
            match schedule.next(now, starts % 3) {
                Step::Start(_) => starts += 1,
                Step::TimeOut { member, .. } => schedule.failed(now, member),
                Step::BackOff { .. } => {}
                Step::Wait(until) => now = until + ms(5000),
                Step::Stop => break,
            }
        }
        assert_eq!(starts, 4);
    }

    #[test]
    fn the_last_attempt_is_shortened_only_on_request() {
        let mut policy = RetryPolicy::with_deadline(ms(4000));
        assert_eq!(run(policy, &[true; 3]), (vec![0, 3000], 6000));
        policy.attempt_timeout_min = Some(ms(500));
        assert_eq!(run(policy, &[true; 3]), (vec![0, 3000], 4000));
        policy.limit = RetryLimit::Deadline(ms(0));
        assert_eq!(run(policy, &[true; 3]), (vec![0], 500));
    }
}
