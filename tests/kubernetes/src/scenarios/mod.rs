//! The scenarios of `make kubernetes`. Each starts on a healthy release without volumes.
//!
//! Times are printed, never asserted.

mod backups;
mod features;
mod many_nodes;
mod mirroring;
mod move_claim;
mod pod_failover;
mod rollout_gate;
mod rwx_failover;
mod slow_link;

use std::time::Instant;

use clap::ValueEnum;

use crate::cluster::{Cluster, Node, STORAGE_WORKER};
use crate::release::Release;

/// Three nodes, so that every volume with three replicas has one on the worker that is powered off.
const STORAGE: [Node; 3] = [Node(1), Node(2), STORAGE_WORKER];

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Scenario {
    PodFailover,
    RwxFailover,
    SlowLink,
    RolloutGate,
    ManyNodes,
    Features,
    MoveClaim,
    Backups,
    Mirroring,
    Uninstall,
}

/// Runs the selected scenarios, or all of them, in the order of [`Scenario`].
pub fn run(cluster: &Cluster, selected: &[Scenario]) {
    let release = Release::install(cluster, &STORAGE, &[]);
    let all = Scenario::value_variants().iter();
    let scenarios = all.filter(|scenario| selected.is_empty() || selected.contains(scenario));
    for scenario in scenarios.clone() {
        release.delete_workloads();
        release.wait_healthy();
        println!("{scenario:?}");
        let start = Instant::now();
        match scenario {
            Scenario::PodFailover => pod_failover::run(&release),
            Scenario::RwxFailover => rwx_failover::run(&release),
            Scenario::SlowLink => slow_link::run(&release),
            Scenario::RolloutGate => rollout_gate::run(&release),
            Scenario::ManyNodes => many_nodes::run(&release),
            Scenario::Features => features::run(&release),
            Scenario::MoveClaim => move_claim::run(&release),
            Scenario::Backups => backups::run(&release),
            Scenario::Mirroring => mirroring::run(&release),
            Scenario::Uninstall => features::uninstall(&release),
        }
        println!("  passed in {:.0?}", start.elapsed());
    }
    println!("{} passed, 0 failed", scenarios.count());
}
