//! All tombstones of a replica.
//!
//! A client splits a large discard into one trim per chunk, with consecutive versions. In format 2
//! up to 64 of those share one *run* in memory, and one record when they are stored or logged again.
//!
//! Invariants:
//! - The tombstones of a chunk and layer are either in `ranges` or in one run.
//! - No entry is empty, and `len` counts ranges and runs.
//! - Where a trim or a rebuild replaces a stored tombstone, a *removal* is pending until the table
//!   has it. No stored tombstone lies under a pending removal.
//! - A record that arrives under a tombstone of at least its version is *shadowed*. It adds nothing
//!   there, but a replay without that tombstone would apply it. Until it is freed, its chunk and
//!   layer therefore drop no tombstone, and count as having one for updates that lower a version.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{BlockRange, Version};
use smallvec::SmallVec;

use super::chunk::Layers;
use super::reviews::{ReviewAt, Reviews};
use super::tombstones::{Extent, STORED, Tombstones};
use crate::format::bits;

/// A run stays within an aligned span of this many chunks.
pub(crate) const RUN_CHUNKS: u32 = u64::BITS;

/// The `batch` of a removal that has no WAL record of its own yet.
const UNLOGGED: u64 = 0;

#[derive(Clone, Copy, Debug)]
struct Run {
    chunks: u64,
    /// The version that the span's first chunk would have. The sequence may have wrapped.
    base: Version,
    batch: u64,
}

impl Run {
    fn version(&self, bit: u32) -> Version {
        Version::new(
            self.base.epoch.0,
            self.base.sequence.0.wrapping_add(bit.into()),
        )
    }

    fn get(&self, chunk: u32) -> Option<Tombstones> {
        let bit = chunk % RUN_CHUNKS;
        (self.chunks & 1 << bit != 0).then(|| Tombstones::of_whole(self.version(bit), self.batch))
    }
}

/// Tombstones by chunk and layer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trims {
    /// By (chunk, layer).
    ranges: BTreeMap<(u32, u32), Tombstones>,
    /// By (span, layer).
    runs: BTreeMap<(u32, u32), SmallVec<[Run; 1]>>,
    len: u64,
    /// Of `len`, those that the table backs.
    stored: u64,
    /// The pending removals by (layer, chunk), as ranges of version zero, and their number.
    removals: BTreeMap<(u32, u32), Tombstones>,
    removal_count: u64,
    pub(crate) reviews: Reviews,
    /// The last batch with a shadowed record, by (chunk, layer).
    shadowed: BTreeMap<(u32, u32), u64>,
}

impl Trims {
    /// The number of records that logging all of them takes.
    #[inline]
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Of these, the number in the tombstone table.
    pub(crate) fn stored(&self) -> u64 {
        self.stored
    }

    /// The number of records that the WAL must hold until the table takes them.
    pub(crate) fn logged(&self) -> u64 {
        self.len - self.stored + self.removal_count
    }

    /// A chunk's layers with tombstones, in no particular order.
    pub(crate) fn of(
        &self,
        chunk: u32,
        layers: Layers,
    ) -> impl Iterator<Item = (u32, Cow<'_, Tombstones>)> {
        let keys = |at: u32| (at, *layers.start())..=(at, *layers.end());
        let ranges = self
            .ranges
            .range(keys(chunk))
            .map(|((_, layer), list)| (*layer, Cow::Borrowed(list)));
        let runs =
            self.runs
                .range(keys(chunk / RUN_CHUNKS))
                .filter_map(move |((_, layer), runs)| {
                    Some((
                        *layer,
                        Cow::Owned(runs.iter().find_map(|run| run.get(chunk))?),
                    ))
                });
        ranges.chain(runs)
    }

