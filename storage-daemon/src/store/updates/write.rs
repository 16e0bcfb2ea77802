//! Writes and repairs.
//!
//! Invariants:
//! - A block is applied if and only if its version is higher than the stored one (or equal, for a
//!   repair). The comparison and the index update are atomic.
//! - `Superseded` is sent only after the superseding record's batch completes.

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{BLOCK_SIZE, BlockRange, SnapshotNumber, Version, VolumeId};
use ashlar_proto::wire::{self, BlockState, WriteOutcome};
use bytes::Bytes;
use smallvec::SmallVec;

use super::Updater;
use super::staging::unstage_superseded;
use crate::store::api::{StoreCommand, StoreError, StoreReply};
use crate::store::contents::Contents;
use crate::store::contents::admission::{WritePart, admit_write, parts_of};
use crate::store::device::Device;
use crate::store::index::{BlockKey, PageKey, Slot};
use crate::store::request::{Ack, Answer, Staged, Stop, block_pieces, range_is_valid, respond};

/// The kind of update. Only a repair applies at an equal version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Write,
    Repair,
}

/// Which blocks of a range are accepted, and the newest batch that supersedes others.
type Judged = (SmallVec<[bool; 32]>, u64);

enum Verdict {
    Accept,
    /// Holds the superseding batch, or 0 for a data page.
    Superseded(u64),
    /// These sectors must be read first.
    Need(u32),
}

impl Updater<'_> {
    /// Applies a write or repair. Removes the pages that it uses from `staged`.
    #[expect(clippy::too_many_arguments, reason = "one caller per kind of update")]
    pub(super) fn write(
        &mut self,
        tag: u64,
        volume: VolumeId,
        write: &wire::Write,
        mode: Mode,
        client: bool,
        staged: &mut Vec<Staged>,
        out: &mut Vec<StoreCommand>,
    ) -> Stop {
        let Some(replica) = self.contents.index.replica(volume) else {
            return Stop::Refuse(StoreError::UnknownVolume);
        };
        let (slot, number) = (replica.slot, replica.header.replica);
        let watermark = replica.watermark;
        // A scrub may restore blocks that clones inherit.
        if !client
            && !self
                .flattener
                .revisit(&mut self.contents.index, slot, write.range.chunk.0)
        {
            return Stop::Blocked;
        }
        let named;
        let write = if mode == Mode::Repair {
            if write.range.count != 1 {
                return Stop::Refuse(StoreError::Invalid("a repair must cover exactly one block"));
            }
            match repaired_layer(self.contents, slot, write) {
                Ok(None) => {
                    let reply = StoreReply::Written(WriteOutcome::Superseded);
                    respond(out, tag, Ok(reply));
                    return Stop::Done;
                }
                Ok(Some(snapshot)) => {
                    named = wire::Write {
                        snapshot,
                        ..write.clone()
                    };
                    &named
                }
                Err(sectors) => return Stop::Sectors(SmallVec::from_iter([sectors])),
            }
        } else {
            write
        };
        if client && write.version <= watermark {
            respond(out, tag, Ok(StoreReply::Written(WriteOutcome::Superseded)));
            return Stop::Done;
        }
        let (accepted, behind) = match judge_range(
            self.contents,
            slot,
            write.range,
            write.snapshot,
            write.version,
            mode,
        ) {
            Ok(judged) => judged,
            Err(need) => return Stop::Sectors(need),
        };
        let blocks = accepted.iter().filter(|a| **a).count() as u32;
        if blocks == 0 {
            let answer = Answer::Written(WriteOutcome::Superseded);
            self.contents.wal.ack_after(
                self.device,
                behind,
                Ack {
                    tag,
                    answer,
                    durable: write.durable,
                },
                out,
            );
            return Stop::Done;
        }
        let index = &self.contents.index;
        let mut parts: SmallVec<[WritePart; 1]> =
            parts_of(index, slot, write, |at| accepted[at]).collect();
        if let (Mode::Repair, [part]) = (mode, &mut parts[..]) {
            // Lower layers may have a copy of equal version.
            let key = part.target.key.block(part.blocks.trailing_zeros() as u8);
            let rivals = index.rival_layers(key, write.version).into_iter();
            part.target.shadowing = rivals.map(|layer| (layer, part.blocks)).collect();
        }
        unstage_superseded(&mut self.contents.allocator, staged, &accepted);
        if let Err(stop) = admit_write(&self.device.config, self.contents, &parts, staged) {
            return stop;
        }
        if mode == Mode::Repair {
            self.device.stats.repaired_blocks += u64::from(blocks);
        } else if !client && let Some(replica) = self.contents.index.by_slot(slot) {
            let device = &mut *self.device;
            device
                .losses
                .on_restored(&device.superblock, replica, write);
        }
        if client && let Some(replica) = self.contents.index.by_slot_mut(slot) {
            (self.contents.wal).on_client_write(self.device.now, slot, &mut replica.rhythm);
        }
        append_write(
            self.device,
            self.contents,
            number,
            write,
            &accepted,
            &parts,
            staged,
        );
        staged.clear();
        let all = blocks == u32::from(write.range.count);
        let outcome = if all {
            WriteOutcome::Applied
        } else {
            WriteOutcome::Superseded
        };
        let ack = Ack {
            tag,
            answer: Answer::Written(outcome),
            durable: write.durable,
        };
        if planted(PlantedBug::AnswerBeforeLog) {
            self.contents.wal.send_acks(self.device, [ack].into(), out);
            return Stop::Done;
        }
        self.contents.wal.push_ack(ack);
        Stop::Done
    }
}

