//! What snapshots, restarts, resyncs and trims cost one replica, at two volume sizes.
//!
//! Bytes and memory are the kernel's counts for a storage daemon, so they hold on a busy machine.

mod fill;
mod offline;
mod rig;
mod trims;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ashlar_proto::ids::VolumeId;
use clap::{Args, ValueEnum};
use serde_json::Value;

use crate::report::{self, Options, Row, limit_row};
use fill::History;
use rig::{Counters, LOG_BYTES, Rig};

const SNAPSHOTS: u32 = 24;
const ROTATIONS: u64 = 4;
const ROTATION_SECONDS: u64 = 20;
/// Its sectors take four times the smallest default cache.
const CACHED_GIB: u64 = 64;

/// Options of `costs`.
#[derive(Args, Debug)]
pub struct CostsArgs {
    #[command(flatten)]
    options: Options,
    /// Measure volumes of these sizes in GiB. The disk files take 1.3 GiB plus 7% of each
    #[arg(long, value_delimiter = ',', default_value = "10,100", value_parser = clap::value_parser!(u64).range(1..=1024))]
    gib: Vec<u64>,
    /// Trim volumes of these sizes in GiB
    #[arg(long, value_delimiter = ',', default_value = "640,6400", value_parser = clap::value_parser!(u64).range(trims::FIRST_GIB..=65536))]
    trim_gib: Vec<u64>,
    /// Run only this part
    #[arg(long)]
    only: Option<Part>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Part {
    /// The volumes of --gib
    Filled,
    /// Only the restarts of those volumes
    Restarts,
    /// The volumes of --trim-gib
    Trims,
    /// Random reads of 64 GiB, through 128 MiB of sector cache
    Cache,
}

impl CostsArgs {
    /// The sizes to measure, unless `--only` names none of `parts`.
    fn sizes<'a>(&self, all: &'a [u64], parts: &[Part]) -> &'a [u64] {
        match self.only {
            Some(only) if !parts.contains(&only) => &[],
            _ if self.options.quick => &all[..1],
            _ => all,
        }
    }
}

pub fn run(args: &CostsArgs) -> Result<bool> {
    let work = report::begin(&args.options)?;
    let mut rows = Vec::new();
    for &gib in args.sizes(&args.gib, &[Part::Filled, Part::Restarts]) {
        let mut run = Run::prepare(&work, gib, History::Zeroed)?;
        match args.only {
            Some(Part::Restarts) => run.restarts()?,
            _ => run.all()?,
        }
        run.rig.cluster.discard_data();
        rows.append(&mut run.rows);
    }
    for &gib in args.sizes(&[CACHED_GIB], &[Part::Cache]) {
        let mut run = Run::prepare(&work, gib, History::Aged)?;
        run.warm_reads()?;
        run.rig.cluster.discard_data();
        rows.append(&mut run.rows);
    }
    for &gib in args.sizes(&args.trim_gib, &[Part::Trims]) {
        rows.extend(trims::measure(&work, gib)?);
    }
    report::conclude(&args.options, "costs.json", &rows, &rows, "")
}

/// Prints a result at once, because a run takes minutes.
fn row(gib: u64, id: &'static str, title: &str, unit: &'static str, value: f64, below: f64) -> Row {
    let title = format!("{gib} GiB: {title}");
    println!("{title}: {value:.2} {unit}");
    limit_row(id, title, unit, value, below)
}

/// The measurements of one filled volume.
struct Run {
    rig: Rig,
    gib: u64,
    /// After a clean restart of the same disk with one block: the cost that does not follow the data.
    empty: Counters,
    /// The bytes that the store's open reads in that restart.
    empty_open: f64,
    rows: Vec<Row>,
}

impl Run {
    fn prepare(work: &Path, gib: u64, history: History) -> Result<Self> {
        let mut rig = Rig::start(&work.join(format!("costs-{gib}")), 2 * gib + 8)?;
        rig.ashlar(&format!(
            "volume create v --size {}GiB --groups 1 --min-replicas 1",
            gib + 1
        ))?;
        rig.attach("v")?;
        rig.fio(&format!("--rw=write --offset={gib}G --size=4k"))?;
        rig.stop_all()?;
        fill::allocate_wal(&rig.disks()[0])?;
        let empty_open = offline::read_by_open(&rig.disks()[0])?;
        let empty = rig.start_all()?;
        ensure!(
            empty.read > 0.0,
            "the kernel counts no I/O in {}; choose --out on a disk",
            work.display()
        );
        rig.stop_all()?;
        for disk in rig.disks() {
            fill::fill(&disk, gib, history)?;
        }
        rig.start_all()?;
        rig.attach("v")?;
        Ok(Self {
            rig,
            gib,
            empty,
            empty_open,
            rows: Vec::new(),
        })
    }

