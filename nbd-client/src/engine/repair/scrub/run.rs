//! One scrub of a volume (R8): verifies, compares and repairs its replicas, chunk by chunk.
//!
//! | stage | request to every in-sync member of the group |
//! |---|---|
//! | Flushing | a flush, which confirms the watermark up to which replicas must be equal |
//! | Chunks | the list of its chunks |
//! | Layers | the revision of its layer list, after an update (only to recheck a difference) |
//! | Listing | every (layer, block) of the chunk, with its version |
//! | LayersAgain | as Layers: listings made under different layer lists are not comparable |
//! | Verifying | a local check of its data against the checksums; no data is transferred |
//! | Repairing | per block: a read, then repairs (same version) and restores (missing) |
//!
//! Invariants:
//! - A difference counts only if it is seen twice, the second time under a single layer list.
//! - After restoring a block, the scrub waits for a pending promotion, and then checks the chunk
//!   again with the promoted replica.
//! - A chunk's repairs wait until Raft has its findings.
//! - Only one chunk's listings are in memory.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{BLOCK_SIZE, BlockRange, ChunkIndex, GroupIndex, SnapshotNumber, Version};
use ashlar_proto::scrub::{ScrubCheckpoint, ScrubCounts};
use ashlar_proto::wire::{
    BlockState, Checksums, ChunkDigests, Cursor, Digest, Entries, Entry, MAX_DATA_BLOCKS, Payload,
    Read, ReadReply, ReplyBody, RequestBody, Restore, Verified, Write,
};
use bytes::Bytes;

use super::ScrubDeps;
use super::compare::{Findings, Fix, Listing, compare};
use super::progress::Progress;
use super::queue::ChunkQueue;
use crate::engine::common::blocks::{block_at, single_block, verified};
use crate::engine::common::{Context, PeerId, PeerSet};
use crate::engine::replicas::{Purpose, ReplicaSet};

/// The delay after a rejected or aborted request, and before a recheck.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Rechecks under changing layer lists before a chunk is skipped.
const RECHECKS_MAX: u8 = 6;
/// Aborted queries before a chunk is skipped.
const FAILURES_MAX: u8 = 30;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Flushing { barrier: Option<u64> },
    Chunks,
    Layers,
    Listing,
    LayersAgain,
    Verifying,
    Repairing,
}

/// The scrub's progress on one member.
#[derive(Debug, Default)]
struct Scan {
    listing: Listing,
    /// A query of this stage has been sent.
    requested: bool,
    /// The member has completed this stage.
    done: bool,
    chunks: Vec<u32>,
    chunks_next: Option<u32>,
    /// Where the listing continues.
    cursor: Cursor,
    layers_revision: u64,
    unverified: VecDeque<(BlockRange, SnapshotNumber)>,
}

impl Scan {
    fn data_bytes(&self) -> u64 {
        let entries = self.listing.entries.iter();
        entries.filter(|e| e.state == BlockState::Data).count() as u64 * BLOCK_SIZE as u64
    }

    fn on_layers(&mut self, stage: Stage, revision: u64) {
        // If the list changed during the listing, store a revision that matches no other member's.
        let changed = stage == Stage::LayersAgain && self.layers_revision != revision;
        self.layers_revision = if changed {
            u64::MAX - u64::from(self.listing.peer)
        } else {
            revision
        };
        self.done = true;
    }

    fn on_entries(&mut self, page: Entries) {
        let chunk = self.cursor.chunk;
        let entries = page.entries.into_iter().filter(|e| e.at.chunk == chunk);
        self.listing.entries.extend(entries);
        match page.next.filter(|n| n.chunk == chunk && *n > self.cursor) {
            Some(next) => (self.cursor, self.requested) = (next, false),
            None => self.done = true,
        }
    }

