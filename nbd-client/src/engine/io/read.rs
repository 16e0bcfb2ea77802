//! The read tracker (R6, R8): reads one in-sync replica, verifies checksums and repairs bad blocks.
//!
//! Invariants:
//! - Data is returned to a client only while the lease of its group is valid.
//! - No block is returned to a client while the write of its version is in flight.
//! - No byte is returned that does not match its checksum. A read fails only if a block stays bad
//!   on every in-sync replica for [`BAD_BLOCK_TIMEOUT`], because read errors can be transient and
//!   replicas return.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{BLOCK_SIZE, BlockRange};
use ashlar_proto::wire::{
    BlockInfo, BlockState, Checksums, MAX_PAYLOAD, Payload, Read, ReadReply, RequestBody, Write,
};
use bytes::Bytes;

use super::lease::ReadLease;
use super::ops::ClientOps;
use super::write::WriteTracker;
use crate::engine::api::{ClientError, ReadSegment, ReadSegments};
use crate::engine::common::blocks::{
    blocks_of, checksums, slice_payload, split, verified, well_formed,
};
use crate::engine::common::{Context, Key, PeerId, PeerSet, Role, Slab};
use crate::engine::replicas::{Purpose, ReplicaSet, selection};
use crate::engine::timeouts::BAD_BLOCK_TIMEOUT;

/// The first delay before a block that is bad everywhere is read again. Later delays double.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The components that reads and block status requests use.
pub struct ReadDeps<'a> {
    pub cx: &'a mut Context,
    pub replicas: &'a mut ReplicaSet,
    pub lease: &'a mut ReadLease,
    pub writes: &'a mut WriteTracker,
    pub ops: &'a mut ClientOps,
}

/// A response does not match its request. The caller fails the peer and aborts the request.
#[derive(Clone, Copy, Debug)]
pub struct MalformedResponse;

#[derive(Clone, Copy, Debug)]
enum Owner {
    /// A part of a client request.
    Op { op: Key, part: u32 },
    /// The first half of a read-modify-write.
    Rmw(Key),
}

#[derive(Debug)]
struct Slot {
    owner: Owner,
    group: usize,
    range: BlockRange,
    /// The offset of the requested bytes within the first block.
    skip: u32,
    length: u32,
    source: Option<PeerId>,
    /// Replicas whose blocks have been merged.
    tried: PeerSet,
    /// Verified, but not returned yet.
    response: Option<ReadReply>,
    merge: Option<Box<Merge>>,
    delayed: bool,
}

/// Collects intact blocks from several replicas after a read met bad ones.
#[derive(Debug)]
struct Merge {
    blocks: Vec<Option<(BlockInfo, Bytes)>>,
    /// The replica and the index of each bad block.
    bad: Vec<(PeerId, u16)>,
    /// When all in-sync replicas had first been tried.
    exhausted_at: Option<Time>,
    retry_at: Option<Time>,
}

impl Merge {
    fn new(range: BlockRange) -> Self {
        Self {
            blocks: vec![None; range.count as usize],
            bad: Vec::new(),
            exhausted_at: None,
            retry_at: None,
        }
    }

    /// Takes the intact blocks of a response, and returns the number of newly found bad ones.
    fn add(&mut self, peer: PeerId, reply: &ReadReply) -> u64 {
        let known = self.bad.len();
        for (index, (info, data)) in blocks_of(reply).enumerate() {
            if info.state != BlockState::Bad && verified(&info, &data) {
                self.blocks[index].get_or_insert((info, data));
            } else if !self.bad.contains(&(peer, index as u16)) {
                self.bad.push((peer, index as u16));
            }
        }
        (self.bad.len() - known) as u64
    }

    fn is_complete(&self) -> bool {
        self.blocks.iter().all(Option::is_some)
    }

    /// Rewrites each bad block with intact data of the same version.
    fn repair(&self, deps: &mut ReadDeps<'_>, range: BlockRange) {
        for &(peer, index) in &self.bad {
            if let Some((info, data)) = &self.blocks[usize::from(index)]
                && info.state == BlockState::Data
                && deps.replicas.is_usable(deps.cx, peer)
                && !deps.writes.versions().in_flight(info.version)
            {
                let body = RequestBody::Repair(Write {
                    range: BlockRange {
                        chunk: range.chunk,
                        first: range.first + index,
                        count: 1,
                    },
                    snapshot: deps.cx.read_layer(),
                    version: info.version,
                    durable: false,
                    checksums: Checksums::from_iter([info.checksum]),
                    data: Payload::from_iter([data.clone()]),
                });
                deps.replicas.send(deps.cx, peer, Purpose::ReadRepair, body);
            }
        }
    }

    fn into_response(self, range: BlockRange) -> ReadReply {
        let mut reply = ReadReply {
            range,
            blocks: Default::default(),
            data: Payload::new(),
        };
        for (info, data) in self.blocks.into_iter().flatten() {
            reply.blocks.push(info);
            if info.state == BlockState::Data {
                reply.data.push(data);
            }
        }
        reply
    }
}

