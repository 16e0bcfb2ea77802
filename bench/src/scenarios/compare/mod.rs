//! The I/O comparison: the same fio jobs on Ashlar, an earlier release, Ceph RBD, qemu-nbd and raw
//! files, all on one file system.
//!
//! Invariants:
//! - The contenders run a job back to back, and their order rotates each round, so drift in the
//!   machine's speed affects all of them.
//! - A contender finishes its background work before the next one starts.

pub mod ashlar;
mod contenders;
pub mod plan;
mod targets;
mod threads;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use clap::Args;
use serde::Serialize;

use self::ashlar::Ashlar;
use self::contenders::{Contender, Contenders};
use self::plan::{Medium, Plan, Settings};
use self::threads::ThreadTimes;
use crate::harness::matrix::{JOBS, Rounds, median};
use crate::host::tmpfs;
use crate::report::{self, Medians, Row};

/// Arguments of `compare`.
#[derive(Args, Debug)]
pub struct CompareArgs {
    #[command(flatten)]
    settings: Settings,
    /// Keep all files in /dev/shm, to isolate CPU cost
    #[arg(long)]
    tmpfs: bool,
}

/// The results on one medium.
#[derive(Serialize)]
pub struct Report {
    /// Sizes and durations.
    pub plan: Plan,
    /// Ashlar's figures, with their targets.
    pub rows: Vec<Row>,
    medians: BTreeMap<&'static str, Medians>,
    rounds: BTreeMap<&'static str, Rounds>,
    /// By job, then by process.
    threads: BTreeMap<&'static str, BTreeMap<&'static str, ThreadTimes>>,
    ceph_version: Option<String>,
}

impl Report {
    /// The figures of all contenders, and the CPU time of Ashlar's threads.
    pub fn table(&self) -> String {
        let mut text = format!("{}\n{}", self.plan, targets::table(&self.medians));
        if let Some(version) = &self.ceph_version {
            text += &format!("{version}\n");
        }
        if !self.threads.is_empty() {
            text += "\nCPU per operation by thread, over unix sockets\n";
        }
        for (job, processes) in &self.threads {
            for (process, times) in processes {
                text += &format!("{job:<17} {process:<7} {times}\n");
            }
        }
        text
    }
}

/// Runs the comparison alone. True unless it is strict and a target is missed.
pub fn run(args: &CompareArgs) -> Result<bool> {
    let settings = &args.settings;
    let work = report::begin(&settings.options)?;
    let medium = if args.tmpfs {
        Medium::Tmpfs
    } else {
        Medium::Disk
    };
    let plan = settings.plan(medium);
    let memory = args
        .tmpfs
        .then(|| tmpfs::directory(&work, plan.total_bytes));
    let memory = memory.transpose()?;
    let directory = memory.as_ref().map_or(&*work, |memory| memory.path());
    let report = measure(settings, plan, directory, |_| Ok(Vec::new()))?;
    let name = match plan.loop_sector_bytes {
        Some(bytes) => format!("compare-{}-loop-{bytes}.json", medium.name()),
        None => format!("compare-{}.json", medium.name()),
    };
    report::conclude(
        &settings.options,
        &name,
        &report,
        &report.rows,
        &report.table(),
    )
}

/// Runs all rounds with the files in `work`. Then `afterwards` may add rows about the used
/// cluster, with the other contenders stopped.
pub fn measure(
    settings: &Settings,
    plan: Plan,
    work: &Path,
    afterwards: impl FnOnce(&mut Ashlar) -> Result<Vec<Row>>,
) -> Result<Report> {
    println!("{plan}");
    let mut contenders = Contenders::start(settings, plan, work)?;
    let mut report = Report {
        plan,
        rows: Vec::new(),
        medians: BTreeMap::new(),
        rounds: BTreeMap::new(),
        threads: BTreeMap::new(),
        ceph_version: contenders.ceph_version()?,
    };
    for round in 1..=plan.rounds {
        for job in &JOBS {
            for contender in settings.order(job, round) {
                let name = contender.name();
                let (result, threads) = contenders
                    .measure(contender, job)
                    .with_context(|| format!("{} on {name}", job.id))?;
                println!(
                    "round {round}  {:<17} {name:<10} {:>7.0} IOPS {:>7.0} µs {:>7.1} CPU µs",
                    job.id, result.iops, result.latency_us, result.cpu_us_per_op
                );
                let rounds = report.rounds.entry(name).or_default();
                rounds.entry(job.id).or_default().push(result);
                for (process, times) in threads {
                    let processes = report.threads.entry(job.id).or_default();
                    processes.entry(process).or_default().merge(times);
                }
            }
        }
    }
    for (name, jobs) in &report.rounds {
        let medians = jobs
            .iter()
            .filter_map(|(id, all)| Some((*id, median(all)?)));
        report.medians.insert(name, medians.collect());
    }
    report.rows = targets::rows(&report.rounds);
    if let Some(mut ashlar) = contenders.into_ashlar() {
        report.rows.extend(afterwards(&mut ashlar)?);
        ashlar.cluster.discard_data();
    }
    Ok(report)
}