    fn on_verified(&mut self, reply: &Verified) {
        if let Some((range, layer)) = self.unverified.pop_front()
            && reply.range == range
        {
            let listed = &self.listing.entries;
            for (block, info) in range.blocks().zip(&reply.blocks) {
                let at = (layer, block);
                let index = listed.binary_search_by_key(&at, |e| (e.at.snapshot, e.at.block));
                let unchanged = index
                    .is_ok_and(|i| info.version.is_zero() || listed[i].version == info.version);
                if info.state == BlockState::Bad && unchanged {
                    self.listing.bad.insert(at);
                }
            }
        }
        self.requested = false;
        self.done = self.unverified.is_empty();
    }
}

/// The repair of one block.
#[derive(Debug)]
enum Repair {
    Reading { fix: Fix, source: PeerId },
    Writing { outstanding: PeerSet },
}

#[derive(Debug)]
pub struct Run {
    progress: Progress,
    queue: ChunkQueue,
    /// The group of the current chunk or batch.
    group: usize,
    stage: Stage,
    /// Changes with every stage, to identify late responses.
    round: u32,
    scans: Vec<Scan>,
    watermark: Version,
    rechecks: u8,
    failures: u8,
    fixes: VecDeque<Fix>,
    /// A replica lacked a block of the current chunk.
    found_missing: bool,
    /// The repairs restore both tombstones and data. A replica may purge the former in between.
    repeats_chunk: bool,
    repair: Option<Repair>,
    next_at: Time,
}

impl Run {
    pub fn new(number: u64, checkpoint: ScrubCheckpoint, now: Time) -> Self {
        Self {
            progress: Progress::resume(number, checkpoint, now),
            queue: ChunkQueue::default(),
            group: 0,
            stage: Stage::Flushing { barrier: None },
            // Responses to the previous scrub may still arrive, so its rounds are not reused.
            round: (number as u32) << 20,
            scans: Vec::new(),
            watermark: Version::ZERO,
            rechecks: 0,
            failures: 0,
            fixes: VecDeque::new(),
            found_missing: false,
            repeats_chunk: false,
            repair: None,
            next_at: now,
        }
    }

    pub fn number(&self) -> u64 {
        self.progress.number()
    }

    pub fn round(&self) -> u32 {
        self.round
    }

    pub fn group_under_repair(&self) -> Option<usize> {
        (self.repair.is_some() || !self.fixes.is_empty()).then_some(self.group)
    }

    pub fn deadline(&self, now: Time) -> Time {
        if !self.progress.is_done() && self.next_at > now {
            self.next_at.min(self.progress.deadline())
        } else {
            self.progress.deadline()
        }
    }

    pub fn poll(&mut self, deps: &mut ScrubDeps<'_>) {
        self.progress.poll(deps.cx);
        let group_count = deps.replicas.groups().len();
        if self.queue.group_count() != group_count && !self.progress.is_done() {
            self.queue = ChunkQueue::new(group_count, self.progress.position().0);
            self.progress.abandon_repairs();
            self.advance();
        }
        while !self.progress.is_done() && deps.cx.now() >= self.next_at && self.step(deps) {}
    }

    /// Leaves the rest to the next primary.
    pub fn suspend(&mut self, cx: &mut Context) {
        self.progress.save(cx);
    }

    /// Returns false if the scrub has to wait, or is complete.
    fn step(&mut self, deps: &mut ScrubDeps<'_>) -> bool {
        if self.queue.lowest().is_none() {
            self.progress.finish(deps.cx);
            return false;
        }
        let group = &deps.replicas.groups()[self.group];
        let members = group.in_sync();
        if !group.is_readable() || deps.replicas.usable(deps.cx, members) != members {
            self.next_at = deps.cx.after(RETRY_DELAY);
            return false;
        }
        if !self.scans.iter().map(|s| s.listing.peer).eq(members.iter()) {
            let rebuilt = &deps.cx.view().rebuilt;
            let rebuilt = deps
                .replicas
                .filter(members, |p| rebuilt.contains(&p.disk()));
            self.set_members(members, rebuilt);
            self.begin_chunk();
        }
        match self.stage {
            Stage::Flushing { barrier } => return self.flush(deps, barrier),
            Stage::Repairing => return self.repair_next(deps),
            _ if !self.scans.iter().all(|s| s.done) => {
                self.send_queries(deps.cx, deps.replicas);
                return false;
            }
            Stage::Chunks => self.begin_batch(),
            Stage::Layers => self.enter(Stage::Listing),
            Stage::Listing if self.rechecks > 0 => self.enter(Stage::LayersAgain),
            Stage::Listing | Stage::LayersAgain => self.on_listed(deps.cx),
            Stage::Verifying => self.begin_repairs(deps),
        }
        true
    }