    fn all(&mut self) -> Result<()> {
        self.overwrites()?;
        self.deletions()?;
        self.rotation()?;
        self.restarts()?;
        self.resync()?;
        self.memory()?;
        self.uncached_reads()
    }

    fn record(
        &mut self,
        id: &'static str,
        title: &str,
        unit: &'static str,
        value: f64,
        below: f64,
    ) {
        self.rows.push(row(self.gib, id, title, unit, value, below));
    }

    fn record_per_tib(&mut self, id: &'static str, title: &str, bytes: f64, below: f64) {
        self.record(
            id,
            title,
            "MiB/TiB",
            bytes / 1024.0 / self.gib as f64,
            below,
        );
    }

    /// Records an absolute figure, which has no limit.
    fn record_total(&mut self, id: &'static str, title: &str, bytes: f64) {
        let mib = bytes / f64::from(1 << 20);
        let title = format!("{} GiB: {title}", self.gib);
        println!("{title}: {mib:.2} MiB");
        self.rows.push(report::figure_row(id, title, "MiB", mib));
    }

    /// Overwrites random blocks of the filled part. Returns their bytes.
    fn change(&self, blocks: u64) -> Result<f64> {
        self.rig.fio(&format!(
            "--rw=randwrite --norandommap --size={}G --number_ios={blocks}",
            self.gib
        ))?;
        Ok((blocks * 4096) as f64)
    }

    fn overwrites(&mut self) -> Result<()> {
        let before = self.rig.at_rest()?;
        let changed = self.change(LOG_BYTES / 4096)?;
        let written = self.rig.at_rest()?.written - before.written;
        self.record(
            "write-amplification",
            "written per byte of random 4k writes",
            "bytes",
            written / changed,
            3.05,
        );
        Ok(())
    }

    /// Returns the bytes read and written.
    fn delete_snapshot(&self, name: &str) -> Result<(f64, f64)> {
        let before = self.rig.at_rest()?;
        self.rig.ashlar(&format!("snapshot delete {name} --yes"))?;
        self.rig
            .wait_for("snapshot list", |list| deleting(list) == 0)?;
        let after = self.rig.at_rest()?;
        Ok((after.read - before.read, after.written - before.written))
    }

    fn deletions(&mut self) -> Result<()> {
        self.rig.ashlar("snapshot create v --name unchanged")?;
        let (read, written) = self.delete_snapshot("unchanged")?;
        self.record_per_tib(
            "delete-unchanged",
            "I/O to delete an unchanged snapshot",
            read + written,
            64.0,
        );

        self.rig.ashlar("snapshot create v --name changed")?;
        let used = self.rig.used_bytes()?;
        let changed = self.change((self.gib << 18) / 100)?;
        self.rig.at_rest()?;
        let taken = self.rig.used_bytes()? - used;
        self.record(
            "snapshot-space",
            "space per byte of a 1% change after a snapshot",
            "bytes",
            taken / changed,
            2.0,
        );
        let (_, written) = self.delete_snapshot("changed")?;
        self.record(
            "delete-changed",
            "written per changed byte to delete it",
            "bytes",
            written / changed,
            4.0,
        );
        Ok(())
    }

    fn rotation(&mut self) -> Result<()> {
        let seconds = (ROTATIONS + 1) * ROTATION_SECONDS;
        let mut load = self.rig.start_fio(&format!("--rw=randwrite --norandommap --size={}G --iodepth=1 --rate_iops=200 --time_based --runtime={seconds}", self.gib))?;
        let mut backlog = 0;
        for round in 1..=ROTATIONS {
            self.rig
                .ashlar(&format!("snapshot create v --name r{round}"))?;
            if round > 1 {
                self.rig
                    .ashlar(&format!("snapshot delete r{} --yes", round - 1))?;
            }
            std::thread::sleep(Duration::from_secs(ROTATION_SECONDS));
            backlog = backlog.max(deleting(&self.rig.ashlar("snapshot list")?));
        }
        ensure!(!load.has_ended()?, "fio ended before the last rotation");
        drop(load);
        self.record(
            "rotation-backlog",
            "backlog of keep-1 every 20 s at 200 IOPS",
            "snapshots",
            backlog as f64,
            1.0,
        );
        self.delete_snapshot(&format!("r{ROTATIONS}")).map(drop)
    }

