//! Block lookup: in a class (docs/internals/snapshots.md, S7), or at and below a
//! layer number.
//!
//! An `Err` names a sector block that must be loaded first.
//!
//! Invariants:
//! - The highest version wins, regardless of layer: until all replicas share a layer list, an older
//!   block may have a higher layer number (S9). A corrupt block of unknown version hides lower
//!   layers. Results therefore do not depend on coalescing progress.
//! - The search runs downwards, visits only layers that may have the block, and stops when no lower
//!   layer can be newer.

use ashlar_proto::ids::{SnapshotNumber, Version};
use ashlar_proto::wire::{self, BlockState};

use super::Contents;
use crate::format::{Fingerprint, Fragment, Geometry, StoredState};
use crate::store::damage::{DATA_IN_PLACE, casts_doubt};
use crate::store::index::chunk::Chunk;
use crate::store::index::replica::Replica;
use crate::store::index::sector_cache::SectorCache;
use crate::store::index::{BlockKey, Index, Overlay, Place, Slot};
use crate::store::wal::Wal;

pub(crate) const ABSENT: Resolved = Resolved {
    state: BlockState::Absent,
    version: Version::ZERO,
    checksum: 0,
    offset: 0,
    batch: 0,
    unversioned: false,
};

/// The state of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Resolved {
    pub(crate) state: BlockState,
    /// ZERO if absent; an upper bound if `unversioned`.
    pub(crate) version: Version,
    pub(crate) checksum: u32,
    /// Where the data is on the disk, if `Data` or if only its metadata is lost. Otherwise 0.
    pub(crate) offset: u64,
    /// The batch whose completion makes this visible, 0: none.
    pub(crate) batch: u64,
    /// Bad, and the version is not known.
    pub(crate) unversioned: bool,
}

impl Resolved {
    /// Whether this block, from a lower layer, takes precedence over `higher`.
    #[inline]
    pub(crate) fn beats(&self, higher: &Self) -> bool {
        self.state != BlockState::Absent
            && (higher.state == BlockState::Absent
                || (!self.unversioned && !higher.unversioned && self.version > higher.version))
    }
}

/// The sources of a block's state.
struct Places<'a> {
    cache: &'a mut SectorCache,
    log: &'a Wal,
    geometry: &'a Geometry,
    index: &'a Index,
    replica: &'a Replica,
}

impl Places<'_> {
    fn logged(&self, overlay: &Overlay, index: u8) -> Resolved {
        let (version, checksum, batch) = (overlay.version, overlay.checksum, overlay.batch);
        let found = Resolved {
            version,
            checksum,
            batch,
            ..ABSENT
        };
        match overlay.place {
            Place::Erased => Resolved { batch, ..ABSENT },
            Place::Bad | Place::BadUnversioned => Resolved {
                state: BlockState::Bad,
                unversioned: overlay.place == Place::BadUnversioned,
                ..found
            },
            Place::Wal(position) => {
                let offset = self.log.batch(batch).map_or(0, |b| b.data_offset(position));
                Resolved {
                    state: BlockState::Data,
                    offset: self.geometry.log_offset + offset,
                    ..found
                }
            }
            Place::Page(physical) => Resolved {
                state: BlockState::Data,
                offset: self.geometry.block_offset(physical, index),
                ..found
            },
        }
    }

    #[inline]
    fn stored(
        &mut self,
        chunk: &Chunk,
        key: BlockKey,
        fragment: Fragment,
    ) -> Result<Resolved, u32> {
        let owner = (self.replica.header.replica, key.chunk);
        let slot = fragment.slot_of(key.index());
        let offset = self.geometry.block_offset(fragment.physical, slot);
        let Some(b) = self.cache.stored_block(owner, fragment, key.index())? else {
            // Write-back frees blocks before it updates the index.
            if self.index.rewrites.contains_key(&key.page()) {
                return Ok(ABSENT);
            }
            chunk.set_fingerprint(Fingerprint::UNKNOWN);
            // A valid sector without the block is stale, and so may be the data.
            let is_corrupt = self.cache.verified(fragment.physical)?.is_none();
            return Ok(Resolved {
                offset: if is_corrupt { offset } else { 0 },
                state: BlockState::Bad,
                version: self.replica.home_highest,
                unversioned: true,
                ..ABSENT
            });
        };
        let found = Resolved {
            version: b.version,
            checksum: b.checksum,
            ..ABSENT
        };
        Ok(match b.state {
            StoredState::Absent => ABSENT,
            StoredState::Bad => Resolved {
                state: BlockState::Bad,
                ..found
            },
            StoredState::BadUnversioned => Resolved {
                state: BlockState::Bad,
                unversioned: true,
                checksum: 0,
                offset: if b.checksum == DATA_IN_PLACE {
                    offset
                } else {
                    0
                },
                ..found
            },
            StoredState::Data => Resolved {
                state: BlockState::Data,
                offset,
                ..found
            },
        })
    }

    /// Resolves a block in the fragments of the key's layer. Only a lost write leaves two copies
    /// there without an overlay entry.
    #[inline]
    fn in_layer(&mut self, chunk: &Chunk, key: BlockKey) -> Result<Resolved, u32> {
        let mut best = ABSENT;
        for fragment in chunk
            .fragments(key.page().page, key.layer..=key.layer)
            .filter(|f| f.has(key.index()))
        {
            let found = self.stored(chunk, key, fragment)?;
            if best.state == BlockState::Absent || found.version > best.version {
                best = found;
            }
        }
        Ok(best)
    }
}

