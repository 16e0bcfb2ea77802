//! Replica slot recovery: selects the valid header copy and repairs the other.
//!
//! Invariants:
//! - A slot is corrupt only if both copies are invalid.
//! - Both copies are equal before the store is ready. Otherwise losing one after a torn update
//!   could revive a dropped replica or a lower fence.

use std::collections::{BTreeMap, BTreeSet};

use super::{Recovery, SINGLE};
use crate::format::{IO_BLOCK, ReplicaHeader, Superblock, decode_body};
use crate::store::api::StoreCommand;
use crate::store::device::io_queue::IoOwner;
use crate::store::device::{Device, block_of};
use crate::store::index::replica::Replica;
use crate::store::index::{Index, Slot};

/// Slots that need repair.
#[derive(Default)]
pub(crate) struct SlotFixes {
    /// Header copies read individually so far.
    copies: BTreeMap<Slot, Vec<Option<ReplicaHeader>>>,
    /// Neither copy is valid.
    corrupt: Vec<Slot>,
    /// A copy differs from the header that applies.
    mismatched: Vec<(Slot, ReplicaHeader)>,
}

impl SlotFixes {
    pub(crate) fn corrupt(&self) -> usize {
        self.corrupt.len()
    }
}

impl Recovery {
    pub(super) fn on_slot(
        &mut self,
        device: &Device,
        index: &mut Index,
        id: u64,
        bytes: Option<&[u8]>,
    ) {
        let Some(slot) = index.slot(id as u32) else {
            return;
        };
        let decode = |at: u64| {
            let copy = bytes.and_then(|b| b.get(at as usize..))?;
            ReplicaHeader::decode(copy, device.salt).ok()
        };
        let copies = if id & SINGLE != 0 {
            let found = self.slots.copies.entry(slot).or_default();
            found.push(decode(0));
            if found.len() < ReplicaHeader::COPIES.len() {
                return;
            }
            std::mem::take(found)
        } else if bytes.is_none() {
            // Read each copy separately, so that a bad sector does not lose both.
            for copy in ReplicaHeader::COPIES {
                let at = slot.offset(&device.geometry) + copy;
                self.reads.push_back((id | SINGLE, at, IO_BLOCK as u64));
            }
            return;
        } else {
            ReplicaHeader::COPIES.map(decode).to_vec()
        };
        let newest = copies.iter().flatten().max_by_key(|h| h.generation);
        let Some(h) = newest.cloned() else {
            self.slots.corrupt.push(slot);
            self.victims.insert(slot);
            return;
        };
        if copies.iter().any(|copy| copy.as_ref() != Some(&h)) {
            self.slots.mismatched.push((slot, h.clone()));
        }
        if h.replica == 0 {
            return;
        }
        if h.body_bytes > 0 {
            self.bodies.insert(slot, h.clone());
        }
        index.add(Replica::new(slot, h));
    }

    /// Carries the intact replicas over into a new damage incarnation. Their headers are written
    /// after the superblock, so a crash leaves too many replicas corrupt, and never too few.
    pub(super) fn spare_intact_replicas(&mut self, superblock: &Superblock, index: &mut Index) {
        let is_intact = |replica: &Replica| {
            let bases = index.bases(replica.slot).into_iter().map(|base| base.slot);
            let mut sources = bases.chain([replica.slot]);
            replica.header.sound >= superblock.damage_incarnation
                && !sources.any(|slot| self.victims.contains(&slot))
        };
        let intact = index.replicas.iter().flatten().filter(|r| is_intact(r));
        let intact: BTreeSet<Slot> = intact.map(|replica| replica.slot).collect();
        let fixes = &mut self.slots.mismatched;
        fixes.retain(|(slot, _)| !intact.contains(slot));
        let replicas = index.replicas.iter_mut().flatten();
        for replica in replicas.filter(|replica| intact.contains(&replica.slot)) {
            replica.header.sound = superblock.incarnation;
            replica.header.generation += 1;
            fixes.push((replica.slot, replica.header.clone()));
        }
    }

    pub(super) fn on_body(&mut self, index: &mut Index, id: u64, bytes: Option<&[u8]>) {
        let slot = index.slot(id as u32);
        let Some((&slot, h)) = slot.and_then(|slot| self.bodies.get_key_value(&slot)) else {
            return;
        };
        let body = bytes
            .and_then(|b| b.get(..h.body_bytes as usize))
            .filter(|b| crc32c::crc32c(b) == h.body_checksum);
        match body.map(decode_body) {
            Some(Ok(body)) => {
                if let Some(replica) = index.by_slot_mut(slot) {
                    replica.descriptor = body.descriptor;
                    replica.layers = body.layers;
                }
            }
            _ => {
                self.victims.insert(slot);
                self.loss.layering = true;
            }
        }
    }
}

/// Frees corrupt slots and rewrites mismatched headers. Returns the number of writes.
pub(super) fn write_slots(
    device: &mut Device,
    fixes: &mut SlotFixes,
    out: &mut Vec<StoreCommand>,
) -> u32 {
    let free = ReplicaHeader {
        generation: 1,
        salt: device.salt,
        ..ReplicaHeader::default()
    };
    let corrupt = fixes.corrupt.drain(..).map(|slot| (slot, free.clone()));
    let mut writes = 0;
    for (slot, header) in corrupt.chain(fixes.mismatched.drain(..)) {
        for copy in ReplicaHeader::COPIES {
            let offset = slot.offset(&device.geometry) + copy;
            device
                .io
                .write_block(IoOwner::Fix, offset, block_of(&header.encode()), out);
            writes += 1;
        }
    }
    writes
}
