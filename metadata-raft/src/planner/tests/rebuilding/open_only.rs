//! Volumes that only have to be opened and closed.

use ashlar_proto::ids::SnapshotId;

use super::*;
use crate::model::{CloneVolume, CommitSnapshot, NewSnapshot, ReserveSnapshots, Source};
use crate::planner::{offline_rebuild, relocation};

pub(in crate::planner::tests) const CLONE: VolumeId = VolumeId([8; 16]);
const CLIENT: ClientId = ClientId([1; 16]);

fn opening(volume: VolumeId, node: NodeId) -> OpenVolume {
    OpenVolume {
        volume,
        client: CLIENT,
        node,
        client_name: String::new(),
        force: false,
    }
}

/// The holder makes the replicas and closes the volume.
fn close(state: &mut State, volume: VolumeId, clean: bool) {
    let found = state.volume(volume).unwrap();
    let made = found.all_replicas().map(|(_, r)| ReplicaChange {
        group: GroupIndex(0),
        disk: r.disk,
        state: ReplicaState::InSync,
        incarnation: Incarnation(1),
    });
    let change = ChangeReplicas {
        volume,
        client: CLIENT,
        epoch: found.epoch,
        changes: made.collect(),
    };
    run(state, Operation::ChangeReplicas(change));
    let close = Operation::CloseVolume {
        volume,
        client: CLIENT,
        epoch: state.volume(volume).unwrap().epoch,
        clean,
    };
    run(state, close);
}

/// A volume that was used, and closed cleanly or not.
pub(in crate::planner::tests) fn used(clean: bool) -> State {
    let (mut state, _) = cluster(3, 1, FailureDomain::Node);
    create(&mut state, 7, GIB, &[1, 2, 3].map(|n| disk_id(n, 1)));
    let open = Operation::OpenVolume(opening(VOLUME, NodeId::NIL));
    run(&mut state, open);
    close(&mut state, VOLUME, clean);
    state
}

fn plan(state: &State) -> offline_rebuild::Orders {
    let before = offline_rebuild::Orders::new();
    let caps = offline_rebuild::Caps::default();
    care_for(state, &Fake::default(), caps, &before)
}

/// Takes a snapshot of a volume, which its holder reports; its identity.
pub(in crate::planner::tests) fn snapshot(
    state: &mut State,
    volume: VolumeId,
    holder: Option<(ClientId, Epoch)>,
) -> SnapshotId {
    let snapshot = SnapshotId(volume.0);
    let reserve = ReserveSnapshots {
        snapshots: vec![NewSnapshot {
            id: snapshot,
            name: format!("of-{volume}"),
            volume,
            labels: Labels::new(),
        }],
        group: None,
        created_unix_ms: 0,
    };
    run(state, Operation::ReserveSnapshots(reserve));
    let commit = CommitSnapshot { snapshot, holder };
    run(state, Operation::CommitSnapshots(vec![commit]));
    snapshot
}

/// Makes a clone of a volume, of a snapshot that its holder reports.
pub(in crate::planner::tests) fn clone(state: &mut State, holder: Option<(ClientId, Epoch)>) {
    let snapshot = snapshot(state, VOLUME, holder);
    clone_of(state, CLONE, snapshot);
}

/// Makes a clone of a snapshot of `VOLUME`.
pub(in crate::planner::tests) fn clone_of(
    state: &mut State,
    clone: VolumeId,
    snapshot: SnapshotId,
) {
    let clone = CloneVolume {
        volume: clone,
        name: format!("c-{clone}"),
        size_bytes: state.volume(VOLUME).unwrap().size_bytes,
        min_replicas: 2,
        snapshot,
        source: Source::Snapshot(snapshot),
        labels: Labels::new(),
        created_unix_ms: 0,
    };
    run(state, Operation::CloneVolume(clone));
}

/// It is to be independent, or there is a snapshot of it to be read.
#[test]
fn a_clone_without_replicas_is_opened_when_it_needs_them() {
    let needs: [fn(&mut State); 2] = [
        |state| run(state, Operation::FlattenVolume(CLONE)),
        |state| {
            snapshot(state, CLONE, None);
        },
    ];
    for need in needs {
        let mut state = used(true);
        clone(&mut state, None);
        assert_eq!(plan(&state), offline_rebuild::Orders::new());
        need(&mut state);
        let orders = plan(&state);
        let (node, volumes) = orders.first_key_value().unwrap();
        assert_eq!(volumes, &BTreeSet::from([CLONE]));
        let open = Operation::OpenToCare(opening(CLONE, *node));
        run(&mut state, open);
        close(&mut state, CLONE, true);
        assert_eq!(
            plan(&state),
            offline_rebuild::Orders::new(),
            "its disks do the rest"
        );
    }
}

#[test]
fn what_was_not_closed_cleanly_is_opened_when_somebody_waits_for_it() {
    let mut state = used(false);
    let none = offline_rebuild::Orders::new();
    assert_eq!(plan(&state), none);
    let add = |state: &State, before: &offline_rebuild::Orders| {
        let mut orders = offline_rebuild::Orders::new();
        let (view, caps) = (Fake::default(), offline_rebuild::Caps::default());
        offline_rebuild::add(
            state,
            &view,
            caps,
            before,
            &offline_rebuild::Turns::default(),
            [VOLUME].into_iter(),
            &mut orders,
        );
        orders
    };
    let orders = add(&state, &none);
    let (node, _) = orders.first_key_value().unwrap();
    let open = Operation::OpenToCare(opening(VOLUME, *node));
    run(&mut state, open);
    assert_eq!(add(&state, &orders), orders, "until it is closed");
    close(&mut state, VOLUME, true);
    assert_eq!(add(&state, &orders), none);
}

/// Its disks never had anything of it that could be missed.
#[test]
fn a_volume_that_nobody_ever_opened_waits_for_no_disk_that_is_away() {
    let (mut state, _) = cluster(4, 1, FailureDomain::Node);
    create(&mut state, 7, GIB, &[1, 2, 3].map(|n| disk_id(n, 1)));
    let mut view = Fake::default();
    view.dead.insert(disk_id(1, 1));
    let look = |state: &State| moved(&heal(state, &view, |_| false));
    assert_eq!(look(&state), [(disk_id(1, 1), disk_id(4, 1))]);
    // Where there is no other nobody has to hear of it each time that a daemon starts again.
    let mut alone = Fake::default();
    alone.dead.extend([1, 4].map(|n| disk_id(n, 1)));
    let nothing = relocation::MovePlan::default();
    assert_eq!(heal(&state, &alone, |_| false), nothing);
    open(&mut state, VOLUME, CLIENT);
    assert!(look(&state).is_empty(), "there may be something by now");
}

#[test]
fn a_daemon_keeps_the_order_to_repeat_an_interrupted_first_open() {
    let mut state = used(true);
    clone(&mut state, None);
    run(
        &mut state,
        Operation::OpenVolume(opening(CLONE, NodeId::NIL)),
    );
    let interrupted = Operation::CloseVolume {
        volume: CLONE,
        client: CLIENT,
        epoch: state.volume(CLONE).unwrap().epoch,
        clean: false,
    };
    run(&mut state, interrupted);
    let orders = plan(&state);
    let node = *orders.keys().next().unwrap();
    run(&mut state, Operation::OpenToCare(opening(CLONE, node)));
    let caps = offline_rebuild::Caps::default();
    assert_eq!(care_for(&state, &Fake::default(), caps, &orders), orders);
    close(&mut state, CLONE, true);
    assert!(care_for(&state, &Fake::default(), caps, &orders).is_empty());
}