    fn restarts(&mut self) -> Result<()> {
        self.record_total(
            "restart-baseline",
            "restart baseline, read with an empty disk",
            self.empty.read,
        );
        self.rig.stop_all()?;
        let clean = self.rig.start_all()?.read;
        self.record_per_tib(
            "restart-clean",
            "read by a clean restart, less the baseline",
            clean - self.empty.read,
            512.0,
        );
        self.rig.ashlar("dev kill daemon-1")?;
        let killed = self.rig.start_all()?.read;
        self.record_per_tib(
            "restart-killed",
            "read after an idle kill -9, less baseline and WAL",
            killed - self.empty.read - LOG_BYTES as f64,
            512.0,
        );
        // The idle disk had no WAL records to replay, and no write-back intent.
        self.rig.attach("v")?;
        self.change(LOG_BYTES / 4096)?;
        self.rig.detach();
        self.rig.ashlar("dev kill daemon-1")?;
        let open = offline::read_by_open(&self.rig.disks()[0])?;
        let written = self.rig.start_all()?.read;
        self.record_total(
            "restart-written-open",
            "read by the open after writes and kill -9",
            open,
        );
        self.record_per_tib(
            "restart-written-index",
            "the same, less baseline and WAL",
            open - self.empty_open - LOG_BYTES as f64,
            512.0,
        );
        self.record_total(
            "restart-written-later",
            "read after that open, until idle",
            written - open,
        );
        self.record_total(
            "restart-written",
            "read in total after writes and kill -9",
            written,
        );
        Ok(())
    }

    fn resync(&mut self) -> Result<()> {
        self.rig.attach("v")?;
        self.rig.ashlar("dev kill daemon-1")?;
        self.change(1)?;
        // The source stays down until the target's disk is open, so that the open is not counted.
        self.rig.detach();
        self.rig.ashlar("dev kill daemon-2")?;
        self.rig.ashlar("dev start daemon-1")?;
        let opened = self.rig.at_rest()?.read;
        self.rig.start_all()?;
        self.rig
            .cluster
            .wait_redundant("v", Duration::from_secs(900))?;
        ensure!(
            self.rig.cluster.blocks_moved("v", "node-1")? == 1,
            "the resync did not move exactly one block"
        );
        self.record_per_tib(
            "resync",
            "read by the target to resync one block",
            self.rig.at_rest()?.read - opened,
            64.0,
        );
        Ok(())
    }

    fn memory(&mut self) -> Result<()> {
        self.rig.attach("v")?;
        for number in 1..=SNAPSHOTS {
            self.rig
                .ashlar(&format!("snapshot create v --name m{number}"))?;
            // One block of every chunk.
            self.rig.fio(&format!(
                "--rw=write:4092k --size={0}G --io_size={0}M",
                self.gib
            ))?;
        }
        self.rig.stop_all()?;
        let restarted = self.rig.start_all()?;
        self.record_per_tib(
            "memory",
            "index memory with 24 snapshots",
            restarted.memory - self.empty.memory,
            256.0,
        );
        self.record_per_tib(
            "restart-snapshots",
            "read by a restart with them, less the baseline",
            restarted.read - self.empty.read,
            512.0,
        );
        Ok(())
    }

    fn volume_id(&self) -> Result<VolumeId> {
        let shown = self.rig.ashlar("volume show v")?;
        let id = shown["id"].as_str().and_then(|id| id.parse().ok());
        id.context("`ashlar volume show` returned no volume id")
    }

    fn warm_reads(&mut self) -> Result<()> {
        let volume = self.volume_id()?;
        self.rig.stop_all()?;
        let reads = offline::warm_reads(&self.rig.disks()[0], volume, self.gib)?;
        self.record(
            "warm-read",
            "device reads per random 4k read, once warm",
            "reads",
            reads,
            1.2,
        );
        Ok(())
    }

    fn uncached_reads(&mut self) -> Result<()> {
        let volume = self.volume_id()?;
        self.rig.stop_all()?;
        let rounds = offline::serial_reads(&self.rig.disks()[0], volume, self.gib)?;
        self.record(
            "uncached-read",
            "serial device reads per uncached 4k read",
            "reads",
            rounds.into(),
            2.0,
        );
        Ok(())
    }
}

/// The snapshots of a list that are still being deleted.
fn deleting(list: &Value) -> usize {
    list.as_array()
        .into_iter()
        .flatten()
        .filter(|snapshot| snapshot["state"] == "deleting")
        .count()
}