    fn set_members(&mut self, members: PeerSet, rebuilt: PeerSet) {
        let scan = |peer| Scan {
            listing: Listing {
                peer,
                rebuilt: rebuilt.contains(peer),
                ..Listing::default()
            },
            ..Scan::default()
        };
        self.scans = members.iter().map(scan).collect();
    }

    fn enter(&mut self, stage: Stage) {
        self.stage = stage;
        self.round = self.round.wrapping_add(1);
        for scan in &mut self.scans {
            (scan.requested, scan.done) = (false, false);
        }
    }

    /// Starts or restarts the current chunk. If the batch is empty, prepares the next one.
    fn begin_chunk(&mut self) {
        self.fixes.clear();
        self.repair = None;
        let Some(chunk) = self.chunk() else {
            return self.enter(Stage::Flushing { barrier: None });
        };
        for scan in &mut self.scans {
            scan.cursor = Cursor {
                chunk: ChunkIndex(chunk),
                ..Cursor::default()
            };
            scan.listing.entries.clear();
            scan.listing.bad.clear();
        }
        self.enter(match self.rechecks {
            0 => Stage::Listing,
            _ => Stage::Layers,
        });
    }

    /// The current chunk; `None` while a batch is being listed.
    fn chunk(&self) -> Option<u32> {
        self.queue.front(self.group)
    }

    fn next_chunk(&mut self) {
        self.queue.pop(self.group);
        self.advance();
    }

    /// Continues with the lowest chunk or unlisted batch of any group.
    fn advance(&mut self) {
        if let Some((position, group)) = self.queue.lowest() {
            self.progress.advance(ChunkIndex(position));
            self.group = group;
        }
        (self.rechecks, self.failures) = (0, 0);
        // The next step looks up the members, and which of them were rebuilt.
        self.scans.clear();
        self.begin_chunk();
    }

    fn flush(&mut self, deps: &mut ScrubDeps<'_>, barrier: Option<u64>) -> bool {
        let barrier = barrier.unwrap_or(deps.flushes.barrier());
        self.stage = Stage::Flushing {
            barrier: Some(barrier),
        };
        if !deps
            .flushes
            .poll_barrier(deps.cx, deps.replicas, deps.versions, barrier)
        {
            return false;
        }
        self.watermark = deps.flushes.confirmed();
        self.enter(Stage::Chunks);
        true
    }

    fn send_queries(&mut self, cx: &mut Context, replicas: &mut ReplicaSet) {
        let purpose = Purpose::ScrubQuery { round: self.round };
        for scan in self.scans.iter_mut().filter(|s| !s.requested && !s.done) {
            let body = match self.stage {
                Stage::Chunks => RequestBody::ChunkDigests(ChunkDigests {
                    group: GroupIndex(self.group as u32),
                    group_count: replicas.groups().len() as u32,
                    from: self.progress.position(),
                }),
                Stage::Layers | Stage::LayersAgain => RequestBody::Layers(cx.view().layers.clone()),
                Stage::Listing => RequestBody::Digest(Digest {
                    chunk: scan.cursor.chunk,
                    from: scan.cursor,
                }),
                Stage::Verifying => match scan.unverified.front() {
                    Some(&(range, snapshot)) => RequestBody::Verify(Read {
                        range,
                        snapshot,
                        exact_layer: true,
                    }),
                    None => {
                        scan.done = true;
                        cx.wake();
                        continue;
                    }
                },
                Stage::Flushing { .. } | Stage::Repairing => continue,
            };
            scan.requested = true;
            replicas.send(cx, scan.listing.peer, purpose, body);
        }
    }

