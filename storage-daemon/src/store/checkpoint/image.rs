//! Encoding of the index into checkpoint entries.

use crate::format::{
    CheckpointChange, CheckpointEntry, ENTRY_FRAGMENTS_MAX, Fragment, FrameBuilder,
};
use crate::store::index::replica::{Fragments, Replica};
use crate::store::index::{Index, Slot};

/// The next chunk to encode: (slot, chunk).
pub(super) type Cursor = (Slot, u32);

/// Encodes one step's worth of the index. Returns where to continue, or `None` at the end.
pub(super) fn encode_from(
    index: &Index,
    start @ (slot, chunk): Cursor,
    step_bytes: usize,
    frames: &mut FrameBuilder,
) -> Option<Cursor> {
    for replica in index.slots_from(slot).filter_map(|at| index.by_slot(at)) {
        let from = if replica.slot == slot { chunk } else { 0 };
        if from == 0 {
            encode_bounds(replica, frames);
        }
        for (chunk, stored) in replica.chunks.range(from..) {
            if frames.bytes() >= step_bytes && (replica.slot, chunk) > start {
                return Some((replica.slot, chunk));
            }
            if stored.all_fragments().next().is_some() {
                encode_chunk(replica, chunk, frames);
            }
        }
    }
    None
}

fn encode_bounds(replica: &Replica, frames: &mut FrameBuilder) {
    let stored_highest = replica.home_highest;
    for &(layer, highest) in replica.bounds.steps() {
        let change = CheckpointChange::Bound {
            layer,
            highest,
            stored_highest,
        };
        frames.push(&CheckpointEntry {
            replica: replica.header.replica,
            chunk: 0,
            change,
            fragments: Fragments::new(),
        });
    }
}

pub(super) fn encode_chunk(replica: &Replica, chunk: u32, frames: &mut FrameBuilder) {
    let Some(stored) = replica.chunks.get(chunk) else {
        return;
    };
    // A data page without blocks is free on the disk.
    let all: Vec<Fragment> = stored.all_fragments().filter(|f| f.blocks != 0).collect();
    let mut push = |change, part: &[Fragment]| {
        frames.push(&CheckpointEntry {
            replica: replica.header.replica,
            chunk,
            change,
            fragments: Fragments::from_slice(part),
        });
    };
    let mut parts = all.chunks(ENTRY_FRAGMENTS_MAX);
    push(
        CheckpointChange::Chunk {
            highest: stored.highest(),
            fingerprint: stored.fingerprint(),
        },
        parts.next().unwrap_or_default(),
    );
    parts.for_each(|part| push(CheckpointChange::More, part));
}
