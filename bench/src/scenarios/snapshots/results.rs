//! Results and targets of the snapshot and clone benchmark.
//!
//! Invariant: CPU steal and disk stalls are shown next to the slowest snapshots, but never exclude
//! a sample.

use clap::ValueEnum;
use serde::Serialize;

use crate::report::paired;
use crate::report::{Row, floor_row, limit_row, number};

/// Making a snapshot must be this fast, in milliseconds (99th percentile).
const CREATE_P99_MS_MAX: f64 = 30.0;
/// And a clone of 100 GiB.
const CLONE_MS_MAX: f64 = 100.0;
/// Writes after a snapshot, of those before it.
const WRITES_AFTER_MIN: f64 = 0.8;
/// Reads likewise.
const READS_AFTER_MIN: f64 = 0.95;
/// With many snapshots, of those without any.
const MANY_MIN: f64 = 0.9;
/// So many of the slowest snapshots are shown one by one.
const SLOWEST: usize = 5;

/// What can be measured without the rest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    /// Snapshot creation latency under write load
    Creation,
    /// Clone creation latency
    Clones,
    /// Writes after a snapshot
    Writes,
    /// Reads after a snapshot
    Reads,
    /// Writes and reads with 500 snapshots
    Many,
}

impl Part {
    /// All of them, in the order of the report.
    pub fn all() -> &'static [Self] {
        Self::value_variants()
    }
}

/// The making of one snapshot.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Timed {
    pub(super) ms: f64,
    /// What the host of a virtual machine kept all its processors waiting meanwhile; the kernel tells it in steps of 10 ms.
    pub(super) stolen_ms: f64,
    /// The longest time meanwhile in which the disk had requests and answered none; up to 10 ms of it are not seen.
    pub(super) stood_ms: f64,
}

/// What was measured.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// What was asked for; the rest is empty, and has no rows.
    pub(super) parts: Vec<Part>,
    /// CreateSnapshots under load, one after the other: of a volume of 1 TiB and one of 1 GiB.
    pub(super) creations: [Vec<Timed>; 2],
    /// Milliseconds of CreateVolume from a snapshot, ascending.
    pub(super) clone_ms: Vec<f64>,
    /// IOPS of each round: before and after a snapshot.
    pub(super) writes: Vec<[f64; 2]>,
    /// Before one of two volumes has a snapshot, and afterwards.
    pub(super) reads: [Vec<Sides>; 2],
    /// Likewise with [`MANY`](super::MANY).
    pub(super) many_writes: [Vec<Sides>; 2],
    pub(super) many_reads: [Vec<Sides>; 2],
    /// The longest time in which the disk stood still under any of those reads, in milliseconds.
    pub(super) reads_stood_ms: f64,
    /// For a calm host, all in all.
    pub(super) waited_seconds: u64,
}

/// IOPS of a volume that never has a snapshot, and of the one beside it.
pub(super) type Sides = [f64; 2];

/// What the second volume does of the first one afterwards, of what it did before: by the medians of the rounds.
fn kept([before, after]: &[Vec<Sides>; 2]) -> f64 {
    paired::ratio(after.iter().copied()) / paired::ratio(before.iter().copied())
}

/// Those two medians for people, each with its 95 % confidence interval.
fn shares_line(name: &str, rounds: &[Vec<Sides>; 2]) -> String {
    let [before, after] = rounds.each_ref().map(|rounds| {
        let mut all: Vec<f64> = rounds.iter().map(|[none, some]| some / none).collect();
        all.sort_by(f64::total_cmp);
        let [low, high] = median_interval(&all).map(number);
        format!("{} ({low} to {high})", number(paired::median(all)))
    });
    format!("{name:<34} {:>6}  {before} > {after}\n", rounds[0].len())
}

/// Between which values the true median lies 19 times in 20, whatever their distribution, if they are independent: by the sign test
/// (Conover, Practical Nonparametric Statistics, 3.2). Of fewer than six values it is their range, and less certain.
fn median_interval(sorted: &[f64]) -> [f64; 2] {
    let count = sorted.len() as f64;
    let outside = (count / 2.0 - 0.98 * count.sqrt() - 0.5).max(0.0) as usize;
    [sorted.get(outside), sorted.iter().nth_back(outside)]
        .map(|value| value.copied().unwrap_or(f64::NAN))
}

fn percentile(sorted: &[f64], of: f64) -> f64 {
    let last = sorted.len().saturating_sub(1);
    let at = (last as f64 * of).ceil() as usize;
    sorted.get(at).copied().unwrap_or(f64::NAN)
}

impl Report {
    /// The slowest last.
    fn sorted(&self, index: usize) -> Vec<Timed> {
        let mut all = self.creations[index].clone();
        all.sort_by(|a, b| a.ms.total_cmp(&b.ms));
        all
    }

    fn create_ms(&self, index: usize) -> Vec<f64> {
        self.sorted(index).iter().map(|timed| timed.ms).collect()
    }

    fn slowest(&self, index: usize) -> String {
        let all = self.sorted(index);
        let line = |name: &str, of: fn(&Timed) -> String| {
            let shown: Vec<String> = all.iter().rev().take(SLOWEST).map(of).collect();
            format!("  {name:<32} {}\n", shown.join(", "))
        };
        let late = all.iter().filter(|timed| timed.ms >= CREATE_P99_MS_MAX);
        format!("  {:<32} {:>6}\n", "missed the target", late.count())
            + &line("slowest", |timed| number(timed.ms))
            + &line("CPU steal during each", |timed| {
                format!("{:.0}", timed.stolen_ms)
            })
            + &line("disk stall during each", |timed| {
                format!("{:.0}", timed.stood_ms)
            })
    }

