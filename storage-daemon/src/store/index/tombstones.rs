//! Tombstones of one layer of a chunk (R9): versioned block ranges.
//!
//! Invariants:
//! - A range hides blocks of lower versions, in data pages and in the WAL. A higher version hides
//!   it.
//! - Each range is backed by a live WAL record (`batch`) or by the tombstone table. Before that
//!   record is freed, the range is stored, re-logged or, if R9 allows, purged.
//! - Ranges are sorted and disjoint. Adjacent ranges with equal version and batch are joined.

use ashlar_proto::ids::{BLOCKS_PER_CHUNK, Version};
use smallvec::SmallVec;

use super::pages_of;

/// The `batch` of a range that the tombstone table backs.
pub(crate) const STORED: u64 = 0;

/// A run of trimmed blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Extent {
    pub(crate) first: u16,
    pub(crate) end: u16,
    pub(crate) version: Version,
    /// Log batch of the record that backs it, or [`STORED`].
    pub(crate) batch: u64,
}

/// The ranges of one layer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Tombstones {
    list: SmallVec<[Extent; 1]>,
}

impl Extent {
    pub(crate) fn is_stored(&self) -> bool {
        self.batch == STORED
    }

    /// The bitmap of the pages that it touches.
    pub(crate) fn pages(&self) -> u64 {
        pages_of(self.first, self.end)
    }
}

impl Tombstones {
    /// One range over the whole chunk.
    pub(super) fn of_whole(version: Version, batch: u64) -> Self {
        Self {
            list: SmallVec::from_buf([Extent {
                first: 0,
                end: BLOCKS_PER_CHUNK as u16,
                version,
                batch,
            }]),
        }
    }

    /// The only range, if it covers the whole chunk.
    pub(crate) fn whole(&self) -> Option<Extent> {
        self.list
            .first()
            .copied()
            .filter(|e| u32::from(e.end - e.first) == BLOCKS_PER_CHUNK)
    }

    /// The bitmap of the pages that any range touches.
    pub(crate) fn pages(&self) -> u64 {
        self.list.iter().fold(0, |all, e| all | e.pages())
    }

    #[inline]
    pub(crate) fn covering(&self, block: u16) -> Option<&Extent> {
        if self.list.is_empty() {
            return None;
        }
        let at = self.list.partition_point(|e| e.end <= block);
        self.list.get(at).filter(|e| e.first <= block)
    }

