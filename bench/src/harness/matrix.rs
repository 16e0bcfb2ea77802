//! The fio jobs that run on every device under test, and the figures derived from them.
//!
//! Invariants:
//! - Every device is preconditioned: written in full, then partly overwritten at random.
//! - A job starts once the disk is idle. Small writes are measured after a further warm-up.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::harness::fio::{self, Target};
use crate::host::disk_idle;
use crate::report::paired;
use ashlar_bench::machine;

/// Every round of every job of one target.
pub type Rounds = BTreeMap<&'static str, Vec<Measurement>>;

/// One job.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// Its name in files and JSON.
    pub id: &'static str,
    rw: &'static str,
    block_size: &'static str,
    depth: u32,
    /// Writes after which there is a flush (raw: fdatasync); 0: there is none.
    flush_after: u32,
}

/// All jobs, in the order in which they run.
pub const JOBS: [Job; 8] = [
    Job::new("write-4k-1", "randwrite", "4k", 1),
    Job::new("write-4k-32", "randwrite", "4k", 32),
    Job::new("read-4k-1", "randread", "4k", 1),
    Job::new("read-4k-32", "randread", "4k", 32),
    Job::new("write-1m-8", "write", "1M", 8),
    Job::new("read-1m-8", "read", "1M", 8),
    Job {
        flush_after: 1,
        ..Job::new("write-flush-4k-1", "randwrite", "4k", 1)
    },
    Job::new("mixed-4k-32", "randrw", "4k", 32),
];

/// Those that a disk runs on three files at once, too: what three replicas ask of it.
pub const JOBS_THRICE: [&str; 2] = ["write-1m-8", "write-flush-4k-1"];

/// What small writes begin with, unmeasured. A store that has rested has an empty log, and takes as much as goes into half of it without the
/// work that is due for it: what counts is what it can do all the time. The flushes are for what comes after: else the first one that is
/// measured would have to make durable what all of these left in the device's cache.
const WARM: Job = Job {
    flush_after: 512,
    ..Job::new("warm", "randwrite", "4k", 32)
};
/// Enough for half a log (a 32nd of the disk) at 12,000 writes per second.
const WARM_SECONDS: u64 = 4;

const SEQUENTIAL: [&str; 3] = ["--rw=write", "--bs=1M", "--iodepth=8"];
const RANDOM: [&str; 4] = ["--rw=randwrite", "--bs=4k", "--iodepth=32", "--norandommap"];

impl Job {
    const fn new(id: &'static str, rw: &'static str, block_size: &'static str, depth: u32) -> Self {
        Self {
            id,
            rw,
            block_size,
            depth,
            flush_after: 0,
        }
    }

    /// Whether it only reads.
    pub fn is_read(&self) -> bool {
        self.rw.ends_with("read")
    }

    /// Whether its writes go through Ashlar's WAL.
    pub fn is_small_write(&self) -> bool {
        self.rw == WARM.rw || self.rw == "randrw"
    }

    fn options(&self, target: &Target, bytes: u64, seconds: u64) -> Vec<String> {
        let mut options = target.options();
        options.extend([
            format!("--name={}", self.id),
            format!("--rw={}", self.rw),
            format!("--bs={}", self.block_size),
            format!("--iodepth={}", self.depth),
            format!("--size={bytes}"),
            format!("--runtime={seconds}"),
            "--time_based".into(),
            "--norandommap".into(),
            "--rwmixread=70".into(),
        ]);
        let flush_after = self.flush_after;
        if flush_after > 0 {
            // fio's nbd engine sends a flush for fsync and knows no fdatasync.
            let option = match target {
                Target::File(_) | Target::Thrice => "--fdatasync",
                Target::Nbd { .. } | Target::Rbd => "--fsync",
            };
            options.push(format!("{option}={flush_after}"));
        }
        options
    }

    /// Runs the job once.
    pub fn measure(
        &self,
        target: &Target,
        bytes: u64,
        seconds: u64,
        directory: &Path,
    ) -> Result<Measurement> {
        self.measure_runs(target, bytes, (1, seconds), directory)
    }

    /// Runs the job so many times in a row, each for so many seconds; the median of them.
    pub fn measure_runs(
        &self,
        target: &Target,
        bytes: u64,
        (runs, seconds): (usize, u64),
        directory: &Path,
    ) -> Result<Measurement> {
        disk_idle::wait(directory);
        if self.is_small_write() {
            warm(directory, target, bytes)?;
        }
        let runs = (0..runs).map(|_| self.run(target, bytes, seconds, directory));
        let runs: Vec<Measurement> = runs.collect::<Result<_>>()?;
        median(&runs).context("the job has no runs")
    }