    /// The rows with a bar.
    pub fn rows(&self) -> Vec<Row> {
        self.parts
            .iter()
            .flat_map(|part| self.rows_of(*part))
            .collect()
    }

    fn rows_of(&self, part: Part) -> Vec<Row> {
        let create = |id, title, index: usize| {
            let p99 = percentile(&self.create_ms(index), 0.99);
            limit_row(id, title, "ms", p99, CREATE_P99_MS_MAX)
        };
        match part {
            Part::Creation => vec![
                create(
                    "snapshot-1t-p99",
                    "snapshot of 1 TiB (1 GiB written), 4k writes, p99",
                    0,
                ),
                create("snapshot-1g-p99", "snapshot of 1 GiB, 4k writes, p99", 1),
            ],
            Part::Clones => vec![limit_row(
                "clone-100g",
                "clone of 100 GiB with data in each chunk, slowest",
                "ms",
                percentile(&self.clone_ms, 1.0),
                CLONE_MS_MAX,
            )],
            Part::Writes => vec![floor_row(
                "snapshot-writes",
                "4k random writes after a snapshot",
                "of before",
                paired::ratio(self.writes.iter().copied()),
                WRITES_AFTER_MIN,
            )],
            Part::Reads => vec![floor_row(
                "snapshot-reads",
                "4k random reads after a snapshot",
                "of before",
                kept(&self.reads),
                READS_AFTER_MIN,
            )],
            Part::Many => vec![
                floor_row(
                    "snapshots-500-writes",
                    "4k random writes with 500 layers in each chunk",
                    "of none",
                    kept(&self.many_writes),
                    MANY_MIN,
                ),
                floor_row(
                    "snapshots-500-reads",
                    "4k random reads with 500 layers in each chunk",
                    "of none",
                    kept(&self.many_reads),
                    MANY_MIN,
                ),
            ],
        }
    }

    /// All of it, for people.
    pub fn table(&self) -> String {
        let times = |name: &str, ms: &[f64]| {
            let [p50, p90, p99, max] = [0.5, 0.9, 0.99, 1.0].map(|of| number(percentile(ms, of)));
            format!(
                "{name:<34} {:>6}  p50 {p50}  p90 {p90}  p99 {p99}  slowest {max}\n",
                ms.len()
            )
        };
        let rates = |name: &str, rounds: &[[f64; 2]]| {
            let shown: Vec<String> = rounds
                .iter()
                .map(|[a, b]| format!("{} > {}", number(*a), number(*b)))
                .collect();
            format!("{name:<34} {}\n", shown.join(", "))
        };
        let of_part = |part: &Part| match part {
            Part::Creation => {
                times("snapshot of 1 TiB (ms)", &self.create_ms(0))
                    + &self.slowest(0)
                    + &times("snapshot of 1 GiB (ms)", &self.create_ms(1))
                    + &self.slowest(1)
            }
            Part::Clones => times("clone of 100 GiB (ms)", &self.clone_ms),
            Part::Writes => rates("writes, before > after (IOPS)", &self.writes),
            Part::Reads => shares_line("reads vs. control, 0 > 1 snapshot", &self.reads),
            Part::Many => {
                shares_line("writes vs. control, 0 > 500", &self.many_writes)
                    + &shares_line("reads vs. control, 0 > 500", &self.many_reads)
            }
        };
        self.parts.iter().map(of_part).collect::<String>()
            + &format!(
                "{:<34} {:>6.0}\n",
                "longest disk stall in reads (ms)", self.reads_stood_ms
            )
            + &format!(
                "{:<34} {:>6}\n",
                "wait for low CPU steal (s)", self.waited_seconds
            )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_p99_does_not_depend_on_when_the_slow_ones_came_and_a_standstill_excuses_none() {
        let timed = |ms, stood_ms| Timed {
            ms,
            stolen_ms: 0.0,
            stood_ms,
        };
        let mut times = vec![timed(7.0, 0.0); 200];
        times[3] = timed(150.0, 140.0);
        let mut report = Report::default();
        report.creations[0] = times.clone();
        times[90] = timed(60.0, 50.0);
        report.creations[1] = times;
        let p99 = [0, 1].map(|index| percentile(&report.create_ms(index), 0.99));
        assert_eq!(p99, [7.0, 60.0]);
        let slowest = report.slowest(1);
        assert!(slowest.contains(" 150, 60.0, 7.00,"), "{slowest}");
        assert!(slowest.contains(" 140, 50, 0,"), "{slowest}");
    }

    #[test]
    fn only_what_was_asked_for_has_a_row_and_all_parts_have_all_bars() {
        let mut report = Report {
            parts: vec![Part::Reads],
            reads: [vec![[100.0, 100.0]], vec![[100.0, 96.0]]],
            ..Report::default()
        };
        let verdicts = |report: &Report| -> Vec<(&'static str, bool)> {
            report.rows().iter().map(|r| (r.id, r.passes)).collect()
        };
        assert_eq!(verdicts(&report), [("snapshot-reads", true)]);
        assert!(!report.table().contains("NaN"));
        report.parts = Part::all().to_vec();
        assert_eq!(verdicts(&report).len(), 7);
    }

    #[test]
    fn the_interval_of_a_median_is_that_of_the_sign_tests_tables() {
        let ranks = |count: u8| {
            let sorted: Vec<f64> = (1..=count).map(f64::from).collect();
            median_interval(&sorted)
        };
        assert_eq!(ranks(1), [1.0, 1.0]);
        assert_eq!(ranks(12), [3.0, 10.0]);
        assert_eq!(ranks(36), [12.0, 25.0]);
        assert_eq!(ranks(100), [40.0, 61.0]);
        assert!(ranks(0)[0].is_nan());
    }
}