    /// How many blocks of `first..end` are covered.
    pub(crate) fn covered(&self, first: u16, end: u16) -> u32 {
        let from = self.list.partition_point(|e| e.end <= first);
        let here = self.list[from..].iter().take_while(|e| e.first < end);
        here.map(|e| u32::from(e.end.min(end) - e.first.max(first)))
            .sum()
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Extent> {
        self.list.iter()
    }

    /// Covers `first..end` where nothing of the same or a higher version does already.
    pub(crate) fn insert(&mut self, first: u16, end: u16, version: Version, batch: u64) {
        let mut merged: SmallVec<[Extent; 8]> = SmallVec::new();
        let lo = self.list.partition_point(|e| e.end <= first);
        let hi = self.list.partition_point(|e| e.first < end);
        let mut at = first;
        for old in &self.list[lo..hi] {
            if old.version >= version {
                if at < old.first {
                    merged.push(Extent {
                        first: at,
                        end: old.first,
                        version,
                        batch,
                    });
                }
                merged.push(*old);
                at = old.end.max(at);
                continue;
            }
            if old.first < first {
                merged.push(Extent { end: first, ..*old });
            }
            if old.end > end {
                merged.push(Extent {
                    first: at,
                    end,
                    version,
                    batch,
                });
                merged.push(Extent { first: end, ..*old });
                at = old.end;
            }
        }
        if at < end {
            merged.push(Extent {
                first: at,
                end,
                version,
                batch,
            });
        }
        self.list.drain(lo..hi);
        self.list.insert_from_slice(lo, &merged);
        self.join();
    }

    /// A rebuild brings a range in pieces (R7).
    fn join(&mut self) {
        self.list.dedup_by(|next, e| {
            let one = e.end == next.first && (e.version, e.batch) == (next.version, next.batch);
            if one {
                e.end = next.end;
            }
            one
        });
    }

    /// The ranges that overlap `first..end`.
    pub(crate) fn overlapping(&self, first: u16, end: u16) -> &[Extent] {
        let lo = self.list.partition_point(|e| e.end <= first);
        &self.list[lo..self.list.partition_point(|e| e.first < end)]
    }

    /// The version of two ranges that have only a gap between them, if `first..end` lies in that
    /// gap and touches one of them.
    pub(crate) fn split_at(&self, first: u16, end: u16) -> Option<Version> {
        let at = self.list.partition_point(|e| e.end <= first);
        let (left, right) = (self.list.get(at.checked_sub(1)?)?, self.list.get(at)?);
        let touches = left.end == first || right.first == end;
        (touches && end <= right.first && left.version == right.version).then_some(left.version)
    }

    /// Removes the blocks `first..end` from the ranges that `is_cut` selects.
    pub(crate) fn cut(&mut self, first: u16, end: u16, is_cut: impl Fn(&Extent) -> bool) {
        let lo = self.list.partition_point(|e| e.end <= first);
        let hi = self.list.partition_point(|e| e.first < end);
        let mut rest: SmallVec<[Extent; 4]> = SmallVec::new();
        for old in self.list.drain(lo..hi) {
            if is_cut(&old) {
                rest.extend((old.first < first).then_some(Extent { end: first, ..old }));
                rest.extend((end < old.end).then_some(Extent { first: end, ..old }));
            } else {
                rest.push(old);
            }
        }
        self.list.insert_from_slice(lo, &rest);
    }

    /// Gives each range the backing that `batch_of` returns.
    pub(crate) fn rebase(&mut self, batch_of: impl Fn(&Extent) -> u64) {
        for e in &mut self.list {
            e.batch = batch_of(e);
        }
        self.join();
    }

    /// Forgets ranges whose record is freed.
    pub(crate) fn forget(&mut self, up_to: u64) {
        self.list.retain(|e| e.is_stored() || e.batch > up_to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_against_array(seed: u64) {
        let mut model = [Version::ZERO; 64];
        let mut t = Tombstones::default();
        let mut x = seed | 1;
        for step in 0..200 {
            x = x
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let first = (x >> 33) as u16 % 64;
            let end = first + 1 + (x >> 45) as u16 % (64 - first);
            let version = Version::new(1, (x >> 20) % 20 + 1);
            if step % 5 == 4 {
                t.cut(first, first + 1, |_| true);
                model[usize::from(first)] = Version::ZERO;
            } else {
                t.insert(first, end, version, step);
                for b in &mut model[usize::from(first)..usize::from(end)] {
                    *b = (*b).max(version);
                }
            }
            for (i, want) in model.iter().enumerate() {
                let have = t.covering(i as u16).map_or(Version::ZERO, |e| e.version);
                assert_eq!(have, *want, "seed {seed} step {step} block {i}");
            }
            let covered = model[16..32].iter().filter(|v| !v.is_zero()).count();
            assert_eq!(t.covered(16, 32), covered as u32);
            assert!(t.list.windows(2).all(|w| w[0].end <= w[1].first));
            assert!(t.list.iter().all(|e| e.first < e.end));
        }
    }

    #[test]
    fn pieces_become_one_range_when_one_batch_backs_them() {
        let mut t = Tombstones::default();
        let version = Version::new(1, 1);
        for (first, batch) in [(0, 1), (20, 1), (10, 1), (30, 2)] {
            t.insert(first, first + 10, version, batch);
        }
        t.insert(40, 50, Version::new(1, 2), 2);
        assert_eq!(t.len(), 3);
        t.rebase(|_| 2);
        let ranges: Vec<_> = t.iter().map(|e| (e.first, e.end)).collect();
        assert_eq!(ranges, [(0, 40), (40, 50)]);
    }

    #[test]
    fn ranges_behave_like_an_array_of_versions() {
        for seed in 0..200 {
            check_against_array(seed * 977);
        }
    }
}
