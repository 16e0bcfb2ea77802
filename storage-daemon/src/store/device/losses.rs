//! The bound on what the disk's corrupt replicas lack (docs/internals/salvage.md).
//!
//! Invariants:
//! - The record covers all damage since its incarnation, or there is none.
//! - Restored blocks leave only the report. The record could become durable before they do.

use ashlar_proto::ids::Incarnation;
use ashlar_proto::wire::{Loss, Write};

use crate::format::{LossRecord, Superblock};
use crate::store::index::PAGE;
use crate::store::index::replica::Replica;

#[derive(Default)]
pub(crate) struct Losses {
    record: Option<LossRecord>,
    /// The record's loss, less the blocks that were restored since the open.
    unrestored: Unrestored,
}

/// Marks, by lost page.
#[derive(Default)]
struct Unrestored {
    pages: Vec<LostPage>,
    restored_zeroes: usize,
}

struct LostPage {
    marks: Vec<u16>,
    /// Some of its data was restored, so its zeroes count as unwritten.
    is_identified: bool,
}

impl Unrestored {
    fn new(marks: &[u16]) -> Self {
        let page = |marks: &[u16]| LostPage {
            marks: marks.to_vec(),
            is_identified: false,
        };
        Self {
            pages: marks.chunks(PAGE).map(page).collect(),
            restored_zeroes: 0,
        }
    }

    /// `is_shared`: the block may be a parent's, which still lacks it.
    fn on_restored(&mut self, mark: u16, is_shared: bool) {
        if mark == Loss::ZEROES {
            self.restored_zeroes += usize::from(!is_shared);
            return;
        }
        for page in &mut self.pages {
            if let Some(at) = page.marks.iter().position(|lost| *lost == mark) {
                page.is_identified = true;
                if !is_shared {
                    page.marks.swap_remove(at);
                }
                return;
            }
        }
    }

    fn marks(&self) -> Vec<u16> {
        // Restored zeroes may all belong to an identified page.
        let is_ambiguous = self.pages.iter().any(|page| page.is_identified);
        let mut restored = if is_ambiguous {
            0
        } else {
            self.restored_zeroes
        };
        let mut marks = Vec::new();
        for page in &self.pages {
            for &mark in &page.marks {
                match mark {
                    Loss::ZEROES if page.is_identified => {}
                    Loss::ZEROES if restored > 0 => restored -= 1,
                    _ => marks.push(mark),
                }
            }
        }
        marks
    }
}

impl Losses {
    pub(crate) fn new(record: Option<LossRecord>) -> Self {
        let record = record.filter(|r| r.loss.marks.len() <= LossRecord::MARKS_MAX);
        let unrestored = Unrestored::new(record.as_ref().map_or(&[], |r| &r.loss.marks));
        Self { record, unrestored }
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
        loss.marks = self.unrestored.marks();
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
        // Without its tombstones, the replica may instead have trimmed the block.
        if write.version <= replica.watermark && !loss.layering {
            (self.unrestored).on_restored(Loss::mark(*checksum), replica.base.is_some());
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

    fn left(pages: &[&[u16]], restored: &[u16], is_shared: bool) -> Vec<u16> {
        let marks: Vec<u16> = pages.iter().flat_map(|marks| page(marks)).collect();
        let mut unrestored = Unrestored::new(&marks);
        for mark in restored {
            unrestored.on_restored(*mark, is_shared);
        }
        unrestored.marks()
    }

    #[test]
    fn an_identified_page_keeps_only_the_marks_of_data_that_is_still_missing() {
        assert_eq!(left(&[&[5, 6, 7]], &[6, 5], false), [7]);
        assert_eq!(left(&[&[5, 6]], &[5, 6], true), [5, 6]);
    }

    #[test]
    fn a_lost_page_of_zeroes_leaves_the_report_only_with_its_own_blocks() {
        assert_eq!(left(&[&[]], &page(&[]), false), [0; 0]);
        let others = [page(&[5]), page(&[6])].concat();
        assert_eq!(left(&[&[], &[5], &[6]], &others, false), page(&[]));
    }
}
