//! The throughput and CPU cost of TLS on data connections.
//!
//! Invariants:
//! - Both clusters use mTLS for gRPC, and the client reaches all three replicas over TCP. They
//!   differ only in `--data-tls`, which is checked.
//! - Disks are in memory, so that no device hides the CPU time.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Serialize;
use tempfile::TempDir;

use crate::harness::cluster::{Cluster, Server, Transport};
use crate::harness::fio::Target;
use crate::harness::matrix::{JOBS, Job, Measurement, precondition};
use crate::harness::programs::Programs;
use crate::host::tmpfs;
use crate::report::paired::{self, Compared};
use crate::report::{self, Options, Row, figure_row};

const VOLUME: &str = "bench";
const VOLUME_BYTES: u64 = 512 << 20;
const DISK_BYTES: u64 = 1 << 30;
const SECONDS: u64 = 2;
/// An idle store starts write-back after 2 s, which must not slow the other cluster's run.
const WRITE_BACK_TIME: Duration = Duration::from_secs(3);
/// The jobs, with the ids of their rows for throughput and for CPU time.
const MEASURED: [(&str, [&str; 2]); 3] = [
    ("write-4k-32", ["tls-write-4k-32", "tls-write-4k-32-cpu"]),
    ("write-1m-8", ["tls-write-1m-8", "tls-write-1m-8-cpu"]),
    ("read-1m-8", ["tls-read-1m-8", "tls-read-1m-8-cpu"]),
];

/// The rounds of each of [`MEASURED`], without and with TLS.
#[derive(Debug, Serialize)]
struct Report {
    jobs: Vec<Compared>,
}

impl Report {
    /// Throughput and CPU time per request, relative to plaintext.
    fn rows(&self) -> Vec<Row> {
        let jobs = self.jobs.iter().zip(MEASURED);
        let rows = jobs.flat_map(|(sides, (job, [rate_id, cpu_id]))| {
            let cpu = paired::ratio((sides.rounds.iter()).map(|r| r.map(|m| m.cpu_us_per_op)));
            let title = |figure| format!("Data TLS, {job}, {figure}");
            [
                figure_row(rate_id, title("throughput"), "of off", sides.ratio()),
                figure_row(cpu_id, title("CPU per request"), "of off", cpu),
            ]
        });
        rows.collect()
    }

    /// The medians, and each round's ratio.
    fn table(&self) -> String {
        (self.jobs.iter().map(|s| s.line("Data TLS", ["off", "on"]))).collect()
    }
}

/// Runs the benchmark, which has no targets.
pub fn run(options: &Options) -> Result<bool> {
    let work = report::begin(options)?;
    let report = measure(options.quick, &work)?;
    let (rows, text) = (report.rows(), report.table());
    report::conclude(options, "tls.json", &report, &rows, &text)
}

/// Measures two clusters in alternating rounds.
fn measure(quick: bool, work: &Path) -> Result<Report> {
    println!("cost of data TLS");
    let memory = tmpfs::directory(work, 2 * 3 * DISK_BYTES)?;
    let sides = [
        Side::start(false, work, memory.path())?,
        Side::start(true, work, memory.path())?,
    ];
    let mut jobs = Vec::new();
    for job in MEASURED
        .iter()
        .flat_map(|(id, _)| JOBS.iter().find(|job| job.id == *id))
    {
        println!("  {}", job.id);
        let rounds = (0..if quick { 2 } else { 8 })
            .map(|round| paired::in_turns(round, |side| sides[side].measure(job, memory.path())));
        jobs.push(Compared {
            job: job.id,
            rounds: rounds.collect::<Result<_>>()?,
        });
    }
    Ok(Report { jobs })
}

/// A cluster with one full volume. Its fields are dropped in order.
struct Side {
    _client: Server,
    _cluster: Cluster,
    target: Target,
    _directories: [TempDir; 2],
}

impl Side {
    /// The programs stay in `work`, because a tmpfs may forbid execution.
    fn start(has_tls: bool, work: &Path, memory: &Path) -> Result<Self> {
        let name = if has_tls { "tls" } else { "plaintext" };
        let (wrappers, sockets) = (TempDir::with_prefix_in("programs.", work)?, TempDir::new()?);
        let launcher = format!("env ASHLAR_DATA_TLS={has_tls}");
        let programs = Programs::own()?.with_launcher(&launcher, wrappers.path())?;
        let size = format!("--disk-size={DISK_BYTES}");
        let options = ["--tls", &size, "--scrub-interval=0"];
        let cluster = Cluster::measured_with(programs, memory, name, &options)?;
        let disks = cluster.run("disk list")?;
        let addresses = disks.as_array().into_iter().flatten();
        let addresses = addresses.filter_map(|disk| disk["data_address"].as_str());
        let as_requested = addresses.filter(|address| address.starts_with("tls://") == has_tls);
        ensure!(
            as_requested.count() == 3,
            "the disks' addresses do not match `{launcher}`: {disks}"
        );
        cluster.run("pool create main")?;
        cluster.run(&format!(
            "volume create {VOLUME} --replicas=3 --size={VOLUME_BYTES}"
        ))?;
        let exports = [(VOLUME.to_owned(), sockets.path().join(VOLUME))];
        let log = work.join(format!("{name}-client.log"));
        let client = Server::client(&cluster, &exports, Transport::Tcp, &[], &log)?;
        let [(export, socket)] = exports;
        let target = Target::Nbd { socket, export };
        precondition(memory, name, &target, VOLUME_BYTES)?;
        std::thread::sleep(WRITE_BACK_TIME);
        Ok(Self {
            _client: client,
            _cluster: cluster,
            target,
            _directories: [wrappers, sockets],
        })
    }

    fn measure(&self, job: &Job, memory: &Path) -> Result<Measurement> {
        let measurement = job.measure(&self.target, VOLUME_BYTES, SECONDS, memory)?;
        if !job.is_read() {
            std::thread::sleep(WRITE_BACK_TIME);
        }
        Ok(measurement)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_measured_job_exists() {
        for (id, _) in MEASURED {
            assert!(JOBS.iter().any(|job| job.id == id), "{id}");
        }
    }
}
