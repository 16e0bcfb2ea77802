//! Flattening (docs/internals/snapshots.md, C7): copies a clone's inherited blocks, then removes
//! its link.
//!
//! ```text
//! Chunk(c) -> plan -> Sectors -> plan again
//!                  -> Read: read, verify, log in the lowest class -> plan again
//!                  -> nothing left: Chunk(c + 1)
//! no chunk left -> Copied -> Syncing -> Durable -> `ReplicaSlots` removes the link
//! ```
//!
//! Invariants:
//! - A chunk is finished only when it inherits nothing. The clone's own blocks stay (C5). The chunk
//!   is revisited if a rebuild or scrub later changes the parent.
//! - The final lookup and the append are atomic. Blocks that changed during the read are not
//!   copied.
//! - Copied data is verified. A corrupt or unreadable block becomes bad at its version.
//! - One step runs at a time. It normally starts only if no update is queued, and the WAL is at most
//!   half full or has no new data to write back. An overdue step runs before the next write-back
//!   pass, so sustained load cannot starve it.
//! - Pages are allocated only while the disk has spare space, since deleting a snapshot with many
//!   clones could fill it. Automatic flattening needs more spare space than requested flattening. A
//!   replica waiting for space does not block others.
//! - After a crash, flattening resumes on request and copies nothing twice.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{BLOCKS_PER_PAGE, VolumeId};
use ashlar_proto::wire::BlockState;
use bytes::Bytes;
use smallvec::SmallVec;

use super::CHUNKS_PER_EVENT;
use super::copy::{CopyReads, read_next, read_pieces};
use crate::format::ENTRY_BYTES;
use crate::store::api::{StoreCommand, StoreError};
use crate::store::contents::Contents;
use crate::store::contents::admission::admit_wal;
use crate::store::contents::resolve::Resolved;
use crate::store::contents::sector_loader::{SECTORS_MAX, SectorLoader};
use crate::store::device::Device;
use crate::store::device::io_queue::IoOwner;
use crate::store::device::sync::SyncAction;
use crate::store::index::replica::{Flatten, Replica};
use crate::store::index::{BlockKey, Index, PageKey, Slot};
use crate::store::load::Load;
use crate::store::space::allocator::Allocator;

/// Maximum pages copied per step.
const PAGES_MAX: usize = 8;

/// Time after which a step is overdue.
const OVERDUE: Duration = Duration::from_millis(20);

/// Overlay size limit. Copied pages hold memory until write-back.
const OVERLAY_PAGES_MAX: usize = 16 * 1024;

/// Retry delay when pages or WAL space are lacking.
const SPACE_PAUSE: Duration = Duration::from_millis(100);

/// Poll interval while waiting for spare space, which may take days.
const SPARE_PAUSE: Duration = Duration::from_secs(1);

/// Blocks of a page, as they were inherited.
type Blocks = SmallVec<[(u16, Resolved); 16]>;

enum Plan {
    Done,
    /// A batch is in flight, or the disk has no spare space.
    Wait,
    Sectors(BTreeSet<u32>),
    Copy(Vec<(u8, Blocks)>),
}

enum Step {
    Sectors(BTreeSet<u32>),
    Read {
        pages: Vec<(u8, Blocks)>,
        pieces: CopyReads,
    },
}

/// The flattening job.
#[derive(Default)]
pub(crate) struct Flattener {
    /// (replica number, slot, chunk, step)
    step: Option<(u64, Slot, u32, Step)>,
    /// Round-robin cursor over slots.
    turn: Option<Slot>,
    /// When a step was begun.
    last_attempt: Option<Time>,
    paused_until: Option<Time>,
    /// It has examined its share of chunks since the last tick.
    has_yielded: bool,
    /// Some replica is being flattened, or waits for its link to be cut.
    any: bool,
    /// Some replica may have something left to be copied.
    copies: bool,
    /// Some link may wait to be cut.
    cuts: bool,
}

impl Flattener {
    pub(crate) fn is_idle(&self) -> bool {
        self.step.is_none()
    }

    /// When the current pause ends.
    pub(crate) fn deadline(&self, now: Time) -> Option<Time> {
        let waits = self.copies && self.step.is_none();
        let pause = self.paused_until.filter(|at| *at > now);
        pause.or(self.has_yielded.then_some(now)).filter(|_| waits)
    }

    #[inline]
    pub(super) fn on_tick(&mut self) {
        self.has_yielded = false;
    }

