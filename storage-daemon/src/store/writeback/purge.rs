//! The rules by which write-back keeps or purges a tombstone (R9, C5).
//!
//! Invariants:
//! - A tombstone at or below `forget_below` is purged if it hides nothing that outlives the pass,
//!   or only what the tombstones of lower classes hide already.
//! - A tombstone under a newer one of its class is redundant.
//! - Every reason to keep a tombstone has a review, or ends with a change of the layer list.

use ashlar_platform::mutants::{PlantedBug, planted};
use ashlar_proto::ids::{BLOCKS_PER_PAGE, ChunkIndex, Version};
use smallvec::SmallVec;

use super::tombstones::TrimKey;
use crate::format::{Superblock, bits};
use crate::store::index::chunk::{ALL_LAYERS, Layers};
use crate::store::index::replica::Replica;
use crate::store::index::reviews::ReviewAt;
use crate::store::index::tombstones::Extent;
use crate::store::index::{Index, PageKey, pages_of};

/// What a pass does with the tombstones of one layer of a chunk. The lists are in block order.
pub(super) struct Verdict {
    pub(super) key: TrimKey,
    /// The replica's number.
    pub(super) replica: u64,
    pub(super) kept: SmallVec<[Extent; 1]>,
    pub(super) purged: SmallVec<[Extent; 1]>,
    /// When some of `kept` may become unnecessary.
    pub(super) review: Option<ReviewAt>,
}

impl Verdict {
    /// Decides on the tombstones of the batches up to `end`, and in a review also on stored ones.
    pub(super) fn of(
        index: &Index,
        superblock: &Superblock,
        key: TrimKey,
        end: u64,
        is_review: bool,
    ) -> Option<Self> {
        let (slot, layer, chunk) = key;
        let replica = index.by_slot(slot)?;
        let list = replica.trims.get(chunk, layer)?;
        // A salvage may still deliver older blocks to this replica, or a rebuild to its ancestors.
        let is_unsettled = replica.header.sound < superblock.damage_incarnation
            || index.inherits_unsettled(slot, ChunkIndex(chunk), superblock);
        let inherited = index.inherited_pages(slot, chunk);
        // Classes above count as well: until all replicas have one list, an older block may bear a
        // higher number.
        let class = replica.class_of(layer);
        let held = replica.chunks.get(chunk).into_iter();
        let held = held.flat_map(|c| c.held(ALL_LAYERS));
        let others = held.filter(|(layer, _)| !class.contains(layer));
        let occupied = others.fold(inherited, |all, (_, pages)| all | pages);
        let mut shadowed = replica.trims.shadowed(chunk, layer..=layer);
        let shadows = shadowed.any(|(_, batch)| batch > end);

        let mut verdict = Self {
            key,
            replica: replica.header.replica,
            kept: SmallVec::new(),
            purged: SmallVec::new(),
            review: None,
        };
        let (mut newest, mut wakes, mut is_unapplied) = (None::<Version>, false, false);
        let is_examined = |e: &&Extent| e.batch <= end && (is_review || !e.is_stored());
        for e in list.iter().filter(is_examined) {
            let is_young = e.version > replica.purge_limit();
            let is_needed = || {
                is_young
                    || is_unsettled
                    || (e.pages() & occupied != 0 && !repeats_lower_classes(replica, key, e))
            };
            let is_pinned = || hides_later_record(index, replica, key, e, end, ALL_LAYERS);
            // A later pass must erase a block of the class that this one does not write back.
            is_unapplied |= hides_later_record(index, replica, key, e, end, class.clone());
            let is_redundant = is_superseded(replica, key, e);
            if planted(PlantedBug::TombstonesForgotten) {
                verdict.purged.push(*e);
            } else if !is_redundant && is_needed() {
                newest = newest.max(is_young.then_some(e.version));
                wakes |= is_unsettled || e.pages() & inherited != 0;
                verdict.kept.push(*e);
            } else if shadows || (!is_redundant && is_pinned()) {
                newest = newest.max(Some(e.version));
                verdict.kept.push(*e);
            } else {
                verdict.purged.push(*e);
            }
        }
        verdict.review = (is_unapplied.then_some(ReviewAt::Once))
            .or(newest.map(ReviewAt::Settled))
            .or(wakes.then_some(ReviewAt::Wake));
        Some(verdict)
    }
}

/// Whether a tombstone hides a block that a batch after `end` logged in another of `layers`.
fn hides_later_record(
    index: &Index,
    replica: &Replica,
    (slot, own, chunk): TrimKey,
    e: &Extent,
    end: u64,
    layers: Layers,
) -> bool {
    let logged = replica
        .chunks
        .get(chunk)
        .into_iter()
        .flat_map(|c| c.logged())
        .filter(|(layer, _)| *layer != own && layers.contains(layer));
    let mut keys = logged.flat_map(|(layer, pages)| {
        bits(pages & e.pages()).map(move |page| PageKey {
            slot,
            chunk,
            layer,
            page,
        })
    });
    keys.any(|key| {
        index.pages.get(&key).is_some_and(|page| {
            let covered =
                bits(page.written()).filter(|at| (e.first..e.end).contains(&key.block(*at).block));
            covered
                .filter_map(|at| page.get(at))
                .any(|o| o.batch > end && o.version < e.version)
        })
    })
}

/// Whether newer tombstones of the same class cover all of one.
fn is_superseded(replica: &Replica, (_, layer, chunk): TrimKey, e: &Extent) -> bool {
    let mut block = e.first;
    while block < e.end {
        match replica.trims.newest(chunk, replica.class_of(layer), block) {
            Some((_, newer)) if newer.version > e.version => block = newer.end,
            _ => return false,
        }
    }
    true
}

/// Whether tombstones below a snapshot cover all of one, and no other class has written there
/// since. A recurring trim of the same free space then adds nothing, however many snapshots exist.
fn repeats_lower_classes(replica: &Replica, (_, layer, chunk): TrimKey, e: &Extent) -> bool {
    let class = replica.class_of(layer);
    // Only settled classes are separated by snapshots, which order their versions.
    if *class.start() == 0 || layer > replica.layers.settled.0 {
        return false;
    }
    let mut block = e.first;
    while block < e.end {
        let Some((lower, older)) = replica.trims.newest(chunk, 0..=class.start() - 1, block) else {
            return false;
        };
        let (end, since) = (older.end.min(e.end), replica.oldest_of_class(lower));
        let is_written = replica.chunks.get(chunk).is_some_and(|stored| {
            bits(pages_of(block, end)).any(|page| {
                let first = u16::from(page) * BLOCKS_PER_PAGE as u16;
                let is_covered = |at: u8| (block..end).contains(&(first + u16::from(at)));
                let fragments = stored.fragments(page, since..=u32::MAX);
                let covered = fragments.filter(|f| bits(f.blocks).any(is_covered));
                let logged = stored.logged_layers(page, since..=u32::MAX);
                let mut layers = covered.map(|f| f.layer).chain(logged);
                layers.any(|layer| !class.contains(&layer))
            })
        });
        if is_written {
            return false;
        }
        block = end;
    }
    true
}
