//! Group splits and moves of single groups during faults (G1 to G4), in addition to any world.
//!
//! - Most splits follow a fault closely, so that they meet exclusions, reconciliation and replay.
//! - Groups move at random, so they also return to disks that are still shedding them.
//! - At the end no disk has blocks of a group that it has left.

use ashlar_platform::sim::Rng;
use ashlar_proto::ids::{CHUNK_SIZE, GroupIndex};
use metadata_raft::model::{MoveGroups, Operation};

use crate::sim::cluster::Cluster;
use crate::sim::history::SECTOR;
use crate::sim::metadata::{disk_id, node_of};
use crate::sim::node::{Backend, Node};
use crate::sim::oracle::convergence::{ask, contents};
use crate::sim::run::{SETTLE_MS, settle};
use crate::sim::schedule::{Fault, MS, Schedule};

/// Adds splits and moves to a schedule.
pub(in crate::sim) fn plan(rng: &mut Rng, schedule: &mut Schedule) {
    let mut events = Vec::new();
    for (at, fault) in &schedule.faults {
        events.push(*at);
        match fault {
            Fault::PowerLoss { down, .. } | Fault::Crash { down, .. } => events.push(at + down),
            Fault::CrashClient { reopen_after, .. } => events.push(at + reopen_after),
            _ => {}
        }
    }
    let end = schedule.duration;
    for _ in 0..rng.between(1, 2) {
        let at = match rng.pick(&events) {
            Some(event) if rng.chance(3, 4) => {
                let within = MS << rng.below(10);
                (event + rng.below(within)).min(end)
            }
            _ => rng.between(0, end / 2),
        };
        schedule.faults.push((at, Fault::SplitGroups));
        for first in [true, false, false, false] {
            // The client then finds the split and the move in one view.
            let at = if first && rng.coin() {
                at
            } else {
                rng.between(at, end)
            };
            schedule.faults.push((
                at,
                Fault::MoveGroup {
                    seed: rng.below(1 << 16),
                },
            ));
        }
    }
    schedule.faults.sort_by_key(|(at, _)| *at);
}

impl Cluster {
    /// Doubles the group count.
    pub(in crate::sim) fn split_groups(&mut self) {
        if self.metadata_down > 0 {
            return;
        }
        let volume = self.metadata.volume();
        let count = volume.groups.len();
        self.metadata.must(Operation::SplitVolume {
            volume: volume.id,
            revision: volume.revision,
            size_bytes: volume.size_bytes,
            groups: 2 * count as u32,
        });
        self.in_sync.extend_from_within(..);
        for ((group, node), at) in self.lossy.clone() {
            self.lossy.insert((group + count, node), at);
        }
        self.metadata_changed();
    }

    /// Starts a random move of a group that the workload uses, if any is allowed.
    pub(in crate::sim) fn move_group(&mut self, seed: u64) {
        let volume = self.metadata.volume();
        let mut moves = Vec::new();
        for (sector, _) in self.workload.everything() {
            let group = (sector * SECTOR as u64 / CHUNK_SIZE) as usize % volume.groups.len();
            for replica in &volume.groups[group] {
                moves.extend((1..=self.setup.shape.nodes).map(|node| MoveGroups {
                    volume: volume.id,
                    epoch: volume.epoch,
                    groups: vec![GroupIndex(group as u32)],
                    from: replica.disk,
                    to: disk_id(node),
                }));
            }
        }
        Rng::new(seed).shuffle(&mut moves);
        let mut moves = moves.into_iter().map(Operation::MoveGroups);
        if self.metadata_down == 0 && moves.any(|command| self.metadata.apply(command).is_ok()) {
            self.group_moves += 1;
            self.metadata_changed();
        }
    }
}

/// Waits until the disks have shed the groups that they left.
pub(in crate::sim) fn check(cluster: &mut Cluster) -> Result<(), String> {
    // The reference store does not shed, and a clone also lists inherited blocks.
    if cluster.group_moves == 0 || cluster.setup.backend != Backend::Disk || cluster.setup.clones {
        return Ok(());
    }
    cluster.nodes.values_mut().for_each(Node::migrate_now);
    let end = cluster.in_ms(SETTLE_MS);
    loop {
        settle(cluster)?;
        match check_shed(cluster) {
            Err(_) if cluster.now() < end => {}
            result => return result,
        }
    }
}

fn check_shed(cluster: &mut Cluster) -> Result<(), String> {
    let volume = cluster.metadata.volume().clone();
    cluster.audits += 1;
    for disk in volume.disks() {
        let node = node_of(disk);
        ask(cluster, node, None)?;
        for (g, group) in volume.groups.iter().enumerate() {
            if group.iter().all(|r| r.disk != disk)
                && let Some(block) =
                    contents(cluster, node, g as u32, volume.groups.len() as u32)?.pop_first()
            {
                return Err(format!(
                    "node {node} has left group {g}, but keeps {block:?}"
                ));
            }
        }
    }
    Ok(())
}
