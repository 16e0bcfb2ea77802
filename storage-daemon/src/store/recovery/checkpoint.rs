//! Loading the index from the checkpoint.
//!
//! Invariants:
//! - The pages of an intent are left out of the index, and recovered from their old and new sectors.
//! - A change that precedes its chunk's image is harmless: the image replaces the result, and a
//!   chunk that was empty at its turn has lost its fragments through such changes.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::{
    ChainReader, CheckpointChange, CheckpointEntry, CheckpointRoot, Fingerprint, FormatError,
};
use crate::store::checkpoint::Checkpointer;
use crate::store::device::Device;
use crate::store::index::chunk::Chunk;
use crate::store::index::{Index, PageKey, Slot};

/// Replica slots by physical page.
pub(super) type PageOwners = BTreeMap<u32, BTreeSet<Slot>>;

/// The pages of an interrupted write-back pass.
#[derive(Default)]
pub(super) struct Intent {
    pub(super) keys: BTreeSet<PageKey>,
    /// The physical pages that they had, or were to get, with the slots of their replicas.
    pub(super) pages: PageOwners,
}

/// Applies the frames of a chain to the index.
pub(super) struct CheckpointLoader {
    root: CheckpointRoot,
    reader: ChainReader,
    pages: Vec<u32>,
    intent: Intent,
}

impl CheckpointLoader {
    pub(super) fn new(root: CheckpointRoot, device: &Device) -> Self {
        let reader = ChainReader::new(root, device.salt, device.superblock.page_high_water);
        Self {
            root,
            reader,
            pages: vec![root.first_page],
            intent: Intent::default(),
        }
    }

    pub(super) fn next_page(&self) -> Option<u32> {
        self.reader.next_page()
    }

    pub(super) fn on_frame(
        &mut self,
        device: &mut Device,
        index: &mut Index,
        bytes: &[u8],
    ) -> Result<(), FormatError> {
        let frame = self.reader.accept(bytes)?;
        self.pages.push(frame.header.next_page);
        device.sector_generation = device.sector_generation.max(frame.header.sector_generation);
        for entry in &frame.entries {
            self.apply(index, entry, frame.is_intent);
        }
        Ok(())
    }

    fn apply(&mut self, index: &mut Index, entry: &CheckpointEntry, is_intent: bool) {
        let slot = index.by_number.get(&entry.replica).copied();
        let Some(replica) = slot.and_then(|slot| index.by_slot_mut(slot)) else {
            return;
        };
        match entry.change {
            CheckpointChange::Bound {
                layer,
                highest,
                stored_highest,
            } => {
                replica.bounds.raise(layer, highest);
                replica.home_highest = replica.home_highest.max(stored_highest);
            }
            CheckpointChange::Chunk {
                highest,
                fingerprint,
            } => {
                let chunk = replica.chunks.of(entry.chunk);
                *chunk = Chunk::default();
                chunk.raise_highest(highest);
                chunk.set_fingerprint(fingerprint);
                chunk.extend(&entry.fragments);
            }
            CheckpointChange::More => replica.chunks.of(entry.chunk).extend(&entry.fragments),
            CheckpointChange::Page {
                layer,
                page,
                highest,
                before,
                after,
            } => {
                let key = PageKey {
                    slot: replica.slot,
                    chunk: entry.chunk,
                    layer,
                    page,
                };
                let (mut fragments, mut after) = (&entry.fragments[..], after);
                if is_intent {
                    self.intent.keys.insert(key);
                    for fragment in replica.fragments(key).iter().chain(fragments) {
                        let owners = self.intent.pages.entry(fragment.physical).or_default();
                        owners.insert(key.slot);
                    }
                    (fragments, after) = (&[], Fingerprint::default());
                }
                replica.home_highest = replica.home_highest.max(highest);
                let chunk = replica.note(entry.chunk, layer, highest);
                chunk.replace(layer, page, fragments);
                chunk.adjust_fingerprint(after - before);
            }
        }
    }

    /// Call after the last frame.
    pub(super) fn finish(self) -> (Checkpointer, Intent) {
        let stale = self
            .intent
            .keys
            .iter()
            .map(|key| (key.slot, key.chunk))
            .collect();
        (
            Checkpointer::resume(self.root, self.pages, stale),
            self.intent,
        )
    }
}
