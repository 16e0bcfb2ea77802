//! Write-back commit: updates the index once the new tail is durable.
//!
//! Invariants:
//! - A page reads the same before and after its commit, so requests may run between pages.
//! - Tombstones are purged and WAL space is reused only after the last page.

use ashlar_platform::invariant;
use ashlar_platform::planted::{PlantedBug, planted};

use super::budget::TickBudget;
use super::sweep::steps::{mark_copied, mark_settled};
use super::{Kind, Outcome, Pass};
use crate::store::contents::Contents;
use crate::store::device::Device;

use crate::store::index::{NO_PAGE, PageKey, PageRef};
use crate::store::load::Load;
use crate::store::space::reclaim::Reclaimer;
use crate::store::tombstones::TombstoneTable;

impl Pass {
    /// Commits pages as the budget allows. Returns true when all are done.
    pub(super) fn commit_pages(
        &mut self,
        load: Load,
        device: &Device,
        contents: &mut Contents,
        budget: &mut TickBudget,
    ) -> bool {
        while let Some((key, plan)) = self.pages.get(self.committed) {
            if !budget.try_spend(load, device, 1) {
                return false;
            }
            let has_one = self.outcomes.front().is_some_and(|o| o.key == key);
            let outcome = has_one.then(|| self.outcomes.pop_front()).flatten();
            let has_home = outcome.as_ref().is_some_and(Outcome::has_home);
            let index = &mut contents.index;
            match self.kind {
                Kind::Free => index.retire(key, plan, has_home, &mut contents.allocator),
                Kind::Copy => self.swept.extend(mark_copied(index, key, plan)),
                Kind::Settle if has_home => mark_settled(index, key),
                Kind::Settle => {}
            }
            if let Some(outcome) = outcome {
                apply_outcome(contents, outcome);
            }
            self.committed += 1;
        }
        true
    }

    /// Releases the pass's tombstones, pages and WAL space.
    pub(super) fn finish(
        &self,
        device: &mut Device,
        contents: &mut Contents,
        reclaimer: &mut Reclaimer,
    ) {
        for &(slot, layer, chunk) in &self.touched {
            contents
                .index
                .edit_tombstones(slot, chunk, layer, |list| list.forget(self.end));
        }
        for replica in contents.index.replicas.iter_mut().flatten() {
            invariant!(
                !(1..=self.end).contains(&replica.watermark_batch),
                "a watermark is logged again before its record is freed"
            );
            replica.backlog.on_written_back(self.end);
            replica.trims.on_written_back(self.end);
        }
        for page in self.dead.iter().chain(&self.orphans) {
            contents.allocator.release(*page);
        }
        TombstoneTable::on_pass_finished(contents);
        contents.wal.free_to(self.end);
        reclaimer.on_pass_finished(device.now);
        device.stats.write_backs += 1;
    }
}

/// Enters a page's new fragments and frees the vacated ones. An empty data page stays allocated if
/// newer WAL records depend on it.
fn apply_outcome(contents: &mut Contents, mut outcome: Outcome) {
    let key = outcome.key;
    let is_counted_on = !outcome.has_home()
        && contents
            .index
            .pages
            .get(&key)
            .is_some_and(|r| r.redirect == NO_PAGE);
    let Some(replica) = contents.index.by_slot_mut(key.slot) else {
        return;
    };
    for fragment in &outcome.vacated {
        if is_counted_on && replica.home(key) == Some(fragment.physical) {
            outcome.fragments.push(*fragment);
            continue;
        }
        let is_free =
            !fragment.is_packed() || replica.packs.release(fragment.physical, fragment.slot);
        if is_free && !planted(PlantedBug::PagesLeak) {
            contents.allocator.release(fragment.physical);
        }
    }
    replica.set_fragments(key, &outcome.fragments, outcome.difference);
    let class = replica.class_of(key.layer);
    let is_split = replica
        .chunks
        .of(key.chunk)
        .fragments(key.page, class)
        .nth(1)
        .is_some();
    if is_split
        && contents.index.is_fragmented(key)
        && let Some(replica) = contents.index.by_slot_mut(key.slot)
    {
        replica.backlog.add_fragmented(key.chunk);
    }
    if !outcome.vacated.is_empty() {
        reserve_again(contents, key);
    }
}

/// Reserves a page, as recovery would, for newer records that depended on a staged page that ended
/// up empty. That page was just freed, so one is available.
fn reserve_again(contents: &mut Contents, key: PageKey) {
    let written = contents.index.pages.get(&key).map_or(0, PageRef::written);
    if contents.index.needs_reservation(key, written)
        && let Some(page) = contents.index.pages.get_mut(&key)
    {
        page.reserved = true;
        contents.allocator.reserve();
    }
}
