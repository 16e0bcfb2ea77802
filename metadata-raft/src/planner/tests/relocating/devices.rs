//! Partitions of one device, in a pool whose failure domain is the disk.

use ashlar_proto::unstable::device;

use super::*;
use crate::model::Feature;
use crate::planner::placement::replica_count;
use crate::planner::relocation::rebalance::Balancing;

/// Disks 1 to 4 of a node are its first device, 5 to 8 its second, and so on.
fn device_of(disk: DiskId) -> (u8, u8) {
    (disk.0[0], (disk.0[1] - 1) / 4)
}

fn partitioned(nodes: u8, devices: u8) -> (State, PoolSpec) {
    let (mut state, spec) = cluster(nodes, 4 * devices, FailureDomain::Disk);
    for mut disk in Vec::from_iter(state.disks().cloned()) {
        let name = format!("nvme{}n1", device_of(disk.id).1);
        disk.labels.insert(device::LABEL.to_owned(), name);
        run(&mut state, Operation::RegisterDisk(disk));
    }
    (state, spec)
}

fn finish_upgrade(state: &mut State) {
    let (level, release) = (Feature::Devices.level(), "test".to_owned());
    run(state, Operation::RaiseLevel { level, release });
}

fn assert_apart(group: &[DiskId]) {
    let devices = BTreeSet::from_iter(group.iter().copied().map(device_of));
    assert_eq!(devices.len(), group.len(), "{group:?}");
}

#[test]
fn a_new_volume_needs_a_device_per_replica() {
    for (nodes, devices) in [(1, 3), (3, 1), (1, 2)] {
        let (mut state, spec) = partitioned(nodes, devices);
        finish_upgrade(&mut state);
        let wish = Wish {
            groups: 4,
            ..wish(&spec, GIB)
        };
        let placed = place(&state, &Fake::default(), &wish);
        if nodes * devices < 3 {
            let refusal = placed.unwrap_err().to_string();
            assert!(refusal.contains("need as many devices"), "{refusal}");
            continue;
        }
        let groups = placed.unwrap();
        groups.iter().for_each(|group| assert_apart(group));
        assert_eq!(BTreeSet::from_iter(groups.concat()).len(), 12);
    }
}

#[test]
fn added_and_replaced_replicas_avoid_the_devices_of_the_others() {
    let (mut state, _) = partitioned(1, 3);
    finish_upgrade(&mut state);
    create(&mut state, 7, GIB, &[1, 5].map(|d| disk_id(1, d)));
    let mut view = Fake::default();
    let raised = replica_count::plan(&state, &view, state.volume(VOLUME).unwrap(), 3);
    assert_apart(&raised.unwrap().unwrap()[0]);

    view.dead.extend((5..=8).map(|d| disk_id(1, d)));
    let plan = heal(&state, &view, |disk| view.dead.contains(&disk));
    assert_eq!(moved(&plan), [(disk_id(1, 5), disk_id(1, 9))]);
}

/// The state machine chooses the groups that a move takes, so the planner alone cannot ensure this.
#[test]
fn a_move_leaves_the_groups_that_the_target_device_has() {
    let (mut state, _) = partitioned(1, 3);
    finish_upgrade(&mut state);
    let groups = [[1, 5], [1, 9]].map(|group| group.map(|d| disk_id(1, d)).to_vec());
    let new = CreateVolume {
        groups: groups.to_vec(),
        ..new_volume(7, GIB, &groups[0])
    };
    run(&mut state, Operation::CreateVolume(new));
    let (volume, from, to) = (VOLUME, disk_id(1, 1), disk_id(1, 6));
    run(&mut state, Operation::MoveReplica { volume, from, to });
    let replicas = state.volume(VOLUME).unwrap().all_replicas();
    let arrived = replicas.filter(|(_, r)| r.disk == to).map(|(g, _)| g);
    assert_eq!(Vec::from_iter(arrived), [1]);
}

#[test]
fn replicas_on_one_device_move_apart_after_the_upgrade() {
    let (mut state, _) = partitioned(1, 2);
    create(&mut state, 7, GIB, &[1, 2].map(|d| disk_id(1, d)));
    finish_upgrade(&mut state);
    let (view, caps) = (Fake::default(), relocation::Caps::default());
    let balancing = Some(&mut Balancing::default());
    let plan = relocation::plan(&state, &view, caps, |_| false, |_| false, balancing);
    assert_eq!(moved(&plan), [(disk_id(1, 2), disk_id(1, 5))]);
}
