//! Replica slot updates: creation, fences, descriptors, the suspect flag and removal.
//!
//! Invariants:
//! - A body is durable before a header references it. Both header copies are durable before the
//!   change takes effect in memory and is acknowledged.
//! - A replica number is durably allocated in the superblock before a slot uses it.
//! - A replica's layer list revision never decreases (docs/internals/snapshots.md, S6).
//! - Requests for one volume run in order. Requests for different volumes share syncs.

use std::collections::{BTreeSet, VecDeque};

use ashlar_platform::invariant;
use ashlar_proto::descriptor::VolumeDescriptor;
use ashlar_proto::ids::{Epoch, ReplicaState, VolumeId};
use ashlar_proto::layers::LayerList;
use bytes::Bytes;

use crate::format::{Body, Link, ReplicaHeader, SECTOR, Superblock, encode_body};
use crate::store::api::{StoreCommand, StoreConfig, StoreError, StoreReply, StoreRequest};
use crate::store::contents::Contents;
use crate::store::device::io_queue::{IoOwner, IoQueue};
use crate::store::device::superblock::SuperblockAction;
use crate::store::device::sync::{SyncAction, Syncer};
use crate::store::device::{Device, block_of};
use crate::store::index::replica::{Replica, replica_info};
use crate::store::index::{Index, Slot};
use crate::store::load::Load;
use crate::store::request::respond;
use crate::store::snapshots::coalesce::Coalescer;
use crate::store::space::reclaim::Reclaimer;

/// Maximum changes that share one round of syncs.
const GROUP_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    Idle,
    Superblock,
    Bodies,
    BodySync,
    Headers,
    HeaderSync,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Create,
    Change,
    Fence,
    Drop,
    /// Removes a flattened clone's link. There is no request to reply to.
    Unlink,
    /// Rewrites a corrupt slot from memory, also without a request.
    Repair,
}

struct Item {
    tag: u64,
    slot: Slot,
    header: ReplicaHeader,
    body: Option<(Vec<u8>, Body)>,
    kind: Kind,
}

impl Item {
    /// Whether the header may replace that of the slot's current replica.
    fn may_replace(&self, current: Option<&Replica>) -> bool {
        let Some(old) = current.map(|replica| &replica.header) else {
            return matches!(self.kind, Kind::Create | Kind::Repair);
        };
        match self.kind {
            Kind::Create => false,
            Kind::Drop => true,
            Kind::Change | Kind::Fence | Kind::Unlink | Kind::Repair => {
                self.header.replica == old.replica && self.header.fence >= old.fence
            }
        }
    }
}

/// Queued slot requests, and the group being committed.
#[derive(Default)]
pub(crate) struct ReplicaSlots {
    queue: VecDeque<(u64, StoreRequest)>,
    group: Vec<Item>,
    /// Slots that await a repair.
    corrupt: BTreeSet<Slot>,
    /// `queue` or `group` contains a drop. Cached because every event checks it.
    dropping: bool,
    stage: Stage,
    outstanding: u32,
}