    /// Whether the step waits for this sector block.
    pub(crate) fn is_loading(&self, block: u32) -> bool {
        matches!(&self.step, Some((.., Step::Sectors(missing))) if missing.contains(&block))
    }

    /// Whether any replica is being flattened or waiting to be unlinked.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        self.any
    }

    pub(super) fn is_overdue(&self, now: Time) -> bool {
        self.last_attempt.is_none_or(|at| at.after(OVERDUE) <= now)
    }

    /// Starts flattening a replica, unless it inherits nothing.
    pub(crate) fn request(
        &mut self,
        index: &mut Index,
        volume: VolumeId,
        asked: bool,
    ) -> Result<(), StoreError> {
        let replica = index.replica_mut(volume);
        let replica = replica.ok_or(StoreError::UnknownVolume)?;
        replica.flatten_asked |= asked;
        if replica.base.is_some() && replica.flatten.is_none() {
            replica.flatten = Some(Flatten::Chunk(0));
            self.any = true;
            self.copies = true;
        }
        Ok(())
    }

    /// Rewinds the flattening of clones before a rebuild or scrub changes their ancestor's chunk. A
    /// clone's own rebuild skips blocks that it inherits. Returns false if a clone is about to be
    /// unlinked; the change must then wait.
    pub(crate) fn revisit(&self, index: &mut Index, slot: Slot, chunk: u32) -> bool {
        if !self.any {
            return true;
        }
        let replicas = index.replicas.iter().flatten();
        let clones = replicas.filter_map(|r| {
            let state = r.flatten?;
            let bases = index.bases(r.slot);
            let inherits = bases.iter().any(|base| base.slot == slot);
            inherits.then_some((r.slot, state))
        });
        let clones: SmallVec<[(Slot, Flatten); 4]> = clones.collect();
        for (clone, state) in clones {
            let from = match state {
                Flatten::Chunk(from) => from.min(chunk),
                Flatten::Copied(_) => chunk,
                Flatten::Syncing | Flatten::Durable => return false,
            };
            index.set_flatten(clone, Flatten::Chunk(from));
        }
        true
    }

    /// Slots whose links can be removed. Runs on every event, so it scans the replicas only if
    /// there may be one.
    #[inline]
    pub(crate) fn ready_to_unlink(&mut self, index: &Index) -> SmallVec<[Slot; 4]> {
        if !self.cuts {
            return SmallVec::new();
        }
        let replicas = index.replicas.iter().flatten();
        let states = replicas.filter_map(|r| Some((r.slot, r.flatten?)));
        let states: SmallVec<[(Slot, Flatten); 4]> = states.collect();
        let done = states.iter().filter(|(_, s)| *s == Flatten::Durable);
        let done: SmallVec<[Slot; 4]> = done.map(|(slot, _)| *slot).collect();
        self.any = !states.is_empty();
        self.cuts = !done.is_empty();
        done
    }

    /// Starts the next step if one is due.
    #[inline]
    pub(crate) fn pump(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        loader: &mut SectorLoader,
        out: &mut Vec<StoreCommand>,
    ) {
        for _ in 0..CHUNKS_PER_EVENT {
            if !self.may_start(load, device, contents) {
                return;
            }
            let in_turn = || {
                let replicas = contents.index.replicas_after(self.turn);
                replicas
                    .filter(|r| matches!(r.flatten, Some(Flatten::Chunk(_) | Flatten::Copied(_))))
            };
            // Replicas without spare space go last. Each delays the others, but may turn out to
            // need no pages.
            let next = in_turn().find(|r| has_space_for(&contents.allocator, r));
            let next = next.or_else(|| in_turn().next());
            let next = next.and_then(|r| match r.flatten? {
                Flatten::Chunk(from) => Some((r.slot, r.header.replica, Ok(from))),
                Flatten::Copied(batch) => Some((r.slot, r.header.replica, Err(batch))),
                Flatten::Syncing | Flatten::Durable => None,
            });
            match next {
                None => {
                    self.copies = false;
                    let mut replicas = contents.index.replicas.iter().flatten();
                    self.any = replicas.any(|r| r.flatten.is_some());
                    return;
                }
                Some((slot, number, Ok(from))) => {
                    match contents.index.next_inherited_chunk(slot, from) {
                        Some(chunk) => {
                            self.begin_step(device, contents, loader, (number, slot, chunk), out);
                            if self.step.is_some() {
                                self.last_attempt = Some(device.now);
                            }
                        }
                        None => {
                            let newest = contents.wal.newest_sequence();
                            contents.index.set_flatten(slot, Flatten::Copied(newest));
                        }
                    }
                }
                Some((_, _, Err(batch))) if batch > contents.wal.completed() => {
                    if batch == contents.wal.next_sequence() {
                        contents.wal.request_close();
                    }
                    self.last_attempt = Some(device.now);
                    return;
                }
                Some((slot, number, Err(_))) => {
                    contents.index.set_flatten(slot, Flatten::Syncing);
                    if device
                        .sync
                        .request(SyncAction::Flatten(slot, number))
                        .is_some()
                    {
                        self.on_synced(&mut contents.index, slot, number);
                    }
                }
            }
        }
        self.last_attempt = Some(device.now);
        self.has_yielded = true;
    }

    /// Records that the copied blocks are durable.
    pub(crate) fn on_synced(&mut self, index: &mut Index, slot: Slot, number: u64) {
        let replica = index.by_slot_mut(slot);
        if let Some(r) = replica.filter(|r| r.header.replica == number) {
            r.flatten = Some(Flatten::Durable);
            self.cuts = true;
        }
    }

    #[inline]
    pub(super) fn may_start(&self, load: Load, device: &Device, contents: &Contents) -> bool {
        !self.has_yielded && self.is_due(load, device, contents)
    }

    /// Whether a step starts now or at the next tick.
    #[inline]
    pub(super) fn is_due(&self, load: Load, device: &Device, contents: &Contents) -> bool {
        let is_quiet = || {
            !load.updates_queued
                && (contents.wal.used() <= contents.wal.bytes / 2 || !contents.wal.has_new_data())
                && contents.index.pages.len() <= OVERLAY_PAGES_MAX
        };
        self.copies
            && self.step.is_none()
            && self.paused_until.is_none_or(|at| at <= device.now)
            && load.ready
            && !load.writing_back
            && !load.dropping_replica
            && (is_quiet() || self.is_overdue(device.now))
    }

    fn pause_for(&mut self, now: Time, pause: Duration) {
        self.paused_until = Some(now.after(pause));
    }

    fn begin_step(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        loader: &mut SectorLoader,
        at: (u64, Slot, u32),
        out: &mut Vec<StoreCommand>,
    ) {
        let (number, slot, chunk) = at;
        match plan_chunk(contents, slot, chunk) {
            Plan::Done => {
                let next = chunk.saturating_add(1);
                contents.index.set_flatten(slot, Flatten::Chunk(next));
            }
            Plan::Wait => {
                self.turn = Some(slot);
                let replica = contents.index.by_slot(slot);
                let has_room = replica.is_some_and(|r| has_space_for(&contents.allocator, r));
                self.pause_for(
                    device.now,
                    match has_room {
                        true => SPACE_PAUSE,
                        false => SPARE_PAUSE,
                    },
                );
            }
            Plan::Sectors(blocks) => {
                for block in &blocks {
                    loader.load(device, &contents.cache, *block, out);
                }
                self.step = Some((number, slot, chunk, Step::Sectors(blocks)));
            }
            Plan::Copy(pages) => {
                let blocks = pages.iter().flat_map(|(_, blocks)| blocks);
                let data = blocks.filter(|(_, r)| r.state == BlockState::Data);
                let offsets = data.map(|(_, r)| r.offset).collect();
                let pieces = read_pieces(&mut device.io, offsets, IoOwner::FlattenRead, out);
                let complete = pieces.is_complete();
                self.step = Some((number, slot, chunk, Step::Read { pages, pieces }));
                if complete {
                    self.finish_copy(device, contents);
                }
            }
        }
    }

    /// Handles a loaded sector block.
    pub(crate) fn on_sectors(&mut self, block: u32) {
        if let Some((_, _, _, Step::Sectors(missing))) = &mut self.step {
            missing.remove(&block);
            if missing.is_empty() {
                self.step = None;
            }
        }
    }

    pub(crate) fn on_read(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        index: u32,
        bytes: Option<Bytes>,
        out: &mut Vec<StoreCommand>,
    ) {
        let Some((_, _, _, Step::Read { pieces, .. })) = &mut self.step else {
            return;
        };
        let next = pieces.arrived(index, bytes);
        if pieces.is_complete() {
            return self.finish_copy(device, contents);
        }
        read_next(device, next, IoOwner::FlattenRead, out);
    }

    /// Appends the blocks that have not changed since they were read.
    fn finish_copy(&mut self, device: &mut Device, contents: &mut Contents) {
        let Some((number, slot, chunk, Step::Read { pages, pieces })) = self.step.take() else {
            return;
        };
        let replica = contents.index.by_slot(slot);
        let Some(replica) = replica.filter(|r| r.header.replica == number) else {
            return;
        };
        let layer = replica.canonical(0);
        for (page, planned) in pages {
            let key = PageKey {
                slot,
                chunk,
                layer,
                page,
            };
            let Ok(blocks) = inherited_blocks(contents, key) else {
                continue;
            };
            let same: Blocks = blocks.into_iter().filter(|b| planned.contains(b)).collect();
            if same.is_empty() {
                continue;
            }
            let data = same.iter().filter(|(_, r)| r.state == BlockState::Data);
            let data = data.count() as u32;
            let key = contents.index.target(key, u16::MAX).key;
            let has_page = !contents.index.needs_reservation(key, u16::MAX)
                || contents.allocator.can_reserve(1);
            let room = admit_wal(
                &device.config,
                &contents.wal,
                same.len() * (ENTRY_BYTES + 4),
                data,
            )
            .is_ok();
            if !(has_page && room) {
                if !contents.wal.open_is_empty() {
                    contents.wal.request_close();
                }
                return self.pause_for(device.now, SPACE_PAUSE);
            }
            contents.wal.mark_new_data();
            contents.wal.request_close();
            for (block, r) in same {
                let bytes = match r.state {
                    BlockState::Data => pieces.block(r.offset),
                    _ => None,
                };
                let index = (block % BLOCKS_PER_PAGE as u16) as u8;
                contents.append_moved(&mut device.stats, key.block(index), number, &r, bytes);
            }
            device.stats.flattened_pages += 1;
        }
    }
}

