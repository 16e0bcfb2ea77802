//! The rule's text, and simulated years of a schedule.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::class_schedule::ClassSchedule;

/// Monday, 2024-01-01 00:00 UTC.
const START: u64 = 1_704_067_200_000;

fn rule(keep: u32, keep_for: &str, interval_ms: u64) -> Rule {
    Rule {
        keep,
        keep_for: keep_for.parse().unwrap(),
        interval_ms,
    }
}

/// A point, and the truth about it.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Taken {
    true_ms: u64,
    clock_ms: u64,
    used_until_ms: u64,
}

/// One volume of a schedule.
#[derive(Default)]
struct Volume {
    kept: Vec<Taken>,
    /// For each period, every point that was the first of its kind, and `unseen_ms` at that time.
    firsts: [Vec<(Taken, i64)>; 5],
    /// For each period, the sum of the clock's steps that look like a regular gap.
    unseen_ms: [i64; 5],
}

impl Volume {
    /// A run, after which every promise must hold by the true time. Only unseen steps that add up to
    /// more than a period may shorten an age.
    fn run(&mut self, rule: &Rule, new: Taken) {
        for (period, _) in rule.keep_for.tiers() {
            let error = |point: &Taken| point.clock_ms as i64 - point.true_ms as i64;
            let step = self.kept.last().map_or(0, |last| error(&new) - error(last));
            let unseen = &mut self.unseen_ms[period as usize];
            if step.unsigned_abs() <= rule.gap_ms_max(period) {
                *unseen += step;
            }
            let number = |point: &Taken| period.number(point.clock_ms);
            if self.kept.last().map(number) != Some(number(&new)) {
                self.firsts[period as usize].push((new, *unseen));
            }
        }
        self.kept.push(new);
        let points = Vec::from_iter(self.kept.iter().map(|point| Point {
            taken_unix_ms: point.clock_ms,
            is_in_use: point.used_until_ms > new.true_ms,
        }));
        for at in expired(rule, &points, 0).into_iter().rev() {
            assert!(!points[at].is_in_use && at + (rule.keep as usize) < points.len());
            self.kept.remove(at);
        }
        assert_eq!(self.kept.last(), Some(&new));
        for (period, span_ms) in rule.keep_for.tiers() {
            let firsts = self.firsts[period as usize].iter().rev();
            for (first, unseen) in firsts.take_while(|f| new.true_ms - f.0.true_ms <= span_ms) {
                let gained = (self.unseen_ms[period as usize] - unseen).max(0) as u64;
                let excess = gained.saturating_sub(rule.gap_ms_max(period));
                if new.true_ms - first.true_ms + excess > span_ms {
                    continue;
                }
                let found = (self.kept).binary_search_by_key(&first.true_ms, |p| p.true_ms);
                assert!(found.is_ok(), "{period:?}: {first:?} is gone at {new:?}");
            }
        }
    }

