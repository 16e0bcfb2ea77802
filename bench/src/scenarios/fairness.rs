//! A database beside bulk writers and background work, with no QoS limit set.
//!
//! Invariants:
//! - Every figure is relative to the same job alone, measured just before in the same round.
//! - A neighbor's load spans the measurement. Beside background work, only the seconds that end
//!   before the work does are counted.

use std::collections::BTreeMap;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde::Serialize;

use crate::harness::cluster::{Cluster, Server};
use crate::harness::fio::{self, Direction, Running, Target};
use crate::host::profile::Profile;
use crate::host::{disk_idle, modelled_disk};
use crate::report::{self, Options, Row, floor_row, limit_row, number, paired};

const COMMITS: &str = "--rw=write --bs=8k --fsync=1";
const READS: &str = "--rw=randread --bs=4k --norandommap";
const FILL: &str = "--rw=write --bs=1M --iodepth=8 --refill_buffers --end_fsync=1";
/// Half of each page, which leaves the most to coalesce.
const HALF_PAGES: &str = "--rw=write:32k --bs=32k --iodepth=16 --io_size=512M --end_fsync=1";
/// Background work starts within a heartbeat or two of its order.
const LEAD_TIME: Duration = Duration::from_secs(1);
const WORK_TIME_MAX: Duration = Duration::from_secs(600);

/// Arguments of `fairness`.
#[derive(clap::Args, Debug)]
pub struct FairnessArgs {
    #[command(flatten)]
    options: Options,
    /// Run on modelled disks of this kind. Needs root
    #[arg(long)]
    profile: Option<Profile>,
}

/// A bulk writer, and the ids of its rows.
struct Neighbor {
    name: &'static str,
    job: &'static str,
    /// Commits and its own rate with one client, the same with two, and the p99 of reads.
    ids: [&'static str; 5],
}

const NEIGHBORS: [Neighbor; 2] = [
    Neighbor {
        name: "1 MiB writes",
        job: "--rw=write --bs=1M --iodepth=32",
        ids: [
            "commits-large-1",
            "rate-large-1",
            "commits-large-2",
            "rate-large-2",
            "reads-large",
        ],
    },
    Neighbor {
        name: "4k writes",
        job: "--rw=randwrite --bs=4k --iodepth=128 --norandommap",
        ids: [
            "commits-small-1",
            "rate-small-1",
            "commits-small-2",
            "rate-small-2",
            "reads-small",
        ],
    },
];

/// The id and title of each kind of background work.
const BACKGROUND: [(&str, &str); 4] = [
    ("commits-rebuild", "a rebuild"),
    ("commits-scrub", "a scrub"),
    ("commits-backup", "a backup"),
    ("commits-deletion", "a snapshot deletion"),
];

/// What was measured.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// By row: the value alone and the value beside the other load, for each round.
    pairs: BTreeMap<&'static str, Vec<[f64; 2]>>,
}

impl Report {
    fn add(&mut self, id: &'static str, alone: f64, beside: f64) {
        println!(
            "  {id:<17} {:>7} alone, {:>7} beside",
            number(alone),
            number(beside)
        );
        self.pairs.entry(id).or_default().push([alone, beside]);
    }

    fn ratio(&self, id: &str) -> f64 {
        paired::ratio(self.pairs.get(id).into_iter().flatten().copied())
    }

    /// The rows with their targets.
    pub fn rows(&self) -> Vec<Row> {
        let floor =
            |id, title: String, least| floor_row(id, title, "of alone", self.ratio(id), least);
        let mut rows = Vec::new();
        for Neighbor { name, ids, .. } in NEIGHBORS {
            for (at, clients) in [(0, "one client"), (2, "two clients")] {
                rows.push(floor(
                    ids[at],
                    format!("Commits beside {name}, {clients}"),
                    0.25,
                ));
                rows.push(floor(ids[at + 1], format!("Those {name}"), 0.33));
            }
            let title = format!("4k read p99 beside {name}");
            rows.push(limit_row(
                ids[4],
                title,
                "of alone",
                self.ratio(ids[4]),
                4.0,
            ));
        }
        rows.extend(BACKGROUND.map(|(id, name)| floor(id, format!("Commits during {name}"), 0.5)));
        rows
    }