impl Contents {
    /// Resolves a block in the class of the key's canonical layer.
    pub(crate) fn resolve_in_class(&mut self, key: BlockKey) -> Result<Resolved, u32> {
        let floor = self.index.by_slot(key.slot);
        let floor = floor.map_or(0, |r| r.oldest_of_class(key.layer));
        self.resolve_from(key, floor)
    }

    /// Like [`Self::resolve_in_class`], but ignores inherited blocks.
    pub(crate) fn resolve_own_class(&mut self, key: BlockKey) -> Result<Resolved, u32> {
        let floor = self.index.by_slot(key.slot);
        let floor = floor.map_or(0, |r| r.oldest_of_class(key.layer));
        self.find_own(key, floor).map(|(found, _)| found)
    }

    /// The state that a reader sees; the read's number is canonical.
    #[inline]
    pub(crate) fn resolve(
        &mut self,
        slot: Slot,
        read: &wire::Read,
        block: u16,
    ) -> Result<Resolved, u32> {
        let key = BlockKey {
            slot,
            chunk: read.range.chunk.0,
            layer: read.snapshot.0,
            block,
        };
        if read.exact_layer {
            self.resolve_in_class(key)
        } else {
            self.resolve_from(key, 0)
        }
    }

    /// Like [`Self::resolve`], but a block with unreadable metadata is bad at once. The client
    /// reads another replica, and nothing is overwritten on that evidence.
    #[inline]
    pub(crate) fn resolve_for_client(
        &mut self,
        slot: Slot,
        read: &wire::Read,
        block: u16,
    ) -> Result<Resolved, u32> {
        self.cache.is_client_read = true;
        self.cache.is_head_read = read.snapshot == SnapshotNumber::HEAD && !read.exact_layer;
        let found = self.resolve(slot, read, block);
        (self.cache.is_client_read, self.cache.is_head_read) = (false, false);
        found
    }

    /// The block of the highest version in the layers from the key's down to `floor`.
    #[inline]
    fn resolve_from(&mut self, key: BlockKey, floor: u32) -> Result<Resolved, u32> {
        self.find_from(key, floor).map(|(found, _)| found)
    }

    /// The block that a read at the key's number sees, and the number of its layer.
    pub(crate) fn find_at_or_below(&mut self, key: BlockKey) -> Result<(Resolved, u32), u32> {
        self.find_from(key, 0)
    }

    fn find_from(&mut self, key: BlockKey, floor: u32) -> Result<(Resolved, u32), u32> {
        let (found, at) = self.find_own(key, floor)?;
        let linked = self
            .index
            .by_slot(key.slot)
            .is_some_and(|r| r.base.is_some());
        if found.state != BlockState::Absent || floor > 0 || !linked {
            return Ok((found, at));
        }
        let inherited = self.inherited(key)?;
        let batch = found.batch.max(inherited.batch);
        Ok((Resolved { batch, ..inherited }, 0))
    }

