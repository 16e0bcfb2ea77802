//! What each wait of a volume waits for, and what ends it, as a pure function of the leader's view.
//!
//! Invariant: the text names the most specific obstacle that the leader knows, and the way out says
//! whether an operator has to act.

use std::time::Duration;

use ashlar_proto::ids::{DiskId, ReplicaState, SnapshotId};
use ashlar_proto::unstable::lock::ROLL_BACK_AFTER;
use ashlar_proto::unstable::upgrade::FINISH_UPGRADE;

use super::status::{disk_name, is_attachment_stuck, node_name};
use super::volume::{Fault, describe, fault, lacks_slots, usable};
use super::waits::{Operation, Wait};
use crate::leader::liveness::{View, layers};
use crate::model::lock::Remedy;
use crate::model::{self, Group, Volume};
use crate::planner::DiskView as _;
use crate::planner::obstacle::{self, Obstacle};
use crate::planner::offline_rebuild::attempts::stranded_disks;
use crate::planner::placement::replacement::place_move;

/// Disks that one sentence names.
const NAMED_MAX: usize = 4;

/// What the leader's other boards know of a volume.
#[derive(Default)]
pub(crate) struct Activity {
    /// How long a disk may be offline before its replicas are replaced.
    pub replace_after: Duration,
    /// Its maintenance attachments make no progress.
    pub is_maintenance_stalled: bool,
    pub scrub_permille: Option<u32>,
    /// The progress of running rebuilds, by target disk.
    pub rebuild_percents: Vec<(DiskId, u32)>,
    /// The disks that a clone leaves only after its parent has moved.
    pub awaiting_parent: Vec<DiskId>,
}

pub(crate) struct Advice {
    pub waits_for: String,
    pub way_out: String,
}

fn advice(waits_for: impl Into<String>, way_out: impl Into<String>) -> Advice {
    Advice {
        waits_for: waits_for.into(),
        way_out: way_out.into(),
    }
}

/// For an operation that makes progress.
fn running(waits_for: impl Into<String>) -> Advice {
    advice(waits_for, "It ends by itself.")
}

/// Explains one wait of a volume.
pub(crate) fn advise(view: &View<'_>, volume: &Volume, wait: Wait, activity: &Activity) -> Advice {
    let adviser = Adviser {
        view,
        volume,
        activity,
    };
    let disk = wait.disk.unwrap_or_default();
    match wait.operation {
        Operation::Open => adviser.open(),
        Operation::Io => adviser.io(),
        Operation::Writes => adviser.writes(),
        Operation::Attachment => adviser.attachment(),
        Operation::Publish => adviser.publish(),
        Operation::Export => adviser.export(),
        Operation::Replacement | Operation::Drain => adviser.departure(disk),
        Operation::Rebuild => adviser.rebuild(disk),
        Operation::Move => adviser.successor(disk),
        Operation::Migration => adviser.migration(),
        Operation::Revert => adviser.revert(),
        Operation::Snapshot => advice(
            "its primary to flush and to hold writes for a moment",
            "The leader commits or cancels the snapshot within seconds.",
        ),
        Operation::SnapshotDeletion => adviser.snapshot_deletion(),
        Operation::Flatten => adviser.flatten(),
        Operation::Scrub => adviser.scrub(),
    }
}

struct Adviser<'a> {
    view: &'a View<'a>,
    volume: &'a Volume,
    activity: &'a Activity,
}

