//! Watermark records in the write-ahead log.
//!
//! Invariants:
//! - A flush changes the watermark in memory only. Write-back and shutdown log it later.
//! - A seal is answered when its watermark is durable (docs/internals/replication.md, R12).
//! - A replica's newest record is logged again before the part of the log that holds it is reused.

use ashlar_proto::ids::{BlockRange, ChunkIndex, SnapshotNumber, Version, VolumeId};

use super::Contents;
use super::admission::admit_wal;
use crate::format::{ENTRY_BYTES, Record, RecordKind};
use crate::store::api::{StoreCommand, StoreConfig, StoreError};
use crate::store::device::Device;
use crate::store::index::Slot;
use crate::store::index::replica::Replica;

use crate::store::request::{Ack, Answer, Stop};

/// Bytes of a watermark record.
const WATERMARK_BYTES: usize = ENTRY_BYTES + 32;

/// Raises a replica's watermark and replies once it is durable.
pub(crate) fn seal(
    config: &StoreConfig,
    contents: &mut Contents,
    tag: u64,
    volume: VolumeId,
    watermark: Version,
) -> Stop {
    if let Err(stop) = admit_wal(config, &contents.wal, WATERMARK_BYTES, 0) {
        return stop;
    }
    let Some(replica) = contents.index.replica_mut(volume) else {
        return Stop::Refuse(StoreError::UnknownVolume);
    };
    replica.watermark = replica.watermark.max(watermark);
    let slot = replica.slot;
    append_watermark(contents, slot);
    // Like a client's write: if the batch is corrupted later, recovery reports damage.
    contents.wal.mark_new_data();
    contents.wal.push_ack(Ack {
        tag,
        answer: Answer::Done,
        durable: true,
    });
    Stop::Done
}

/// Logs watermarks that changed, or whose record is at or below `freed`.
pub(crate) fn append_watermarks(
    device: &mut Device,
    contents: &mut Contents,
    freed: u64,
    out: &mut Vec<StoreCommand>,
) {
    let due = |r: &Replica| {
        let lost = r.watermark_batch != 0 && r.watermark_batch <= freed;
        // The highest version must survive when its blocks are trimmed and forgotten.
        let first = r.watermark_batch == 0 && freed != 0 && !r.highest.is_zero();
        r.watermark_dirty || lost || first
    };
    for slot in contents.index.slots() {
        if contents.index.by_slot(slot).is_some_and(due) {
            contents.wal.make_room_for(device, WATERMARK_BYTES, out);
            append_watermark(contents, slot);
        }
    }
}

fn append_watermark(contents: &mut Contents, slot: Slot) {
    let batch = contents.wal.next_sequence();
    let Some(r) = contents.index.by_slot_mut(slot) else {
        return;
    };
    r.watermark_dirty = false;
    r.watermark_batch = batch;
    contents.wal.push(Record {
        replica: r.header.replica,
        range: BlockRange {
            chunk: ChunkIndex(0),
            first: 0,
            count: 1,
        },
        layer: SnapshotNumber(0),
        version: r.watermark,
        kind: RecordKind::Watermark {
            forget_below: r.forget_below,
            highest: r.highest,
        },
    });
}