    /// Runs with a right clock.
    fn run_at(&mut self, rule: &Rule, times: impl Iterator<Item = u64>) {
        for true_ms in times {
            let new = Taken {
                true_ms,
                clock_ms: true_ms,
                used_until_ms: 0,
            };
            self.run(rule, new);
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Outage {
        hours: u64,
    },
    /// The clock is wrong for a while.
    Excursion {
        minutes: i64,
        hours: u64,
    },
    /// The clock steps for good.
    Step {
        minutes: i64,
    },
    /// A restore reads the newest point.
    Use {
        hours: u64,
    },
}

fn fault() -> impl Strategy<Value = Fault> {
    let minutes = || prop_oneof![-90_i64..90, -3000_i64..3000, -600_000_i64..600_000];
    prop_oneof![
        prop_oneof![1_u64..6, 1_u64..1000].prop_map(|hours| Fault::Outage { hours }),
        (minutes(), 1_u64..100).prop_map(|(minutes, hours)| Fault::Excursion { minutes, hours }),
        minutes().prop_map(|minutes| Fault::Step { minutes }),
        (1_u64..2000).prop_map(|hours| Fault::Use { hours }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(12)
    })]

    /// Lasting steps are two months apart, and so stay within `JUMPS_FREE`.
    #[test]
    fn a_year_with_outages_and_clock_steps_keeps_every_promised_point(
        faults in prop::collection::vec((fault(), 3 * 24_u64..12 * 24), 120),
        keep in 1_u32..4,
    ) {
        let rule = rule(keep, "hourly=2d,daily=30d,weekly=8w", HOUR_MS);
        let (mut volume, mut faults) = (Volume::default(), faults.into_iter());
        let (mut next_fault, mut down_until, mut stepped) = (0, 0, None);
        let (mut lasting, mut passing, mut passing_until) = (0, 0, 0);
        for hour in 0..366 * 24 {
            let mut used_for = 0;
            if hour >= next_fault.max(passing_until) && let Some((fault, pause)) = faults.next() {
                next_fault = hour + pause;
                match fault {
                    Fault::Outage { hours } => down_until = hour + hours,
                    Fault::Excursion { minutes, hours } => {
                        (passing, passing_until) = (minutes, hour + hours);
                    }
                    Fault::Step { minutes } if stepped.is_none_or(|at| hour > at + 60 * 24) => {
                        (lasting, stepped) = (lasting + minutes, Some(hour));
                    }
                    Fault::Step { .. } => {}
                    Fault::Use { hours } => used_for = hours,
                }
            }
            if hour < down_until {
                continue;
            }
            // Runs start up to a minute late.
            let true_ms = START + hour * HOUR_MS + hour * 7919 % 60_000;
            let minutes = lasting + if hour < passing_until { passing } else { 0 };
            volume.run(&rule, Taken {
                true_ms,
                clock_ms: true_ms.saturating_add_signed(minutes * 60_000),
                used_until_ms: true_ms + used_for * HOUR_MS,
            });
            prop_assert!(volume.kept.len() < 250, "{} points", volume.kept.len());
        }
        // Nothing of the faults remains, not even a point from the future.
        let quiet = (366 * 24..466 * 24).map(|hour| START + hour * HOUR_MS + 3650 * DAY_MS);
        volume.run_at(&rule, quiet);
        let newest = volume.kept[volume.kept.len() - 1].true_ms;
        prop_assert!(newest - volume.kept[0].true_ms < 64 * DAY_MS);
        prop_assert!(volume.kept.len() <= 50 + 30 + 5, "{} points", volume.kept.len());
    }
}

#[test]
fn each_period_keeps_its_first_point_for_one_period_beyond_its_age() {
    let (rule, mut volume) = (rule(1, "hourly=2h,daily=2d", 0), Volume::default());
    let half_hours = 0..=10 * 48 + 25;
    volume.run_at(&rule, half_hours.map(|n| START + n * HOUR_MS / 2));
    let minutes = volume.kept.iter().map(|p| (p.true_ms - START) / 60_000);
    let (day, hour) = (24 * 60, 60);
    let today = [0, 10 * hour, 11 * hour, 12 * hour, 12 * hour + 30].map(|at| 10 * day + at);
    let expected = [&[8 * day, 9 * day][..], &today].concat();
    assert_eq!(Vec::from_iter(minutes), expected);
}

#[test]
fn weeks_months_and_years_follow_the_calendar() {
    let days_kept = |keep_for| {
        let mut volume = Volume::default();
        let days = (0..=800).map(|day| START + day * DAY_MS);
        volume.run_at(&rule(1, keep_for, DAY_MS), days);
        let date = |p: &Taken| DateTime::from_timestamp_millis(p.true_ms as i64).unwrap();
        Vec::from_iter(volume.kept.iter().map(|p| date(p).date_naive().to_string())).join(" ")
    };
    assert_eq!(days_kept("weekly=1w"), "2026-03-02 2026-03-09 2026-03-11");
    assert_eq!(days_kept("monthly=1M"), "2026-02-01 2026-03-01 2026-03-11");
    assert_eq!(days_kept("yearly=1y"), "2025-01-01 2026-01-01 2026-03-11");
}

#[test]
fn points_expire_if_the_schedule_is_slower_than_the_period_or_most_runs_fail() {
    let kept = |interval_ms| {
        let mut volume = Volume::default();
        let times = (0..200).map(|n| START + n * 6 * HOUR_MS);
        volume.run_at(&rule(1, "hourly=1d", interval_ms), times);
        volume.kept.len()
    };
    assert_eq!([6 * HOUR_MS, HOUR_MS].map(kept), [6, 26]);
}

#[test]
fn an_idle_volume_keeps_only_its_newest_point_in_the_end() {
    let points = [0, 1, 2].map(|day| Point {
        taken_unix_ms: START + day * DAY_MS,
        is_in_use: false,
    });
    let rule = rule(0, "daily=2d", DAY_MS);
    let after = |days: u64| expired(&rule, &points, days * DAY_MS);
    assert_eq!([1, 2, 3, 99].map(after), [&[][..], &[0], &[0, 1], &[0, 1]]);
    assert!(!rule.is_beyond(3 * DAY_MS) && rule.is_beyond(4 * DAY_MS));
}

#[test]
fn ages_are_read_as_they_are_written() {
    for (text, normal) in [
        (" daily = 30days, hourly=48h", "hourly=2d,daily=30d"),
        ("hourly=90m", "hourly=2h"),
        ("weekly=8w,monthly=6M", "weekly=56d,monthly=183d"),
        ("monthly=1y,yearly=10y", "monthly=1y,yearly=10y"),
        ("none", "none"),
    ] {
        let parsed: KeepFor = text.parse().unwrap();
        assert_eq!(parsed.to_string(), normal);
        assert_eq!(normal.parse(), Ok(parsed));
    }
    for (text, why) in [
        ("", "PERIOD=AGE"),
        ("30d", "PERIOD=AGE"),
        ("dayly=30d", "PERIOD=AGE"),
        ("daily=30", "an age such as"),
        ("daily=1m", "m means minutes"),
        ("daily=0d", "at least one period"),
        ("daily=2d,daily=3d", "twice"),
        ("hourly=10d,daily=1y", "more than 480"),
        ("yearly=99999999999y", "more than 480"),
    ] {
        let error = text.parse::<KeepFor>().unwrap_err();
        assert!(error.contains(why), "{text}: {error}");
    }
}

#[test]
fn an_older_release_reads_a_class_label_only_without_ages() {
    let (count, ages) = ("0 3 * * *;7;shop", "0 3,9 * * *;1,hourly=2d,daily=30d;shop");
    for value in [count, ages] {
        assert_eq!(ClassRule::parse(value).unwrap().to_string(), value);
        assert_eq!(ClassSchedule::parse(value).is_some(), value == count);
    }
}
