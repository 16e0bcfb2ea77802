//! The load of the busiest disk thread when four stores share a device, relative to one store.
//!
//! This is CPU time, because callgrind's instructions miss the kernel's share of the thread.
//!
//! There are no I/O threads. They start only under load, so they would relieve the single store
//! more than the four, and the ratio would depend on the number of CPUs.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use procfs::process::Process;
use serde::Serialize;
use tempfile::TempDir;

use super::WRITE_BACK_TIME;
use super::rig::Rig;
use crate::harness::programs::Programs;
use crate::report::{Row, limit_row, number, paired};

/// Row id, fio's pattern, and the limit of the ratio.
const JOBS: [(&str, &str, f64); 2] = [
    ("four-stores-read", "randread", 0.55),
    ("four-stores-write", "randwrite", 0.4),
];

/// The busiest disk thread's microseconds per request, by job and round: with one store, and four.
#[derive(Debug, Default, Serialize)]
pub struct Report([Vec<[f64; 2]>; 2]);

impl Report {
    /// The rows with their targets.
    pub fn rows(&self) -> Vec<Row> {
        let rows = JOBS.iter().zip(&self.0).map(|((id, job, most), rounds)| {
            let title = format!("Busiest of four stores, CPU per 4k {job}");
            let ratio = paired::ratio(rounds.iter().copied());
            limit_row(id, title, "of one", ratio, *most)
        });
        rows.collect()
    }

    /// The medians, and each round's ratio.
    pub fn table(&self) -> String {
        let lines = JOBS.iter().zip(&self.0).map(|((_, job, _), rounds)| {
            let [one, four] = [0, 1].map(|n| number(paired::median(rounds.iter().map(|r| r[n]))));
            let ratios = Vec::from_iter(rounds.iter().map(|[one, four]| number(four / one)));
            let ratios = ratios.join(", ");
            format!("{job:<10}busiest disk thread: {one} µs of one store, {four} µs of four ({ratios})\n")
        });
        lines.collect()
    }
}

/// Measures both set-ups in alternating rounds.
pub fn measure(quick: bool, work: &Path) -> Result<Report> {
    let (requests, rounds) = if quick { (20_000, 1) } else { (100_000, 5) };
    let wrappers = TempDir::with_prefix_in("programs.", work)?;
    let programs = Programs::own()?.with_launcher("env ASHLAR_IO_THREADS=0", wrappers.path())?;
    let rigs = [
        Rig::start(programs.clone(), work, "one-store", 1)?,
        Rig::start(programs, work, "four-stores", 4)?,
    ];
    let mut report = Report::default();
    for ((_, job, _), results) in JOBS.into_iter().zip(&mut report.0) {
        for round in 0..rounds {
            let side = |side: usize| busiest_thread_us(&rigs[side], work, job, requests);
            results.push(paired::in_turns(round, side)?);
        }
    }
    Ok(report)
}

/// Runs a job at depth 32. Returns the busiest disk thread's time per request, with write-back.
fn busiest_thread_us(rig: &Rig, work: &Path, job: &str, requests: u32) -> Result<f64> {
    let daemon = Process::new(i32::try_from(rig.daemon_pid()?)?)?;
    let before = disk_threads_ns(&daemon)?;
    rig.request(work, job, 32, requests)?;
    if job == "randwrite" {
        std::thread::sleep(WRITE_BACK_TIME);
    }
    let after = disk_threads_ns(&daemon)?;
    let spent = (after.iter()).filter_map(|(id, time)| Some(time - before.get(id)?));
    let most = spent.max().context("the daemon has no disk thread")?;
    Ok(most as f64 / 1e3 / f64::from(requests))
}

/// The CPU time of each disk thread, by thread id. The scheduler's sum is exact, unlike ticks.
fn disk_threads_ns(daemon: &Process) -> Result<BTreeMap<i32, u64>> {
    let mut times = BTreeMap::new();
    for task in daemon.tasks()?.flatten() {
        // Other threads may exit meanwhile.
        let name = task.stat().map(|stat| stat.comm).unwrap_or_default();
        if name.starts_with("disk ") && name != "disk work" {
            times.insert(task.tid, task.schedstat()?.sum_exec_runtime);
        }
    }
    Ok(times)
}
