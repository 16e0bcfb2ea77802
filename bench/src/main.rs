//! `ashlar-bench`: the demo (`make demo`) and the benchmarks (`make bench`).
//!
//! Every subcommand except `scale` drives the binaries of the same build through their public
//! interfaces: the `ashlar` CLI, `nbd-client`, gRPC and fio's nbd engine. `scale` runs the metadata
//! leader's planners in process.
//!
//! Invariants:
//! - Every reported figure was measured in this run. A missed target is reported as missed.
//! - Every started process is stopped: a child when its guard is dropped, a cluster with `ashlar
//!   dev down`.

mod harness;
mod host;
mod report;
mod scenarios;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use scenarios::{
    backups, compare, costs, counts, csi, data_tls, demo, disks, fairness, multi_attach,
    neighbours, overhead, rebuild, scale, snapshots, speed, sustained,
};

/// Run the Ashlar demo and benchmarks
#[derive(Parser, Debug)]
#[command(name = "ashlar-bench", version)]
struct Cli {
    /// What to do
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Kill and freeze processes while a replicated volume is under load. Fails only on wrong data
    /// or a failed recovery
    Demo(demo::DemoArgs),
    /// Run `compare` on disk and on tmpfs, measure memory and failover, then run all other
    /// benchmarks except `disks`, `costs`, `counts`, `tls` and `backups`
    Run(speed::RunArgs),
    /// Compare I/O performance and CPU cost with raw files, qemu-nbd, Ceph RBD and an earlier release
    Compare(compare::CompareArgs),
    /// Run fio and replay database commits on modelled cloud disks, consumer SSDs and hard disks
    Disks(disks::DisksArgs),
    /// Measure CSI latency while creating, publishing, listing, unpublishing and deleting volumes
    Csi(csi::CsiArgs),
    /// Measure snapshot and clone creation time, and the effect of snapshots on I/O
    Snapshots(snapshots::SnapshotsArgs),
    /// Measure rebuild and scrub throughput, and client IOPS after a node failure
    #[command(visible_alias = "rebuild")]
    Healing(report::Options),
    /// Measure a database's commit rate beside bulk writers and background work, without QoS limits
    Fairness(fairness::FairnessArgs),
    /// Plot ten minutes of random writes on disks that are 80 % full
    Sustained(report::Options),
    /// Count the instructions, system calls, context switches and device requests per 4 KiB request,
    /// and compare the CPU time of four stores on a device with that of one
    Counts(counts::CountsArgs),
    /// Measure the latency of a quiet volume next to a noisy neighbour, with and without QoS limits
    Neighbours(report::Options),
    /// Measure I/O performance and failover time on the secondary of a multi-attach volume
    Sharing(report::Options),
    /// Measure the overhead of QoS limits, tracing and an open dashboard on an unthrottled volume
    Overhead(report::Options),
    /// Measure the throughput and CPU cost of TLS on data connections
    Tls(report::Options),
    /// Measure the metadata leader's planning time and memory use for 1,000 simulated nodes
    Scale(scale::ScaleArgs),
    /// Count the bytes and memory that snapshots, restarts, resyncs and trims cost on large volumes
    Costs(costs::CostsArgs),
    /// Count the bytes, requests and memory of backups to a local S3 server
    Backups(backups::BackupsArgs),
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Demo(args) => demo::run(&args),
        Command::Run(args) => speed::run(&args),
        Command::Compare(args) => compare::run(&args),
        Command::Disks(args) => disks::run(&args),
        Command::Csi(args) => csi::run(&args),
        Command::Snapshots(args) => snapshots::run(&args),
        Command::Healing(options) => rebuild::run(&options),
        Command::Fairness(args) => fairness::run(&args),
        Command::Sustained(options) => sustained::run(&options),
        Command::Counts(args) => counts::run(&args),
        Command::Neighbours(options) => neighbours::run(&options),
        Command::Sharing(options) => multi_attach::run(&options),
        Command::Overhead(options) => overhead::run(&options),
        Command::Tls(options) => data_tls::run(&options),
        Command::Costs(args) => costs::run(&args),
        Command::Backups(args) => backups::run(&args),
        Command::Scale(args) => scale::run(&args),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(e) => {
            eprintln!("error: {e:#}");
            ExitCode::from(2)
        }
    }
}