impl ReplicaSlots {
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.corrupt.is_empty() && self.stage == Stage::Idle
    }

    /// A replica is or will be dropped: write-back must not begin.
    pub(crate) fn is_dropping(&self) -> bool {
        self.dropping
    }

    /// The slots whose changes take effect when the current sync completes.
    pub(super) fn committing(&self) -> impl Iterator<Item = Slot> {
        self.group
            .iter()
            .filter(|_| self.stage == Stage::HeaderSync)
            .map(|item| item.slot)
    }

    fn update_dropping(&mut self) {
        self.dropping = self.group.iter().any(|i| i.kind == Kind::Drop)
            || self
                .queue
                .iter()
                .any(|(_, r)| matches!(r, StoreRequest::DropReplica { .. }));
    }

    pub(crate) fn take_tags(&mut self) -> Vec<u64> {
        self.dropping = false;
        let queued = self.queue.drain(..).map(|(tag, _)| tag);
        let group = self
            .group
            .drain(..)
            .filter(|i| !matches!(i.kind, Kind::Unlink | Kind::Repair));
        queued.chain(group.map(|i| i.tag)).collect()
    }

    pub(super) fn enqueue(
        &mut self,
        config: &StoreConfig,
        tag: u64,
        request: StoreRequest,
        out: &mut Vec<StoreCommand>,
    ) {
        if self.queue.len() >= config.queue_requests_max {
            return respond(out, tag, Err(StoreError::Busy));
        }
        self.dropping |= matches!(request, StoreRequest::DropReplica { .. });
        self.queue.push_back((tag, request));
    }

    /// Starts the next group unless one is in flight. Drops stay queued unless `may_drop`.
    pub(super) fn start_group(
        &mut self,
        device: &mut Device,
        index: &Index,
        unlinks: &[Slot],
        may_drop: bool,
        out: &mut Vec<StoreCommand>,
    ) {
        if self.stage != Stage::Idle || (self.is_idle() && unlinks.is_empty()) {
            return;
        }
        let mut later = VecDeque::new();
        let mut seen: Vec<VolumeId> = Vec::new();
        let mut created = false;
        for (tag, request) in std::mem::take(&mut self.queue) {
            let volume = volume_of(&request);
            let dropping = matches!(request, StoreRequest::DropReplica { .. });
            if seen.contains(&volume)
                || self.waits_for_link(index, &request)
                || self.group.len() >= GROUP_MAX
                || (dropping && !may_drop)
            {
                seen.push(volume);
                later.push_back((tag, request));
                continue;
            }
            match self.plan(device, index, tag, request) {
                Err(error) => respond(out, tag, Err(error)),
                Ok(None) => respond(out, tag, Ok(StoreReply::Done)),
                Ok(Some(item)) => {
                    seen.push(volume);
                    created |= item.kind == Kind::Create;
                    self.group.push(item);
                }
            }
        }
        self.queue = later;
        self.update_dropping();
        self.plan_unlinks(index, unlinks);
        self.plan_repairs(index, device.salt);
        if self.group.is_empty() {
            return;
        }
        for item in &self.group {
            invariant!(
                item.may_replace(index.by_slot(item.slot)),
                "a slot keeps its replica until a drop, and its fence never falls"
            );
        }
        if created {
            self.stage = Stage::Superblock;
            device.superblock_writer.request(SuperblockAction::Slots);
        } else {
            self.write_bodies(device, out);
        }
    }

    /// Adds unlinks for the slots that the group does not already change.
    fn plan_unlinks(&mut self, index: &Index, slots: &[Slot]) {
        for &slot in slots {
            let busy = self.group.iter().any(|i| i.slot == slot);
            if let Some(r) = index.by_slot(slot).filter(|_| !busy) {
                let mut header = r.header.clone();
                header.generation += 1;
                header.link = None;
                self.group.push(Item {
                    tag: 0,
                    slot,
                    header,
                    body: None,
                    kind: Kind::Unlink,
                });
            }
        }
    }

    /// Schedules the repair of a slot. Returns false if the slot is being written.
    pub(super) fn mark_corrupt(&mut self, slot: Slot) -> bool {
        !self.is_changing(slot) && self.corrupt.insert(slot)
    }

    fn is_changing(&self, slot: Slot) -> bool {
        self.group.iter().any(|item| item.slot == slot)
    }

    fn plan_repairs(&mut self, index: &Index, salt: u32) {
        for slot in std::mem::take(&mut self.corrupt) {
            if self.is_changing(slot) {
                self.corrupt.insert(slot);
                continue;
            }
            let replica = index.by_slot(slot);
            let mut header = replica.map(|r| r.header.clone()).unwrap_or_default();
            header.generation += 1;
            header.salt = salt;
            let body = replica.filter(|r| r.has_body()).and_then(|r| {
                let (descriptor, layers) = (r.descriptor.clone(), r.layers.clone());
                place_body(&mut header, Body { descriptor, layers }).ok()
            });
            self.group.push(Item {
                tag: 0,
                slot,
                header,
                body,
                kind: Kind::Repair,
            });
        }
    }

    /// Keeps the creation of a link and the drop of its parent in different groups.
    fn waits_for_link(&self, index: &Index, request: &StoreRequest) -> bool {
        let mut group = self.group.iter();
        match request {
            StoreRequest::PutFence { link: Some(l), .. } => {
                let parent = index.by_volume.get(&l.parent.volume);
                group.any(|i| i.kind == Kind::Drop && Some(&i.slot) == parent)
            }
            StoreRequest::DropReplica { volume } => {
                group.any(|i| i.header.link.is_some_and(|l| l.parent.volume == *volume))
            }
            _ => false,
        }
    }

    /// Validates a request and computes its change. `None` means no change.
    fn plan(
        &self,
        device: &mut Device,
        index: &Index,
        tag: u64,
        request: StoreRequest,
    ) -> Result<Option<Item>, StoreError> {
        let volume = volume_of(&request);
        let current = index.replica(volume).map(|r| {
            (
                r.slot,
                r.header.clone(),
                r.descriptor.as_ref().map_or(Epoch(0), |d| d.epoch),
            )
        });
        let incarnation = device.superblock.incarnation;
        if let StoreRequest::PutFence {
            epoch,
            create: true,
            rebuild_epoch,
            link,
            ..
        } = &request
            && current.is_none()
        {
            let slot = self.free_slot(index).ok_or(StoreError::NoSpace)?;
            let mut header = ReplicaHeader {
                replica: device.superblock.next_replica,
                volume,
                fence: *epoch,
                rebuild_epoch: *rebuild_epoch,
                trusted: incarnation,
                sound: incarnation,
                salt: device.salt,
                generation: 1,
                ..ReplicaHeader::default()
            };
            index.plan_link(&mut header, *link)?;
            device.superblock.next_replica += 1;
            return Ok(Some(Item {
                tag,
                slot,
                header,
                body: None,
                kind: Kind::Create,
            }));
        }
        let (slot, mut header, descriptor_epoch) = current.ok_or(StoreError::UnknownVolume)?;
        header.generation += 1;
        let mut body = None;
        let mut kind = Kind::Change;
        match request {
            StoreRequest::PutFence {
                epoch,
                rebuild_epoch,
                ..
            } => {
                if epoch < header.fence {
                    return Err(StoreError::Fenced(header.fence));
                }
                header.fence = epoch;
                if rebuild_epoch > Epoch(0) {
                    header.rebuild_epoch = rebuild_epoch;
                    header.sound = incarnation;
                    // A clone that lost its parent is rebuilt without a link.
                    let tied = |l: &Link| index.base_of(l).is_some();
                    header.link = header.link.filter(tied);
                }
                kind = Kind::Fence;
            }
            StoreRequest::PutDescriptor { mut descriptor } => {
                let floor = header.fence.max(descriptor_epoch);
                if descriptor.epoch < floor {
                    return Err(StoreError::Fenced(floor));
                }
                check_layers(&descriptor.layers)?;
                let held = index.replica(volume).map(|r| &r.layers);
                if let Some(held) = held.filter(|l| l.revision >= descriptor.layers.revision) {
                    descriptor.layers = held.clone();
                }
                header.fence = descriptor.epoch;
                if is_in_sync(&device.superblock, &descriptor) {
                    header.rebuild_epoch = Epoch(0);
                }
                let new = Body {
                    layers: descriptor.layers.clone(),
                    descriptor: Some(descriptor),
                };
                body = Some(place_body(&mut header, new)?);
            }
            StoreRequest::PutLayers { layers, .. } => {
                check_layers(&layers)?;
                let Some(r) = index.replica(volume) else {
                    return Err(StoreError::UnknownVolume);
                };
                if layers.revision <= r.layers.revision {
                    return Ok(None);
                }
                let mut descriptor = r.descriptor.clone();
                if let Some(d) = &mut descriptor {
                    d.layers = layers.clone();
                }
                body = Some(place_body(&mut header, Body { descriptor, layers })?);
            }
            StoreRequest::ClearSuspect { .. } => header.trusted = incarnation,
            StoreRequest::DropReplica { .. } => {
                if index.has_clones(slot) {
                    return Err(StoreError::HasClones);
                }
                let generation = header.generation;
                header = ReplicaHeader {
                    generation,
                    salt: device.salt,
                    ..ReplicaHeader::default()
                };
                kind = Kind::Drop;
            }
            _ => return Err(StoreError::Invalid("not a replica slot request")),
        }
        Ok(Some(Item {
            tag,
            slot,
            header,
            body,
            kind,
        }))
    }

    fn free_slot(&self, index: &Index) -> Option<Slot> {
        index.slots().find(|slot| {
            index.by_slot(*slot).is_none() && self.group.iter().all(|item| item.slot != *slot)
        })
    }

    fn write_bodies(&mut self, device: &mut Device, out: &mut Vec<StoreCommand>) {
        self.stage = Stage::Bodies;
        let mut writes = Vec::new();
        for item in &self.group {
            if let Some((bytes, _)) = &item.body {
                let offset = item.slot.offset(&device.geometry)
                    + ReplicaHeader::body_offset(item.header.body_area);
                let length = bytes.len().next_multiple_of(crate::format::IO_BLOCK);
                let mut buffer = ashlar_platform::buffer::AlignedBuffer::zeroed(length);
                buffer[..bytes.len()].copy_from_slice(bytes);
                writes.push((offset, buffer.freeze()));
            }
        }
        if writes.is_empty() {
            return self.write_headers(device, out);
        }
        self.write_all(&mut device.io, writes, out);
    }

    fn write_headers(&mut self, device: &mut Device, out: &mut Vec<StoreCommand>) {
        self.stage = Stage::Headers;
        let mut writes = Vec::new();
        for item in &self.group {
            let block = block_of(&item.header.encode());
            debug_assert!(block.len() >= SECTOR);
            for copy in ReplicaHeader::COPIES {
                writes.push((item.slot.offset(&device.geometry) + copy, block.clone()));
            }
        }
        self.write_all(&mut device.io, writes, out);
    }

    fn write_all(
        &mut self,
        io: &mut IoQueue,
        writes: Vec<(u64, Bytes)>,
        out: &mut Vec<StoreCommand>,
    ) {
        self.outstanding = writes.len() as u32;
        for (offset, data) in writes {
            io.write_block(IoOwner::Slots, offset, data, out);
        }
    }

    pub(super) fn on_written(&mut self, sync: &mut Syncer) {
        self.outstanding -= 1;
        if self.outstanding > 0 {
            return;
        }
        self.stage = match self.stage {
            Stage::Bodies => Stage::BodySync,
            _ => Stage::HeaderSync,
        };
        sync.request_after_write(SyncAction::Slots);
    }

    pub(super) fn on_durable(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        coalescer: &mut Coalescer,
        reclaimer: &mut Reclaimer,
        out: &mut Vec<StoreCommand>,
    ) {
        match self.stage {
            Stage::Superblock => self.write_bodies(device, out),
            Stage::BodySync => self.write_headers(device, out),
            Stage::HeaderSync => {
                self.stage = Stage::Idle;
                for item in std::mem::take(&mut self.group) {
                    apply_change(
                        load,
                        &device.superblock,
                        contents,
                        coalescer,
                        reclaimer,
                        item,
                        out,
                    );
                }
                self.update_dropping();
            }
            Stage::Idle | Stage::Bodies | Stage::Headers => {}
        }
    }
}