    /// Runs the job at once, without waiting or warming up.
    pub fn run(
        &self,
        target: &Target,
        bytes: u64,
        seconds: u64,
        directory: &Path,
    ) -> Result<Measurement> {
        let busy = machine::busy_seconds()?;
        let jobs = fio::run(directory, self.id, &self.options(target, bytes, seconds))?;
        let busy = machine::busy_seconds()? - busy;
        let job = jobs.first().context("fio reported no job")?;
        let direction = &job.both_directions();
        anyhow::ensure!(direction.total_ios > 0, "{}: fio completed no I/O", self.id);
        let copies = target.copies();
        let iops = direction.iops / copies;
        Ok(Measurement {
            iops,
            mib_per_second: direction.bw_bytes / copies / f64::from(1 << 20),
            latency_us: if self.flush_after == 1 {
                1e6 / iops
            } else {
                direction.lat_ns.mean / 1e3
            },
            p99_us: direction
                .clat_ns
                .percentile
                .get("99.000000")
                .copied()
                .unwrap_or(0.0)
                / 1e3,
            cpu_us_per_op: busy * 1e6 * copies / direction.total_ios as f64,
        })
    }
}

/// Brings a store that has rested to where lasting small writes have it.
pub fn warm(directory: &Path, target: &Target, bytes: u64) -> Result<()> {
    let options = WARM.options(target, bytes, WARM_SECONDS);
    fio::run(directory, WARM.id, &options).map(drop)
}

/// What one run of one job gave.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Measurement {
    /// Operations per second.
    pub iops: f64,
    /// MiB per second.
    pub mib_per_second: f64,
    /// Mean; of a write with its flush where there is one.
    pub latency_us: f64,
    /// 99th percentile, without the flush.
    pub p99_us: f64,
    /// CPU time of the whole machine per operation, fio's own included.
    pub cpu_us_per_op: f64,
}

/// The median of each number over the rounds.
pub fn median(rounds: &[Measurement]) -> Option<Measurement> {
    let of = |f: fn(&Measurement) -> f64| paired::median(rounds.iter().map(f));
    (!rounds.is_empty()).then(|| Measurement {
        iops: of(|m| m.iops),
        mib_per_second: of(|m| m.mib_per_second),
        latency_us: of(|m| m.latency_us),
        p99_us: of(|m| m.p99_us),
        cpu_us_per_op: of(|m| m.cpu_us_per_op),
    })
}

/// Writes all of a target, and then some blocks again: none is measured fresh.
pub fn precondition(directory: &Path, name: &str, target: &Target, bytes: u64) -> Result<()> {
    println!("  preconditioning {name}");
    write(directory, target, bytes, &SEQUENTIAL, &["--refill_buffers"])?;
    write(
        directory,
        target,
        bytes,
        &RANDOM,
        &["--time_based", "--runtime=3"],
    )
}

/// Writes zeros to the first `bytes` of a target.
pub fn zero(directory: &Path, target: &Target, bytes: u64) -> Result<()> {
    write(directory, target, bytes, &SEQUENTIAL, &["--zero_buffers"])
}

/// Writes `amount` bytes as random blocks within the first `bytes`, and flushes them.
pub fn scatter(directory: &Path, target: &Target, bytes: u64, amount: u64) -> Result<()> {
    let amount = format!("--io_size={amount}");
    let flush = format!("--fsync={}", WARM.flush_after);
    write(directory, target, bytes, &RANDOM, &[&amount, &flush])
}

fn write(
    directory: &Path,
    target: &Target,
    bytes: u64,
    pattern: &[&str],
    more: &[&str],
) -> Result<()> {
    let mut options = target.options();
    options.extend(["--name=fill".to_owned(), format!("--size={bytes}")]);
    options.extend(
        pattern
            .iter()
            .chain(more)
            .map(|option| (*option).to_owned()),
    );
    fio::run(directory, "fill", &options).map(drop)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn at(value: f64) -> Measurement {
        Measurement {
            iops: value,
            mib_per_second: value,
            latency_us: value,
            p99_us: value,
            cpu_us_per_op: value,
        }
    }

    #[test]
    fn the_median_is_in_the_middle() {
        assert!(median(&[]).is_none());
        assert_eq!(median(&[at(3.0), at(1.0), at(9.0)]).unwrap().iops, 3.0);
        assert_eq!(median(&[at(3.0), at(1.0)]).unwrap().latency_us, 2.0);
    }

    #[test]
    fn a_disk_is_measured_thrice_at_jobs_that_others_run_too() {
        for thrice in JOBS_THRICE {
            assert!(JOBS.iter().any(|job| job.id == thrice), "{thrice}");
        }
    }

    #[test]
    fn files_are_synced_only_in_jobs_that_flush() {
        let flushes = |job: usize, target| {
            let options = JOBS[job].options(&target, 1, 1);
            let found = options.iter().find(|o| o.starts_with("--fdatasync"));
            found.cloned()
        };
        assert_eq!(flushes(4, Target::Thrice), None);
        assert_eq!(flushes(6, Target::Thrice).as_deref(), Some("--fdatasync=1"));
        assert_eq!(flushes(4, Target::File("/x".into())), None);
    }

    #[test]
    fn only_nbd_flushes_by_fsync() {
        let job = JOBS[6];
        let file = job.options(&Target::File("/x".into()), 1, 1);
        assert!(file.contains(&"--fdatasync=1".to_owned()));
        let nbd = job.options(
            &Target::Nbd {
                socket: "/x".into(),
                export: "v".into(),
            },
            1,
            1,
        );
        assert!(nbd.contains(&"--fsync=1".to_owned()));
    }
}
