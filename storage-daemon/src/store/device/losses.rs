//! The bound on what the disk's corrupt replicas lack (docs/internals/salvage.md).
//!
//! Invariants:
//! - The record covers all damage since its incarnation, or there is none.
//! - Restored blocks leave only the report. The record could become durable before they do.

use std::collections::BTreeMap;

use ashlar_proto::ids::Incarnation;
use ashlar_proto::wire::{Loss, Write};

use crate::format::{LossRecord, Superblock};
use crate::store::index::replica::Replica;
use crate::store::index::{BlockKey, PAGE, PageKey};

/// Every block of the lost sectors may belong to another page, in several clones.
const RESTORED_PAGES_MAX: usize = 16 * LossRecord::MARKS_MAX;

#[derive(Default)]
pub(crate) struct Losses {
    record: Option<LossRecord>,
    /// The blocks restored since the open that have a mark of the record.
    restored: BTreeMap<PageKey, Restored>,
}

/// The restored blocks of one page.
#[derive(Default)]
struct Restored {
    marks: [Option<u16>; PAGE],
    /// The replica is a clone, so they may be its parent's blocks, which that still lacks.
    is_shared: bool,
}

impl Restored {
    /// Whether a lost page with these marks held the blocks. Zeroes alone match too many pages.
    fn identifies(&self, page: &[Option<u16>]) -> bool {
        // A clone may have identified the page already, which removed its zeroes.
        let matches = |(restored, lost): (&Option<u16>, &Option<u16>)| {
            restored.is_none_or(|mark| mark == lost.unwrap_or(Loss::ZEROES))
        };
        self.marks.iter().flatten().any(|m| *m != Loss::ZEROES)
            && self.marks.iter().zip(page).all(matches)
    }
}

/// The marks of a record, a page at a time, that the restored blocks do not account for.
fn unrestored<'a>(marks: &[u16], restored: impl Iterator<Item = &'a Restored>) -> Vec<u16> {
    let mut left: Vec<Option<u16>> = marks.iter().copied().map(Some).collect();
    let mut unplaced = Vec::new();
    for blocks in restored {
        let removed = if blocks.is_shared {
            [None; PAGE]
        } else {
            blocks.marks
        };
        match left.chunks_mut(PAGE).find(|page| blocks.identifies(page)) {
            Some(page) => {
                for (mark, removed) in page.iter_mut().zip(removed) {
                    mark.take_if(|mark| removed.is_some() || *mark == Loss::ZEROES);
                }
            }
            None => unplaced.extend(removed.into_iter().flatten()),
        }
    }
    for mark in unplaced {
        left.iter_mut().find_map(|m| m.take_if(|m| *m == mark));
    }
    left.into_iter().flatten().collect()
}

impl Losses {
    pub(crate) fn new(record: Option<LossRecord>) -> Self {
        Self {
            record: record.filter(|r| r.loss.marks.len() <= LossRecord::MARKS_MAX),
            restored: BTreeMap::new(),
        }
    }

    pub(crate) fn record(&self) -> Option<&LossRecord> {
        self.record.as_ref()
    }

    /// Adds new damage, before the superblock has it. `None` is an unbounded loss.
    pub(crate) fn add<'a>(
        &mut self,
        superblock: &Superblock,
        mut replicas: impl Iterator<Item = &'a Replica>,
        found: Option<Loss>,
    ) {
        let previous = superblock.damage_incarnation;
        let needed = self
            .record
            .take()
            .filter(|record| replicas.any(|r| (record.since..previous).contains(&r.header.sound)));
        let mut record = needed.unwrap_or_else(|| LossRecord {
            since: previous.max(Incarnation(1)),
            loss: Loss::default(),
        });
        *self = Self::new(found.map(|found| {
            record.loss.layering |= found.layering;
            record.loss.marks.extend(found.marks);
            record
        }));
    }

    /// What a replica may lack. `None` if that is unbounded.
    pub(crate) fn report(&self, superblock: &Superblock, replica: &Replica) -> Option<Loss> {
        if replica.header.sound >= superblock.damage_incarnation {
            return Some(Loss::default());
        }
        let lost_parent = replica.header.link.is_some() && replica.base.is_none();
        let mut loss = self
            .of(superblock, replica)
            .filter(|_| !lost_parent)?
            .clone();
        loss.marks = unrestored(&loss.marks, self.restored.values());
        Some(loss)
    }

    /// The recorded loss, if it covers all damage of this replica.
    fn of(&self, superblock: &Superblock, replica: &Replica) -> Option<&Loss> {
        let record = self.record()?;
        let covered = record.since..superblock.damage_incarnation;
        covered
            .contains(&replica.header.sound)
            .then_some(&record.loss)
    }

    /// Notes an applied Restore if the replica must have lost that block.
    pub(crate) fn on_restored(
        &mut self,
        superblock: &Superblock,
        replica: &Replica,
        write: &Write,
    ) {
        let (Some(loss), [checksum]) = (self.of(superblock, replica), &write.checksums[..]) else {
            return;
        };
        let mark = Loss::mark(*checksum);
        // Without its tombstones, the replica may instead have trimmed the block.
        let was_lost = write.version <= replica.watermark && !loss.layering;
        if was_lost && loss.marks.contains(&mark) && self.restored.len() < RESTORED_PAGES_MAX {
            let key = BlockKey {
                slot: replica.slot,
                chunk: write.range.chunk.0,
                layer: write.snapshot.0,
                block: write.range.first,
            };
            let page = self.restored.entry(key.page()).or_default();
            page.marks[usize::from(key.index())] = Some(mark);
            page.is_shared |= replica.base.is_some();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(marks: &[u16]) -> Vec<u16> {
        let zeroes = std::iter::repeat(Loss::ZEROES);
        marks.iter().copied().chain(zeroes).take(PAGE).collect()
    }

    fn restored(marks: &[u16], is_shared: bool) -> Restored {
        Restored {
            marks: std::array::from_fn(|at| marks.get(at).copied()),
            is_shared,
        }
    }

    fn left(pages: &[&[u16]], restored: &[Restored]) -> Vec<u16> {
        let marks: Vec<u16> = pages.iter().flat_map(|marks| page(marks)).collect();
        unrestored(&marks, restored.iter())
    }

    #[test]
    fn an_identified_page_keeps_only_the_marks_of_data_that_is_still_missing() {
        assert_eq!(left(&[&[5, 6, 7]], &[restored(&[5, 6], false)]), [7]);
        assert_eq!(left(&[&[5, 6]], &[restored(&[5, 6], true)]), [5, 6]);
    }

    #[test]
    fn blocks_in_other_places_identify_no_page() {
        let zeroes = left(&[&[5, 6]], &[restored(&[6, 5], false)]);
        assert_eq!(zeroes, [Loss::ZEROES; 14]);
    }

    #[test]
    fn zeroes_restored_to_one_page_leave_a_lost_page_of_zeroes_in_the_report() {
        let others = [restored(&page(&[5]), false), restored(&page(&[6]), false)];
        assert_eq!(left(&[&[], &[5], &[6]], &others), page(&[]));
    }
}
