//! What users benchmark, on modelled disks: fio jobs like kbench's, etcd's disk test, and pgbench.
//!
//! The model sets the speed, so the systems run one after the other. Set-up, and the background
//! work that a job leaves, run at full speed.

mod filesystem;
mod results;
mod systems;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum as _};

use self::filesystem::Ext4;
use self::results::Results;
use self::systems::System;
use crate::harness::ceph::Packages;
use crate::harness::fio;
use crate::harness::programs::Programs;
use crate::host::modelled_disk::{set_profile, wait_idle};
use crate::host::profile::Profile;
use crate::report::{self, Options, chart};

/// Arguments of `disks`.
#[derive(Args, Debug)]
pub struct DisksArgs {
    #[command(flatten)]
    options: Options,
    /// Kinds of disk. The default is all
    #[arg(long, value_delimiter = ',')]
    profiles: Vec<Profile>,
    /// Run only the jobs whose id contains this text
    #[arg(long, default_value = "")]
    only: String,
    /// Working set in GiB. The WAL is 1/32 of it, and the sector cache covers half a GiB
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=1024))]
    gib: u64,
    /// Seconds per job; deep random writes take three times as long [default: 15, or 5 with --quick]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: Option<u64>,
    /// Round trip to Ashlar's two remote replicas, in microseconds
    #[arg(long, default_value_t = 250, value_parser = clap::value_parser!(u64).range(..=100_000))]
    delay_us: u64,
    /// Also measure the release whose binaries are in this directory
    #[arg(long, value_parser = Programs::at)]
    baseline: Option<Programs>,
    /// Also measure Ceph RBD, from the packages below this directory
    #[arg(long, value_parser = Packages::at)]
    ceph: Option<Packages>,
}

#[derive(Clone, Copy)]
enum Work {
    /// Pattern, KiB and depth.
    Fio(&'static str, u32, u32),
    Etcd,
    Pgbench,
}

struct Job {
    id: &'static str,
    title: &'static str,
    unit: &'static str,
    work: Work,
    /// On the cloud profile, relative to one bare disk.
    target: Option<f64>,
}

const fn job(
    id: &'static str,
    title: &'static str,
    unit: &'static str,
    work: Work,
    target: Option<f64>,
) -> Job {
    Job {
        id,
        title,
        unit,
        work,
        target,
    }
}

/// Those that need a file system come last.
#[rustfmt::skip]
const JOBS: [Job; 8] = [
    job("random-read", "random reads", "IOPS", Work::Fio("randread", 4, 64), Some(2.0)),
    job("sequential-read", "sequential reads", "MB/s", Work::Fio("read", 128, 64), None),
    job("single-read", "reads at depth 1", "IOPS", Work::Fio("randread", 4, 1), None),
    job("random-write", "random writes", "IOPS", Work::Fio("randwrite", 4, 64), Some(0.75)),
    job("sequential-write", "sequential writes", "MB/s", Work::Fio("write", 128, 64), Some(0.9)),
    job("single-write", "writes at depth 1", "IOPS", Work::Fio("randwrite", 4, 1), None),
    job("etcd", "etcd's test", "syncs/s", Work::Etcd, None),
    job("pgbench", "pgbench", "TPS", Work::Pgbench, None),
];

/// Zeroes keep the modelled disks small. None of the systems looks for them.
const FIO_OPTIONS: &str = "--zero_buffers --scramble_buffers=0 --norandommap";

/// Runs the benchmark. True unless it is strict and a target is missed.
pub fn run(args: &DisksArgs) -> Result<bool> {
    let ids = JOBS.map(|job| job.id);
    anyhow::ensure!(
        args.jobs().next().is_some(),
        "--only matches none of {}",
        ids.join(", ")
    );
    let (work, bytes) = (report::begin(&args.options)?, args.gib << 30);
    let mut results = Results::default();
    measure(args, "bare", &System::bare(bytes)?, &work, &mut results)?;
    for (name, build) in [
        ("ashlar", Some(Programs::own()?)),
        ("baseline", args.baseline.clone()),
    ] {
        let Some(build) = build else { continue };
        let mut ashlar = systems::Ashlar::start(name, &build, bytes, &work)?;
        results
            .round_trips
            .insert(name, ashlar.count_round_trips()?);
        ashlar.serve(Duration::from_micros(args.delay_us))?;
        measure(
            args,
            name,
            &System::Ashlar(Box::new(ashlar)),
            &work,
            &mut results,
        )?;
    }
    if let Some(packages) = &args.ceph {
        measure(
            args,
            "ceph",
            &System::ceph(packages, bytes, &work)?,
            &work,
            &mut results,
        )?;
    }
    let rows = results.rows();
    let plot = args.options.out.join("disks.svg");
    chart::draw_all(
        &rows,
        "Modelled disks. The reference is one bare disk.",
        &plot,
    )?;
    report::conclude(
        &args.options,
        "disks.json",
        &results,
        &rows,
        &results.table(),
    )
}

impl DisksArgs {
    fn jobs(&self) -> impl Iterator<Item = &'static Job> {
        JOBS.iter().filter(|job| job.id.contains(&self.only))
    }
}

fn measure(
    args: &DisksArgs,
    name: &'static str,
    system: &System,
    work: &Path,
    results: &mut Results,
) -> Result<()> {
    let (target, disks) = (system.target(), system.disks());
    let run_fio = |options: &str| -> Result<fio::Direction> {
        let options = fio::job(&target, &format!("{FIO_OPTIONS} {options}"));
        Ok(fio::run(work, "disks", &options)?[0].both_directions())
    };
    run_fio("--rw=write --bs=1M --iodepth=4 --end_fsync=1")?;
    let seconds = (args.seconds).unwrap_or(if args.options.quick { 5 } else { 15 });
    let profiles = Profile::value_variants().iter().copied();
    let profiles = profiles.filter(|p| args.profiles.is_empty() || args.profiles.contains(p));
    for (job, profile) in args
        .jobs()
        .flat_map(|job| profiles.clone().map(move |p| (job, p)))
    {
        let begin = || {
            wait_idle(disks);
            set_profile(disks, Some(profile));
        };
        let end = || set_profile(disks, None);
        let value = match job.work {
            Work::Fio(pattern, kib, depth) => {
                begin();
                let fills_wal = pattern == "randwrite";
                if fills_wal && !matches!(system, System::Bare(_)) {
                    run_fio(&format!(
                        "--rw=randwrite --bs=4k --iodepth=64 --time_based --runtime={seconds}"
                    ))?;
                }
                let seconds = if fills_wal && depth > 1 {
                    3 * seconds
                } else {
                    seconds
                };
                let result = run_fio(&format!(
                    "--rw={pattern} --bs={kib}k --iodepth={depth} --time_based --runtime={seconds}"
                ));
                result.map(|r| if kib > 4 { r.bw_bytes / 1e6 } else { r.iops })
            }
            Work::Etcd | Work::Pgbench if matches!(system, System::Ceph { .. }) => continue,
            Work::Etcd => Ext4::on(&target, work)?.etcd(seconds, begin, end),
            Work::Pgbench => Ext4::on(&target, work)?.pgbench(seconds, begin, end),
        };
        end();
        let value = value.with_context(|| format!("{} on {name}", job.id))?;
        results.add(profile, job, name, value, system.restore_redundancy()?);
    }
    Ok(())
}