    /// Takes the union of the members' chunk lists, as far as all of the lists reach.
    fn begin_batch(&mut self) {
        let horizon = self.scans.iter().filter_map(|s| s.chunks_next).min();
        let mut chunks = BTreeSet::new();
        for scan in &mut self.scans {
            let listed = std::mem::take(&mut scan.chunks).into_iter();
            chunks.extend(listed.filter(|c| horizon.is_none_or(|h| *c < h)));
        }
        self.queue
            .refill(self.group, chunks.into_iter().collect(), horizon);
        self.advance();
    }

    fn compare(&self) -> Findings {
        let listings: Vec<_> = self.scans.iter().map(|s| &s.listing).collect();
        compare(&listings, self.watermark)
    }

    /// Verifies the listed chunk, unless it has a difference that needs a recheck.
    fn on_listed(&mut self, cx: &Context) {
        let mut revisions = self.scans.iter().map(|s| s.layers_revision);
        let first = revisions.next();
        let is_conclusive = self.rechecks > 0 && revisions.all(|r| Some(r) == first);
        if is_conclusive || self.compare().differing == 0 {
            for scan in &mut self.scans {
                scan.unverified = data_ranges(&scan.listing.entries);
            }
            self.enter(Stage::Verifying);
        } else if self.rechecks < RECHECKS_MAX {
            self.rechecks += 1;
            self.next_at = cx.after(RETRY_DELAY);
            self.begin_chunk();
        } else {
            tracing::warn!(volume = %cx.volume(), chunk = self.chunk(),
                "scrub skipped a chunk: the layer lists of its replicas keep changing");
            self.progress.chunk_mut().skipped_chunks += 1;
            self.next_chunk();
        }
    }

    fn begin_repairs(&mut self, deps: &mut ScrubDeps<'_>) {
        let (cx, found) = (&mut *deps.cx, self.compare());
        let bytes = self.scans.iter().map(Scan::data_bytes);
        let (most, total) = bytes.fold((0, 0), |(most, total), b| (b.max(most), total + b));
        self.progress.on_checked(ScrubCounts {
            verified_bytes: total,
            bad_blocks: found.bad,
            repaired_blocks: found.fixes.iter().map(|fix| fix.bad.len() as u64).sum(),
            differing_blocks: found.differing,
            restored_blocks: found.fixes.iter().map(|fix| fix.behind.len() as u64).sum(),
            unmended_blocks: found.unrecoverable.len() as u64,
            skipped_chunks: 0,
        });
        cx.stats.scrub_verified_bytes += total;
        cx.stats.bad_blocks_found += found.bad;
        let (volume, chunk) = (cx.volume(), self.chunk());
        if !found.fixes.is_empty() {
            self.progress.save(cx);
            tracing::warn!(%volume, chunk, blocks = found.fixes.len(),
                "scrub found blocks that are corrupt or missing on some replicas");
        }
        for at in &found.unrecoverable {
            tracing::error!(%volume, chunk, layer = at.snapshot.0, block = at.block,
                "scrub found an unrecoverable block; restore it from a backup, or see docs/runbooks/AshlarUnmendedBlocks.md");
        }
        let limit = cx.config().scrub_bytes_per_second;
        if limit > 0 {
            self.next_at = cx.after(Duration::from_secs_f64(most as f64 / limit as f64));
        }
        let behind = found.fixes.iter().map(|fix| fix.behind);
        let behind = behind.fold(PeerSet::EMPTY, PeerSet::union);
        self.found_missing = !behind.is_empty();
        let restores = |is_data: bool| {
            let mut fixes = found.fixes.iter();
            fixes.any(|fix| fix.data.is_some() == is_data && !fix.behind.is_empty())
        };
        self.repeats_chunk = restores(false) && restores(true) && self.rechecks < RECHECKS_MAX;
        deps.rebuilder.avoid_sources(cx, self.group, behind);
        self.fixes = found.fixes.into();
        self.enter(Stage::Repairing);
    }

