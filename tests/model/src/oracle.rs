//! What applications may rely on. A state that breaks it is a violation.
//!
//! Invariants that are judged:
//! - Reads and acknowledgements of a block are linearizable: nothing older than what was acknowledged or read before is
//!   read, and no write is acknowledged that began after something newer was seen.
//! - What a flush covered is never lost. What was acknowledged only is lost only if every replica that had it lost power
//!   while it was in sync, or after it was excluded and before it became a target. A replica that an opener gave up
//!   beside only suspects counts as one that lost power.
//! - While nothing is in flight, the replicas in sync are equal, also in layers that nobody reads now.
//! - A committed snapshot shows the same for ever, on every replica in sync.
//! - Data that do not match their checksum are neither returned nor copied.
//! - A forwarded write takes effect once.

use crate::Model;
use crate::state::{
    Cell, Content, PLACES, Phase, REPLICAS, ReplicaState, Snapshot, State, Store, Version,
};

/// What a read of the head shows: the highest version in any layer.
pub fn head(model: &Model, store: &Store, block: usize) -> Cell {
    let places = (0..model.bounds.geometry.places())
        .filter(|&place| model.bounds.geometry.block(place) == block);
    places
        .map(|place| store.cells[place])
        .max_by_key(|cell| (cell.version, cell.truth))
        .unwrap_or_default()
}

/// Somebody saw this block as it is.
fn see(state: &mut State, block: usize, truth: Version, content: Content) {
    if content == Content::Forwarded {
        if state.oracle.forwarded_overwritten {
            state.oracle.violation =
                Some("a forwarded write took effect twice: it was seen, overwritten, and is back");
        }
        state.oracle.forwarded_seen = true;
    } else if state.oracle.forwarded_seen && truth > state.oracle.floor[block] {
        state.oracle.forwarded_overwritten = true;
    }
    if truth > state.oracle.floor[block] {
        let before = state.oracle.floor[block];
        state.oracle.seen[block].insert(before);
        state.oracle.floor[block] = truth;
    }
}

/// A read returned this. `floor` is what had been seen when it began.
pub fn read(model: &Model, state: &mut State, block: usize, cell: Cell, floor: Version) {
    // A former primary may read from a replica that was given up, as if just before that loss.
    let is_lost = state.oracle.was_abandoned && newest_copy(model, state, block) < cell.truth;
    if cell.bad {
        state.oracle.violation = Some("a bad block was returned");
    } else if cell.truth < state.oracle.flushed[block].min(floor) {
        state.oracle.violation =
            Some("a read is older than a write that was acknowledged and flushed");
    } else if cell.truth < floor {
        state.oracle.violation =
            Some("a read is older than a write that was acknowledged or read before");
    } else if cell.truth >= state.oracle.floor[block] && !is_lost {
        see(state, block, cell.truth, cell.content);
    }
}

/// A write was acknowledged to its application.
pub fn acknowledged(model: &Model, state: &mut State, block: usize, cell: Cell, doomed: bool) {
    if doomed {
        state.oracle.violation =
            Some("a write is acknowledged that began after a newer one of another holder was seen");
        return;
    }
    // Every replica that had it may have lost power since it answered: as if it had been lost a moment later.
    let held = newest_copy(model, state, block) >= cell.truth;
    if !held && !state.oracle.power_was_lost {
        state.oracle.violation = Some("a write is acknowledged that no replica in sync has");
    } else if cell.truth > state.oracle.floor[block] && held {
        see(state, block, cell.truth, cell.content);
    }
}

/// A block was written to a replica from another one.
pub fn copied(state: &mut State, cell: &Cell) {
    if cell.bad {
        state.oracle.violation = Some("a bad block was copied to another replica");
    }
}

/// A flush was answered.
pub fn flushed(state: &mut State, covers: [Version; PLACES]) {
    for (block, version) in covers.into_iter().enumerate() {
        state.oracle.flushed[block] = state.oracle.flushed[block].max(version);
        state.oracle.floor[block] = state.oracle.floor[block].max(state.oracle.flushed[block]);
    }
}

