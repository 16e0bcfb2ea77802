//! R7, rebuild: a stale replica becomes a target, pulls what differs from a replica in sync, and is promoted.
//!
//! Invariants:
//! - The target is fenced with the epoch e of its rebuild before it gets anything.
//! - It pulls only when every write that it was not sent is applied on all replicas in sync.
//! - At the target, versions of epoch e and above win by version; for anything older the source is the truth.
//! - Where the source's block is bad, the target keeps its own only if that is proved to be the same.
//! - It is promoted when it has pulled everything, acknowledgements wait for it, it has applied what it was sent, and it
//!   was then flushed.

use crate::Model;
use crate::clauses::Clause;
use crate::explore::Steps;
use crate::oracle;
use crate::r0_configuration;
use crate::state::{
    CLIENTS, Message, Phase, REPLICAS, ReplicaState, Request, State, Store, client_name,
    replica_name,
};

pub fn steps(model: &Model, state: &State, steps: &mut Steps) {
    for replica in 0..model.bounds.replicas {
        begin(state, replica, model, steps);
    }
    for client in 0..CLIENTS {
        if state.clients[client].phase != Phase::Serving {
            continue;
        }
        for target in 0..REPLICAS {
            let view = &state.replicas[target].views[client];
            if view.state != ReplicaState::Rebuilding {
                continue;
            }
            if !view.confirmed {
                confirm(model, state, client, target, steps);
            } else if knows_target(model, state, client, target) {
                pull(model, state, client, target, steps);
                promote(model, state, client, target, steps);
            }
        }
    }
}

/// Raft's own loop makes a stale replica a target.
fn begin(state: &State, replica: usize, model: &Model, steps: &mut Steps) {
    if state.replicas[replica].state != ReplicaState::Stale
        || state.left.rebuilds == 0
        || state.raft.holder.is_none()
    {
        return;
    }
    let mut next = *state;
    next.left.rebuilds -= 1;
    next.raft.epoch = next.raft.epoch.next();
    next.replicas[replica].state = ReplicaState::Rebuilding;
    next.replicas[replica].rebuild = next.raft.epoch;
    next.replicas[replica].was_in_sync = false;
    steps.add(model, next, || {
        format!(
            "Raft makes replica {} a target, with the epoch {}",
            replica_name(replica),
            next.raft.epoch.0
        )
    });
}

/// The target is fenced; from now on it gets new writes.
fn confirm(model: &Model, state: &State, client: usize, target: usize, steps: &mut Steps) {
    let epoch = state.clients[client].epoch;
    if state.replicas[target].store.fence > epoch {
        return;
    }
    let mut next = *state;
    let replica = &mut next.replicas[target];
    let rebuild = replica.views[client].rebuild;
    if replica.store.rebuild != rebuild {
        replica.store.rebuild = rebuild;
        replica.store.pulled = 0;
    }
    if model.has(Clause::TargetFenced) {
        replica.store.fence = epoch;
    }
    let view = &mut replica.views[client];
    view.confirmed = true;
    view.incarnation = replica.store.incarnation;
    view.age = 0;
    steps.add(model, next, || {
        let (name, at) = (client_name(client), replica_name(target));
        format!("client {name} prepares target {at}, which gets new writes from now on")
    });
}

/// The target that was prepared is still the same, and follows the rebuild that the client means.
fn knows_target(model: &Model, state: &State, client: usize, target: usize) -> bool {
    let replica = &state.replicas[target];
    let same = replica.views[client].incarnation == replica.store.incarnation
        || !model.has(Clause::TargetIncarnation);
    same && replica.store.fence <= state.clients[client].epoch
        && replica.store.rebuild == replica.views[client].rebuild
}

fn pull(model: &Model, state: &State, client: usize, target: usize, steps: &mut Steps) {
    let not_sent = |at: usize| state.replicas[target].views[client].sent >> at & 1 == 0;
    let mut writes = state.clients[client].writes.iter().enumerate();
    if model.has(Clause::Drain) && writes.any(|(at, w)| !w.acknowledged && not_sent(at)) {
        return;
    }
    for place in 0..model.bounds.geometry.places() {
        let replica = &state.replicas[target];
        let under_way = |m: &Message| m.request == Request::Pull && m.place as usize == place;
        if replica.store.pulled >> place & 1 == 1 || replica.messages.iter().any(under_way) {
            continue;
        }
        for source in 0..REPLICAS {
            pull_from(model, state, (client, target, source), place, steps);
        }
    }
}