    fn repair_next(&mut self, deps: &mut ScrubDeps<'_>) -> bool {
        let awaits_checkpoint = !self.fixes.is_empty() && !self.progress.is_saved(deps.cx);
        if self.repair.is_some() || awaits_checkpoint {
            return false;
        }
        let Some(fix) = self.fixes.pop_front() else {
            return self.finish_chunk(deps);
        };
        if fix.data.is_none() {
            self.write_block(deps, fix, Bytes::new());
            return true;
        }
        let Some(source) = deps.replicas.usable(deps.cx, fix.sources).first() else {
            self.progress.chunk_mut().unmended_blocks += 1;
            return true;
        };
        self.repair = Some(Repair::Reading { fix, source });
        // The block may be trimmed before the response arrives.
        deps.flushes.tombstone_pins().pin(self.watermark);
        let body = RequestBody::Read(Read {
            range: block_at(fix.at),
            snapshot: fix.at.snapshot,
            exact_layer: true,
        });
        let purpose = Purpose::ScrubRead { round: self.round };
        deps.replicas.send(deps.cx, source, purpose, body);
        false
    }

    fn finish_chunk(&mut self, deps: &ScrubDeps<'_>) -> bool {
        if self.found_missing && deps.rebuilder.awaits_promotion(self.group) {
            self.next_at = deps.cx.after(RETRY_DELAY);
            return false;
        }
        if self.repeats_chunk {
            self.rechecks += 1;
            self.begin_chunk();
        } else {
            self.next_chunk();
        }
        true
    }

    /// Sends a block to the members on which it is bad or missing.
    fn write_block(&mut self, deps: &mut ScrubDeps<'_>, fix: Fix, data: Bytes) {
        let round = self.round;
        for peer in fix.bad.iter() {
            let body = RequestBody::Repair(Write {
                range: block_at(fix.at),
                snapshot: fix.at.snapshot,
                version: fix.version,
                durable: true,
                checksums: Checksums::from_iter(fix.data),
                data: Payload::from_iter([data.clone()]),
            });
            deps.replicas
                .send(deps.cx, peer, Purpose::ScrubRepair { round }, body);
        }
        for peer in fix.behind.iter() {
            let body = RequestBody::Restore(Restore {
                at: fix.at,
                version: fix.version,
                data: fix.data.map(|checksum| (checksum, data.clone())),
            });
            deps.flushes.tombstone_pins().pin(self.watermark);
            deps.replicas
                .send(deps.cx, peer, Purpose::ScrubRestore { round }, body);
        }
        let outstanding = fix.bad.union(fix.behind);
        self.repair = Some(Repair::Writing { outstanding });
    }

    // Responses to requests of the current round.

    fn awaiting(&mut self, peer: PeerId) -> Option<&mut Scan> {
        self.scans
            .iter_mut()
            .find(|s| s.listing.peer == peer && s.requested)
    }

    pub fn on_query_response(&mut self, cx: &mut Context, peer: PeerId, body: ReplyBody) {
        let stage = self.stage;
        let Some(scan) = self.awaiting(peer) else {
            return;
        };
        match body {
            ReplyBody::ChunkDigests(list) => {
                scan.chunks = list.chunks.iter().map(|c| c.chunk.0).collect();
                scan.chunks_next = list.next.map(|c| c.0);
                scan.done = true;
            }
            ReplyBody::Layers(list) => scan.on_layers(stage, list.revision),
            ReplyBody::Entries(page) => scan.on_entries(page),
            ReplyBody::Verified(reply) => scan.on_verified(&reply),
            _ => return,
        }
        cx.wake();
    }

    /// Repeats only the rejected query, after a delay.
    pub fn on_busy(&mut self, now: Time, peer: PeerId) {
        if let Some(scan) = self.awaiting(peer) {
            scan.requested = false;
            self.next_at = now.after(RETRY_DELAY);
        }
    }