/// Validates a write, including its checksums.
pub(crate) fn check_write(write: &wire::Write) -> Result<(), StoreError> {
    let (count, checksums, data) = (write.range.count, &write.checksums, &write.data);
    if !range_is_valid(write.range)
        || u32::from(count) > wire::MAX_DATA_BLOCKS
        || write.version.is_zero()
    {
        return Err(StoreError::Invalid("bad block range or zero version"));
    }
    let bytes: usize = data.iter().map(Bytes::len).sum();
    if checksums.len() != usize::from(count) || bytes != usize::from(count) * BLOCK_SIZE {
        return Err(StoreError::Invalid(
            "data length or checksum count does not match the range",
        ));
    }
    for (i, expected) in checksums.iter().enumerate() {
        let sum = match &block_pieces(data, i)[..] {
            [whole] => wire::block_checksum(whole),
            pieces => pieces.iter().fold(0, |c, p| crc32c::crc32c_append(c, p)),
        };
        if sum != *expected {
            return Err(StoreError::Checksum);
        }
    }
    Ok(())
}

fn judge(contents: &mut Contents, key: BlockKey, version: Version, mode: Mode) -> Verdict {
    let Some(replica) = contents.index.by_slot(key.slot) else {
        return Verdict::Accept;
    };
    let any = planted(PlantedBug::LastArrivalWins);
    if (version > replica.highest || any) && mode == Mode::Write {
        return Verdict::Accept;
    }
    if version > replica.home_highest && replica.base.is_none() {
        let class = replica.class_of(key.layer);
        let logged = replica
            .chunks
            .get(key.chunk)
            .map(|c| c.logged_layers(key.page().page, class.clone()));
        let is_logged = logged
            .into_iter()
            .flatten()
            .any(|layer| contents.index.overlay(BlockKey { layer, ..key }).is_some());
        if !is_logged && replica.trims.newest(key.chunk, class, key.block).is_none() {
            return Verdict::Accept;
        }
    }
    match contents.resolve_in_class(key) {
        Err(block) => Verdict::Need(block),
        Ok(r) => {
            let equal_repair = mode == Mode::Repair
                && (r.unversioned
                    || (version == r.version
                        && matches!(r.state, BlockState::Data | BlockState::Bad)));
            // If the stored version is unknown, `r.version` is its upper bound.
            if equal_repair || version > r.version {
                Verdict::Accept
            } else {
                Verdict::Superseded(r.batch)
            }
        }
    }
}

/// Judges every block of a range; on success, which are accepted and the newest superseding batch.
fn judge_range(
    contents: &mut Contents,
    slot: Slot,
    range: BlockRange,
    layer: SnapshotNumber,
    version: Version,
    mode: Mode,
) -> Result<Judged, SmallVec<[u32; 8]>> {
    let mut accepted = SmallVec::with_capacity(range.count.into());
    let mut behind = 0;
    let mut need: SmallVec<[u32; 8]> = SmallVec::new();
    for block in range.blocks() {
        let key = BlockKey {
            slot,
            chunk: range.chunk.0,
            layer: layer.0,
            block,
        };
        match judge(contents, key, version, mode) {
            Verdict::Accept => accepted.push(true),
            Verdict::Superseded(batch) => {
                accepted.push(false);
                behind = behind.max(batch);
            }
            Verdict::Need(sectors) => need.push(sectors),
        }
    }
    if need.is_empty() {
        Ok((accepted, behind))
    } else {
        Err(need)
    }
}

/// The canonical layer of the block that a read at the repair's layer returns, or `None` if it is
/// absent. An error names a sector block to load.
fn repaired_layer(
    contents: &mut Contents,
    slot: Slot,
    write: &wire::Write,
) -> Result<Option<SnapshotNumber>, u32> {
    let number = write.snapshot.0;
    let key = BlockKey {
        slot,
        chunk: write.range.chunk.0,
        layer: contents
            .index
            .by_slot(slot)
            .map_or(number, |r| r.canonical(number)),
        block: write.range.first,
    };
    let (found, layer) = contents.find_at_or_below(key)?;
    let known = found.state != BlockState::Absent;
    let replica = contents.index.by_slot(slot).filter(|_| known);
    Ok(replica.map(|r| SnapshotNumber(r.canonical(layer))))
}

fn append_write(
    device: &mut Device,
    contents: &mut Contents,
    number: u64,
    write: &wire::Write,
    accepted: &[bool],
    parts: &[WritePart],
    staged: &[Staged],
) {
    contents.wal.mark_new_data();
    contents.wal.note_write(device.now);
    device.pacer.client_writes(staged.len() as u32);
    for WritePart { places, target, .. } in parts {
        let key = target.key;
        for &(layer, blocks) in &target.shadowing {
            contents.append_erase(PageKey { layer, ..key }, number, blocks, write.version);
        }
        let mut at = places.start;
        if let Some(page) = staged.iter().find(|page| page.at == at) {
            let checksums = std::array::from_fn(|block| write.checksums[at + block]);
            let place = (write.range.chunk, SnapshotNumber(key.layer));
            contents.append_redirect(&mut device.stats, key.slot, number, place, page, checksums);
            continue;
        }
        for run in accepted[places.clone()].chunk_by(bool::eq) {
            if run[0] {
                contents.append_run(
                    &mut device.stats,
                    key.slot,
                    number,
                    write,
                    key.layer,
                    at as u16..(at + run.len()) as u16,
                );
            }
            at += run.len();
        }
    }
}