#[derive(Debug, Default)]
pub struct ReadTracker {
    slots: Slab<Slot>,
    /// Reads that wait for a replica, a lease, an acknowledgement or a retry.
    parked: Vec<Key>,
    /// The earliest retry of a parked read.
    retry_at: Option<Time>,
}

impl ReadTracker {
    pub fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub fn deadline(&self) -> Option<Time> {
        self.retry_at
    }

    /// Starts a client's read of any byte range.
    pub fn begin(&mut self, deps: &mut ReadDeps<'_>, op: Key, offset: u64, length: u32) {
        if length == 0 {
            return;
        }
        deps.cx.stats.read_bytes += u64::from(length);
        let (block, end) = (BLOCK_SIZE as u64, offset + u64::from(length));
        let (first, last) = (offset / block * block, end.div_ceil(block) * block);
        for piece in split(first, last, MAX_PAYLOAD as u64) {
            let from = piece.offset.max(offset);
            let to = (piece.offset + piece.length).min(end);
            let (skip, length) = ((from - piece.offset) as u32, (to - from) as u32);
            let part = deps.ops.add_read_part(op);
            self.submit(deps, Owner::Op { op, part }, piece.range(), skip, length);
        }
    }

    /// Starts the read of each partial write whose block is free.
    pub fn start_partial_writes(&mut self, deps: &mut ReadDeps<'_>) {
        while let Some((key, range)) = deps.writes.next_partial_read(deps.cx.epoch()) {
            self.submit(deps, Owner::Rmw(key), range, 0, BLOCK_SIZE as u32);
        }
    }

    fn submit(
        &mut self,
        deps: &mut ReadDeps<'_>,
        owner: Owner,
        range: BlockRange,
        skip: u32,
        length: u32,
    ) {
        let key = self.slots.insert(Slot {
            owner,
            group: deps.cx.group_of(range.chunk),
            range,
            skip,
            length,
            source: None,
            tried: PeerSet::EMPTY,
            response: None,
            merge: None,
            delayed: false,
        });
        self.send_or_park(deps, key);
    }

    fn send_or_park(&mut self, deps: &mut ReadDeps<'_>, key: Key) {
        let Some(slot) = self.slots.get_mut(key) else {
            return;
        };
        let (now, chunk) = (deps.cx.now(), slot.range.chunk.0);
        slot.source = selection::read_source(deps.replicas, now, slot.group, chunk, slot.tried);
        let Some(peer) = slot.source else {
            return self.parked.push(key);
        };
        let body = RequestBody::Read(Read {
            range: slot.range,
            snapshot: deps.cx.read_layer(),
            exact_layer: false,
        });
        deps.replicas
            .send(deps.cx, peer, Purpose::Read { slot: key }, body);
    }

    /// The read, if it is waiting for this peer's response.
    fn awaiting(&mut self, peer: PeerId, key: Key) -> Option<&mut Slot> {
        self.slots
            .get_mut(key)
            .filter(|slot| slot.source == Some(peer) && slot.response.is_none())
    }

    pub fn on_response(
        &mut self,
        deps: &mut ReadDeps<'_>,
        peer: PeerId,
        key: Key,
        reply: ReadReply,
    ) -> Result<(), MalformedResponse> {
        let Some(slot) = self.awaiting(peer, key) else {
            return Ok(());
        };
        if !well_formed(slot.range, &reply) {
            return Err(MalformedResponse);
        }
        if slot.merge.is_none() && !any_bad(&reply) {
            slot.response = Some(reply);
            self.return_or_park(deps, key);
            return Ok(());
        }
        let merge = slot
            .merge
            .get_or_insert_with(|| Box::new(Merge::new(slot.range)));
        let found = merge.add(peer, &reply);
        slot.tried.insert(peer);
        slot.source = None;
        deps.cx.stats.bad_blocks_found += found;
        if found > 0 {
            tracing::warn!(volume = %deps.cx.volume(), disk = %deps.replicas.peer(peer).disk(), blocks = found,
                "replica returned corrupt or unreadable blocks");
        }
        self.continue_merge(deps, key);
        Ok(())
    }

    pub fn on_aborted(&mut self, cx: &mut Context, peer: PeerId, key: Key) {
        if let Some(slot) = self.awaiting(peer, key) {
            slot.source = None;
            self.parked.push(key);
            cx.wake();
        }
    }

    /// Restarts a group's reads whose source is no longer in sync. Merged reads restart, too,
    /// because their sources are not recorded.
    pub fn on_members_changed(&mut self, g: usize, in_sync: PeerSet) {
        for (key, slot) in self.slots.iter_mut().filter(|(_, s)| s.group == g) {
            if slot.merge.is_some() || !slot.source.is_some_and(|p| in_sync.contains(p)) {
                slot.source = None;
                slot.response = None;
                slot.merge = None;
                slot.tried = PeerSet::EMPTY;
                if !self.parked.contains(&key) {
                    self.parked.push(key);
                }
            }
        }
    }

    /// Assigns the reads to their chunks' new groups (G2).
    pub fn split_groups(&mut self, cx: &Context) {
        for (_, slot) in self.slots.iter_mut() {
            slot.group = cx.group_of(slot.range.chunk);
        }
    }

