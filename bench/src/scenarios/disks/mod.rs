//! What users benchmark, on modelled disks: fio jobs like kbench's, and the commits of databases.
//!
//! Invariants:
//! - One system runs at a time. Set-up, and the background work that a job leaves, run at full
//!   speed and end before the next job starts.
//! - Ashlar and the baseline release alternate in rounds. The bare disk and Ceph run each job once.

mod commits;
mod jobs;
mod results;
mod systems;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum as _};

use self::jobs::{JOBS, Job, Runner, Work};
use self::results::Results;
use self::systems::{Ashlar, Sizes, System};
use crate::harness::ceph::Packages;
use crate::harness::programs::Programs;
use crate::host::profile::Profile;
use crate::report::{self, Options, chart};

/// The delay with which round trips are counted.
const COUNTED_ROUND_TRIP: Duration = Duration::from_millis(50);

/// Arguments of `disks`.
#[derive(Args, Debug)]
pub struct DisksArgs {
    #[command(flatten)]
    options: Options,
    /// Kinds of disk. The default is all
    #[arg(long, value_delimiter = ',')]
    profiles: Vec<Profile>,
    /// Run only the jobs whose id contains one of these texts
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Sector cache per disk in MiB. The volume has 2.5 times the size that it covers
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(5..=128))]
    cache_mib: u64,
    /// Seconds per job; random writes take up to 12 times as long [default: 5, or 2 with --quick]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: Option<u64>,
    /// Runs of each job on Ashlar and the baseline, which alternate [default: 3, or 1 with --quick]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: Option<u8>,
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

/// Runs the benchmark. True unless it is strict and a target is missed.
pub fn run(args: &DisksArgs) -> Result<bool> {
    let jobs = args.jobs()?;
    let work = report::begin(&args.options)?;
    let (seconds, rounds) = if args.options.quick { (2, 1) } else { (5, 3) };
    let sizes = Sizes {
        cache_mib: args.cache_mib,
        has_large_volume: jobs.iter().any(|job| job.databases() == 0),
        databases: jobs.iter().map(|job| job.databases()).max().unwrap_or(0),
    };
    let mut session = Session {
        runner: Runner {
            sizes,
            seconds: args.seconds.unwrap_or(seconds),
            work: &work,
        },
        jobs,
        profiles: args.profiles(),
        results: Results::default(),
    };
    session.measure(vec![("bare", System::bare(sizes)?)], 1)?;
    let mut releases = Vec::new();
    for (name, build) in [
        ("ashlar", Some(Programs::own()?)),
        ("baseline", args.baseline.clone()),
    ] {
        let Some(build) = build else { continue };
        let mut ashlar = Ashlar::start(name, &build, sizes, &work)?;
        session.count_round_trips(name, &mut ashlar)?;
        ashlar.serve(Duration::from_micros(args.delay_us))?;
        releases.push((name, System::Ashlar(Box::new(ashlar))));
    }
    session.measure(releases, args.rounds.unwrap_or(rounds))?;
    // Ceph has no NBD export to replay commits on.
    session.jobs.retain(|job| job.databases() == 0);
    if let Some(packages) = args.ceph.as_ref().filter(|_| sizes.has_large_volume) {
        let ceph = System::ceph(packages, sizes.volume_bytes(), &work)?;
        session.measure(vec![("ceph", ceph)], 1)?;
    }
    let results = session.results;
    let (mut rows, plot) = (results.rates(), args.options.out.join("disks.svg"));
    let subtitle = "Modelled disks. The reference is one bare disk.";
    chart::draw_all(&rows, subtitle, &plot)?;
    rows.extend(results.other_targets());
    let tables = results.tables();
    report::conclude(&args.options, "disks.json", &results, &rows, &tables)
}

impl DisksArgs {
    fn jobs(&self) -> Result<Vec<&'static Job>> {
        let ids = JOBS.each_ref().map(|job| job.id);
        for text in &self.only {
            ensure!(
                ids.iter().any(|id| id.contains(text)),
                "--only {text} matches none of {}",
                ids.join(", ")
            );
        }
        let is_selected =
            |job: &&Job| self.only.is_empty() || self.only.iter().any(|t| job.id.contains(t));
        Ok(JOBS.iter().filter(is_selected).collect())
    }

    fn profiles(&self) -> Vec<Profile> {
        let all = Profile::value_variants().iter().copied();
        all.filter(|profile| self.profiles.is_empty() || self.profiles.contains(profile))
            .collect()
    }
}

/// The selected jobs and profiles, and their results so far.
struct Session<'a> {
    runner: Runner<'a>,
    jobs: Vec<&'static Job>,
    profiles: Vec<Profile>,
    results: Results,
}

impl Session<'_> {
    /// Runs every job on the systems, whose order changes with each round.
    fn measure(&mut self, mut systems: Vec<(&'static str, System)>, rounds: u8) -> Result<()> {
        for (name, system) in &systems {
            let filled = self.runner.fill(system);
            filled.with_context(|| format!("cannot fill {name}"))?;
        }
        for job in &self.jobs {
            for (name, system) in &systems {
                let warmed = self.runner.warm_caches(job, system);
                warmed.with_context(|| format!("cannot warm {name} up for {}", job.id))?;
            }
            for &profile in &self.profiles {
                for _ in 0..rounds {
                    for (name, system) in &systems {
                        let sample = self.runner.run(job, profile, system);
                        let sample = sample.with_context(|| format!("{} on {name}", job.id))?;
                        self.results.add(profile, job, name, sample);
                    }
                    systems.reverse();
                }
            }
        }
        Ok(())
    }

    /// Counts the round trips of each job with one database.
    fn count_round_trips(&mut self, name: &'static str, ashlar: &mut Ashlar) -> Result<()> {
        for job in &self.jobs {
            if let Work::Commits(rhythm, 1) = job.work {
                ashlar.serve(COUNTED_ROUND_TRIP)?;
                let mut database = commits::Database::open(&ashlar.database(0), 0, rhythm)?;
                let count = database.count_round_trips(COUNTED_ROUND_TRIP)?;
                self.results.add_round_trips(job, name, count);
            }
        }
        Ok(())
    }
}