fn pull_from(
    model: &Model,
    state: &State,
    who: (usize, usize, usize),
    place: usize,
    steps: &mut Steps,
) {
    let (client, target, source) = who;
    let from = &state.replicas[source];
    let view = &from.views[client];
    let known = view.incarnation == from.store.incarnation || !model.has(Clause::SourceIncarnation);
    if view.state != ReplicaState::InSync
        || !known
        || from.store.fence > state.clients[client].epoch
    {
        return;
    }
    let cell = from.store.cells[place];
    if cell.bad && model.has(Clause::CopyVerifies) {
        return keep(model, state, (target, source), place, steps);
    }
    let mut next = *state;
    let to = &mut next.replicas[target];
    let left_out = !model.has(Clause::RebuildByLayer) && hidden(model, &from.store, place);
    if left_out {
        to.store.pulled |= 1 << place;
    } else {
        to.messages.insert(Message {
            request: Request::Pull,
            epoch: to.store.rebuild,
            place: place as u8,
            cell,
            incarnation: to.store.incarnation,
            ..Message::default()
        });
    }
    steps.add(model, next, || {
        let (from, to) = (replica_name(source), replica_name(target));
        let (place, truth) = (model.place_name(place), cell.truth);
        if left_out {
            format!("replica {from} sends target {to} nothing{place}: a read of the head does not see {truth} there")
        } else {
            format!("replica {from} sends target {to} what it has{place}: {truth}")
        }
    });
}

/// The source has lost the block's version, but not its data, which the target compares with its own.
fn keep(model: &Model, state: &State, who: (usize, usize), place: usize, steps: &mut Steps) {
    let (target, source) = who;
    let own = state.replicas[target].store.cells[place];
    let is_equal = own.truth == state.replicas[source].store.cells[place].truth;
    if own.bad || (!is_equal && model.has(Clause::KeptIsProved)) {
        return;
    }
    let mut next = *state;
    next.replicas[target].store.pulled |= 1 << place;
    steps.add(model, next, || {
        let (from, to) = (replica_name(source), replica_name(target));
        let (place, truth) = (model.place_name(place), own.truth);
        format!("target {to} keeps {truth}{place}, where replica {from} has a bad block")
    });
}

/// A read of the head does not see this layer.
fn hidden(model: &Model, store: &Store, place: usize) -> bool {
    let block = model.bounds.geometry.block(place);
    oracle::head(model, store, block).truth != store.cells[place].truth
}

/// What was pulled reaches the target.
pub fn pulled(model: &Model, state: &mut State, target: usize, message: &Message) {
    let place = message.place as usize;
    let store = &mut state.replicas[target].store;
    let has = store.cells[place].version;
    let by_version = if has.epoch() >= message.epoch {
        model.has(Clause::NewerThanRebuildWins)
    } else {
        !model.has(Clause::SourceIsTruth)
    };
    if !by_version || message.cell.version > has {
        store.put(place, message.cell);
        oracle::copied(state, &message.cell);
    }
    state.replicas[target].store.pulled |= 1 << place;
}

/// The steps from a complete pull to the promotion, in their order.
fn promote(model: &Model, state: &State, client: usize, target: usize, steps: &mut Steps) {
    let all = (1u8 << model.bounds.geometry.places()) - 1;
    let view = &state.replicas[target].views[client];
    if state.replicas[target].store.pulled != all {
        return;
    }
    let (name, at) = (client_name(client), replica_name(target));
    let mut next = *state;
    if model.has(Clause::TargetCounts) && !view.counted {
        next.replicas[target].views[client].counted = true;
        steps.add(model, next, || {
            format!("client {name} waits for target {at} in acknowledgements from now on")
        });
        return;
    }
    let missed = |index: usize| view.sent >> index & 1 == 1 && view.applied >> index & 1 == 0;
    let mut writes = state.clients[client].writes.iter().enumerate();
    if model.has(Clause::TargetCounts) && writes.any(|(index, w)| w.acknowledged && missed(index)) {
        return;
    }
    if model.has(Clause::TargetFlushed) && !view.target_flushed {
        let replica = &mut next.replicas[target];
        replica.store.flush();
        replica.views[client].target_flushed = true;
        steps.add(model, next, || format!("client {name} flushes target {at}"));
        return;
    }
    if r0_configuration::accepts(model, state, client) {
        next.raft.epoch = next.raft.epoch.next();
        next.replicas[target].state = ReplicaState::InSync;
        next.replicas[target].was_in_sync = true;
        next.replicas[target].store.suspect = false;
        steps.add(model, next, || {
            format!(
                "Raft promotes replica {at} for client {name}, in epoch {}",
                next.raft.epoch.0
            )
        });
    }
}
