//! The scenarios of `make kubernetes`. Those of one [`Setup`] share a cluster.
//!
//! Times are printed, never asserted.

mod backups;
mod cloudnative_pg;
mod cluster_restore;
mod container_nodes;
mod dashboard;
mod default_install;
mod drain_guard;
mod features;
mod gitops;
mod manifest;
mod many_nodes;
mod mirroring;
mod move_claim;
mod nfs_repository;
mod no_quorum;
mod node_pool;
mod outage;
mod pod_failover;
mod policies;
mod resources;
mod restore_points;
mod rollout_gate;
mod rwx_failover;
mod shutdown;
mod slow_link;
mod snapshots;
mod tutorial;
mod upgrade;

use std::time::Instant;

use clap::ValueEnum;

use crate::cluster::{Cluster, Node, STORAGE_WORKER};
use crate::release::{Release, install_prerequisites};

/// Three nodes, so that every volume with three replicas has one on the worker that is powered off.
const STORAGE: [Node; 3] = [Node(1), Node(2), STORAGE_WORKER];

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Scenario {
    PodFailover,
    RwxFailover,
    SlowLink,
    RolloutGate,
    ManyNodes,
    Shutdown,
    Resources,
    Policies,
    Features,
    Snapshots,
    Backups,
    Dashboard,
    NfsRepository,
    Mirroring,
    Uninstall,
    DrainGuard,
    RebootNodes,
    ReimageNodes,
    ReplaceNodes,
    ReplaceNodesOperatorKilled,
    DefaultDrainGuard,
    ControlPlaneOutage,
    DefaultNodes,
    DrainAll,
    MoveClaim,
    CloudnativePg,
    RestorePoints,
    Gitops,
    DefaultInstall,
    ContainerNodes,
    Tutorial,
    Manifest,
    Upgrade,
    ClusterRestore,
}

/// What a scenario starts from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    /// A healthy release without volumes, with disks on [`STORAGE`].
    Mixed,
    /// Likewise, with disks and members on three control nodes, which can be replaced.
    NodePool,
    /// Likewise, with default values and disk files.
    DefaultPool,
    /// Likewise, on nodes like kind's, which also mount volumes. There are no workers.
    ContainerPool,
    /// A cluster of its own, without Ashlar.
    NoRelease,
}

impl Scenario {
    fn setup(self) -> Setup {
        match self {
            Self::DrainGuard
            | Self::RebootNodes
            | Self::ReimageNodes
            | Self::ReplaceNodes
            | Self::ReplaceNodesOperatorKilled => Setup::NodePool,
            Self::DefaultDrainGuard
            | Self::ControlPlaneOutage
            | Self::DefaultNodes
            | Self::DrainAll => Setup::DefaultPool,
            Self::MoveClaim | Self::CloudnativePg | Self::RestorePoints => Setup::ContainerPool,
            Self::Gitops
            | Self::DefaultInstall
            | Self::ContainerNodes
            | Self::Tutorial
            | Self::Manifest
            | Self::Upgrade
            | Self::ClusterRestore => Setup::NoRelease,
            _ => Setup::Mixed,
        }
    }

    fn run(self, release: &Release<'_>) {
        match self {
            Self::PodFailover => pod_failover::run(release),
            Self::RwxFailover => rwx_failover::run(release),
            Self::SlowLink => slow_link::run(release),
            Self::RolloutGate => rollout_gate::run(release),
            Self::ManyNodes => many_nodes::run(release),
            Self::Shutdown => shutdown::run(release),
            Self::Resources => resources::run(release),
            Self::Policies => policies::run(release),
            Self::Features => features::run(release),
            Self::Snapshots => snapshots::run(release),
            Self::MoveClaim => move_claim::run(release),
            Self::CloudnativePg => cloudnative_pg::run(release),
            Self::RestorePoints => restore_points::run(release),
            Self::Gitops => gitops::run(release),
            Self::Backups => backups::run(release),
            Self::Dashboard => dashboard::run(release),
            Self::NfsRepository => nfs_repository::run(release),
            Self::Mirroring => mirroring::run(release),
            Self::Uninstall => features::uninstall(release),
            Self::DrainGuard | Self::DefaultDrainGuard => drain_guard::run(release),
            Self::RebootNodes => node_pool::reboot(release),
            Self::ReimageNodes => node_pool::reimage(release),
            Self::ReplaceNodes => node_pool::replace(release, false),
            Self::ReplaceNodesOperatorKilled => node_pool::replace(release, true),
            Self::ControlPlaneOutage => outage::run(release),
            Self::DefaultNodes => node_pool::each_once(release),
            Self::DrainAll => drain_guard::drain_all(release),
            Self::DefaultInstall => default_install::run(release),
            Self::ContainerNodes => container_nodes::run(release),
            Self::Tutorial => tutorial::run(release),
            Self::Manifest => manifest::run(release),
            Self::Upgrade => upgrade::run(release),
            Self::ClusterRestore => unreachable!("it opens its two clusters itself"),
        }
    }

    fn timed(self, run: impl FnOnce()) {
        println!("{self:?}");
        let start = Instant::now();
        run();
        println!("  passed in {:.0?}", start.elapsed());
    }
}

impl Setup {
    fn release(self, cluster: &Cluster) -> Release<'_> {
        match self {
            Self::Mixed => Release::install(cluster, &STORAGE, &[]),
            Self::NodePool => {
                default_install::remove_storage_worker(cluster);
                install_prerequisites(cluster);
                let settings = [
                    "snapshots.enabled=true",
                    r"metadata.nodeSelector.test\.ashlar\.io/kind=control",
                ];
                Release::install(cluster, &[1, 2, 3].map(Node), &settings)
            }
            Self::DefaultPool => default_install::install_on_pool(cluster),
            Self::ContainerPool => container_nodes::install_on_pool(cluster),
            Self::NoRelease => Release::new(cluster),
        }
    }
}

/// Runs the selected scenarios, or all of them, in the order of [`Scenario`].
pub fn run(open: impl Fn() -> Cluster, selected: &[Scenario]) {
    let mut scenarios = Scenario::value_variants().to_vec();
    scenarios.retain(|scenario| selected.is_empty() || selected.contains(scenario));
    for group in scenarios.chunk_by(|a, b| a.setup() == b.setup() && a.setup() != Setup::NoRelease)
    {
        if let [scenario @ Scenario::ClusterRestore] = group {
            scenario.timed(|| cluster_restore::run(&open));
            continue;
        }
        let (cluster, setup) = (open(), group[0].setup());
        let release = setup.release(&cluster);
        for scenario in group {
            if setup != Setup::NoRelease {
                release.delete_workloads();
                release.wait_healthy();
            }
            scenario.timed(|| scenario.run(&release));
        }
    }
    println!("{} passed, 0 failed", scenarios.len());
}
