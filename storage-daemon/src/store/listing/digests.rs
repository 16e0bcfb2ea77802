//! Chunk digests, by which a rebuild skips equal chunks (R7).
//!
//! Invariants:
//! - Equal digests mean equal (block, version, state) and equal (layer, block). A digest depends
//!   only on the chunk's listing and the disk format.
//! - Between disks of different formats, a rebuild compares every listing.
//! - From format 2 on, the digest is the fingerprint of the listing. It is derived from the chunk's stored
//!   fingerprint, so only pages whose fragments are not what a listing shows need their sectors.

use ashlar_proto::ids::{ChunkIndex, SnapshotNumber, VolumeId};
use ashlar_proto::wire::{ChunkDigest, ChunkDigestList, Entry};
use smallvec::SmallVec;

use super::{
    CHUNKS_PER_PART, LOOKUPS_PER_PART, ListStop, Listed, PagesByClass, by_class, chunk_entries,
    chunks_of, page_entries,
};
use crate::format::{Fingerprint, bits, mix};
use crate::store::api::StoreReply;
use crate::store::contents::Contents;
use crate::store::index::chunk::{ALL_LAYERS, Chunk, Layers};
use crate::store::index::{PageKey, Slot};

/// Read-ahead limit in sector blocks: the need of one fully fragmented chunk.
const SECTORS_TOGETHER: usize = 64;

/// Sector blocks to load first.
type Need = SmallVec<[u32; 8]>;

pub(super) fn list_digests(
    contents: &mut Contents,
    volume: VolumeId,
    group: (u32, u32),
    from: u32,
) -> Listed {
    let (slot, found) = chunks_of(&contents.index, volume, group, None, from)?;
    let mut chunks = Vec::new();
    let lookups_max = contents.lookups() + LOOKUPS_PER_PART;
    for (seen, chunk) in found.iter().enumerate() {
        let next = Some(ChunkIndex(*chunk));
        if seen == CHUNKS_PER_PART || contents.lookups() >= lookups_max {
            return Ok(StoreReply::ChunkDigests(ChunkDigestList { chunks, next }));
        }
        match chunk_digest(contents, slot, *chunk) {
            Ok(None) => {}
            Ok(Some(digest)) => chunks.push(ChunkDigest {
                chunk: ChunkIndex(*chunk),
                digest,
            }),
            Err(need) if seen == 0 => {
                let need = sectors_with_next(contents, slot, need, &found[1..], lookups_max);
                return Err(ListStop::Sectors(need));
            }
            Err(_) => return Ok(StoreReply::ChunkDigests(ChunkDigestList { chunks, next })),
        }
    }
    Ok(StoreReply::ChunkDigests(ChunkDigestList {
        chunks,
        next: None,
    }))
}

/// Extends `need` with the sector blocks of following chunks, up to a limit.
fn sectors_with_next(
    contents: &mut Contents,
    slot: Slot,
    mut need: Need,
    next: &[u32],
    lookups_max: u64,
) -> Need {
    // Pages written together share a sector block.
    need.dedup();
    for chunk in next {
        if need.len() >= SECTORS_TOGETHER || contents.lookups() >= lookups_max {
            break;
        }
        need.extend(
            chunk_digest(contents, slot, *chunk)
                .err()
                .unwrap_or_default(),
        );
        need.dedup();
    }
    need
}

/// `None` for an empty chunk.
fn chunk_digest(contents: &mut Contents, slot: Slot, chunk: u32) -> Result<Option<u64>, Need> {
    let list = |contents: &mut Contents| {
        chunk_entries(contents, (slot, chunk), true, SnapshotNumber(0), usize::MAX)
    };
    if !contents.index.format.has_fingerprints() {
        let entries = list(contents)?;
        return Ok((!entries.is_empty()).then(|| digest_of(&entries)));
    }
    let mut digest = derive_digest(contents, slot, chunk)?;
    if digest == Fingerprint::UNKNOWN {
        digest = Fingerprint::of_entries(&list(contents)?);
        refresh_fingerprint(contents, slot, chunk);
    }
    Ok((digest != Fingerprint::default()).then_some(digest.0))
}