    pub(crate) fn get(&self, chunk: u32, layer: u32) -> Option<Cow<'_, Tombstones>> {
        self.of(chunk, layer..=layer).next().map(|(_, list)| list)
    }

    /// The newest tombstone over a block, and its layer.
    #[inline]
    pub(crate) fn newest(&self, chunk: u32, layers: Layers, block: u16) -> Option<(u32, Extent)> {
        if self.len == 0 {
            return None;
        }
        let covering = self
            .of(chunk, layers)
            .filter_map(|(layer, list)| Some((layer, *list.covering(block)?)));
        covering.max_by_key(|(layer, e)| (e.version, *layer))
    }

    /// Call before a record is applied.
    pub(super) fn note_if_shadowed(
        &mut self,
        range: BlockRange,
        layer: u32,
        version: Version,
        batch: u64,
    ) {
        let shadows =
            |e: &Extent| e.version >= version && e.first < range.end() && range.first < e.end;
        if self
            .get(range.chunk.0, layer)
            .is_some_and(|list| list.iter().any(shadows))
        {
            self.shadowed.insert((range.chunk.0, layer), batch);
        }
    }

    /// A chunk's layers with shadowed records, each with its last such batch.
    pub(crate) fn shadowed(&self, chunk: u32, layers: Layers) -> impl Iterator<Item = (u32, u64)> {
        self.shadowed
            .range((chunk, *layers.start())..=(chunk, *layers.end()))
            .map(|((_, layer), batch)| (*layer, *batch))
    }

    pub(crate) fn on_written_back(&mut self, end: u64) {
        self.shadowed.retain(|_, batch| *batch > end);
    }

    pub(crate) fn newest_layer(&self) -> Option<u32> {
        self.ranges
            .keys()
            .chain(self.runs.keys())
            .map(|(_, layer)| *layer)
            .max()
    }

    /// The first `count` wanted chunks from `from` on that have a tombstone above a version.
    pub(crate) fn chunks(
        &self,
        from: u32,
        above: Version,
        wanted: impl Fn(&u32) -> bool,
        count: usize,
    ) -> Vec<u32> {
        let mut ranged = BTreeSet::new();
        for ((chunk, _), list) in self.ranges.range((from, 0)..) {
            if ranged.len() == count {
                break;
            }
            if wanted(chunk) && list.iter().any(|e| e.version > above) {
                ranged.insert(*chunk);
            }
        }
        let mut whole = BTreeSet::new();
        for ((span, _), runs) in self.runs.range((from / RUN_CHUNKS, 0)..) {
            let first = span * RUN_CHUNKS;
            if whole.len() >= count && whole.last() < Some(&first) {
                break;
            }
            for run in runs {
                let newer = bits(run.chunks)
                    .map(u32::from)
                    .filter(|bit| run.version(*bit) > above);
                whole.extend(
                    newer
                        .map(|bit| first + bit)
                        .filter(|chunk| *chunk >= from && wanted(chunk)),
                );
            }
        }
        ranged.union(&whole).copied().take(count).collect()
    }

    /// The first span from `from` on that has tombstones.
    pub(crate) fn next_span(&self, from: u32) -> Option<u32> {
        let ranged = self.ranges.range((from.checked_mul(RUN_CHUNKS)?, 0)..);
        let ranged = ranged.map(|((chunk, _), _)| chunk / RUN_CHUNKS).next();
        let whole = self.runs.range((from, 0)..).map(|((span, _), _)| *span);
        whole.take(1).chain(ranged).min()
    }

    /// The (layer, chunk) pairs of a span that have stored tombstones, ascending.
    pub(crate) fn stored_in(&self, span: u32) -> Vec<(u32, u32)> {
        let first = span * RUN_CHUNKS;
        let last = first + (RUN_CHUNKS - 1);
        let ranges = self.ranges.range((first, 0)..=(last, u32::MAX));
        let mut keys: Vec<(u32, u32)> = ranges
            .filter(|(_, list)| list.iter().any(Extent::is_stored))
            .map(|((chunk, layer), _)| (*layer, *chunk))
            .collect();
        for ((_, layer), runs) in self.runs.range((span, 0)..=(span, u32::MAX)) {
            for run in runs.iter().filter(|run| run.batch == STORED) {
                keys.extend(bits(run.chunks).map(|bit| (*layer, first + u32::from(bit))));
            }
        }
        keys.sort_unstable();
        keys
    }

    /// Schedules all stored tombstones for a review in the next passes.
    pub(crate) fn review_all(&mut self) {
        let mut from = 0;
        while let Some(span) = self.next_span(from) {
            self.reviews.schedule(span, ReviewAt::Once);
            from = span + 1;
        }
    }

    /// The pending removals as (layer, chunk, range), ascending.
    pub(crate) fn removals(&self) -> impl Iterator<Item = (u32, u32, &Extent)> {
        let lists = self.removals.iter();
        lists.flat_map(|((layer, chunk), list)| list.iter().map(|e| (*layer, *chunk, e)))
    }

    /// Changes the pending removals of a chunk and layer, leaving at least one.
    pub(crate) fn edit_removals(
        &mut self,
        chunk: u32,
        layer: u32,
        change: impl FnOnce(&mut Tombstones),
    ) {
        let list = self.removals.entry((layer, chunk)).or_default();
        self.removal_count -= list.len() as u64;
        change(list);
        self.removal_count += list.len() as u64;
    }

    pub(super) fn clear_removals(&mut self) {
        (self.removals, self.removal_count) = (BTreeMap::new(), 0);
    }

    /// Notes the removal of the stored tombstones in a range that `is_replaced` selects. Call
    /// before they are replaced. Neighbours share a removal unless a stored tombstone stays between.
    pub(super) fn note_removals(
        &mut self,
        range: BlockRange,
        layer: u32,
        is_replaced: impl Fn(&Extent) -> bool,
    ) {
        let (chunk, first, end) = (range.chunk.0, range.first, range.end());
        if self.stored == 0 {
            return;
        }
        let list = self.get(chunk, layer).unwrap_or_default();
        let overlapping = list.overlapping(first, end).iter().copied();
        let stored: SmallVec<[Extent; 4]> = overlapping.filter(Extent::is_stored).collect();
        drop(list);
        for replaced in stored.split(|e| !is_replaced(e)) {
            if let Some((a, b)) = replaced.first().zip(replaced.last()) {
                self.edit_removals(chunk, layer, |list| {
                    list.insert(a.first.max(first), b.end.min(end), Version::ZERO, UNLOGGED)
                });
            }
        }
    }

    /// Replays an `Uncover` record that the table does not include.
    pub(crate) fn replay_removal(&mut self, range: BlockRange, layer: u32, batch: u64) {
        let (chunk, first, end) = (range.chunk.0, range.first, range.end());
        self.edit(chunk, layer, true, |list| {
            list.cut(first, end, Extent::is_stored)
        });
        self.edit_removals(chunk, layer, |list| {
            list.cut(first, end, |_| true);
            list.insert(first, end, Version::ZERO, batch);
        });
    }

    /// Changes the tombstones of a chunk and layer. With `join`, the result may enter a run.
    pub(crate) fn edit(
        &mut self,
        chunk: u32,
        layer: u32,
        join: bool,
        change: impl FnOnce(&mut Tombstones),
    ) {
        let mut list = self.take(chunk, layer).unwrap_or_default();
        change(&mut list);
        if let Some(whole) = list.whole().filter(|_| join) {
            self.join(chunk, layer, whole);
        } else if list.len() > 0 {
            self.len += list.len() as u64;
            self.stored += list.iter().filter(|e| e.is_stored()).count() as u64;
            self.ranges.insert((chunk, layer), list);
        }
    }

    fn take(&mut self, chunk: u32, layer: u32) -> Option<Tombstones> {
        if let Some(list) = self.ranges.remove(&(chunk, layer)) {
            self.len -= list.len() as u64;
            self.stored -= list.iter().filter(|e| e.is_stored()).count() as u64;
            return Some(list);
        }
        let key = (chunk / RUN_CHUNKS, layer);
        let runs = self.runs.get_mut(&key)?;
        let (at, list) = runs
            .iter()
            .enumerate()
            .find_map(|(at, run)| Some((at, run.get(chunk)?)))?;
        runs[at].chunks &= !(1 << (chunk % RUN_CHUNKS));
        if runs[at].chunks == 0 {
            self.stored -= u64::from(runs.swap_remove(at).batch == STORED);
            runs.shrink_to_fit();
            self.len -= 1;
        }
        if runs.is_empty() {
            self.runs.remove(&key);
        }
        Some(list)
    }

    fn join(&mut self, chunk: u32, layer: u32, Extent { version, batch, .. }: Extent) {
        let bit = chunk % RUN_CHUNKS;
        let base = Version::new(version.epoch.0, version.sequence.0.wrapping_sub(bit.into()));
        let runs = self.runs.entry((chunk / RUN_CHUNKS, layer)).or_default();
        match runs
            .iter_mut()
            .find(|run| (run.base, run.batch) == (base, batch))
        {
            Some(run) => run.chunks |= 1 << bit,
            None => {
                runs.push(Run {
                    chunks: 1 << bit,
                    base,
                    batch,
                });
                self.len += 1;
                self.stored += u64::from(batch == STORED);
            }
        }
    }
}
