//! The options of a comparison, and the sizes and order of measurements that follow from them.

use std::fmt;

use ashlar_bench::machine;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, value_parser};
use serde::Serialize;

use super::{Contender, targets};
use crate::harness::ceph::Packages;
use crate::harness::matrix::{JOBS, JOBS_THRICE, Job};
use crate::harness::programs::Programs;
use crate::report::Options;

const MIB: u64 = 1 << 20;
/// A 512-byte sector describes a 64 KiB page.
const DATA_PER_CACHE_BYTE: u64 = 128;
/// Every contender keeps its own replicas in memory.
const TMPFS_MIB: u64 = 512;
/// Large overwrites go to free pages, and slow down when few are left.
const SPARE_BYTES_MAX: u64 = 1024 * MIB;
/// For an OSD's RocksDB and its logs.
const OSD_SPARE_BYTES: u64 = 1536 * MIB;

/// Options of `run` and `compare`.
#[derive(Args, Debug)]
pub struct Settings {
    #[command(flatten)]
    pub options: Options,
    /// Duration of each job on each device, in seconds [default: 8, quick: 3]
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    seconds: Option<u64>,
    /// Duration of 4 KiB writes at depth 32, which a WAL absorbs at first [default: 30, quick: as
    /// other jobs]
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    sustained_seconds: Option<u64>,
    /// Put Ashlar's disks and qemu-nbd's file behind loop devices with this sector size. Needs root
    #[arg(long, value_name = "512|4096", value_parser = PossibleValuesParser::new(["512", "4096"]).try_map(|size| size.parse::<u32>()))]
    loop_sector_size: Option<u32>,
    /// Number of rounds [default: 3, quick: 1]
    #[arg(long)]
    rounds: Option<u32>,
    /// Size of the working set [default: 2048, quick: 1024, on tmpfs: 512]
    #[arg(long, value_parser = value_parser!(u64).range(64..=1 << 26))]
    size_mib: Option<u64>,
    /// Sector cache of each disk. One MiB covers 128 MiB of data
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u64).range(4..=1 << 20))]
    cache_mib: u64,
    /// WAL of each disk [default: a quarter of the working set, at most 2048]
    #[arg(long, value_parser = value_parser!(u64).range(16..=2048))]
    wal_mib: Option<u64>,
    /// Compare with the optimized binaries of an earlier release in this directory
    #[arg(long, value_name = "DIR", value_parser = Programs::at)]
    pub baseline: Option<Programs>,
    /// Compare with Ceph RBD, from Debian's packages unpacked in this directory
    #[arg(long, value_name = "DIR", value_parser = Packages::at)]
    pub ceph: Option<Packages>,
    /// Run only these jobs, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = JOBS.map(|job| job.id))]
    jobs: Vec<String>,
    /// Run only the jobs and contenders that a target compares
    #[arg(long, conflicts_with = "ceph")]
    only_targets: bool,
    /// Measure only the other contenders, without this build of Ashlar
    #[arg(long)]
    pub only_baselines: bool,
}

/// The file system below all contenders.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Medium {
    /// That of the output directory.
    Disk,
    /// Memory.
    Tmpfs,
}

impl Medium {
    /// Its name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Tmpfs => "tmpfs",
        }
    }
}

/// The settings with their defaults applied.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Plan {
    /// Before anything was started.
    pub load_average: f64,
    pub quick: bool,
    pub medium: Medium,
    pub seconds: u64,
    pub sustained_seconds: u64,
    pub loop_sector_bytes: Option<u32>,
    pub rounds: u32,
    /// The working set.
    pub bytes: u64,
    /// Each Ashlar disk, with its WAL.
    pub disk_bytes: u64,
    pub wal_bytes: u64,
    pub cache_mib: u64,
    /// Each Ceph device.
    pub osd_bytes: u64,
    /// The files of all contenders.
    pub total_bytes: u64,
}