/// Corrects the stored fingerprint for pages that are logged, trimmed, inherited or fragmented.
fn derive_digest(contents: &mut Contents, slot: Slot, chunk: u32) -> Result<Fingerprint, Need> {
    let index = &contents.index;
    let Some(replica) = index.by_slot(slot) else {
        return Ok(Fingerprint::default());
    };
    let stored = replica.chunks.get(chunk);
    let trimmed = replica
        .trims
        .of(chunk, ALL_LAYERS)
        .map(|(layer, list)| (layer, list.pages()));
    let fragmented = index
        .fragmented_pages(slot, chunk)
        .into_iter()
        .map(|key| (key.layer, 1 << key.page));
    let own = stored
        .into_iter()
        .flat_map(Chunk::logged)
        .chain(trimmed)
        .chain(fragmented);
    let classes: PagesByClass = by_class(index, replica, chunk, own, true);
    let parts: Vec<(Layers, u64)> = classes
        .iter()
        .map(|(layer, pages)| (replica.class_of(*layer), *pages))
        .collect();
    let placements = stored
        .into_iter()
        .flat_map(Chunk::all_fragments)
        .filter_map(|f| {
            let layer = replica.canonical(f.layer);
            let is_listed = classes
                .get(&layer)
                .is_some_and(|pages| pages & 1 << f.page != 0);
            (!is_listed).then(|| Fingerprint::of_placement(layer, f.page, f.blocks))
        });
    let all = stored.map(Chunk::fingerprint).unwrap_or_default() + placements.sum();
    let replaced = stored_fingerprint(contents, slot, chunk, &parts)?;
    let listed = page_entries(contents, (slot, chunk), &classes, true, usize::MAX)?;
    Ok(all - replaced + Fingerprint::of_entries(&listed))
}

/// Recomputes a chunk's fingerprint if its sectors are cached. Scrubs thus correct one that a lost
/// write has made wrong.
pub(super) fn refresh_fingerprint(contents: &mut Contents, slot: Slot, chunk: u32) {
    if let Ok(fingerprint) = stored_fingerprint(contents, slot, chunk, &[(ALL_LAYERS, u64::MAX)])
        && let Some(chunk) = contents
            .index
            .by_slot(slot)
            .and_then(|r| r.chunks.get(chunk))
    {
        chunk.set_fingerprint(fingerprint);
    }
}

/// The fingerprint of the fragments in some layers and pages.
fn stored_fingerprint(
    contents: &mut Contents,
    slot: Slot,
    chunk: u32,
    parts: &[(Layers, u64)],
) -> Result<Fingerprint, Need> {
    let Contents { index, cache, .. } = contents;
    let (mut sum, mut need) = (Fingerprint::default(), Need::new());
    let Some((replica, stored)) = index
        .by_slot(slot)
        .and_then(|r| Some((r, r.chunks.get(chunk)?)))
    else {
        return Ok(sum);
    };
    let pages = parts
        .iter()
        .flat_map(|(layers, pages)| bits(*pages).map(|page| (page, layers.clone())));
    let keys = pages.flat_map(|(page, layers)| {
        stored
            .layers_of(page, layers)
            .into_iter()
            .map(move |layer| PageKey {
                slot,
                chunk,
                layer,
                page,
            })
    });
    for key in keys {
        if let Some(rewrite) = index.rewrites.get(&key) {
            sum = sum + rewrite.before;
            continue;
        }
        for fragment in stored.fragments(key.page, key.layer..=key.layer) {
            let blocks = bits(fragment.blocks).map(|at| {
                let block = cache.stored_block((replica.header.replica, chunk), fragment, at)?;
                Ok(block.map_or(Fingerprint::UNKNOWN, |b| {
                    Fingerprint::of_block(key.block(at).block, &b)
                }))
            });
            match blocks.sum::<Result<Fingerprint, u32>>() {
                Ok(part) => sum = sum + part,
                Err(sectors) => need.push(sectors),
            }
        }
    }
    if need.is_empty() { Ok(sum) } else { Err(need) }
}

/// The format 1 digest of a chunk's entries, in order.
fn digest_of(entries: &[Entry]) -> u64 {
    entries.iter().fold(0x6173_686c_6172_3031, |d, e| {
        let place = u64::from(e.at.snapshot.0) << 32
            | u64::from(e.at.block) << 8
            | u64::from(e.state as u8);
        mix(mix(mix(d ^ place) ^ e.version.epoch.0).wrapping_add(e.version.sequence.0))
    })
}

#[cfg(test)]
mod tests {
    use ashlar_proto::ids::Version;
    use ashlar_proto::wire::{BlockState, Cursor};

    use super::*;

    #[test]
    fn the_digest_is_fixed_and_sees_every_field() {
        let e = Entry {
            at: Cursor {
                chunk: ChunkIndex(9),
                snapshot: SnapshotNumber(1),
                block: 2,
            },
            state: BlockState::Data,
            version: Version::new(3, 4),
            checksum: 5,
        };
        let base = digest_of(&[e]);
        assert_eq!(
            base,
            digest_of(&[Entry { checksum: 6, ..e }]),
            "checksums follow from versions"
        );
        let at = |snapshot, block| Cursor {
            snapshot: SnapshotNumber(snapshot),
            block,
            ..e.at
        };
        for other in [
            Entry { at: at(2, 2), ..e },
            Entry { at: at(1, 3), ..e },
            Entry {
                state: BlockState::Bad,
                ..e
            },
            Entry {
                version: Version::new(4, 4),
                ..e
            },
            Entry {
                version: Version::new(3, 5),
                ..e
            },
        ] {
            assert_ne!(base, digest_of(&[other]));
        }
        assert_ne!(base, digest_of(&[e, e]));
    }
}
