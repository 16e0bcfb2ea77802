//! R9, trim: a trim is a version without data, a *tombstone*, which is forgotten once nothing can need it.
//!
//! Invariants:
//! - A tombstone is forgotten only at or below the watermark, and with nothing in another layer that it hides. The rule
//!   also asks for all replicas in sync. The model does not: it has found nothing that this closes, since targets get no
//!   watermark (R5) and the source is the truth for what is old (R7), also where it has nothing.
//! - Writes at or below the watermark change nothing (R3), so none comes back where a tombstone was.

use crate::Model;
use crate::clauses::Clause;
use crate::explore::Steps;
use crate::r12_rollback;
use crate::state::{Content, State, Version, replica_name};

pub fn steps(model: &Model, state: &State, steps: &mut Steps) {
    if !model.has(Clause::TombstoneKept) {
        return;
    }
    for replica in 0..model.bounds.replicas {
        for place in 0..model.bounds.geometry.places() {
            forget(model, state, replica, place, steps);
        }
    }
}

fn forget(model: &Model, state: &State, replica: usize, place: usize, steps: &mut Steps) {
    let store = &state.replicas[replica].store;
    let cell = store.cells[place];
    let tombstone = cell.content == Content::Trimmed && cell.version != Version::NONE;
    let below = cell.version <= store.watermark || !model.has(Clause::TombstoneBelowWatermark);
    if !tombstone
        || !below
        || !r12_rollback::may_forget(model, state, cell.version)
        || (hides(model, state, replica, place) && model.has(Clause::TombstoneHidesNothing))
    {
        return;
    }
    let mut next = *state;
    next.replicas[replica].store.cells[place].version = Version::NONE;
    steps.add(model, next, || {
        format!(
            "replica {} forgets tombstone {}{}",
            replica_name(replica),
            cell.version,
            model.place_name(place)
        )
    });
}

/// Another layer of the block has something.
fn hides(model: &Model, state: &State, replica: usize, place: usize) -> bool {
    let geometry = model.bounds.geometry;
    let block = geometry.block(place);
    (0..geometry.places())
        .filter(|&other| other != place && geometry.block(other) == block)
        .any(|other| state.replicas[replica].store.cells[other].version != Version::NONE)
}