impl Settings {
    /// The sizes and durations on a medium.
    pub fn plan(&self, medium: Medium) -> Plan {
        let quick = self.options.quick;
        let default_mib = match medium {
            Medium::Tmpfs => TMPFS_MIB,
            Medium::Disk if quick => 1024,
            Medium::Disk => 2048,
        };
        let mib = self.size_mib.unwrap_or(default_mib);
        let bytes = mib * MIB;
        let wal_bytes = self.wal_mib.unwrap_or((mib / 4).min(2048)) * MIB;
        let disk_bytes = bytes + wal_bytes + bytes.min(SPARE_BYTES_MAX).max(bytes / 4);
        let osd_bytes = disk_bytes.max(bytes + OSD_SPARE_BYTES);
        let clusters = u64::from(!self.only_baselines) + u64::from(self.baseline.is_some());
        let replica_bytes = clusters * disk_bytes + u64::from(self.ceph.is_some()) * osd_bytes;
        let seconds = self.seconds.unwrap_or(if quick { 3 } else { 8 });
        Plan {
            load_average: machine::load_average(),
            quick,
            medium,
            seconds,
            sustained_seconds: (self.sustained_seconds).unwrap_or(if quick { seconds } else { 30 }),
            loop_sector_bytes: self.loop_sector_size,
            rounds: self.rounds.unwrap_or(if quick { 1 } else { 3 }).max(1),
            bytes,
            disk_bytes,
            wal_bytes,
            cache_mib: self.cache_mib,
            osd_bytes,
            // One raw file, and three more for the parallel jobs.
            total_bytes: 4 * bytes + 3 * replica_bytes,
        }
    }

    /// The contenders that run a job, in the order of a round.
    pub(super) fn order(&self, job: &Job, round: u32) -> Vec<Contender> {
        let mut order = Contender::ALL.to_vec();
        order.retain(|contender| self.runs(*contender, job));
        let first = round as usize % order.len().max(1);
        order.rotate_left(first);
        order
    }

    fn runs(&self, contender: Contender, job: &Job) -> bool {
        let is_available = match contender {
            Contender::Raw | Contender::Qemu => true,
            Contender::Thrice => JOBS_THRICE.contains(&job.id),
            Contender::Ceph => self.ceph.is_some(),
            Contender::Baseline => self.baseline.is_some(),
            Contender::Ashlar | Contender::AshlarTcp => !self.only_baselines,
        };
        is_available
            && (self.jobs.is_empty() || self.jobs.iter().any(|id| id == job.id))
            && (!self.only_targets || targets::needs(contender, job.id))
    }
}

impl Plan {
    /// How long a job runs.
    pub fn seconds_of(&self, job: &Job) -> u64 {
        match job.id {
            "write-4k-32" => self.sustained_seconds,
            _ => self.seconds,
        }
    }

    fn cached_percent(&self) -> u64 {
        (100 * self.cache_mib * MIB * DATA_PER_CACHE_BYTE / self.bytes).min(100)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "On {}{}: {} round(s) of {} s ({} s for sustained writes) on {} MiB, of which the sector cache covers {} %; WAL of {} MiB",
            self.medium.name(),
            (self.loop_sector_bytes).map_or_else(String::new, |bytes| format!(
                ", through loop devices with {bytes}-byte sectors"
            )),
            self.rounds,
            self.seconds,
            self.sustained_seconds,
            self.bytes / MIB,
            self.cached_percent(),
            self.wal_bytes / MIB
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn settings(flags: &[&str]) -> Settings {
        #[derive(Parser)]
        #[command(no_binary_name = true)]
        struct Cli {
            #[command(flatten)]
            settings: Settings,
        }
        Cli::parse_from(flags).settings
    }

    #[test]
    fn the_working_set_on_disk_exceeds_the_sector_cache() {
        assert_eq!(settings(&[]).plan(Medium::Disk).cached_percent(), 25);
        assert_eq!(
            settings(&["--quick"]).plan(Medium::Disk).cached_percent(),
            50
        );
    }

    #[test]
    fn the_sides_of_a_target_alternate() {
        let settings = settings(&["--only-targets", "--jobs=write-4k-1,read-4k-1"]);
        let order = |round| -> Vec<Contender> {
            JOBS.iter()
                .flat_map(|job| settings.order(job, round))
                .collect()
        };
        assert_eq!(order(1), [Contender::AshlarTcp, Contender::Qemu]);
        assert_eq!(order(2), [Contender::Qemu, Contender::AshlarTcp]);
    }
}
