//! The jobs of `disks`, and how one of them runs on one system.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;

use super::commits::{self, DATABASE_BYTES, Rhythm};
use super::systems::{Sizes, System};
use crate::harness::fio::{self, Target};
use crate::host::modelled_disk::{requests, set_profile, wait_idle};
use crate::host::profile::Profile;

/// fio repeats a few MiB of random blocks, which a modelled disk stores once. The blocks of a page
/// differ, so their checksums do not compress.
const FIO_OPTIONS: &str = "--scramble_buffers=0 --norandommap";
/// The data per read of a warm-up. A sector block covers 512 KiB, and a full cache admits only one
/// missed block in eight.
const WARM_UP_BYTES_PER_READ: u64 = 16 << 10;

/// One line of the results.
pub struct Job {
    pub id: &'static str,
    pub title: &'static str,
    pub work: Work,
    pub goals: &'static [Goal],
}

/// The requests of a job.
#[derive(Clone, Copy)]
pub enum Work {
    /// Pattern, KiB and depth.
    Fio(&'static str, u32, u32),
    /// Random 4 KiB reads at depth 64 with warm caches, of this percentage of the data that one
    /// disk's sector cache covers.
    WarmReads(u64),
    /// A rhythm, and the number of databases that follow it.
    Commits(Rhythm, usize),
}

/// A job's target on the cloud profile.
#[derive(Clone, Copy)]
pub enum Goal {
    /// The least rate, relative to one bare disk.
    OfBare(f64),
    /// The least rate, relative to the baseline release.
    OfBaseline(f64),
    /// The most device requests per request.
    DeviceRequests(f64),
}

const fn job(id: &'static str, title: &'static str, work: Work, goals: &'static [Goal]) -> Job {
    Job {
        id,
        title,
        work,
        goals,
    }
}

/// All jobs, in the order in which they run.
#[rustfmt::skip]
pub static JOBS: [Job; 12] = [
    job("cached-read", "random reads within one cache", Work::WarmReads(80), &[]),
    job("random-read", "random reads of 2.5 caches", Work::WarmReads(250), &[Goal::OfBare(2.0), Goal::DeviceRequests(1.2)]),
    job("sequential-read", "sequential reads", Work::Fio("read", 128, 64), &[]),
    job("single-read", "reads at depth 1", Work::Fio("randread", 4, 1), &[]),
    job("random-write", "random writes", Work::Fio("randwrite", 4, 64), &[Goal::OfBare(0.75)]),
    job("sequential-write", "sequential writes", Work::Fio("write", 128, 64), &[Goal::OfBare(0.9)]),
    job("single-write", "writes at depth 1", Work::Fio("randwrite", 4, 1), &[]),
    job("append", "ext4 appends", Work::Commits(commits::APPENDS, 1), &[]),
    job("etcd", "etcd's log", Work::Commits(commits::ETCD, 1), &[]),
    job("checkpoint", "overwrites beside a checkpoint", Work::Commits(commits::CHECKPOINT, 1), &[]),
    job("two-databases", "two databases", Work::Commits(commits::OVERWRITES, 2), &[]),
    job("eight-databases", "eight databases", Work::Commits(commits::OVERWRITES, 8), &[Goal::OfBaseline(0.95)]),
];

impl Job {
    /// The unit of its rate.
    pub fn unit(&self) -> &'static str {
        match self.work {
            Work::Fio(_, 4, _) | Work::WarmReads(_) => "IOPS",
            Work::Fio(..) => "MB/s",
            Work::Commits(..) => "syncs/s",
        }
    }

    /// The number of databases that it needs. Without any, it needs the large volume.
    pub fn databases(&self) -> usize {
        match self.work {
            Work::Fio(..) | Work::WarmReads(_) => 0,
            Work::Commits(_, databases) => databases,
        }
    }
}

/// One run of a job.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Sample {
    /// In the job's unit.
    pub rate: f64,
    /// The reads and writes of all disks, per request or commit.
    pub device_requests: f64,
    /// A replica was out of sync at the end.
    pub degraded: bool,
}

/// Runs jobs. It leaves each system idle, and its disks at full speed.
pub struct Runner<'a> {
    pub sizes: Sizes,
    /// The length of most jobs.
    pub seconds: u64,
    /// The directory for fio's files.
    pub work: &'a Path,
}