impl Adviser<'_> {
    fn name(&self, disk: DiskId) -> String {
        disk_name(self.view, disk)
    }

    /// The faults of the replicas of groups with fewer than `needed` usable ones.
    fn faults(&self, needed: usize) -> Option<String> {
        let (view, volume) = (self.view, self.volume);
        let is_short = |group: &&Group| usable(view, volume, group) < needed;
        let replicas = volume.groups.iter().filter(is_short).flatten();
        list(replicas.filter_map(|r| Some(describe(view, r.disk, fault(view, volume, r)?))))
    }

    /// The offline disks of the volume's replicas, or only of those that are in sync.
    fn offline(&self, only_in_sync: bool) -> Option<String> {
        let replicas = self.volume.all_replicas().map(|(_, replica)| replica);
        let replicas = replicas.filter(|r| !only_in_sync || r.state == ReplicaState::InSync);
        let offline = replicas.filter(|r| !self.view.alive(r.disk));
        list(offline.map(|r| describe(self.view, r.disk, Fault::Offline)))
    }

    /// The obstacle of everything that needs data, if a group has no usable replica.
    fn unavailable(&self) -> Option<Advice> {
        let faults = self.faults(1)?;
        Some(advice(
            format!("a usable in-sync replica: {faults}"),
            "Bring back a disk with an in-sync replica. If all are gone for good, run `ashlar \
             replica promote` or restore a backup.",
        ))
    }

    /// The obstacle of a client that cannot reach disks that are online.
    fn cut_off(&self) -> Option<Advice> {
        let (client, disks) = self.view.troubles(self.volume).find_map(|(client, t)| {
            let disks = t.unreached().filter(|disk| self.view.alive(*disk));
            Some((client, list(disks.map(|disk| self.name(disk)))?))
        })?;
        Some(advice(
            format!("a connection from client {} to {disks}", client.client_name),
            "Check the firewall, route, MTU and certificates between them, or attach the volume \
             on another node.",
        ))
    }

    fn open(&self) -> Advice {
        let offline = || {
            let disks = self.offline(true)?;
            Some(advice(
                format!("an in-sync replica that may have the newest writes: {disks}"),
                "Bring the disk back. Otherwise the open excludes it, at the latest after \
                 --replace-after; `nbd-client --trust-suspects` does so at once.",
            ))
        };
        let obstacle = self.unavailable().or_else(|| self.cut_off());
        obstacle.or_else(offline).unwrap_or_else(|| {
            running("its client to fence the replicas, and to reconcile them after a crash")
        })
    }

    fn io(&self) -> Advice {
        let obstacle = self.unavailable().or_else(|| self.cut_off());
        obstacle.unwrap_or_else(|| {
            advice(
                "responses from its replicas, whose disks are online",
                "Look for a slow disk with `ashlar top`, and read the log of its nbd-client.",
            )
        })
    }

    fn writes(&self) -> Advice {
        let (name, needed) = (&self.volume.name, self.volume.min_replicas);
        if lacks_slots(self.view, self.volume) {
            return advice(
                "free replica slots on its disks",
                format!("Run `ashlar replica move {name} DISK`, or delete unused volumes."),
            );
        }
        let faults = self.faults(needed.into());
        let faults = faults.unwrap_or_else(|| "a group has fewer".to_owned());
        advice(
            format!("{needed} usable replicas: {faults}"),
            format!(
                "A returning disk or a finished rebuild ends it. To write with less redundancy, \
                 run `ashlar volume set {name} --min-replicas 1`."
            ),
        )
    }

    fn attachment(&self) -> Advice {
        let primary = self.view.state.writer(self.volume);
        let client = primary.map_or("?", |primary| &primary.client_name);
        advice(
            format!("client {client}, which is unreachable"),
            format!(
                "Bring the client back. If it is gone for good, run `ashlar volume detach {}`. \
                 Rebuilds resume when it is evicted, after --replace-after.",
                self.volume.name
            ),
        )
    }

    fn publish(&self) -> Advice {
        let refused = (self.view.liveness.consumers).refused(self.view.now, self.volume);
        let (node, reason) = refused.map_or(("?", ""), |r| (&r.node, &r.reason));
        advice(
            format!("a publication to node {node}, which was refused: {reason}"),
            "Remove the cause. On Kubernetes, stop the pod that has the volume. A publication \
             without a VolumeAttachment ends by itself once its node's kubelet has unmounted the \
             volume or is down.",
        )
    }

    fn export(&self) -> Advice {
        let reason = (self.view.liveness.consumers).unserved_share(self.view.now, self.volume.id);
        self.unavailable().unwrap_or_else(|| {
            advice(
                format!("an NFS server: {}", reason.unwrap_or_default()),
                "The CSI controller keeps trying. See the runbook AshlarShareUnserved.",
            )
        })
    }

    /// Why the planners neither rebuild nor move the replicas on a disk.
    fn planner_obstacle(&self, disk: DiskId) -> Option<Advice> {
        let (view, replace_after) = (self.view, self.activity.replace_after);
        let obstacle = obstacle::of(view.state, view, self.volume, disk, replace_after)?;
        let wanted = match obstacle {
            Obstacle::NoSource => return self.unavailable(),
            Obstacle::PrimaryUnreachable => return Some(self.attachment()),
            Obstacle::ReplaceAfter { .. } => "the disk to return",
            Obstacle::NoEligibleDisk | Obstacle::NoSpace => "a disk that can take the replica",
            Obstacle::ClonesDepend => "its clones to leave the disk",
            Obstacle::DiskFull => "free space",
        };
        Some(advice(format!("{wanted}: {obstacle}"), obstacle.way_out()))
    }

    /// The leader's refusal to let a maintenance attachment exclude offline replicas.
    fn veto(&self) -> Option<Advice> {
        let doubted = stranded_disks(self.view, self.volume, |disk| !self.view.alive(disk))?;
        let doubted = list(doubted.into_iter().map(|disk| self.name(disk)))?;
        Some(advice(
            format!(
                "another node to reach {doubted}, before an offline replica may be excluded: {}",
                self.offline(true)?
            ),
            "Bring the offline disk back, or check the firewall, routes and certificate of the \
             node that is not reached.",
        ))
    }

    /// The obstacle of work that needs a primary, if the volume has none that works.
    fn primary_obstacle(&self) -> Option<Advice> {
        let maintenance = self.view.state.maintenance(self.volume);
        if let Some(veto) = maintenance.due().and_then(|_| self.veto()) {
            return Some(veto);
        }
        if self.activity.is_maintenance_stalled {
            return Some(advice(
                "a storage daemon that reaches all of its replicas; the last one made no progress",
                "The daemons take turns. Check `ashlar cluster status` and their logs.",
            ));
        }
        match maintenance.obstacle {
            _ if self.volume.is_in_care() => None,
            None => Some(running(
                "its turn for a maintenance attachment by a storage daemon",
            )),
            Some(model::Obstacle::Primary { .. }) => {
                is_attachment_stuck(self.view, self.volume).then(|| self.attachment())
            }
            Some(model::Obstacle::NoData) => {
                Some(advice("a client to open the volume", "Attach the volume."))
            }
            Some(model::Obstacle::Upgrade(feature)) => Some(advice(
                format!(
                    "a client to open the volume, or feature level {}",
                    feature.level()
                ),
                format!("Attach the volume, or {FINISH_UPGRADE}."),
            )),
        }
    }

    fn rebuild(&self, disk: DiskId) -> Advice {
        let (view, mut percents) = (self.view, self.activity.rebuild_percents.iter());
        if let Some((_, percent)) = percents.find(|(target, _)| *target == disk) {
            return running(format!("the copy to finish: {percent} % is compared"));
        }
        let node = view.state.disk(disk).map(|disk| disk.node);
        let isolated = &view.liveness.data_paths.verdict.isolated;
        if let Some(node) = node.filter(|node| isolated.contains_key(node)) {
            return advice(
                format!("{} to reach the other nodes", node_name(view, node)),
                "Check the node's firewall, routes and certificate. After a minute the replica \
                 moves, if another disk can take it.",
            );
        }
        let obstacle = self.unavailable().or_else(|| self.cut_off());
        let obstacle = obstacle.or_else(|| self.planner_obstacle(disk));
        let obstacle = obstacle.or_else(|| self.primary_obstacle());
        obstacle.unwrap_or_else(|| {
            advice(
                "its turn among the rebuilds, or the next attempt after a failed one",
                format!(
                    "It starts by itself. If it keeps failing, read the primary's log, or run \
                     `ashlar replica move {} {disk}`.",
                    self.volume.name
                ),
            )
        })
    }

    /// Of replicas that are to leave a disk, and have no successor yet.
    fn departure(&self, disk: DiskId) -> Advice {
        let parent = self
            .parent()
            .filter(|_| self.activity.awaiting_parent.contains(&disk));
        let obstacle = parent.or_else(|| self.planner_obstacle(disk));
        obstacle.unwrap_or_else(|| running("its turn among the moves"))
    }

    /// A clone's wait for its parent (C8).
    fn parent(&self) -> Option<Advice> {
        let parent = self.view.state.volume(self.volume.parent?.volume)?;
        Some(advice(
            format!(
                "its source {} to move first, so that they keep sharing blocks",
                parent.name
            ),
            format!(
                "See `ashlar volume explain {}`. For a full copy instead, run `ashlar volume \
                 flatten {}`.",
                parent.id, self.volume.name
            ),
        ))
    }

    fn successor(&self, disk: DiskId) -> Advice {
        let groups = self.volume.groups.iter();
        let leaving = groups.flat_map(|group| group.iter().map(move |r| (group, r)));
        let behind = leaving.filter(|(group, r)| r.disk == disk && !r.is_succeeded(group));
        match list(behind.filter_map(|(_, r)| Some(self.name(r.leaving_for?)))) {
            Some(to) => advice(
                format!("its successor on {to} to be rebuilt"),
                "It ends with that rebuild.",
            ),
            None if self.view.state.has_moves_to_end(self.volume) => advice(
                "a scrub of the replicas that stay, all of them online",
                "The old replica is then removed. See `ashlar scrub status`.",
            ),
            None => advice(
                "its clones to leave the disk, or the other replicas to be in sync and online",
                "The old replica is then removed. See `ashlar cluster repairs`.",
            ),
        }
    }

    fn migration(&self) -> Advice {
        let (state, volume) = (self.view.state, self.volume);
        if let Some(parent) = self.parent().filter(|_| state.migrates_with_parent(volume)) {
            return parent;
        }
        let pool = state.home(volume);
        let strays = pool.map_or_else(Vec::new, |pool| state.strays(volume, pool));
        let mut waiting = strays.iter().filter(|disk| volume.stays_on(**disk));
        let obstacle = waiting.find_map(|disk| {
            let refusal = state.check_may_migrate(volume, *disk).err();
            let refusal = refusal.or_else(|| place_move(state, self.view, volume, *disk).err())?;
            Some(advice(
                format!(
                    "the replica on {} to move: {}",
                    self.name(*disk),
                    refusal.message
                ),
                "Remove the cause, or migrate the volume back to its pool.",
            ))
        });
        obstacle.unwrap_or_else(|| {
            let (count, pool) = (strays.len(), pool.map_or("?", |pool| &pool.name));
            running(format!(
                "the replicas on {count} disk(s) to move to pool {pool}"
            ))
        })
    }

    fn revert(&self) -> Advice {
        let (view, volume) = (self.view, self.volume);
        let lock = view.state.lock(volume.id);
        let remedy = view.state.remedy(volume).map(|remedy| match remedy {
            Remedy::RollBack(_) => "rolls the volume back",
            Remedy::Complete(_) => "completes the revert",
            Remedy::Discard => "deletes the volume",
        });
        let (Some(lock), Some(remedy)) = (lock, remedy) else {
            return self.revert_without_remedy();
        };
        let (owner, seconds) = (&lock.owner_name, ROLL_BACK_AFTER.as_secs());
        let Some(idle) = view.lock_abandoned_for(volume) else {
            let way_out = format!("{seconds} s after that process ends, the cluster {remedy}.");
            return advice(format!("{owner} to finish writing"), way_out);
        };
        if let Some(failure) = view.liveness.locks.failure(volume.id) {
            let way_out = format!(
                "Repeat the command. The cluster tries again every minute, but failed: {failure}"
            );
            return advice("the end of an interrupted revert or restore", way_out);
        }
        let left = ROLL_BACK_AFTER.saturating_sub(idle).as_secs();
        let way_out =
            format!("Unless another command takes over, the cluster {remedy} in {left} s.");
        advice(format!("{owner}, which has stopped responding"), way_out)
    }

    fn revert_without_remedy(&self) -> Advice {
        let (waits_for, way_out) = match self.volume.is_restoring() {
            true => (
                "a backup restore or an import to finish",
                "If its process has ended, repeat the command, or delete the volume.",
            ),
            false => (
                "`ashlar snapshot revert` to finish",
                "If its process has ended, repeat the command.",
            ),
        };
        match self.view.state.undo_command(self.volume) {
            Some(undo) => advice(
                waits_for,
                format!("If its process has ended, repeat the command, or run `{undo}`."),
            ),
            None => advice(waits_for, way_out),
        }
    }

    /// The obstacle of work that every replica has to do.
    fn absent_disks(&self) -> Option<Advice> {
        let disks = self.offline(false)?;
        Some(advice(
            format!("every replica to do its part: {disks}"),
            "It resumes when the disk returns, or when its replica is replaced.",
        ))
    }

    fn snapshot_deletion(&self) -> Advice {
        let (state, liveness) = (self.view.state, self.view.liveness);
        let snapshots = state.snapshots().of_volume(self.volume.id, SnapshotId::NIL);
        let deleting = snapshots.filter(|snapshot| snapshot.is_deleting());
        let left: Vec<_> = deleting.map(|s| layers::left(state, liveness, s)).collect();
        let chunks = left.iter().map(|left| left.chunks).max().unwrap_or(0);
        let absent = self.offline(false).filter(|_| chunks == 0);
        let absent = absent.map(|disks| {
            advice(
                format!("every replica to free the space: {disks}"),
                "It ends without a disk that has been offline for 30 s.",
            )
        });
        absent.unwrap_or_else(|| {
            let count = left.len();
            running(format!(
                "the disks to free {count} deleted snapshot(s): {chunks} chunk(s) remain"
            ))
        })
    }

    fn flatten(&self) -> Advice {
        let (view, volume) = (self.view, self.volume);
        let unopened = || self.primary_obstacle().filter(|_| !volume.opened_once);
        self.absent_disks().or_else(unopened).unwrap_or_else(|| {
            let chunks = layers::inherited(view.liveness, volume).chunks;
            let waits_for = format!("the disks to copy {chunks} chunk(s) from its source");
            match view.state.is_asked_to_flatten(volume) {
                true => advice(waits_for, "It ends by itself, if the disks have the space."),
                false => advice(
                    waits_for,
                    format!(
                        "A flatten by pool policy runs only while half of a disk is free. \
                         `ashlar volume flatten {}` uses more.",
                        volume.name
                    ),
                ),
            }
        })
    }

    fn scrub(&self) -> Advice {
        let obstacle = self.unavailable().or_else(|| self.primary_obstacle());
        obstacle.unwrap_or_else(|| {
            let percent = self.activity.scrub_permille.unwrap_or(0) / 10;
            advice(
                format!("the replicas to be read and compared: {percent} % is done"),
                "It ends by itself, and yields to client I/O. `ashlar scrub stop` cancels it.",
            )
        })
    }
}

/// Joins the first few distinct items. `None` if there are none.
fn list(items: impl Iterator<Item = String>) -> Option<String> {
    let mut distinct = Vec::new();
    for item in items {
        if !distinct.contains(&item) {
            distinct.push(item);
        }
        if distinct.len() > NAMED_MAX {
            distinct[NAMED_MAX] = "and more".to_owned();
            break;
        }
    }
    (!distinct.is_empty()).then(|| distinct.join("; "))
}
