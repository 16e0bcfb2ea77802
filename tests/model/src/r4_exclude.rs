//! R4, exclude before acknowledging: a replica that does not answer is made stale through Raft first.
//!
//! Invariants:
//! - Any replica may be suspected at any time: silence is not death, so the model asks for no reason.
//! - A holder that serves flushes a survivor of known incarnation before it asks, and acknowledges nothing from then
//!   until it has learned the answer ([`crate::r0_configuration`]). After a power loss of all the survivor first gets what
//!   it lacks ([`crate::r5_recover`]): once flushed it is not suspect any more.
//! - An opener may exclude only while a fenced survivor is not suspect, or after a clean close (R1). It, too, acknowledges
//!   nothing until it has learned the answer, although it may begin to serve meanwhile.
//! - After a wait, which the model does not measure, an opener may also exclude beside only suspects. Unflushed writes
//!   may be lost then, and a client that returns must report that ([`crate::r11_absence`]).
//! - The last replica in sync stays (R0).

use crate::Model;
use crate::clauses::Clause;
use crate::explore::Steps;
use crate::oracle;
use crate::r0_configuration;
use crate::r3_write;
use crate::r5_recover;
use crate::r12_rollback;
use crate::state::{CLIENTS, Phase, REPLICAS, ReplicaState, State, client_name, replica_name};

pub fn steps(model: &Model, state: &State, steps: &mut Steps) {
    if state.left.abandons > 0 {
        for client in 0..CLIENTS {
            for replica in state.in_raft(ReplicaState::InSync) {
                abandon(model, state, client, replica, steps);
            }
        }
    }
    if state.left.exclusions == 0 {
        return;
    }
    for client in 0..CLIENTS {
        let phase = state.clients[client].phase;
        if matches!(phase, Phase::Idle | Phase::Gone) {
            continue;
        }
        for replica in 0..REPLICAS {
            if holds(phase) {
                flush_survivor(model, state, client, replica, steps);
            }
            if phase == Phase::Serving {
                drop_without_raft(model, state, client, replica, steps);
            }
            propose(model, state, client, replica, steps);
        }
    }
}

/// It has opened the volume.
fn holds(phase: Phase) -> bool {
    matches!(phase, Phase::Serving | Phase::Recovering)
}

fn flush_survivor(model: &Model, state: &State, client: usize, replica: usize, steps: &mut Steps) {
    let view = &state.replicas[replica].views[client];
    let useful = model.has(Clause::SurvivorFlushed)
        && view.state == ReplicaState::InSync
        && !view.survivor_flushed
        && r5_recover::is_whole(model, state, client, replica)
        && r0_configuration::accepts(model, state, client);
    if !useful || !model.reachable(state, client, replica) {
        return;
    }
    let mut next = *state;
    next.replicas[replica].store.flush();
    next.replicas[replica].store.suspect = false;
    next.replicas[replica].views[client].survivor_flushed = true;
    next.clients[client].holding = model.has(Clause::HoldAcks);
    steps.add(model, next, || {
        let (name, survivor) = (client_name(client), replica_name(replica));
        format!("client {name} flushes replica {survivor}, a survivor of the exclusion that it will propose")
    });
}

fn propose(model: &Model, state: &State, client: usize, replica: usize, steps: &mut Steps) {
    if state.replicas[replica].state == ReplicaState::Stale
        || !r0_configuration::accepts(model, state, client)
        || !r12_rollback::may_exclude(model, state, replica)
    {
        return;
    }
    if state.replicas[replica].state == ReplicaState::InSync
        && !may_lose(model, state, client, replica)
    {
        return;
    }
    let mut next = *state;
    next.left.exclusions -= 1;
    next.raft.epoch = next.raft.epoch.next();
    next.replicas[replica].state = ReplicaState::Stale;
    next.clients[client].holding |= model.has(Clause::HoldAcks);
    steps.add(model, next, || {
        format!(
            "Raft makes replica {} stale for client {}, in epoch {}",
            replica_name(replica),
            client_name(client),
            next.raft.epoch.0
        )
    });
}

/// An opener has waited long enough for a replica, beside survivors that all lost power (R1).
fn abandon(model: &Model, state: &State, client: usize, replica: usize, steps: &mut Steps) {
    let phase = state.clients[client].phase;
    let mut survivors = state
        .in_raft(ReplicaState::InSync)
        .filter(|&r| r != replica)
        .map(|r| &state.replicas[r].views[client]);
    if matches!(phase, Phase::Idle | Phase::Gone)
        || holds(phase)
        || state.replicas[replica].views[client].fenced
        || survivors.clone().next().is_none()
        || !survivors.all(|view| view.fenced && !view.trusted)
        || !r0_configuration::accepts(model, state, client)
    {
        return;
    }
    let mut next = *state;
    next.left.abandons -= 1;
    next.raft.epoch = next.raft.epoch.next();
    next.replicas[replica].state = ReplicaState::Stale;
    next.clients[client].holding |= model.has(Clause::HoldAcks);
    oracle::abandoned(model, &mut next, replica);
    steps.add(model, next, || {
        let (name, gone) = (client_name(client), replica_name(replica));
        format!("client {name} stops waiting, and Raft makes replica {gone} stale")
    });
}

/// Whether enough stays when this replica in sync goes.
fn may_lose(model: &Model, state: &State, client: usize, replica: usize) -> bool {
    let mut survivors = state
        .in_raft(ReplicaState::InSync)
        .filter(|&r| r != replica);
    if survivors.clone().next().is_none() {
        return !model.has(Clause::LastInSyncStays);
    }
    if holds(state.clients[client].phase) {
        !model.has(Clause::SurvivorFlushed)
            || survivors.any(|r| state.replicas[r].views[client].survivor_flushed)
    } else {
        // Its fence flushed it, and what was written to it since is durable (R2). So was everything before a clean close.
        let clean = !state.clients[client].unclean;
        let trusted = |r: usize| {
            let view = &state.replicas[r].views[client];
            view.fenced && (view.trusted || clean)
        };
        !model.has(Clause::SuspectsDoNotDecide) || survivors.any(trusted)
    }
}

/// Only without its clause: the holder goes on without a replica, and Raft does not know.
fn drop_without_raft(
    model: &Model,
    state: &State,
    client: usize,
    replica: usize,
    steps: &mut Steps,
) {
    if model.has(Clause::ExcludeThroughRaft)
        || state.replicas[replica].views[client].state != ReplicaState::InSync
    {
        return;
    }
    let mut next = *state;
    next.left.exclusions -= 1;
    next.replicas[replica].views[client].state = ReplicaState::Stale;
    r3_write::settle(model, &mut next, client);
    steps.add(model, next, || {
        format!(
            "client {} goes on without replica {}, and tells nobody",
            client_name(client),
            replica_name(replica)
        )
    });
}