impl Runner<'_> {
    /// Writes all the space that the jobs use.
    pub fn fill(&self, system: &System) -> Result<()> {
        let write = |target: &Target, start: u64, bytes: u64| {
            let options = "--rw=write --bs=1M --iodepth=4 --end_fsync=1";
            self.fio(
                target,
                &format!("{options} --offset={start} --size={bytes}"),
            )
        };
        if self.sizes.has_large_volume {
            let bytes = self.sizes.volume_bytes();
            write(&system.target(), 0, bytes)?;
            if matches!(system, System::Ashlar(_)) {
                // One newer block makes a page's versions about as wide as random writes do.
                let options = "--rw=write:60k --bs=4k --iodepth=64 --end_fsync=1";
                let options = format!("{options} --size={bytes} --io_size={}", bytes / 16);
                self.fio(&system.target(), &options)?;
            }
        }
        for (target, start) in (0..self.sizes.databases).filter_map(|n| system.database(n)) {
            write(&target, start, DATABASE_BYTES)?;
        }
        wait_idle(system.disks());
        Ok(())
    }

    /// Warms Ashlar's sector caches if the job needs that. The disks must be slow meanwhile, or the
    /// nearest replica would serve all reads (Q8).
    pub fn warm_caches(&self, job: &Job, system: &System) -> Result<()> {
        let (Work::WarmReads(percent), System::Ashlar(_)) = (job.work, system) else {
            return Ok(());
        };
        let bytes = self.covered_bytes(percent);
        let amount = bytes / WARM_UP_BYTES_PER_READ * 4096;
        let options =
            format!("--rw=randread --bs=4k --iodepth=64 --size={bytes} --io_size={amount}");
        set_profile(system.disks(), Some(Profile::Cloud));
        let result = self.fio(&system.target(), &options);
        set_profile(system.disks(), None);
        result.map(drop)
    }

    /// Runs a job once.
    pub fn run(&self, job: &Job, profile: Profile, system: &System) -> Result<Sample> {
        let disks = system.disks();
        set_profile(disks, Some(profile));
        let result = match job.work {
            Work::Fio(pattern, kib, depth) => {
                self.run_fio(system, (pattern, kib, depth), self.sizes.volume_bytes())
            }
            Work::WarmReads(percent) => {
                self.run_fio(system, ("randread", 4, 64), self.covered_bytes(percent))
            }
            Work::Commits(rhythm, databases) => self.run_commits(system, rhythm, databases),
        };
        set_profile(disks, None);
        let (rate, device_requests) = result?;
        let degraded = system.restore_redundancy()?;
        wait_idle(disks);
        Ok(Sample {
            rate,
            device_requests,
            degraded,
        })
    }

    /// A percentage of the data that one disk's sector cache covers, in whole MiB.
    fn covered_bytes(&self, percent: u64) -> u64 {
        ((self.sizes.covered_bytes() >> 20) * percent / 100) << 20
    }

    fn run_fio(
        &self,
        system: &System,
        (pattern, kib, depth): (&str, u32, u32),
        bytes: u64,
    ) -> Result<(f64, f64)> {
        let run = |depth: u32, periods: u64| {
            let seconds = periods * self.seconds;
            let shape = format!("--rw={pattern} --bs={kib}k --iodepth={depth} --size={bytes}");
            let options = format!("{shape} --time_based --runtime={seconds}");
            self.fio(&system.target(), &options)
        };
        // A log absorbs random writes until it is full, and then drains in long cycles.
        let periods = match (pattern, depth) {
            ("randwrite", 1) => 3,
            ("randwrite", _) => 9,
            _ => 1,
        };
        if pattern == "randwrite" && !matches!(system, System::Bare(_)) {
            run(64, 3)?;
        }
        let before = requests(system.disks());
        let result = run(depth, periods)?;
        let device_requests = (requests(system.disks()) - before) as f64;
        let rate = match kib {
            4 => result.iops,
            _ => result.bw_bytes / 1e6,
        };
        Ok((rate, device_requests / result.total_ios as f64))
    }

    fn run_commits(&self, system: &System, rhythm: Rhythm, count: usize) -> Result<(f64, f64)> {
        let places = (0..count).filter_map(|number| system.database(number));
        let mut databases = places
            .map(|(target, start)| commits::Database::open(&target, start, rhythm))
            .collect::<Result<Vec<_>>>()?;
        if matches!(system, System::Ashlar(_)) {
            // Write-back starts when the WAL is half full.
            let share = self.sizes.wal_bytes() / 2 / count as u64;
            (databases.iter_mut()).try_for_each(|database| database.fill_wal(share))?;
        }
        let before = requests(system.disks());
        let (commits, rate) = commits::replay(&mut databases, Duration::from_secs(self.seconds))?;
        let device_requests = (requests(system.disks()) - before) as f64;
        Ok((rate, device_requests / commits as f64))
    }

    fn fio(&self, target: &Target, options: &str) -> Result<fio::Direction> {
        let options = fio::job(target, &format!("{FIO_OPTIONS} {options}"));
        Ok(fio::run(self.work, "disks", &options)?[0].both_directions())
    }
}
