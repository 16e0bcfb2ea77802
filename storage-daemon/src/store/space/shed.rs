//! Shedding: erases the chunks of replica groups that moved to other disks
//! (docs/internals/groups.md, G4).
//!
//! Invariants:
//! - The check of G4 and the append of an erasure are atomic.
//! - The work derives from the descriptors and the index, so a crash loses none.
//! - It reads no data and needs no free page.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::mutants::{PlantedBug, planted};
use ashlar_proto::ids::{DiskId, Version};

use crate::format::{ENTRY_BYTES, bits};
use crate::store::contents::Contents;
use crate::store::contents::admission::{admit_wal, runs_in};
use crate::store::device::Device;
use crate::store::index::chunk::ALL_LAYERS;
use crate::store::index::replica::{Flatten, Replica};
use crate::store::index::{Index, PageKey, Slot};
use crate::store::load::Load;

/// Maximum chunks examined and pages erased per step.
const CHUNKS_MAX: usize = 1024;
const PAGES_MAX: usize = 128;

/// The pause between steps.
const PAUSE: Duration = Duration::from_millis(2);

/// Erased pages after which shedding waits for write-back. They hold memory until then.
const UNWRITTEN_MAX: usize = 8192;

/// The shedding job.
#[derive(Default)]
pub(crate) struct Shedder {
    /// The next chunk to examine, by replica slot.
    cursors: BTreeMap<Slot, u32>,
    /// Pages erased since write-back was requested up to `requested`.
    unwritten: usize,
    requested: u64,
    paused_until: Time,
}

impl Shedder {
    /// Examines a replica again, and its ancestors, which keep chunks for it.
    pub(crate) fn schedule(&mut self, index: &Index, slot: Slot) {
        self.cursors.insert(slot, 0);
        self.cursors
            .extend(index.bases(slot).iter().map(|base| (base.slot, 0)));
    }

    pub(crate) fn schedule_all(&mut self, index: &Index) {
        self.cursors
            .extend(index.replicas.iter().flatten().map(|r| (r.slot, 0)));
    }

    /// When the next step starts, unless it waits for another event.
    #[inline]
    pub(crate) fn deadline(&self, load: Load, contents: &Contents) -> Option<Time> {
        let may_run = !self.cursors.is_empty()
            && contents.index.format.has_shedding()
            && load.ready
            && !load.dropping_replica
            && contents.wal.batch(self.requested).is_none();
        may_run.then_some(self.paused_until)
    }

    /// Runs a step if one is due.
    #[inline]
    pub(crate) fn pump(&mut self, load: Load, device: &Device, contents: &mut Contents) {
        if self
            .deadline(load, contents)
            .is_some_and(|at| at <= device.now)
        {
            self.step(device, contents);
        }
    }

    fn step(&mut self, device: &Device, contents: &mut Contents) {
        let (mut chunks_left, mut pages_left) = (CHUNKS_MAX, PAGES_MAX);
        while let Some((slot, from)) = self.cursors.pop_first() {
            let chunks = classify(
                &contents.index,
                device.superblock.disk,
                slot,
                from,
                chunks_left,
            );
            chunks_left -= chunks.len();
            let unfinished = chunks.iter().find(|(chunk, is_shed)| {
                *is_shed && !erase_chunk(device, contents, slot, *chunk, &mut pages_left)
            });
            if let Some((chunk, _)) = unfinished.or(chunks.last().filter(|_| chunks_left == 0)) {
                self.cursors.insert(slot, *chunk);
                self.paused_until = device.now.after(PAUSE);
                break;
            }
        }
        self.unwritten += PAGES_MAX - pages_left;
        if self.unwritten >= UNWRITTEN_MAX || (self.unwritten > 0 && self.cursors.is_empty()) {
            (self.requested, self.unwritten) = (contents.wal.request_write_back(), 0);
        }
    }
}

/// The chunks that one replica no longer needs.
struct Departure {
    /// By group.
    has_left: Vec<bool>,
}

impl Departure {
    /// `None` if the replica may need every chunk.
    fn of(replica: &Replica, disk: DiskId) -> Option<Self> {
        // A later rebuild may be bringing a group back.
        let descriptor = replica
            .descriptor
            .as_ref()
            .filter(|d| d.epoch >= replica.header.rebuild_epoch)?;
        let has_left: Vec<bool> = descriptor
            .groups
            .iter()
            .map(|g| g.iter().all(|r| r.disk != disk))
            .collect();
        (has_left.contains(&true) && has_left.contains(&false)).then_some(Self { has_left })
    }

    fn covers(&self, chunk: u32) -> bool {
        self.has_left[chunk as usize % self.has_left.len()]
    }
}

/// The next `count` chunks of a replica, each with whether to erase it. Empty if it sheds nothing.
fn classify(index: &Index, disk: DiskId, slot: Slot, from: u32, count: usize) -> Vec<(u32, bool)> {
    let Some(replica) = index.by_slot(slot) else {
        return Vec::new();
    };
    // Flattening would not copy a finished chunk again, and a rebuild skips inherited blocks.
    let from = match replica.flatten {
        None => from,
        Some(Flatten::Chunk(unfinished)) => from.max(unfinished),
        Some(Flatten::Copied(_) | Flatten::Syncing | Flatten::Durable) => return Vec::new(),
    };
    let clones = index
        .replicas
        .iter()
        .flatten()
        .filter(|r| index.bases(r.slot).iter().any(|base| base.slot == slot));
    let clones = clones.filter(|_| !planted(PlantedBug::ShedsInheritedChunks));
    let users = std::iter::once(replica).chain(clones.map(|r| &**r));
    let Some(departures) = users
        .map(|r| Departure::of(r, disk))
        .collect::<Option<Vec<_>>>()
    else {
        return Vec::new();
    };
    let chunks = replica.chunks.range(from..).take(count);
    chunks
        .map(|(chunk, _)| (chunk, departures.iter().all(|d| d.covers(chunk))))
        .collect()
}

/// Erases a chunk's blocks in all layers. Returns false if `pages_left` or WAL space ran out.
fn erase_chunk(
    device: &Device,
    contents: &mut Contents,
    slot: Slot,
    chunk: u32,
    pages_left: &mut usize,
) -> bool {
    let Some(replica) = contents.index.by_slot(slot) else {
        return true;
    };
    let number = replica.header.replica;
    let mut classes = BTreeMap::<u32, u64>::new();
    for (layer, pages) in replica
        .chunks
        .get(chunk)
        .into_iter()
        .flat_map(|c| c.held(ALL_LAYERS))
    {
        *classes.entry(replica.canonical(layer)).or_default() |= pages;
    }
    let keys = classes.into_iter().flat_map(|(layer, pages)| {
        bits(pages).map(move |page| PageKey {
            slot,
            chunk,
            layer,
            page,
        })
    });
    for key in keys {
        for holder in contents
            .index
            .holders(key)
            .into_iter()
            .filter(|h| h.blocks != 0)
        {
            if *pages_left == 0 {
                return false;
            }
            contents.wal.request_close();
            if admit_wal(
                &device.config,
                &contents.wal,
                runs_in(holder.blocks) * (ENTRY_BYTES + 4),
                0,
            )
            .is_err()
            {
                if contents.wal.open_is_empty() {
                    contents.wal.request_write_back();
                }
                return false;
            }
            contents.wal.mark_new_data();
            contents.append_erase(
                PageKey {
                    layer: holder.layer,
                    ..key
                },
                number,
                holder.blocks,
                Version::MAX,
            );
            *pages_left -= 1;
        }
    }
    true
}