fn volume_of(request: &StoreRequest) -> VolumeId {
    match request {
        StoreRequest::PutFence { volume, .. }
        | StoreRequest::PutLayers { volume, .. }
        | StoreRequest::ClearSuspect { volume }
        | StoreRequest::DropReplica { volume } => *volume,
        StoreRequest::PutDescriptor { descriptor } => descriptor.volume,
        _ => VolumeId::NIL,
    }
}

fn check_layers(layers: &LayerList) -> Result<(), StoreError> {
    layers.check().map_err(|error| StoreError::Invalid(error.0))
}

/// Encodes a body and points the header at the slot's unused area.
fn place_body(header: &mut ReplicaHeader, body: Body) -> Result<(Vec<u8>, Body), StoreError> {
    let bytes = encode_body(&body)
        .map_err(|_| StoreError::Invalid("descriptor and layer list exceed the replica slot"))?;
    header.body_area ^= 1;
    header.body_bytes = bytes.len() as u32;
    header.body_checksum = crc32c::crc32c(&bytes);
    Ok((bytes, body))
}

fn apply_change(
    load: Load,
    superblock: &Superblock,
    contents: &mut Contents,
    coalescer: &mut Coalescer,
    reclaimer: &mut Reclaimer,
    item: Item,
    out: &mut Vec<StoreCommand>,
) {
    let volume = item.header.volume;
    match item.kind {
        Kind::Drop => {
            let number = contents
                .index
                .by_slot(item.slot)
                .map_or(0, |r| r.header.replica);
            let mut pages = contents.index.remove(item.slot, &mut contents.allocator);
            // Pages that WAL records reference are freed with those records.
            let named = contents.wal.redirected_pages(number);
            pages.retain(|p| !named.contains(p));
            if !named.is_empty() {
                contents.wal.release_through_open();
            }
            reclaimer.release_later(load, &mut contents.wal, pages);
            return respond(out, item.tag, Ok(StoreReply::Done));
        }
        Kind::Create => {
            let base = item.header.link.and_then(|l| contents.index.base_of(&l));
            let mut replica = Replica::new(item.slot, item.header);
            replica.base = base;
            contents.index.add(replica);
        }
        Kind::Unlink => {
            if let Some(r) = contents.index.by_slot_mut(item.slot) {
                r.header = item.header;
                (r.base, r.flatten) = (None, None);
                tracing::info!(%volume, "flattened the clone's replica on this disk");
            }
            return;
        }
        Kind::Repair => {
            if let Some(r) = contents.index.by_slot_mut(item.slot) {
                r.header = item.header;
            }
            return;
        }
        Kind::Change | Kind::Fence => {
            if let Some(r) = contents.index.by_slot_mut(item.slot) {
                r.header = item.header;
                if let Some((_, body)) = item.body {
                    let newer = body.layers.revision > r.layers.revision;
                    r.descriptor = body.descriptor;
                    if newer {
                        contents
                            .index
                            .adopt_layers(item.slot, body.layers, &mut contents.wal);
                        coalescer.wake();
                    }
                }
            }
        }
    }
    let reply = match (
        item.kind,
        contents
            .index
            .replica(volume)
            .map(|r| replica_info(superblock, r)),
    ) {
        (Kind::Change, _) => Ok(StoreReply::Done),
        (kind, Some(replica)) => Ok(StoreReply::Fenced {
            existed: kind == Kind::Fence,
            replica,
        }),
        (_, None) => Err(StoreError::UnknownVolume),
    };
    respond(out, item.tag, reply);
}

/// The descriptor has this disk in sync and nowhere rebuilding.
fn is_in_sync(superblock: &Superblock, descriptor: &VolumeDescriptor) -> bool {
    let mine = descriptor
        .groups
        .iter()
        .flatten()
        .filter(|r| r.disk == superblock.disk);
    let (mut in_sync, mut rebuilding) = (false, false);
    for r in mine {
        in_sync |= r.state == ReplicaState::InSync;
        rebuilding |= r.state == ReplicaState::Rebuilding;
    }
    in_sync && !rebuilding
}