/// The newest write that a replica has that is in sync, or was.
fn newest_copy(model: &Model, state: &State, block: usize) -> Version {
    let copies = state.replicas.iter().filter(|replica| replica.was_in_sync);
    copies
        .map(|replica| head(model, &replica.store, block).truth)
        .max()
        .unwrap_or_default()
}

/// A replica lost power. What only it had of all that are or were in sync, and no flush covered, may be gone.
pub fn power_lost(model: &Model, state: &mut State, replica: usize, before: &Store) {
    state.oracle.power_was_lost = true;
    let was_in_sync = state.replicas[replica].was_in_sync;
    lower_floors(model, state, was_in_sync, before);
}

/// An opener gave up a replica (R1). What only it has, and no flush covered, is gone.
pub fn abandoned(model: &Model, state: &mut State, replica: usize) {
    let store = state.replicas[replica].store;
    state.replicas[replica].was_in_sync = false;
    state.oracle.was_abandoned = true;
    lower_floors(model, state, true, &store);
}

/// The copies in `before` no longer count.
fn lower_floors(model: &Model, state: &mut State, was_in_sync: bool, before: &Store) {
    for block in 0..model.bounds.geometry.blocks() {
        let floor = state.oracle.floor[block];
        let newest = newest_copy(model, state, block);
        let had = was_in_sync && head(model, before, block).truth >= floor;
        if had && newest < floor {
            let older = state.oracle.seen[block]
                .iter()
                .copied()
                .filter(|&seen| seen <= newest);
            state.oracle.floor[block] = older
                .max()
                .unwrap_or_default()
                .max(state.oracle.flushed[block]);
            // What overwrote the forwarded write may be among what is gone.
            state.oracle.forwarded_seen = false;
            state.oracle.forwarded_overwritten = false;
        }
    }
}

/// A snapshot is committed: from now on it shows what the replicas in sync have below its number.
pub fn committed(state: &mut State) {
    let first = state.in_raft(ReplicaState::InSync).next();
    state.oracle.snapshot = first.map_or(Version::NONE, |r| state.replicas[r].store.cells[0].truth);
}

/// What must hold in every state.
pub fn check(model: &Model, state: &mut State) {
    if state.oracle.violation.is_some() {
        return;
    }
    if state.raft.snapshot == Snapshot::Committed {
        let shown = state.oracle.snapshot;
        let differs = state
            .in_raft(ReplicaState::InSync)
            .any(|r| state.replicas[r].store.cells[0].truth != shown);
        if differs {
            state.oracle.violation =
                Some("a replica in sync shows something else than the snapshot that was committed");
            return;
        }
    }
    if !quiet_replicas_are_equal(model, state) {
        state.oracle.violation = Some("nothing is in flight, and replicas in sync differ");
    }
}

fn quiet_replicas_are_equal(model: &Model, state: &State) -> bool {
    let Some(holder) = state.raft.holder.map(usize::from) else {
        return true;
    };
    let client = &state.clients[holder];
    let current = client.epoch == state.raft.epoch
        && (0..REPLICAS).all(|r| state.replicas[r].views[holder].state == state.replicas[r].state);
    if client.phase != Phase::Serving || !current || client.writes.iter().any(|w| !w.acknowledged) {
        return true;
    }
    // One that lost its memory counts as failed: nothing is read from it.
    let mut alive = state
        .viewed(holder, ReplicaState::InSync)
        .map(|r| &state.replicas[r])
        .filter(|replica| replica.views[holder].incarnation == replica.store.incarnation);
    let Some(first) = alive.next() else {
        return true;
    };
    let places = model.bounds.geometry.places();
    alive.all(|other| (0..places).all(|p| other.store.cells[p].truth == first.store.cells[p].truth))
}
