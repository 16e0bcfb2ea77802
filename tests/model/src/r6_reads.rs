//! R6, reads: from one replica in sync, under a lease, and never of a write that is still in flight.
//!
//! Invariants:
//! - The lease ([`crate::clocks`]) is judged when the replica answers. The rule judges it when the answer arrives, which
//!   returns less. For linearizability any moment between the read's begin and its end does.
//! - A read that changes nothing for the oracle is no step, so reads cost few states.

use crate::Model;
use crate::clauses::Clause;
use crate::clocks;
use crate::explore::Steps;
use crate::oracle;
use crate::shared_mode;
use crate::state::{
    CLIENTS, Cell, Opener, Phase, REPLICAS, Read, ReplicaState, State, client_name, replica_name,
};

pub fn steps(model: &Model, state: &State, steps: &mut Steps) {
    for client in 0..CLIENTS {
        let reads = state.clients[client].opener != Opener::Daemon;
        if state.clients[client].phase != Phase::Serving || !reads {
            continue;
        }
        if let Some(read) = state.clients[client].read {
            arrive(model, state, client, read, steps);
            continue;
        }
        for replica in 0..REPLICAS {
            let view = &state.replicas[replica].views[client];
            if view.state != ReplicaState::InSync || !model.reachable(state, client, replica) {
                continue;
            }
            for block in 0..model.bounds.geometry.blocks() {
                if !shared_mode::is_held_up(model, state, client, block) {
                    answer(model, state, client, replica, block, steps);
                }
            }
        }
    }
}

/// A replica answers; unless reads are slow, the answer arrives in the same step.
fn answer(
    model: &Model,
    state: &State,
    client: usize,
    replica: usize,
    block: usize,
    steps: &mut Steps,
) {
    let cell = oracle::head(model, &state.replicas[replica].store, block);
    if cell.bad && model.has(Clause::ReadVerifies) {
        return;
    }
    let read = Read {
        block: block as u8,
        cell,
        floor: state.oracle.floor[block],
        lease_held: clocks::lease_held(model, state, client),
    };
    let mut next = *state;
    if model.bounds.slow_reads {
        next.clients[client].read = Some(read);
        steps.add(model, next, || {
            let (name, at) = (client_name(client), replica_name(replica));
            format!(
                "replica {at} answers a read of client {name} with {}",
                cell.truth
            )
        });
        return;
    }
    if !may_return(model, state, client, &read) {
        return;
    }
    oracle::read(model, &mut next, block, cell, read.floor);
    if next == *state {
        return;
    }
    steps.add(model, next, || {
        let (name, at) = (client_name(client), replica_name(replica));
        format!(
            "client {name} reads {}{} at replica {at}",
            model.block_name(block),
            cell.truth
        )
    });
}

fn arrive(model: &Model, state: &State, client: usize, read: Read, steps: &mut Steps) {
    let mut next = *state;
    next.clients[client].read = None;
    let returned = may_return(model, state, client, &read);
    if returned {
        oracle::read(model, &mut next, read.block as usize, read.cell, read.floor);
    }
    steps.add(model, next, || {
        let what = if returned { "returns it" } else { "drops it" };
        format!(
            "the answer {} arrives at client {}, which {what}",
            read.cell.truth,
            client_name(client)
        )
    });
}

fn may_return(model: &Model, state: &State, client: usize, read: &Read) -> bool {
    let waits = model.has(Clause::ReadWaits) && in_flight(state, client, &read.cell);
    read.lease_held && !waits
}

fn in_flight(state: &State, client: usize, cell: &Cell) -> bool {
    let unanswered = state.clients[client]
        .writes
        .iter()
        .filter(|w| !w.acknowledged);
    unanswered.into_iter().any(|w| w.cell.truth == cell.truth)
}
