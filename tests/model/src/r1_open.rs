//! R1, open: Raft grants a new epoch; the opener fences every replica in sync before it does anything.
//!
//! Invariants:
//! - A fenced replica refuses lower epochs, also for requests that it had admitted and not applied
//!   (`Model::tidy` drops them).
//! - After an unclean close the opener waits one lease, which begins when all replicas in sync are fenced
//!   ([`crate::clocks`]), and reconciles ([`crate::r2_reconcile`]).
//! - A grant makes replicas that are being rebuilt stale, and ends the cleanness of the last close.
//! - Clients open in their order, since they are interchangeable.

use crate::Model;
use crate::clauses::Clause;
use crate::clocks;
use crate::explore::Steps;
use crate::r0_configuration;
use crate::r10_readers;
use crate::r11_absence;
use crate::r12_rollback;
use crate::shared_mode;
use crate::snapshots;
use crate::state::{
    CLIENTS, Client, Epoch, Opener, PLACES, Phase, REPLICAS, ReplicaState, State, Version, View,
    client_name, replica_name,
};

pub fn steps(model: &Model, state: &State, steps: &mut Steps) {
    for client in 1..CLIENTS {
        match state.clients[client].phase {
            Phase::Idle
                if state.left.opens > 0 && state.clients[client - 1].phase != Phase::Idle =>
            {
                for opener in r11_absence::openers(state) {
                    grant(model, state, client, opener, steps);
                }
            }
            Phase::Opening | Phase::Reconciling => {
                for replica in 0..REPLICAS {
                    fence(model, state, client, replica, steps);
                }
                serve(model, state, client, steps);
            }
            _ => {}
        }
    }
    for client in 0..CLIENTS {
        close(model, state, client, steps);
    }
}

fn grant(model: &Model, state: &State, client: usize, opener: Opener, steps: &mut Steps) {
    let mut next = *state;
    let acknowledged = r11_absence::opened(model, &mut next, opener);
    next.left.opens -= 1;
    next.raft.epoch = next.raft.epoch.next();
    next.raft.holder = Some(client as u8);
    // Nobody wrote since the reader came, and a daemon does not have to wait for it (R10).
    let beside = opener == Opener::Daemon && state.reader.listed;
    next.left.cares -= u8::from(beside);
    let unclean = !next.raft.clean && !beside;
    if model.has(Clause::GrantEndsCleanness) {
        next.raft.clean = false;
    }
    for replica in &mut next.replicas {
        if replica.state == ReplicaState::Rebuilding && model.has(Clause::OpenStopsRebuilds) {
            replica.state = ReplicaState::Stale;
        }
        replica.views[client] = View {
            state: replica.state,
            rebuild: replica.rebuild,
            age: clocks::LEASE,
            ..View::default()
        };
    }
    let leaves = beside && model.has(Clause::CareLeavesReaders);
    let ends_reader = !leaves && r10_readers::end(model, &mut next);
    next.clients[client] = Client {
        phase: Phase::Opening,
        opener,
        acknowledged,
        epoch: next.raft.epoch,
        unclean,
        waits: unclean || ends_reader && !beside,
        layer: snapshots::number_at_open(model, &next),
        ..Client::default()
    };
    snapshots::cancel(&mut next);
    steps.add(model, next, || {
        let whom = match opener {
            Opener::User => "",
            Opener::Daemon => ", a daemon",
            Opener::Returning => ", for the users of the one that was set aside",
        };
        format!(
            "Raft grants epoch {} to client {}{whom}: {}",
            next.raft.epoch.0,
            client_name(client),
            r0_configuration::configuration(model, &next)
        )
    });
}

fn fence(model: &Model, state: &State, client: usize, replica: usize, steps: &mut Steps) {
    let epoch = state.clients[client].epoch;
    let target = &state.replicas[replica];
    let view = &target.views[client];
    if view.state != ReplicaState::InSync || view.fenced || target.store.fence > epoch {
        return;
    }
    if r12_rollback::is_rejected(model, state, replica, Clause::OpenChecksFloor) {
        return;
    }
    let mut next = *state;
    let target = &mut next.replicas[replica];
    if model.has(Clause::OpenFences) {
        target.store.fence = epoch;
    }
    if model.has(Clause::FenceFlushes) {
        target.store.flush();
    }
    let view = &mut target.views[client];
    view.fenced = true;
    view.incarnation = target.store.incarnation;
    view.trusted = !target.store.suspect;
    view.age = 0;
    steps.add(model, next, || {
        let suspect = if state.replicas[replica].store.suspect {
            "; it is suspect"
        } else {
            ""
        };
        format!(
            "client {} fences replica {} with epoch {}{suspect}",
            client_name(client),
            replica_name(replica),
            epoch.0
        )
    });
}

fn serve(model: &Model, state: &State, client: usize, steps: &mut Steps) {
    let me = &state.clients[client];
    let reconciled = !me.unclean
        || !model.has(Clause::Reconcile)
        || me.phase == Phase::Reconciling && me.writes.iter().all(|w| w.acknowledged);
    if !(state.all_fenced(client) && reconciled && clocks::waited(model, me)) {
        return;
    }
    if !shared_mode::settled(model, state, client) {
        return;
    }
    let may_be_lost = r11_absence::may_be_lost(state, client);
    if me.opener == Opener::Daemon && may_be_lost && model.has(Clause::CareKeepsSuspicion) {
        return;
    }
    let mut next = *state;
    next.forget_writes(client);
    let me = &mut next.clients[client];
    if may_be_lost && model.has(Clause::ReturnDoubts) {
        me.acknowledged = [Version::NONE; PLACES];
    }
    me.phase = Phase::Serving;
    me.waited = 0;
    // What was reconciled is not flushed yet.
    me.dirty = me.unclean;
    for replica in &mut next.replicas {
        let view = &mut replica.views[client];
        view.fenced = false;
        view.trusted = false;
    }
    steps.add(model, next, || {
        format!(
            "client {} serves, in epoch {}",
            client_name(client),
            state.clients[client].epoch.0
        )
    });
}

/// Clean: nothing is in flight, everything is flushed, and Raft says so.
fn close(model: &Model, state: &State, client: usize, steps: &mut Steps) {
    let me = &state.clients[client];
    let flushed = !me.dirty && me.flush.is_none() || !model.has(Clause::CloseFlushes);
    let idle = me.writes.as_slice().is_empty() && me.read.is_none();
    if me.phase != Phase::Serving || state.left.closes == 0 || !flushed || !idle {
        return;
    }
    if !r0_configuration::accepts(model, state, client)
        || !r12_rollback::may_close(model, state, client)
    {
        return;
    }
    let mut next = *state;
    next.left.closes -= 1;
    next.raft.clean = true;
    next.raft.holder = None;
    next.end_client(client);
    steps.add(model, next, || {
        format!("client {} closes cleanly", client_name(client))
    });
}

/// The epoch of the first holder, which has opened when the search begins.
pub const FIRST: Epoch = Epoch(1);