    /// Retries every parked read.
    pub fn poll(&mut self, deps: &mut ReadDeps<'_>) {
        self.retry_at = None;
        if self.parked.is_empty() {
            return;
        }
        for key in std::mem::take(&mut self.parked) {
            match self.slots.get(key) {
                Some(slot) if slot.response.is_some() => self.return_or_park(deps, key),
                Some(slot) if slot.source.is_some() => {}
                Some(slot) if slot.merge.is_some() => self.continue_merge(deps, key),
                Some(_) => self.send_or_park(deps, key),
                None => {}
            }
        }
    }

    /// Completes a merge, tries the next replica, schedules another round, or fails the read.
    fn continue_merge(&mut self, deps: &mut ReadDeps<'_>, key: Key) {
        let Some(slot) = self.slots.get_mut(key) else {
            return;
        };
        if let Some(merge) = slot.merge.take_if(|merge| merge.is_complete()) {
            if deps.cx.role() != Role::Reader {
                merge.repair(deps, slot.range);
            }
            slot.response = Some(merge.into_response(slot.range));
            return self.return_or_park(deps, key);
        }
        let Some(merge) = &mut slot.merge else { return };
        if !slot.tried.covers(deps.replicas.group(slot.group).in_sync()) {
            return self.send_or_park(deps, key);
        }
        let now = deps.cx.now();
        let waited = now.since(*merge.exhausted_at.get_or_insert(now));
        match merge.retry_at {
            Some(at) if at <= now => {
                merge.retry_at = None;
                slot.tried = PeerSet::EMPTY;
                self.send_or_park(deps, key);
            }
            None if waited >= BAD_BLOCK_TIMEOUT => self.complete(deps, key, Err(ClientError::Io)),
            retry_at => {
                let at = retry_at.unwrap_or(now.after(RETRY_DELAY.max(waited)));
                merge.retry_at = Some(at);
                self.retry_at = Some(self.retry_at.map_or(at, |other| other.min(at)));
                self.parked.push(key);
            }
        }
    }

    /// Returns a verified response to its owner if R6 allows that now.
    fn return_or_park(&mut self, deps: &mut ReadDeps<'_>, key: Key) {
        let Some(slot) = self.slots.get_mut(key) else {
            return;
        };
        let Some(response) = &slot.response else {
            return self.parked.push(key);
        };
        if matches!(slot.owner, Owner::Op { .. }) {
            let versions = deps.writes.versions();
            let awaits_write = !planted(PlantedBug::ReadInFlight)
                && response
                    .blocks
                    .iter()
                    .any(|b| versions.in_flight(b.version));
            if awaits_write || !deps.lease.check(deps.cx, deps.replicas, slot.group) {
                deps.cx.stats.reads_delayed += u64::from(!slot.delayed);
                slot.delayed = true;
                return self.parked.push(key);
            }
        }
        let segments = segments_of(response, slot.skip as usize, slot.length as usize);
        self.complete(deps, key, Ok(segments));
    }

    fn complete(
        &mut self,
        deps: &mut ReadDeps<'_>,
        key: Key,
        result: Result<ReadSegments, ClientError>,
    ) {
        let Some(slot) = self.slots.remove(key) else {
            return;
        };
        match slot.owner {
            Owner::Op { op, part } => deps.ops.complete_read_part(deps.cx, op, part, result),
            Owner::Rmw(rmw) => match result {
                Ok(base) => deps
                    .writes
                    .on_partial_read(deps.cx, deps.replicas, rmw, &base),
                Err(error) => deps
                    .writes
                    .on_partial_read_failed(deps.cx, deps.ops, rmw, error),
            },
        }
    }
}

fn any_bad(reply: &ReadReply) -> bool {
    if planted(PlantedBug::BelievesBadData) {
        return reply.blocks.iter().any(|b| b.state == BlockState::Bad);
    }
    let sums = checksums(&reply.data);
    let mut next = sums.iter();
    reply.blocks.iter().any(|b| match b.state {
        BlockState::Bad => true,
        BlockState::Data => next.next() != Some(&b.checksum),
        BlockState::Absent | BlockState::Tombstone => false,
    })
}

/// The requested bytes of a response. Holes are represented by their length.
fn segments_of(reply: &ReadReply, head: usize, length: usize) -> ReadSegments {
    let mut segments = ReadSegments::new();
    let (mut skip, mut rest, mut at) = (head, length, 0);
    let blocks = &reply.blocks;
    let mut index = 0;
    while index < blocks.len() && rest > 0 {
        let data = blocks[index].state == BlockState::Data;
        let run = blocks[index..]
            .iter()
            .take_while(|b| (b.state == BlockState::Data) == data)
            .count();
        let bytes = run * BLOCK_SIZE;
        let take = (bytes - skip).min(rest);
        if data {
            for part in slice_payload(&reply.data, at + skip, take) {
                segments.push(ReadSegment::Data(part));
            }
            at += bytes;
        } else {
            segments.push(ReadSegment::Zeroes(take as u32));
        }
        skip = 0;
        rest -= take;
        index += run;
    }
    segments
}