    pub fn on_query_aborted(&mut self, cx: &Context) {
        self.next_at = cx.after(RETRY_DELAY);
        // A batch is never skipped, because its chunks are unknown.
        self.failures += u8::from(self.chunk().is_some());
        if self.failures < FAILURES_MAX {
            return self.begin_chunk();
        }
        tracing::warn!(volume = %cx.volume(), chunk = self.chunk(),
            "scrub skipped a chunk: a replica is not responding");
        self.progress.chunk_mut().skipped_chunks += 1;
        self.next_chunk();
    }

    pub fn on_read(&mut self, deps: &mut ScrubDeps<'_>, peer: PeerId, reply: &ReadReply) {
        let fix = match self.repair {
            Some(Repair::Reading { fix, source }) if source == peer => fix,
            _ => return,
        };
        let block = single_block(fix.at, reply);
        let is_overwritten = block
            .as_ref()
            .is_some_and(|(info, _)| info.version > fix.version);
        let block = block.filter(|(info, data)| {
            info.state == BlockState::Data
                && info.version == fix.version
                && verified(info, data)
                && Some(info.checksum) == fix.data
        });
        let recipients = fix.bad.union(fix.behind);
        match block.filter(|_| deps.replicas.usable(deps.cx, recipients) == recipients) {
            Some((_, data)) => self.write_block(deps, fix, data),
            // The newer write replaces the block on every replica.
            None if is_overwritten => self.repair = None,
            // The block is gone or went bad, or a recipient is unreachable.
            None => self.on_read_aborted(),
        }
        deps.cx.wake();
    }

    /// Leaves the block to the next scrub.
    pub fn on_read_aborted(&mut self) {
        self.repair = None;
        self.progress.chunk_mut().unmended_blocks += 1;
    }

    pub fn on_repaired(&mut self, peer: PeerId, blocks: u64) {
        self.progress.chunk_mut().repaired_blocks += blocks;
        self.end_write(peer);
    }

    pub fn on_restored(&mut self, peer: PeerId, blocks: u64) {
        self.progress.chunk_mut().restored_blocks += blocks;
        self.end_write(peer);
    }

    pub fn on_write_aborted(&mut self, peer: PeerId) {
        self.progress.chunk_mut().unmended_blocks += 1;
        self.end_write(peer);
    }

    fn end_write(&mut self, peer: PeerId) {
        if let Some(Repair::Writing { outstanding }) = &mut self.repair {
            outstanding.remove(peer);
            if outstanding.is_empty() {
                self.repair = None;
            }
        }
    }
}

/// The data blocks of a listing, as ranges that fit in one Verify request each.
fn data_ranges(entries: &[Entry]) -> VecDeque<(BlockRange, SnapshotNumber)> {
    let mut runs: VecDeque<(BlockRange, SnapshotNumber)> = VecDeque::new();
    for entry in entries.iter().filter(|e| e.state == BlockState::Data) {
        if let Some((range, layer)) = runs.back_mut()
            && *layer == entry.at.snapshot
            && range.end() == entry.at.block
            && u32::from(range.count) < MAX_DATA_BLOCKS
        {
            range.count += 1;
            continue;
        }
        runs.push_back((block_at(entry.at), entry.at.snapshot));
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::super::Scrubber;
    use super::*;

    /// A verification may take seconds. Its late response must not count for another range.
    #[test]
    fn a_response_to_the_previous_scrub_is_ignored() {
        let verifying = |number| {
            let mut run = Run::new(number, ScrubCheckpoint::default(), Time(0));
            run.set_members(PeerSet::from_iter([0]), PeerSet::EMPTY);
            run.enter(Stage::Verifying);
            run.scans[0].requested = true;
            run
        };
        let (previous, current) = (verifying(1), verifying(2));
        let round = current.round;
        let mut scrubber = Scrubber {
            run: Some(Box::new(current)),
        };
        let mut accepts = |round| {
            scrubber
                .in_round(round)
                .is_some_and(|run| run.awaiting(0).is_some())
        };
        assert!(!accepts(previous.round));
        assert!(accepts(round));
    }
}
