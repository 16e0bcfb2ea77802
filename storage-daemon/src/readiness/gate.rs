//! The readiness decision: may a rolling update take the next node down? It does no I/O.
//!
//! Invariants:
//! - A problem that puts replicas at risk blocks without a time limit: an unserved disk that holds
//!   replicas, a node that serves none of its disks, or a replica that lags behind an open volume.
//!   A rebuild needs an open volume, so a rebuild in progress is never abandoned.
//! - Other problems block until they have shown no progress for the configured wait. A volume that
//!   is published but not attached cannot resync, and takes no writes that a restart could miss.
//! - A ready daemon stays ready. Kubernetes replaces all unready pods of an outdated DaemonSet at
//!   once, so a fault that made several nodes unready would otherwise restart them together.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata as pb;

/// Time for which no problem may be seen. The exclusion of a replica that missed writes during the
/// restart may still be on its way through Raft.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// A disk that the daemon is configured to serve.
pub(super) struct LocalDisk {
    pub(super) id: Vec<u8>,
    pub(super) path: PathBuf,
    pub(super) incarnation: u64,
    pub(super) failure: Option<String>,
}

/// The ids of the disk and the volume of each local replica that is not suspect (R1).
pub(super) type Confirmed = BTreeSet<(Vec<u8>, Vec<u8>)>;

/// The problems found by one probe.
#[derive(Default, Debug)]
pub(super) struct Findings {
    /// The first problem that blocks without a time limit.
    blocking: Option<String>,
    /// The first problem that blocks for a limited time.
    expiring: Option<String>,
    expiring_count: usize,
}

impl Findings {
    pub(super) fn blocked(reason: String) -> Self {
        Self {
            blocking: Some(reason),
            ..Self::default()
        }
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.blocking.is_some()
    }

    fn add(&mut self, is_blocking: bool, reason: impl FnOnce() -> String) {
        if is_blocking {
            self.blocking.get_or_insert_with(reason);
        } else {
            self.expiring.get_or_insert_with(reason);
            self.expiring_count += 1;
        }
    }

    /// Looks for a missing disk file on any node, whose daemon the update would restart later.
    pub(super) fn check_disk_files(&mut self, all: &[pb::Disk]) {
        if let Some(disk) = all.iter().find(|d| d.file_missing && d.replica_count > 0) {
            let (path, node) = (&disk.path, &disk.node_name);
            self.add(true, || {
                format!("disk file {path} of {node} is not restored yet")
            });
        }
    }

    /// Compares this process's disks with those that the metadata cluster lists for the node. The
    /// cluster's view alone is not enough: it may still describe the previous process.
    pub(super) fn check_disks(&mut self, local: &[LocalDisk], registered: &[pb::Disk]) {
        let serves_none = local.iter().all(|disk| disk.failure.is_some());
        for disk in local {
            let path = disk.path.display();
            let is_registered =
                |r: &pb::Disk| r.disk_id == disk.id && r.alive && r.incarnation == disk.incarnation;
            match &disk.failure {
                Some(why) => self.add(serves_none, || format!("disk {path} is not served: {why}")),
                None if registered.iter().any(is_registered) => {}
                None => self.add(true, || {
                    format!("the metadata cluster does not list disk {path} as alive")
                }),
            }
        }
        for disk in registered.iter().filter(|disk| disk.replica_count > 0) {
            let is_served = |l: &LocalDisk| l.id == disk.disk_id && l.failure.is_none();
            if !local.iter().any(is_served) {
                self.add(true, || {
                    format!(
                        "disk {} is not served and holds {} replicas; restore it, or run \
                         `ashlar disk evacuate`",
                        disk.path, disk.replica_count
                    )
                });
            }
        }
    }

