//! R10, readers (`docs/internals/attachments.md`): a client that reads a volume which nobody holds who may write.
//!
//! Invariants:
//! - Raft lists it only while nobody has the volume and the last close was clean.
//! - It returns data only within the lease, minus the margin, after it *sent* the question to Raft that confirmed it: it is listed.
//! - A daemon may have the volume beside it, to rebuild it. It leaves the reader on the list, and the reader follows its epochs.
//! - An open takes it off the list without asking it, and then waits one lease ([`crate::clocks`]), although the close was
//!   clean. So does the next open after UnpublishVolume took it off.
//! - It writes nothing, and fences nothing.

use crate::Model;
use crate::clauses::Clause;
use crate::clocks;
use crate::explore::Steps;
use crate::oracle;
use crate::r12_rollback;
use crate::state::{REPLICAS, Reader, ReplicaState, State, client_name, replica_name};

pub fn steps(model: &Model, state: &State, steps: &mut Steps) {
    unpublish(model, state, steps);
    if !state.reader.joined {
        join(model, state, steps);
        return;
    }
    let mut next = *state;
    confirm(&mut next);
    if state.reader.listed && next != *state {
        steps.add(model, next, || {
            let epoch = state.raft.epoch.0;
            format!("Raft confirms to the reader that it is listed, in epoch {epoch}")
        });
    }
    for replica in 0..REPLICAS {
        read(model, state, replica, steps);
    }
}

/// The reader hears of the configuration.
fn confirm(state: &mut State) {
    state.reader.epoch = state.raft.epoch;
    state.reader.age = 0;
    for replica in &mut state.replicas {
        replica.read_by_reader = replica.state == ReplicaState::InSync;
    }
}

/// UnpublishVolume: one Raft command, which reaches neither the client nor any replica.
fn unpublish(model: &Model, state: &State, steps: &mut Steps) {
    if state.left.unpublishes == 0 {
        return;
    }
    let mut next = *state;
    next.left.unpublishes -= 1;
    if state.reader.listed {
        next.reader.listed = false;
        next.raft.reader_revoked = true;
        steps.add(model, next, || {
            "Raft takes the reader off the list".to_owned()
        });
    } else if let Some(holder) = state.raft.holder {
        next.raft.epoch = next.raft.epoch.next();
        next.raft.holder = None;
        next.raft.clean = false;
        steps.add(model, next, || {
            let name = client_name(holder as usize);
            format!(
                "Raft ends the epoch of client {name}: nobody holds the volume, and it is not clean"
            )
        });
    }
}

fn join(model: &Model, state: &State, steps: &mut Steps) {
    let clean = state.raft.clean || !model.has(Clause::ReaderNeedsClean);
    let is_free = state.raft.holder.is_none() && state.raft.absent.is_none();
    if state.left.readers == 0 || !is_free || !clean {
        return;
    }
    let mut next = *state;
    next.left.readers -= 1;
    next.reader = Reader {
        joined: true,
        listed: true,
        ..Reader::default()
    };
    confirm(&mut next);
    steps.add(model, next, || {
        format!("Raft lists the reader, in epoch {}", state.raft.epoch.0)
    });
}

fn read(model: &Model, state: &State, replica: usize, steps: &mut Steps) {
    let from = &state.replicas[replica];
    let confirmed =
        clocks::lease_lasts(model, state.reader.age) || !model.has(Clause::ReaderConfirmed);
    if !from.read_by_reader || from.store.fence > state.reader.epoch || !confirmed {
        return;
    }
    if r12_rollback::is_rejected(model, state, replica, Clause::ReaderChecksFloor) {
        return;
    }
    for block in 0..model.bounds.geometry.blocks() {
        let cell = oracle::head(model, &from.store, block);
        if cell.bad && model.has(Clause::ReadVerifies) {
            continue;
        }
        let mut next = *state;
        oracle::read(model, &mut next, block, cell, state.oracle.floor[block]);
        if next != *state {
            steps.add(model, next, || {
                let name = model.block_name(block);
                format!(
                    "the reader reads {name}{} at replica {}",
                    cell.truth,
                    replica_name(replica)
                )
            });
        }
    }
}

/// A grant takes the reader off the list. Answers whether there was one, so that the opener waits.
pub fn end(model: &Model, state: &mut State) -> bool {
    let listed = state.reader.listed && model.has(Clause::OpenAwaitsReaders);
    let revoked = state.raft.reader_revoked && model.has(Clause::RevokedReadersAwaited);
    state.reader.listed = false;
    state.raft.reader_revoked = false;
    listed || revoked
}