    /// The ratios of all rounds.
    pub fn table(&self) -> String {
        let lines = self.pairs.iter().map(|(id, pairs)| {
            let ratios = pairs.iter().map(|[alone, beside]| number(beside / alone));
            format!("{id:<17} {}\n", ratios.collect::<Vec<_>>().join(", "))
        });
        lines.collect()
    }
}

/// Runs only this benchmark. True unless it is strict and a target is missed.
pub fn run(FairnessArgs { options, profile }: &FairnessArgs) -> Result<bool> {
    let work = report::begin(options)?;
    let report = measure(options.quick, *profile, &work)?;
    report::conclude(
        options,
        "fairness.json",
        &report,
        &report.rows(),
        &report.table(),
    )
}

/// Measures on a cluster of its own.
pub fn measure(quick: bool, profile: Option<Profile>, work: &Path) -> Result<Report> {
    println!("fairness");
    let (rounds, seconds) = if quick { (1, 2) } else { (3, 3) };
    let mut cluster = Cluster::with_pool(work, "fairness")?;
    if profile.is_some() {
        cluster.move_to_modelled_disks()?;
    }
    let sockets = tempfile::tempdir()?;
    let rig = Rig {
        cluster: &cluster,
        work,
        sockets: sockets.path(),
        seconds,
        profile,
    };
    let (first, [bulk, near]) = rig.serve(["bulk", "near"], "--size=512MiB")?;
    let (second, [far]) = rig.serve(["far"], "--size=512MiB")?;
    let mut report = Report::default();
    for round in 0..rounds {
        for neighbor in &NEIGHBORS {
            rig.beside_neighbor(neighbor, &bulk, [&near, &far], &mut report)?;
        }
        rig.during_background(round, &far, &mut report)?;
    }
    drop((first, second));
    cluster.discard_data();
    Ok(report)
}

struct Rig<'a> {
    cluster: &'a Cluster,
    work: &'a Path,
    sockets: &'a Path,
    seconds: u64,
    profile: Option<Profile>,
}