    /// Searches from the key's layer down to `floor`, ignoring inherited blocks.
    pub(crate) fn find_own(&mut self, key: BlockKey, floor: u32) -> Result<(Resolved, u32), u32> {
        let trimmed = self
            .index
            .by_slot(key.slot)
            .and_then(|r| r.trims.newest(key.chunk, floor..=key.layer, key.block));
        let (data, data_layer) = self.find_data(key, floor, trimmed.map(|(_, e)| e.version))?;
        let Some(((layer, tombstone), replica)) = trimmed.zip(self.index.by_slot(key.slot)) else {
            return Ok((data, data_layer));
        };
        self.lookups += 1;
        let is_hidden = if data.unversioned {
            (replica.canonical(layer), tombstone.version)
                > (replica.canonical(data_layer), data.version)
        } else {
            data.state == BlockState::Absent
                || (tombstone.version, layer) > (data.version, data_layer)
        };
        if !is_hidden {
            let may_be_hidden = data.unversioned
                && replica.canonical(layer) == replica.canonical(data_layer)
                && casts_doubt(replica, tombstone.version);
            let offset = if may_be_hidden { 0 } else { data.offset };
            return Ok((Resolved { offset, ..data }, data_layer));
        }
        let found = Resolved {
            state: BlockState::Tombstone,
            version: tombstone.version,
            batch: tombstone.batch.max(data.batch),
            ..ABSENT
        };
        Ok((found, layer))
    }

    /// Finds the newest copy of a block. It may skip copies that are older than `trimmed`.
    #[inline]
    fn find_data(
        &mut self,
        key: BlockKey,
        floor: u32,
        trimmed: Option<Version>,
    ) -> Result<(Resolved, u32), u32> {
        let (mut best, mut at) = (ABSENT, key.layer);
        let Some((replica, chunk)) = self
            .index
            .by_slot(key.slot)
            .and_then(|r| Some((r, r.chunks.get(key.chunk)?)))
        else {
            return Ok((best, at));
        };
        let (page, index) = (key.page().page, key.index());
        let mut places = Places {
            cache: &mut self.cache,
            log: &self.wal,
            geometry: &self.geometry,
            index: &self.index,
            replica,
        };
        // An erasure that is in flight hides a newer block: wait for it as well.
        let mut batch = 0;
        let mut left = floor..=key.layer;
        loop {
            let stored = chunk.top_fragment(page, index, &left).map(|f| f.layer);
            let logged = chunk.logged_layers(page, left).max();
            let Some(layer) = stored.max(logged) else {
                break;
            };
            if trimmed.is_some_and(|version| version > replica.bounds.at(replica.canonical(layer)))
            {
                break;
            }
            self.lookups += 1;
            let key = BlockKey { layer, ..key };
            let found = match (logged == Some(layer))
                .then(|| self.index.overlay(key))
                .flatten()
            {
                Some(overlay) => places.logged(&overlay, index),
                None if trimmed >= Some(replica.home_highest) => ABSENT,
                None => places.in_layer(chunk, key)?,
            };
            batch = batch.max(found.batch);
            if found.beats(&best) {
                (best, at) = (found, layer);
            }
            let is_newest = || {
                best.state != BlockState::Absent
                    && (best.unversioned || replica.bounds.at(at - 1) <= best.version)
            };
            if layer == floor || is_newest() {
                break;
            }
            left = floor..=layer - 1;
        }
        Ok((Resolved { batch, ..best }, at))
    }

    /// Where a read probably finds a block, judging by the index alone.
    pub(crate) fn guess_offset(&self, key: BlockKey) -> Option<u64> {
        let bases = self
            .index
            .bases(key.slot)
            .into_iter()
            .map(|base| (base.slot, base.number.saturating_sub(1)));
        let fragment =
            [(key.slot, key.layer)]
                .into_iter()
                .chain(bases)
                .find_map(|(slot, top)| {
                    let chunk = self.index.by_slot(slot)?.chunks.get(key.chunk)?;
                    chunk.top_fragment(key.page().page, key.index(), &(0..=top))
                })?;
        Some(
            self.geometry
                .block_offset(fragment.physical, fragment.slot_of(key.index())),
        )
    }

    /// Resolves the block that a clone inherits at `key`.
    pub(crate) fn inherited(&mut self, key: BlockKey) -> Result<Resolved, u32> {
        let mut batch = 0;
        for base in self.index.bases(key.slot) {
            let key = BlockKey {
                slot: base.slot,
                layer: base.number.saturating_sub(1),
                ..key
            };
            let (found, _) = self.find_own(key, 0)?;
            batch = batch.max(found.batch);
            match found.state {
                BlockState::Absent => {}
                BlockState::Tombstone => break,
                BlockState::Data | BlockState::Bad => {
                    // The upper bound of an unknown version reflects later writes to the parent,
                    // whose epochs may exceed the clone's.
                    let version = match found.unversioned {
                        true => Version::ZERO,
                        false => found.version,
                    };
                    return Ok(Resolved {
                        batch,
                        version,
                        ..found
                    });
                }
            }
        }
        Ok(Resolved { batch, ..ABSENT })
    }
}
