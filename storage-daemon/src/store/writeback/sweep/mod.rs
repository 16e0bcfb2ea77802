//! Sweeps (docs/internals/store.md, SW1 to SW8): which step is next, and how far the sweep is.
//!
//! Invariant: only the marks in the index say what is written back. The state here affects speed
//! alone, so passes and replica drops may run between any two steps.

pub(super) mod steps;

use std::collections::BTreeMap;

use ashlar_platform::mutants::Mutant;

use super::policy::{PASS_PAGES_MAX, Run, next_run};
use super::size::{PAGE_COST, PassSize};
use super::{Kind, Pass};
use crate::store::api::StoreConfig;
use crate::store::contents::Contents;
use crate::store::index::PageKey;
use crate::store::index::sector_cache::SECTORS_PER_BLOCK;
use crate::store::wal::Wal;

/// The longest gap in a run of sector blocks. Eight blocks cost as much as a request.
pub(super) const GAP_BLOCKS_MAX: u32 = 7;

/// The most sector blocks that a step pins: 16 MiB.
const STEP_BLOCKS_MAX: u32 = 4096;

/// The WAL bytes that a sweep takes at most.
pub(super) fn bytes_max(wal: &Wal) -> u64 {
    wal.bytes / 4
}

/// Whether the pages of one pass would share few sector blocks.
#[inline]
pub(super) fn pays_off(contents: &Contents, size: &PassSize) -> bool {
    (contents.allocator.used() / SECTORS_PER_BLOCK) as usize > size.pages()
}

/// The requests to read and write the next sector block at this distance from the previous one.
fn settle_cost(distance: f64) -> f64 {
    2.0 * (distance / f64::from(GAP_BLOCKS_MAX + 1)).min(1.0)
}

/// A sweep, which lasts until passes have freed its batches.
pub(super) struct Sweep {
    /// Its last batch.
    end: u64,
    /// The last batch that is copied or freed.
    copied_to: u64,
    /// The bytes of the copied batches that are still in the WAL.
    copied_bytes: u64,
    /// The pages to settle, by physical number.
    unsettled: BTreeMap<u32, PageKey>,
    /// The work that is done, and that settling will do, as parts of `copied_bytes`.
    done_bytes: f64,
    unsettled_bytes: f64,
    /// An estimate of the part of a plain block's cost that is its copy.
    copy_share: f64,
}

impl Sweep {
    /// Starts a sweep if it would have more than `blocks_min` blocks.
    pub(super) fn start(
        Contents { wal, allocator, .. }: &Contents,
        blocks_min: usize,
    ) -> Option<Self> {
        let limit = if Mutant::SweepsVolatile.is_active() {
            wal.completed()
        } else {
            wal.marker()
        };
        // The writes that arrive meanwhile must fit.
        let room = wal.bytes.saturating_sub(wal.reserve + wal.used());
        let (mut end, mut bytes, mut blocks) = (0, 0, 0);
        for batch in wal.batches() {
            bytes += batch.used;
            if batch.sequence > limit || bytes > bytes_max(wal).min(room) {
                break;
            }
            end = batch.sequence;
            blocks += batch.data_blocks as usize;
        }
        let distance = f64::from(allocator.used() / SECTORS_PER_BLOCK) / blocks.max(1) as f64;
        (blocks > blocks_min).then(|| Self {
            end,
            copied_to: 0,
            copied_bytes: 0,
            unsettled: BTreeMap::new(),
            done_bytes: 0.0,
            unsettled_bytes: 0.0,
            copy_share: 1.0 / (1.0 + settle_cost(distance)),
        })
    }

    /// Its progress, in WAL bytes that passes will free at no cost.
    pub(super) fn done_bytes(&self) -> u64 {
        self.done_bytes as u64
    }

    /// The last copied batch in the WAL, and what a page up to it costs a pass on average.
    pub(super) fn remainder(&self) -> Option<(u64, f64)> {
        let left = 1.0 - self.done_bytes / self.copied_bytes.max(1) as f64;
        let sectors = if self.unsettled.is_empty() {
            0.0
        } else {
            settle_cost(f64::MAX)
        };
        (self.copied_bytes > 0).then_some((self.copied_to, (left * PAGE_COST).max(sectors)))
    }

    /// The next step. `None` if only passes are left.
    pub(super) fn next_step(
        &mut self,
        config: &StoreConfig,
        contents: &Contents,
        size: &PassSize,
    ) -> Option<Pass> {
        if self.copied_to < self.end {
            let first = (contents.wal.batches()).partition_point(|b| b.sequence <= self.copied_to);
            let run = next_run(config, contents, (first, self.end), 1.0, size);
            return Some(Pass {
                planned: first,
                ..Pass::new(Kind::Copy, run)
            });
        }
        let mut last = self.unsettled.first_key_value()?.0 / SECTORS_PER_BLOCK;
        let (mut swept, mut cost, mut blocks) = (Vec::new(), PAGE_COST, 1);
        while swept.len() < PASS_PAGES_MAX
            && cost < size.cost_max()
            && blocks < STEP_BLOCKS_MAX
            && let Some((physical, key)) = self.unsettled.pop_first()
        {
            let distance = physical / SECTORS_PER_BLOCK - last;
            last += distance;
            cost += settle_cost(distance.into());
            blocks += if distance > GAP_BLOCKS_MAX + 1 {
                1
            } else {
                distance
            };
            swept.push((physical, key));
        }
        let run = Run {
            end: self.end,
            wal_bytes: 0,
            pages: swept.len(),
        };
        Some(Pass {
            swept,
            ..Pass::new(Kind::Settle, run)
        })
    }

    /// By how much a planned step or pass will change [`Self::done_bytes`].
    pub(super) fn gain(&self, pass: &Pass) -> f64 {
        let part = |some: usize, others: usize| some as f64 / (some + others).max(1) as f64;
        match pass.kind {
            Kind::Copy => {
                let plain = 1.0 - part(pass.left_to_passes, pass.pages.len());
                pass.wal_bytes as f64 * plain * self.copy_share
            }
            Kind::Settle => self.unsettled_bytes * part(pass.swept.len(), self.unsettled.len()),
            Kind::Free => -self.done_bytes * self.part_freed_by(pass),
        }
    }

    fn part_freed_by(&self, pass: &Pass) -> f64 {
        (pass.wal_bytes as f64 / self.copied_bytes.max(1) as f64).min(1.0)
    }

    /// Accounts for a finished step or pass. Returns true if that ends the sweep.
    pub(super) fn on_finished(&mut self, pass: &Pass) -> bool {
        let gain = self.gain(pass);
        self.done_bytes += gain;
        self.copied_to = self.copied_to.max(pass.end);
        match pass.kind {
            Kind::Copy => {
                self.copied_bytes += pass.wal_bytes;
                self.unsettled_bytes += gain / self.copy_share - gain;
                self.unsettled.extend(pass.swept.iter().copied());
            }
            Kind::Settle => self.unsettled_bytes -= gain,
            Kind::Free => {
                self.unsettled_bytes *= 1.0 - self.part_freed_by(pass);
                self.copied_bytes = self.copied_bytes.saturating_sub(pass.wal_bytes);
            }
        }
        pass.kind == Kind::Free && pass.end >= self.end
    }
}