    /// Looks for replicas of `volume` on `disks` that the volume needs for full redundancy.
    pub(super) fn check_volume(
        &mut self,
        volume: &pb::Volume,
        disks: &[pb::Disk],
        confirmed: &Confirmed,
    ) {
        let has_primary = volume.holder.is_some() && !volume.holder_absent;
        let is_open = has_primary || volume.carer.is_some();
        let is_in_sync = |replica: &pb::Replica| replica.state() == pb::ReplicaState::InSync;
        let name = &volume.name;
        for group in &volume.groups {
            // The target of a move is an extra replica; the group is fully redundant without it.
            let in_sync = group.replicas.iter().filter(|r| is_in_sync(r)).count();
            let is_degraded = in_sync < volume.replicas as usize;
            for replica in &group.replicas {
                let Some(disk) = disks.iter().find(|d| d.disk_id == replica.disk_id) else {
                    continue;
                };
                if !is_in_sync(replica) && is_degraded {
                    let state = match replica.state() {
                        pb::ReplicaState::Rebuilding => "rebuilding",
                        _ => "stale",
                    };
                    self.add(is_open, || format!("a replica of volume {name} is {state}"));
                } else if is_in_sync(replica)
                    && has_primary
                    && ![0, disk.incarnation].contains(&replica.incarnation)
                    && !confirmed.contains(&(disk.disk_id.clone(), volume.volume_id.clone()))
                {
                    // The disk may have lost writes, and the primary has not noticed yet (R5). Only
                    // the store can tell, because a reconciliation records no incarnation.
                    self.add(false, || {
                        format!("the primary of volume {name} has not checked its replica yet")
                    });
                }
            }
        }
    }
}

/// Turns the findings of successive probes into a decision.
pub(super) struct Gate {
    wait: Duration,
    /// When the findings last improved, and the number of expiring problems since then.
    progress: Option<(Instant, usize)>,
    is_ready: bool,
}

