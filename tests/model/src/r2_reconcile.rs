//! R2, reconcile: after an unclean close, the newest version of each (layer, block) goes to where it is missing.
//!
//! Invariants:
//! - It begins when every replica in sync is fenced and of the incarnation that was fenced, so nothing it collects
//!   changes any more.
//! - Nothing at or below the highest watermark is looked at; with a floor, the lowest (R12).
//! - What is written keeps its version and its layer, and is durable when it is answered: with the flush of the fences
//!   (R1), whatever an opener serves is durable on every replica that it keeps.

use crate::Model;
use crate::clauses::Clause;
use crate::explore::Steps;
use crate::oracle;
use crate::r3_write;
use crate::r12_rollback;
use crate::state::{
    CLIENTS, Cell, Phase, ReplicaState, State, Version, Write, client_name, watermark_name,
};

pub fn steps(model: &Model, state: &State, steps: &mut Steps) {
    for client in 1..CLIENTS {
        let me = &state.clients[client];
        let needed = me.phase == Phase::Opening && me.unclean && model.has(Clause::Reconcile);
        let answering = state
            .viewed(client, ReplicaState::InSync)
            .all(|r| state.replicas[r].views[client].fenced && model.reachable(state, client, r));
        if needed && answering {
            collect(model, state, client, steps);
        }
    }
}

fn collect(model: &Model, state: &State, client: usize, steps: &mut Steps) {
    let mut next = *state;
    next.clients[client].phase = Phase::Reconciling;
    let in_sync = state.viewed(client, ReplicaState::InSync);
    let watermarks = in_sync.map(|r| state.replicas[r].store.watermark);
    let watermark = r12_rollback::reconcile_from(model, watermarks);
    let mut found = Vec::new();
    for place in 0..model.bounds.geometry.places() {
        let collected = state
            .viewed(client, ReplicaState::InSync)
            .map(|r| state.replicas[r].store.cells[place]);
        let highest = collected
            .clone()
            .map(|cell| cell.version)
            .max()
            .unwrap_or_default();
        // Of equal copies one that verifies; a bad one is never written anywhere.
        let of_it = collected.filter(|cell| cell.version == highest);
        let Some(best) = of_it.min_by_key(|cell| cell.bad) else {
            continue;
        };
        if best.version <= watermark {
            continue;
        }
        if best.bad && model.has(Clause::CopyVerifies) {
            return;
        }
        found.push(best.version);
        write_where_missing(model, &mut next, client, place, best);
    }
    r3_write::settle(model, &mut next, client);
    steps.add(model, next, || {
        let found: Vec<String> = found.iter().map(Version::to_string).collect();
        let found = if found.is_empty() {
            "nothing".to_owned()
        } else {
            found.join(" and ")
        };
        format!(
            "client {} collects what is new ({}), and finds {found}",
            client_name(client),
            watermark_name(watermark)
        )
    });
}

pub fn write_where_missing(
    model: &Model,
    state: &mut State,
    client: usize,
    place: usize,
    best: Cell,
) {
    let block = model.bounds.geometry.block(place);
    let layered = model.has(Clause::ReconcileByLayer);
    let to = if layered {
        place
    } else {
        model
            .bounds
            .geometry
            .place(block, state.clients[client].layer)
    };
    let write = Write {
        version: best.version,
        place: to as u8,
        cell: best,
        since: state.clients[client].epoch,
        acknowledged: false,
        reconciles: true,
        durable: model.has(Clause::ReconcileIsDurable),
        doomed: false,
    };
    state.clients[client].writes.push(write);
    let at = state.clients[client].writes.as_slice().len() - 1;
    let members: Vec<usize> = state.viewed(client, ReplicaState::InSync).collect();
    for r in members {
        let store = &state.replicas[r].store;
        let has = if layered {
            store.cells[place].version
        } else {
            oracle::head(model, store, block).version
        };
        let view = &mut state.replicas[r].views[client];
        view.sent |= 1 << at;
        if has >= best.version {
            view.applied |= 1 << at;
        } else {
            r3_write::send(model, state, client, r, &write);
        }
    }
}
