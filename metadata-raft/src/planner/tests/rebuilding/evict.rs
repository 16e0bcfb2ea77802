//! Eviction of unreachable primaries.

use super::*;
use crate::model::AttachMode;
use crate::planner::evict::{plan, plan_detaches};

const CLIENT: ClientId = ClientId([1; 16]);

/// [`degraded`], held by a client that can come back, or not.
fn held(lasts: bool) -> State {
    let mut state = degraded();
    let holder = state.volume(VOLUME).unwrap().holder.clone().unwrap();
    let open = OpenVolume {
        volume: VOLUME,
        client: CLIENT,
        node: NodeId::NIL,
        client_name: String::new(),
        force: false,
    };
    if lasts {
        run(&mut state, Operation::OpenToLast(open, holder.epoch));
    }
    state
}

#[test]
fn a_silent_holder_is_set_aside_where_that_lets_something_be_rebuilt() {
    let mut state = held(true);
    let found = |state: &State, view: &Fake, heard: bool| plan(state, view, |_| !heard).len();
    let mut view = Fake::default();
    assert_eq!(found(&state, &view, false), 1);
    assert_eq!(found(&state, &view, true), 0);
    assert_eq!(found(&held(false), &view, false), 0, "it could only stop");
    // The replica's disk is away, or there is none to rebuild it from.
    for dead in [&[1][..], &[2, 3]] {
        view.dead = dead.iter().map(|node| disk_id(*node, 1)).collect();
        assert_eq!(found(&state, &view, false), 0, "{dead:?}");
    }
    view.dead.clear();
    // What was begun before it fell silent stands still as well.
    let begin = Operation::BeginRebuild {
        volume: VOLUME,
        epoch: state.volume(VOLUME).unwrap().epoch,
        replicas: vec![(GroupIndex(0), disk_id(1, 1))],
    };
    run(&mut state, begin);
    let silent = plan(&state, &view, |client| client == CLIENT);
    run(&mut state, silent[0].operation());
    assert_eq!(state.absent(VOLUME).unwrap().mode, AttachMode::Lasting);
    assert_eq!(found(&state, &view, false), 0, "it is set aside");
}

#[test]
fn a_dead_client_that_cannot_reattach_is_detached_only_for_a_rebuild() {
    let mut state = held(false);
    raise_to_fifth_level(&mut state);
    for node in [2, 3] {
        stalls::change(&mut state, VOLUME, node, ReplicaState::InSync, 1);
    }
    let mut view = Fake::default();
    assert!(plan(&state, &view, |_| false).is_empty());
    view.dead.insert(disk_id(1, 1));
    assert!(plan(&state, &view, |_| true).is_empty(), "nothing to gain");
    view.dead.clear();
    let silent = plan(&state, &view, |_| true);
    run(&mut state, silent[0].operation());
    let volume = state.volume(VOLUME).unwrap();
    assert!(volume.holder.is_none() && !volume.clean && state.absent(VOLUME).is_none());
    let caps = offline_rebuild::Caps::default();
    assert_eq!(
        care_for(&state, &view, caps, &Default::default()),
        orders(2)
    );
}

#[test]
fn an_evicted_client_is_detached_only_if_a_power_loss_stalls_the_rebuild() {
    let mut state = held(true);
    raise_to_fifth_level(&mut state);
    for node in [2, 3] {
        stalls::change(&mut state, VOLUME, node, ReplicaState::InSync, 1);
    }
    let view = Fake::default();
    let silent = plan(&state, &view, |_| true);
    run(&mut state, silent[0].operation());
    let detached = |state: &State, is_silent: bool, is_stalled: bool| {
        plan_detaches(state, &view, |_| is_silent, |_| is_stalled)
    };
    for node in [2, 3] {
        assert!(detached(&state, true, true).is_empty(), "{node} has power");
        let rebooted = Disk {
            incarnation: Incarnation(2),
            ..state.disk(disk_id(node, 1)).unwrap().clone()
        };
        run(&mut state, Operation::RegisterDisk(rebooted));
    }
    let planned = |state: &State| detached(state, true, true).remove(0).action().operation();
    let (volume, client) = (VOLUME, CLIENT);
    assert_eq!(planned(&state), Operation::DetachClient { volume, client });
    assert!(detached(&state, false, true).is_empty());
    assert!(detached(&state, true, false).is_empty());

    // From level 6, a delayed detach spares a client that has reattached, even if it is evicted again.
    run(
        &mut state,
        Operation::RaiseLevel {
            level: 6,
            release: String::new(),
        },
    );
    let delayed = Command {
        request: RequestKey::generate(),
        operation: planned(&state),
    };
    let open = OpenVolume {
        volume,
        client,
        node: NodeId::NIL,
        client_name: String::new(),
        force: false,
    };
    let grant = state.absent(VOLUME).unwrap().epoch;
    run(&mut state, Operation::OpenToLast(open, grant));
    assert!(apply(&mut state, &delayed).is_err());
    let silent = plan(&state, &view, |_| true);
    run(&mut state, silent[0].operation());
    assert!(apply(&mut state, &delayed).is_err());
    let current = planned(&state);
    run(&mut state, current);
    assert_eq!(state.absent(VOLUME), None);
}