impl Rig<'_> {
    /// Creates volumes, serves them from one client, and fills them.
    fn serve<const N: usize>(
        &self,
        names: [&str; N],
        options: &str,
    ) -> Result<(Server, [Target; N])> {
        for name in names {
            self.cluster
                .run(&format!("volume create {name} {options}"))?;
        }
        let exports = names.map(|name| (name.to_owned(), self.sockets.join(name)));
        let log = self.work.join(format!("{}.log", names[0]));
        let server = Server::nbd_client(self.cluster, &exports, &log)?;
        let targets = exports.map(|(export, socket)| Target::Nbd { socket, export });
        for target in &targets {
            fio::run(self.work, "fill", &fio::job(target, FILL))?;
        }
        Ok((server, targets))
    }

    /// Modelled disks catch up at full speed. A hard disk would take minutes to write back its WAL.
    fn wait_idle(&self) {
        match &self.cluster.modelled[..] {
            [] => disk_idle::wait(self.work),
            disks => {
                modelled_disk::set_profile(disks, None);
                modelled_disk::wait_idle(disks);
                modelled_disk::set_profile(disks, self.profile);
            }
        }
    }

    fn timed(&self, target: &Target, job: &str, seconds: u64) -> Result<Direction> {
        let options = fio::job(target, &format!("{job} --time_based --runtime={seconds}"));
        Ok(fio::run(self.work, "measured", &options)?[0].both_directions())
    }

    fn alone(&self, target: &Target, job: &str) -> Result<Direction> {
        self.wait_idle();
        self.timed(target, job, self.seconds)
    }

    /// The results of a job and of a neighbor that run together.
    fn together(&self, measured: (&Target, &str), bulk: (&Target, &str)) -> Result<[Direction; 2]> {
        self.wait_idle();
        // Its ramp ends with the other job's start, so it is not credited with time alone.
        let timing = format!("--time_based --ramp_time=1 --runtime={}", self.seconds);
        let options = fio::job(bulk.0, &format!("{} {timing}", bulk.1));
        let running = Running::start(self.work, "neighbor", &options)?;
        let options = fio::job(measured.0, &format!("{} {timing}", measured.1));
        let result = fio::run(self.work, "measured", &options)?[0].both_directions();
        let finished = running.finish()?;
        ensure!(finished.success, "fio failed: {}", finished.messages);
        let neighbor = finished.jobs.first().context("fio ran no job")?;
        Ok([result, neighbor.both_directions()])
    }

    fn beside_neighbor(
        &self,
        neighbor: &Neighbor,
        bulk: &Target,
        databases: [&Target; 2],
        report: &mut Report,
    ) -> Result<()> {
        let (ids, bulk) = (neighbor.ids, (bulk, neighbor.job));
        let bulk_alone = self.alone(bulk.0, &format!("{} --ramp_time=1", bulk.1))?;
        for (at, database) in [0, 2].into_iter().zip(databases) {
            let alone = self.alone(database, COMMITS)?;
            let [commits, writes] = self.together((database, COMMITS), bulk)?;
            report.add(ids[at], alone.iops, commits.iops);
            report.add(ids[at + 1], bulk_alone.iops, writes.iops);
        }
        let p99 = |result: &Direction| {
            let nanoseconds = result.clat_ns.percentile.get("99.000000");
            nanoseconds
                .map(|ns| ns / 1e3)
                .context("fio reported no p99")
        };
        let alone = self.alone(databases[0], READS)?;
        let [reads, _] = self.together((databases[0], READS), bulk)?;
        report.add(ids[4], p99(&alone)?, p99(&reads)?);
        Ok(())
    }

    fn during_background(&self, round: u32, database: &Target, report: &mut Report) -> Result<()> {
        let (cluster, name) = (self.cluster, format!("v{round}"));
        let (server, [volume]) = self.serve([&name], "--size=1GiB --replicas=2")?;
        let mut during = |index: usize, work: &(dyn Fn() -> Result<()> + Sync)| {
            let alone = self.alone(database, COMMITS)?.iops;
            report.add(
                BACKGROUND[index].0,
                alone,
                self.commits_during(database, work)?,
            );
            anyhow::Ok(())
        };
        during(0, &|| {
            cluster.run(&format!("volume set {name} --replicas=3"))?;
            cluster.wait_redundant(&name, WORK_TIME_MAX).map(drop)
        })?;
        during(1, &|| {
            cluster.run(&format!("scrub start {name} --wait")).map(drop)
        })?;
        cluster.run(&format!("snapshot create {name} --name={name}"))?;
        fio::run(self.work, "fill", &fio::job(&volume, HALF_PAGES))?;
        let repository = tempfile::tempdir_in(self.work)?;
        let url = format!("--repository=file://{}", repository.path().display());
        during(2, &|| {
            cluster
                .ashlar(&["backup", "create", "--snapshot", &name, &url])
                .map(drop)
        })?;
        during(3, &|| {
            cluster.run(&format!("snapshot delete {name} --yes"))?;
            let began = Instant::now();
            while cluster.run("snapshot list")?.get(0).is_some() {
                ensure!(
                    began.elapsed() < WORK_TIME_MAX,
                    "the snapshot deletion timed out"
                );
                thread::sleep(Duration::from_millis(500));
            }
            Ok(())
        })?;
        drop(server);
        cluster
            .run(&format!("volume delete {name} --yes"))
            .map(drop)
    }

    /// Commits per second while `work` runs; NaN if it ends within the first second of them.
    fn commits_during(
        &self,
        database: &Target,
        work: &(dyn Fn() -> Result<()> + Sync),
    ) -> Result<f64> {
        thread::scope(|scope| {
            let worker = scope.spawn(work);
            let (began, mut rates) = (Instant::now(), Vec::new());
            while !worker.is_finished() && rates.len() < 2 * self.seconds as usize {
                let has_begun = began.elapsed() >= LEAD_TIME;
                let rate = self.timed(database, COMMITS, 1)?.iops;
                rates.extend((has_begun && !worker.is_finished()).then_some(rate));
            }
            modelled_disk::set_profile(&self.cluster.modelled, None);
            (worker.join()).map_err(|_| anyhow!("the background work panicked"))??;
            Ok(rates.iter().sum::<f64>() / rates.len() as f64)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_the_median_of_its_rounds_and_fails_without_any() {
        let mut report = Report::default();
        for beside in [100.0, 300.0, 900.0] {
            report.add("commits-large-1", 1000.0, beside);
        }
        let rows = report.rows();
        assert_eq!((rows[0].ashlar, rows[0].passes), (0.3, true));
        assert!(rows[1..].iter().all(|row| !row.passes));
    }
}