/// Whether flattening this replica may allocate pages.
fn has_space_for(allocator: &Allocator, replica: &Replica) -> bool {
    match replica.flatten_asked {
        true => allocator.has_spare(),
        false => allocator.has_plenty(),
    }
}

/// The blocks of a page that are inherited; or sectors to read first.
fn inherited_blocks(contents: &mut Contents, page: PageKey) -> Result<Blocks, SmallVec<[u32; 4]>> {
    let mut blocks = Blocks::new();
    let mut need: SmallVec<[u32; 4]> = SmallVec::new();
    for index in 0..BLOCKS_PER_PAGE as u8 {
        let key = page.block(index);
        match inherited_block(contents, key) {
            Ok(Some(found)) => blocks.push((key.block, found)),
            Ok(None) => {}
            Err(sectors) => need.push(sectors),
        }
    }
    if need.is_empty() {
        Ok(blocks)
    } else {
        Err(need)
    }
}

fn inherited_block(contents: &mut Contents, key: BlockKey) -> Result<Option<Resolved>, u32> {
    let own = contents.resolve_own_class(key)?;
    if own.state != BlockState::Absent {
        return Ok(None);
    }
    let inherited = contents.inherited(key)?;
    let batch = own.batch.max(inherited.batch);
    let found = inherited.state != BlockState::Absent;
    Ok(found.then_some(Resolved { batch, ..inherited }))
}