impl Gate {
    pub(super) fn new(wait: Duration) -> Self {
        Self {
            wait,
            progress: None,
            is_ready: false,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Decides; the error is the reason why the node is not ready.
    pub(super) fn step(&mut self, now: Instant, findings: Findings) -> Result<(), String> {
        if self.is_ready {
            return Ok(());
        }
        if let Some(reason) = findings.blocking {
            self.progress = None;
            return Err(reason);
        }
        let count = findings.expiring_count;
        let unchanged = self.progress.filter(|(_, before)| *before == count);
        let since = unchanged.map_or(now, |(since, _)| since);
        self.progress = Some((since, count));
        let waited = now.duration_since(since);
        match findings.expiring {
            Some(reason) if waited < self.wait => Err(format!(
                "{reason} (no progress for {} of at most {} s)",
                waited.as_secs(),
                self.wait.as_secs()
            )),
            _ if waited < SETTLE_TIME => Err("confirming that the replicas stay in sync".into()),
            ignored => {
                if let Some(problem) = ignored {
                    tracing::warn!(problem, count, "resync wait expired; reporting ready");
                }
                self.is_ready = true;
                Ok(())
            }
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use pb::ReplicaState::{InSync, Rebuilding, Stale};

    use super::*;

    const WAIT: u64 = 600;

    fn local(id: u8, failure: Option<&str>) -> LocalDisk {
        LocalDisk {
            id: vec![id],
            path: format!("/dev/{id}").into(),
            incarnation: 7,
            failure: failure.map(str::to_owned),
        }
    }

    fn registered(id: u8, replica_count: u32) -> pb::Disk {
        pb::Disk {
            disk_id: vec![id],
            incarnation: 7,
            alive: true,
            replica_count,
            ..Default::default()
        }
    }

    /// A volume of three replicas. The first state is that of the replica on this node's disk 0.
    fn volume(states: &[pb::ReplicaState], is_open: bool) -> pb::Volume {
        let replicas = (0..).zip(states).map(|(id, state)| pb::Replica {
            disk_id: vec![id],
            state: *state as i32,
            incarnation: 7,
            ..Default::default()
        });
        pb::Volume {
            replicas: 3,
            groups: vec![pb::Group {
                replicas: replicas.collect(),
            }],
            holder: is_open.then(Default::default),
            ..Default::default()
        }
    }

    fn of_disks(local: &[LocalDisk], registered: &[pb::Disk]) -> Findings {
        let mut findings = Findings::default();
        findings.check_disks(local, registered);
        findings
    }

    fn of_volumes(volumes: &[pb::Volume]) -> Findings {
        let mut findings = Findings::default();
        for volume in volumes {
            findings.check_volume(volume, &[registered(0, 1)], &Confirmed::new());
        }
        findings
    }

    /// The second at which a gate that is probed every second opens, if it does within two hours.
    fn ready_after(findings: impl Fn(u64) -> Findings) -> Option<u64> {
        let (mut gate, start) = (Gate::new(Duration::from_secs(WAIT)), Instant::now());
        (0..7200).find(|&s| (gate.step(start + Duration::from_secs(s), findings(s))).is_ok())
    }

    #[test]
    fn a_node_in_sync_or_without_disks_is_ready_once_it_has_settled() {
        let settled = Some(SETTLE_TIME.as_secs());
        let served = |_| of_disks(&[local(0, None)], &[registered(0, 1), registered(1, 0)]);
        assert_eq!(ready_after(served), settled);
        assert_eq!(ready_after(|_| of_disks(&[], &[])), settled);
        for states in [
            &[InSync, Stale, InSync][..],
            &[Rebuilding, InSync, InSync, InSync],
        ] {
            assert_eq!(
                ready_after(|_| of_volumes(&[volume(states, true)])),
                settled
            );
        }
    }

    #[test]
    fn an_unserved_disk_blocks_although_the_cluster_still_lists_it_as_alive() {
        let locked = || local(0, Some("locked"));
        let only_disk = |_| of_disks(&[locked()], &[registered(0, 0)]);
        assert_eq!(ready_after(only_disk), None);
        let unconfigured = |_| of_disks(&[], &[registered(0, 1)]);
        assert_eq!(ready_after(unconfigured), None);
        let unregistered = |_| of_disks(&[local(0, None)], &[]);
        assert_eq!(ready_after(unregistered), None);
        for (replicas, expected) in [(1, None), (0, Some(WAIT))] {
            let disks = [registered(0, replicas), registered(1, 1)];
            let one_of_two = |_| of_disks(&[locked(), local(1, None)], &disks);
            assert_eq!(ready_after(one_of_two), expected);
        }
    }

    #[test]
    fn a_replica_that_lags_behind_an_open_volume_blocks_without_a_limit() {
        for state in [Stale, Rebuilding] {
            let mut volume = [volume(&[state, InSync, InSync], true)];
            assert_eq!(ready_after(|_| of_volumes(&volume)), None);
            volume[0].carer = volume[0].holder.take();
            assert_eq!(ready_after(|_| of_volumes(&volume)), None);
        }
    }

    #[test]
    fn the_wait_for_closed_volumes_starts_again_with_each_one_that_catches_up() {
        let closed = vec![volume(&[Stale, InSync, InSync], false); 5];
        assert_eq!(ready_after(|_| of_volumes(&closed)), Some(WAIT));
        let all_but_one = |s: u64| of_volumes(&closed[(s as usize / 500).min(4)..]);
        assert_eq!(ready_after(all_but_one), Some(2000 + WAIT));
    }

    #[test]
    fn a_replica_from_before_a_reboot_is_not_trusted_while_its_volume_is_open() {
        let mut volume = [volume(&[InSync; 3], true)];
        volume[0].groups[0].replicas[0].incarnation = 6;
        assert_eq!(ready_after(|_| of_volumes(&volume)), Some(WAIT));
        volume[0].holder = None;
        assert!(ready_after(|_| of_volumes(&volume)).unwrap() < WAIT);
    }

    #[test]
    fn a_ready_node_stays_ready() {
        let (mut gate, start) = (Gate::new(Duration::ZERO), Instant::now());
        let later = start + SETTLE_TIME;
        assert!(gate.step(start, Findings::default()).is_err());
        assert!(gate.step(later, Findings::default()).is_ok());
        assert!(gate.step(later, Findings::blocked("down".into())).is_ok());
    }
}
