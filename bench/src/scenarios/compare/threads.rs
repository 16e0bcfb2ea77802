//! CPU time by thread, which shows how a process divides its work.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::Result;
use procfs::process::Process;
use serde::Serialize;

use crate::report::number;

/// The kernel starts and stops io_uring workers on demand, so they count as one.
const KERNEL_WORKERS: &str = "iou-wrk";
/// Threads that exited between two samples, and rounding.
const OTHER: &str = "other";

/// The clock ticks that a process and its live threads have used.
pub struct Sample {
    total: u64,
    /// Name and ticks by thread id.
    threads: BTreeMap<i32, (String, u64)>,
}

impl Sample {
    /// Reads the counters of a process.
    pub fn take(pid: u32) -> Result<Self> {
        let process = Process::new(i32::try_from(pid)?)?;
        // A thread may exit meanwhile.
        let stats = process.tasks()?.filter_map(|task| task.ok()?.stat().ok());
        let threads = stats.map(|stat| (stat.pid, (stat.comm, stat.utime + stat.stime)));
        let threads = threads.collect();
        let stat = process.stat()?;
        let total = stat.utime + stat.stime;
        Ok(Self { total, threads })
    }

    /// The time since an earlier sample. Threads with the same name are numbered.
    pub fn since(&self, before: &Self, operations: f64) -> ThreadTimes {
        let mut seconds = BTreeMap::new();
        let mut add = |name: String, ticks: u64| {
            if ticks > 0 {
                *seconds.entry(name).or_insert(0.0) +=
                    ticks as f64 / procfs::ticks_per_second() as f64;
            }
        };
        let mut rest = self.total.saturating_sub(before.total);
        let mut namesakes = BTreeMap::new();
        for (id, (name, ticks)) in &self.threads {
            let ticks = ticks.saturating_sub(before.threads.get(id).map_or(0, |(_, ticks)| *ticks));
            rest = rest.saturating_sub(ticks);
            let count = namesakes.entry(name).or_insert(0);
            *count += 1;
            let name = match *count {
                _ if name.starts_with(KERNEL_WORKERS) => KERNEL_WORKERS.to_owned(),
                1 => name.clone(),
                count => format!("{name} #{count}"),
            };
            add(name, ticks);
        }
        add(OTHER.to_owned(), rest);
        ThreadTimes {
            operations,
            seconds,
        }
    }
}

/// The CPU time of a process for a number of operations.
#[derive(Default, Debug, Serialize)]
pub struct ThreadTimes {
    operations: f64,
    /// By thread name.
    seconds: BTreeMap<String, f64>,
}

impl ThreadTimes {
    /// Adds another round.
    pub fn merge(&mut self, round: Self) {
        self.operations += round.operations;
        for (name, seconds) in round.seconds {
            *self.seconds.entry(name).or_default() += seconds;
        }
    }
}

impl fmt::Display for ThreadTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let total: f64 = self.seconds.values().sum();
        let mut threads: Vec<_> = self.seconds.iter().collect();
        threads.sort_by(|a, b| b.1.total_cmp(a.1));
        let shares: Vec<String> = threads
            .into_iter()
            .map(|(name, seconds)| (name, 100.0 * seconds / total))
            .filter(|(_, percent)| *percent >= 1.0)
            .map(|(name, percent)| format!("{name} {percent:.0} %"))
            .collect();
        let microseconds = number(total * 1e6 / self.operations);
        write!(f, "{microseconds:>6} µs: {}", shares.join(", "))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn sample(total: u64, threads: &[(i32, &str, u64)]) -> Sample {
        let threads = threads
            .iter()
            .map(|&(id, name, ticks)| (id, (name.to_owned(), ticks)));
        let threads = threads.collect();
        Sample { total, threads }
    }

    #[test]
    fn new_and_exited_threads_are_counted() {
        let before = sample(50, &[(1, "main", 10), (2, "io", 20), (3, "gone", 20)]);
        let after = [
            (1, "main", 10),
            (2, "io", 60),
            (4, "io", 30),
            (5, "iou-wrk-2", 5),
            (6, "iou-wrk-4", 15),
        ];
        let after = sample(150, &after);
        let mut times = after.since(&before, 10_000.0);
        times.merge(after.since(&before, 30_000.0));
        let expected = "  50.0 µs: io 40 %, io #2 30 %, iou-wrk 20 %, other 10 %";
        assert_eq!(times.to_string(), expected);
    }

    #[test]
    fn a_sample_has_the_names_of_threads() {
        let thread = std::thread::Builder::new().name("disk a".into());
        let thread = thread.spawn(|| Sample::take(std::process::id()).unwrap());
        let sample = thread.unwrap().join().unwrap();
        assert!(sample.threads.values().any(|(name, _)| name == "disk a"));
    }
}
