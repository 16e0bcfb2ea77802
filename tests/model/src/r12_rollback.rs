//! R12, rollback: a node is restored from an earlier image, and the floor in Raft exposes it.
//!
//! Invariants:
//! - Raft records a floor only for replicas that have stored that watermark.
//! - A clean close waits until the floor covers every write.
//! - Openers and readers do not use a listed replica whose watermark is below the floor.
//! - Reconciliation starts at the lowest watermark, and tombstones above the floor are kept.
//! - Some in-sync replica did not go back: nothing is promised otherwise.
//!
//! Only scenarios with `rollbacks` have a floor, which keeps the others small.

use crate::Model;
use crate::clauses::Clause;
use crate::explore::Steps;
use crate::r0_configuration;
use crate::r1_open;
use crate::state::{
    CLIENTS, Image, Phase, ReplicaState, State, Store, Version, client_name, replica_name,
};

fn has_floor(model: &Model) -> bool {
    model.bounds.budget.rollbacks > 0
}

/// The first holder has raised the floor to its epoch.
pub fn begin(model: &Model, state: &mut State) {
    if has_floor(model) {
        state.raft.floor = Version::new(r1_open::FIRST, 0);
        for replica in &mut state.replicas {
            replica.store.watermark = state.raft.floor;
        }
    }
}

pub fn steps(model: &Model, state: &State, steps: &mut Steps) {
    if !has_floor(model) {
        return;
    }
    for client in (0..CLIENTS).filter(|&c| state.clients[c].phase == Phase::Serving) {
        for replica in state.viewed(client, ReplicaState::InSync) {
            seal(model, state, client, replica, steps);
        }
        raise(model, state, client, steps);
    }
    for replica in 0..model.bounds.replicas {
        match state.replicas[replica].image {
            None if state.left.rollbacks > 0 => take_image(model, state, replica, steps),
            None => {}
            Some(image) => restore(model, state, replica, image, steps),
        }
    }
}

fn seal(model: &Model, state: &State, client: usize, replica: usize, steps: &mut Steps) {
    let watermark = state.clients[client].watermark;
    let sealed = state.replicas[replica].views[client].sealed;
    if watermark <= sealed.max(state.raft.floor) || !model.reachable(state, client, replica) {
        return;
    }
    let mut next = *state;
    let target = &mut next.replicas[replica];
    target.store.watermark = target.store.watermark.max(watermark);
    target.views[client].sealed = watermark;
    steps.add(model, next, || {
        let (name, at) = (client_name(client), replica_name(replica));
        format!("replica {at} stores watermark {watermark} for client {name}")
    });
}

fn raise(model: &Model, state: &State, client: usize, steps: &mut Steps) {
    let in_sync = state.viewed(client, ReplicaState::InSync);
    let sealed = in_sync.map(|r| state.replicas[r].views[client].sealed);
    let floor = sealed.min().unwrap_or_default();
    if floor <= state.raft.floor || !r0_configuration::accepts(model, state, client) {
        return;
    }
    let mut next = *state;
    next.raft.floor = floor;
    steps.add(model, next, || {
        format!(
            "Raft raises the floor to {floor} for client {}",
            client_name(client)
        )
    });
}

fn take_image(model: &Model, state: &State, replica: usize, steps: &mut Steps) {
    let mut next = *state;
    next.left.rollbacks -= 1;
    let store = &state.replicas[replica].store;
    next.replicas[replica].image = Some(Image {
        fence: store.fence,
        cells: store.cells,
        watermark: store.watermark,
    });
    steps.add(model, next, || {
        format!("an image of replica {} is taken", replica_name(replica))
    });
}

fn restore(model: &Model, state: &State, replica: usize, image: Image, steps: &mut Steps) {
    if !others_remain(state, replica) {
        return;
    }
    let mut next = *state;
    let target = &mut next.replicas[replica];
    target.image = None;
    target.went_back = true;
    target.store = Store {
        fence: image.fence,
        cells: image.cells,
        watermark: image.watermark,
        incarnation: target.store.incarnation + 1,
        suspect: true,
        ..Store::default()
    };
    steps.add(model, next, || {
        format!("replica {} boots from its image", replica_name(replica))
    });
}

fn others_remain(state: &State, replica: usize) -> bool {
    let mut in_sync = state.in_raft(ReplicaState::InSync);
    in_sync.any(|r| r != replica && !state.replicas[r].went_back)
}

/// Whether excluding this replica stays within the promise.
pub fn may_exclude(model: &Model, state: &State, replica: usize) -> bool {
    !has_floor(model) || others_remain(state, replica)
}

/// Whether a client that has flushed everything may close cleanly.
pub fn may_close(model: &Model, state: &State, client: usize) -> bool {
    let is_covered = state.clients[client].watermark <= state.raft.floor;
    is_covered || !has_floor(model) || !model.has(Clause::CloseRaisesFloor)
}

/// Whether a replica fails the check that this clause asks for.
pub fn is_rejected(model: &Model, state: &State, replica: usize, clause: Clause) -> bool {
    state.replicas[replica].store.watermark < state.raft.floor && model.has(clause)
}

/// Where reconciliation starts, given the watermarks of the replicas.
pub fn reconcile_from(model: &Model, watermarks: impl Iterator<Item = Version>) -> Version {
    let start = match has_floor(model) && model.has(Clause::ReconcileFromLowest) {
        true => watermarks.min(),
        false => watermarks.max(),
    };
    start.unwrap_or_default()
}

/// Whether the floor allows a tombstone of this version to be forgotten.
pub fn may_forget(model: &Model, state: &State, version: Version) -> bool {
    version <= state.raft.floor || !has_floor(model) || !model.has(Clause::TombstoneBelowFloor)
}
