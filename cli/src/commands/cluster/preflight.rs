//! `ashlar cluster preflight`: checks before an upgrade, a rollback or an uninstall.
//!
//! Invariants:
//! - Exit code 4 is a refusal that a retry cannot change. Exit code 5 is one that may pass.
//! - An unreachable cluster permits only a rollback, which may be what repairs it, or `--force`.
//! - `--force` never permits a release that cannot run the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_platform::feature_level;
use ashlar_proto::rpc::metadata as pb;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::commands::Context;
use crate::error::{CliError, Result};
use crate::output::Output;

/// How long a rollback waits for the list of disks.
const DISKS_TIMEOUT: Duration = Duration::from_secs(5);

/// The operation to check. Run it with the `ashlar` of the release that is to be installed.
#[derive(Subcommand, Debug)]
pub enum PreflightCommand {
    /// Check that this release can run the cluster and that every replica is in sync
    Upgrade {
        #[command(flatten)]
        release: Release,
        /// Pass even if replicas are out of sync or the cluster is unreachable
        #[arg(long)]
        force: bool,
    },
    /// Check that this release can run the cluster, without waiting for replicas
    Rollback {
        #[command(flatten)]
        release: Release,
    },
    /// Check that no volumes exist
    Uninstall {
        /// Pass without checking
        #[arg(long)]
        force: bool,
    },
}

/// Settings of the release that is to be installed.
#[derive(Args, Debug)]
pub struct Release {
    /// Check that the release, which runs this many metadata members, removes none
    #[arg(long, value_name = "N")]
    members: Option<usize>,
}

#[derive(Serialize)]
struct PassedView {
    detail: &'static str,
}

/// Runs a check. `context` is an error if, for example, the certificate does not exist yet; that
/// counts as an unreachable cluster.
pub async fn run(
    command: &PreflightCommand,
    context: Result<Context>,
    output: Output,
) -> Result<()> {
    let detail = match command {
        PreflightCommand::Upgrade {
            release,
            force: false,
        } => {
            let mut context = context?;
            release.check(&context.metadata.cluster().await?)?;
            let disks = context.metadata.disks().await?;
            check_disk_files(&disks)?;
            check_replicas(&context.metadata.volumes().await?, &disks)?;
            "every replica is in sync"
        }
        PreflightCommand::Upgrade { release, .. } | PreflightCommand::Rollback { release } => {
            let query = async {
                let mut context = context?;
                context
                    .metadata
                    .cluster()
                    .await
                    .map(|cluster| (context, cluster))
            };
            match query.await {
                Ok((mut context, cluster)) => {
                    release.check(&cluster)?;
                    // Without a quorum there is no list, and the rollback may be the repair.
                    if matches!(command, PreflightCommand::Rollback { .. })
                        && let Ok(Ok(disks)) =
                            tokio::time::timeout(DISKS_TIMEOUT, context.metadata.disks()).await
                    {
                        check_disk_files(&disks)?;
                    }
                    "this release can run the cluster; replicas were not checked"
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot query the cluster");
                    "nothing was checked: the cluster is unreachable"
                }
            }
        }
        PreflightCommand::Uninstall { force: true } => "nothing was checked: --force is set",
        PreflightCommand::Uninstall { force: false } => {
            check_empty(&context?.metadata.volumes().await?)?;
            "no volumes exist"
        }
    };
    output.done(&PassedView { detail }, detail)
}

impl Release {
    fn check(&self, cluster: &pb::Cluster) -> Result<()> {
        let (required, supported) = (cluster.feature_level, feature_level::spoken());
        if required > supported {
            return Err(CliError::conflict(format!(
                "the cluster is at feature level {required}, but this release supports only level \
                 {supported}: its daemons would not start"
            ))
            .hint("install the release that the cluster runs, or a newer one"));
        }
        // A member that joined again under a new id has the address of the old one.
        let voters = cluster.members.iter().filter(|member| member.voter);
        let running = voters.map(|m| &m.address).collect::<BTreeSet<_>>().len();
        match self.members {
            Some(planned) if planned < running => Err(CliError::conflict(format!(
                "the metadata cluster has {running} members, but this release would run \
                 {planned}: the cluster could lose its quorum"
            ))
            .hint(format!("set the chart value metadata.members={running}"))),
            _ => Ok(()),
        }
    }
}

fn check_disk_files(disks: &[pb::Disk]) -> Result<()> {
    let Some(disk) = disks.iter().find(|d| d.file_missing && d.replica_count > 0) else {
        return Ok(());
    };
    Err(CliError::unavailable(format!(
        "disk file {} of {} was deleted or replaced: restarting its storage daemon could lose its \
         replicas",
        disk.path, disk.node_name
    ))
    .hint(
        "wait until the daemon has restored the file; `ashlar cluster status` shows any obstacle",
    ))
}

fn check_replicas(volumes: &[pb::Volume], disks: &[pb::Disk]) -> Result<()> {
    // A replica of a detached volume stays marked in sync while its disk is offline.
    let alive = disks.iter().filter(|disk| disk.alive);
    let alive: BTreeSet<_> = alive.map(|disk| &disk.disk_id).collect();
    let is_degraded = |volume: &&pb::Volume| {
        let mut replicas = volume.groups.iter().flat_map(|group| &group.replicas);
        replicas.any(|r| r.state() != pb::ReplicaState::InSync || !alive.contains(&r.disk_id))
    };
    let degraded: Vec<_> = volumes.iter().filter(is_degraded).collect();
    let Some(first) = degraded.first() else {
        return Ok(());
    };
    Err(CliError::unavailable(format!(
        "{} volumes are degraded, including {}: restarting the storage daemons could stall them",
        degraded.len(),
        first.name
    ))
    .hint(
        "wait for the rebuild (`ashlar cluster repairs`), or use --force (chart value \
         upgrade.force=true)",
    ))
}

fn check_empty(volumes: &[pb::Volume]) -> Result<()> {
    let Some(first) = volumes.first() else {
        return Ok(());
    };
    let (count, name) = (volumes.len(), &first.name);
    Err(
        CliError::conflict(format!("{count} volumes exist, including {name}")).hint(
            "delete their claims first. To uninstall and leave the data on the disks, set the \
             chart value uninstall.force=true in an upgrade, or uninstall with --no-hooks",
        ),
    )
}