fn plan_chunk(contents: &mut Contents, slot: Slot, chunk: u32) -> Plan {
    let Some(replica) = contents.index.by_slot(slot) else {
        return Plan::Done;
    };
    let (layer, has_room) = (
        replica.canonical(0),
        has_space_for(&contents.allocator, replica),
    );
    let mut need = BTreeSet::new();
    let mut pages = Vec::new();
    let mut waits = false;
    let inherited = contents.index.inherited_pages(slot, chunk);
    for page in (0..64u8).filter(|page| inherited & (1 << page) != 0) {
        if pages.len() == PAGES_MAX || need.len() >= SECTORS_MAX {
            break;
        }
        let key = PageKey {
            slot,
            chunk,
            layer,
            page,
        };
        match inherited_blocks(contents, key) {
            Err(sectors) => need.extend(sectors),
            Ok(blocks) if blocks.is_empty() => {}
            Ok(_)
                if !has_room
                    && contents
                        .index
                        .needs_reservation(contents.index.target(key, u16::MAX).key, u16::MAX) =>
            {
                waits = true
            }
            Ok(blocks)
                if blocks
                    .iter()
                    .any(|(_, r)| r.batch > contents.wal.completed()) =>
            {
                waits = true;
            }
            Ok(blocks) => pages.push((page, blocks)),
        }
    }
    if !need.is_empty() {
        Plan::Sectors(need)
    } else if !pages.is_empty() {
        Plan::Copy(pages)
    } else if waits {
        Plan::Wait
    } else {
        Plan::Done
    }
}
