//! Rule "no space leaks": deleting every volume empties every disk. The offline checker must accept
//! each cleanly closed disk, both before and after.

use ashlar_platform::sim::SimDisk;
use bytes::Bytes;
use metadata_raft::model::Operation;
use storage_daemon::check::{self, CheckReport, Image};
use storage_daemon::engine::{AdminRequest, EngineEvent};

use crate::sim::client::ClientState;
use crate::sim::cluster::Cluster;
use crate::sim::metadata::Metadata;
use crate::sim::node::Backend;
use crate::sim::run::healthy;
use crate::sim::schedule::{Fault, MS};

/// Everything must be gone within this time, and then closed within it again.
const EMPTY_MS: u64 = 20_000;
/// Damage that is listed.
const LISTED: usize = 3;

struct DiskImage<'a>(&'a SimDisk);

impl Image for DiskImage<'_> {
    fn size(&self) -> u64 {
        self.0.size_bytes()
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String> {
        Ok(self.0.peek(offset, length))
    }
}

impl Metadata {
    /// Deletes every snapshot and every volume.
    fn delete_all(&mut self) -> Result<(), String> {
        let snapshots: Vec<_> = self.state().snapshots().iter().map(|s| s.id).collect();
        let volumes: Vec<_> = self.state().volumes().map(|v| v.id).collect();
        // One that is being taken keeps its volume.
        self.must(Operation::CancelSnapshots(snapshots.clone()));
        // Clients have closed theirs. Who only cares for one makes way, as the service sees to.
        for id in &volumes {
            let volume = self.state().volume(*id).cloned();
            if let Some(volume) = volume
                && let Some(holder) = &volume.holder
            {
                let close = Operation::CloseVolume {
                    volume: *id,
                    client: holder.client,
                    epoch: volume.epoch,
                    clean: false,
                };
                self.must(close);
            }
        }
        // Clones go before what they inherit from.
        for volume in volumes.iter().rev().chain(&volumes) {
            let _ = self.apply(Operation::DeleteVolume(*volume));
        }
        if !snapshots.is_empty() {
            self.must(Operation::DeleteSnapshots(snapshots.clone()));
            // What is left of them on the disks goes with the replicas.
            self.must(Operation::ForgetSnapshots(snapshots));
        }
        match self.state().volumes().next() {
            None => Ok(()),
            Some(left) => Err(format!("a volume cannot be deleted: {left:?}")),
        }
    }
}

/// The end of everything.
pub(in crate::sim) fn check(cluster: &mut Cluster) -> Result<(), String> {
    if cluster.setup.backend == Backend::Memory {
        return Ok(());
    }
    let host = cluster.newest;
    // The last restart of a client may come after all other faults, and its successor must close.
    wait(cluster, "the client does not restart", |cluster| {
        !cluster.is_restarting(host)
    })?;
    cluster.close(host);
    wait(cluster, "the volume is not closed", |cluster| {
        let client = cluster.clients.get(&host);
        client.is_none_or(|c| matches!(c.state, ClientState::Stopped(_)))
    })?;
    // Pages that two owners have, or none, show while there are owners. What was damaged on purpose may keep a disk from being opened again.
    // Where replicas still move, daemons hold the volume for that.
    let rests = !cluster.setup.operators;
    let original = cluster.setup.disk_bytes;
    let grown = cluster
        .nodes
        .values()
        .any(|n| n.disk.size_bytes() > original);
    if (cluster.metadata.snapshots.taken > 0 || grown) && !cluster.errors_allowed && rests {
        stop(cluster, "sound", |_| true)?;
        start(cluster)?;
    }
    cluster.metadata.delete_all()?;
    for node in cluster.nodes.values_mut() {
        node.used_bytes = None;
    }
    wait(
        cluster,
        "replicas of deleted volumes are not dropped",
        |cluster| cluster.metadata.state().garbage_count() == 0,
    )?;
    wait(cluster, "something is left of deleted volumes", |cluster| {
        let nodes = cluster.nodes.values();
        let mut used = nodes.map(|n| n.used_bytes);
        used.all(|bytes| bytes == Some(0))
    })?;
    stop(cluster, "sound and empty", |report| report.owned_pages == 0)
}

/// Every daemon stops in good order, and the checker finds its disk as it must be.
fn stop(
    cluster: &mut Cluster,
    must_be: &str,
    is_so: fn(&CheckReport) -> bool,
) -> Result<(), String> {
    for number in 1..=cluster.setup.shape.nodes {
        let request = AdminRequest::Stop;
        cluster.engine(number, EngineEvent::Admin { tag: 0, request });
    }
    wait(cluster, "daemons do not stop", |cluster| {
        cluster.nodes.values().all(|n| n.stopped)
    })?;
    for (number, node) in &cluster.nodes {
        let report = check::check_image(&DiskImage(&node.disk), true);
        let is_right = report.sound() && report.clean && is_so(&report);
        if !(is_right || cluster.errors_allowed) {
            let first = report.problems.iter().take(LISTED);
            return Err(format!(
                "the disk of node {number} is not {must_be} after a clean stop: {} problems, {} pages owned: {:?}",
                report.problem_count,
                report.owned_pages,
                first.collect::<Vec<_>>()
            ));
        }
    }
    Ok(())
}

/// Daemons that have stopped are started again.
fn start(cluster: &mut Cluster) -> Result<(), String> {
    for node in 1..=cluster.setup.shape.nodes {
        cluster.fault(Fault::Crash { node, down: MS });
    }
    wait(cluster, "daemons do not start again", |cluster| {
        let mut nodes = cluster.nodes.values();
        nodes.all(|n| n.incarnation().is_some())
    })
}

fn wait(
    cluster: &mut Cluster,
    otherwise: &str,
    done: impl Fn(&Cluster) -> bool,
) -> Result<(), String> {
    let end = cluster.in_ms(EMPTY_MS);
    while !done(cluster) {
        if cluster.now() > end {
            let nodes = cluster.nodes.values();
            let used: Vec<_> = nodes.map(|n| (n.used_bytes, n.volumes)).collect();
            return Err(format!(
                "{otherwise} after {EMPTY_MS} ms; bytes used, and volumes, by node: {used:?}"
            ));
        }
        cluster.run_until(cluster.in_ms(20));
        healthy(cluster)?;
    }
    Ok(())
}
