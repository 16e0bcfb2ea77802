//! Recovery from a metadata backup, for volumes that were being reverted or restored, or were
//! deleted.

use ashlar_proto::descriptor::{ReplicaDescriptor, VolumeDescriptor};
use ashlar_proto::ids::{ClusterId, SnapshotNumber};

use super::reverts::{begin_revert, make_and_close, open_to_revert, restore, used};
use super::snapshots::snapshot_id;
use super::*;
use crate::model::recovery::{Consent, FoundDisk, FoundReplica, Plan, Sources, plan, steps};

/// A recovery from disks on which the volume was last configured at this epoch.
pub(super) fn recover(backup: &State, epoch: u64) -> Plan {
    let volume = backup.volume(VOLUME).unwrap();
    let replica = |r: &Replica| ReplicaDescriptor {
        disk: r.disk,
        state: r.state,
        inherits: false,
    };
    let groups = volume.groups.iter();
    let descriptor = VolumeDescriptor {
        volume: VOLUME,
        epoch: Epoch(epoch),
        size_bytes: volume.size_bytes,
        min_replicas: volume.min_replicas,
        snapshot: volume.snapshot,
        layers: volume.layers.clone(),
        parent: None,
        groups: groups.map(|g| g.iter().map(replica).collect()).collect(),
        name: volume.name.clone(),
    };
    let found = volume.disks().into_iter().map(|disk| FoundDisk {
        disk,
        incarnation: Incarnation(5),
        replicas: vec![FoundReplica {
            volume: VOLUME,
            fence: Epoch(epoch),
            linked: false,
            newest_layer: SnapshotNumber(0),
            descriptor: Some(descriptor.clone()),
        }],
    });
    let (found, current) = (found.collect::<Vec<_>>(), State::new());
    let sources = Sources {
        current: &current,
        found: &found,
        backup: Some(backup),
        cluster: ClusterId([7; 16]),
        fenced: Epoch(0),
        pool: "fast",
        pool_id: POOL,
        now_unix_ms: 5,
    };
    plan(&sources, &Consent::default()).unwrap()
}

fn said(plan: &Plan) -> &str {
    plan.outcomes[0].unfinished.as_deref().unwrap()
}

#[test]
fn what_was_being_reverted_stays_so_until_that_is_done() {
    let mut m = used();
    assert_eq!(recover(&m.state, 2).outcomes[0].unfinished, None);
    m.ok(begin_revert(1));
    m.ok(open_to_revert(1));
    let epoch = m.volume().epoch.0;
    let plan = recover(&m.state, epoch);
    assert!(said(&plan).contains("`ashlar snapshot revert one s1` again"));
    m.state = plan.state;
    assert_eq!(m.volume().reverting, Some(snapshot_id(1)));
    assert_eq!(
        m.open(2, true).unwrap_err().code,
        RefusalCode::FailedPrecondition
    );
    m.ok(open_to_revert(2));
}

#[test]
fn what_a_backup_was_being_restored_to_stays_closed_until_that_is_done() {
    let mut m = Machine::new(3);
    m.ok(restore());
    m.ok(open_to_revert(1));
    make_and_close(&mut m);
    let epoch = m.volume().epoch.0;
    let plan = recover(&m.state, epoch);
    assert!(said(&plan).contains("`ashlar backup restore` again"));
    let steps = steps(&State::new(), &plan.state).unwrap();
    let levels = steps.into_iter().map(|s| Operation::Restore(s).level());
    assert_eq!(
        levels.max(),
        Some(2),
        "members of the first level know of no such volume"
    );
    m.state = plan.state;
    assert!(m.volume().is_restoring());
    m.ok(restore());
    m.ok(open_to_revert(2));
}

#[test]
fn what_was_opened_since_the_backup_may_be_complete() {
    let mut m = used();
    m.ok(begin_revert(1));
    let epoch = m.volume().epoch.0;
    let plan = recover(&m.state, epoch + 1);
    assert!(said(&plan).contains("if that operation never finished"));
    m.state = plan.state;
    m.open(2, false).unwrap();
}

#[test]
fn what_was_deleted_does_not_come_back_with_a_disk_that_was_away() {
    let (mut m, deleted) = (used(), VolumeId([8; 16]));
    m.add_beside(4);
    m.ok(Operation::CreateVolume(CreateVolume {
        groups: vec![vec![disk_id(4)]],
        ..create("two", deleted, 1)
    }));
    m.ok(Operation::DeleteVolume(deleted));
    let plan = recover(&m.state, 2);
    let remains: Vec<_> = plan.state.garbage_on(disk_id(4)).collect();
    assert_eq!(remains, [(deleted, Epoch(0))]);
}
