//! Write-back policy: when a pass starts, how large it is, and its queue depth.

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{BLOCK_SIZE, BLOCKS_PER_PAGE, BlockRange};

use super::size::PassSize;
use crate::store::api::StoreConfig;
use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::index::{Index, pages_of};
use crate::store::load::Load;
use crate::store::space::reclaim::Reclaimer;
use crate::store::wal::{BatchInfo, Wal};

/// Queue depth when the WAL is full.
const QUEUE_DEPTH_MAX: u32 = 32;

/// Queue depth at the threshold. Kept low because client reads queue behind these writes.
const QUEUE_DEPTH_MIN: u32 = 4;

/// Maximum pages per pass. Staged pages take little WAL space, but each needs a plan in memory. A
/// lower limit means more syncs and sector writes.
pub(super) const PASS_PAGES_MAX: usize = 4096;

/// Maximum blocks per pass.
const PASS_BLOCKS_MAX: usize = 16 * 1024;

/// Pages that a range lies in.
fn pages_touched(range: BlockRange) -> usize {
    let per_page = BLOCKS_PER_PAGE as u16;
    usize::from((range.end() - 1) / per_page - range.first / per_page) + 1
}

/// The pages that writing back a batch touches; some count more than once. A trim of empty space
/// counts as one page per chunk.
pub(crate) fn pages_in(index: &Index, batch: &BatchInfo) -> usize {
    let pages = batch.records.iter().map(|record| {
        if !record.is_trim() {
            return pages_touched(record.range);
        }
        let replica = index
            .by_number
            .get(&record.replica)
            .and_then(|slot| index.by_slot(*slot));
        let trimmed = record.ranges().map(|(range, _)| {
            let occupied = replica.and_then(|r| {
                Some(
                    r.chunks
                        .get(range.chunk.0)?
                        .occupied(r.class_of(record.layer.0)),
                )
            });
            (occupied.unwrap_or(0) & pages_of(range.first, range.end()))
                .count_ones()
                .max(1) as usize
        });
        trimmed.sum()
    });
    pages.sum()
}

/// WAL usage in bytes above which write-back starts under load.
#[inline]
fn wal_threshold(config: &StoreConfig, wal: &Wal) -> u64 {
    wal.bytes * u64::from(config.write_back_percent) / 100
}

/// Whether the WAL is above its threshold, or holds too many pages.
#[inline]
pub(crate) fn wal_is_filling(config: &StoreConfig, contents: &Contents) -> bool {
    contents.wal.backlog() > wal_threshold(config, &contents.wal)
        || holds_many_pages(config, contents)
}

/// Staged pages take little WAL space, so their number also counts: against the threshold in blocks,
/// to bound memory, and against the free pages, since the pages they replace are not yet freed.
#[inline]
pub(super) fn holds_many_pages(config: &StoreConfig, contents: &Contents) -> bool {
    let threshold = wal_threshold(config, &contents.wal);
    let available = contents.allocator.available();
    let free = available.saturating_sub(contents.allocator.reserved());
    let pages = (threshold / BLOCK_SIZE as u64).min(free.into());
    // Packs need unreserved pages, so write-back must start before reservations take them all.
    let may_release = || {
        contents
            .wal
            .batches()
            .front()
            .is_some_and(|b| b.sequence <= contents.wal.last_release())
    };
    let is_overreserved =
        contents.index.format.has_packs() && contents.allocator.reserved() > free && may_release();
    is_overreserved || contents.wal.pages() > pages.max(PASS_PAGES_MAX as u64)
}

/// When an idle store starts write-back.
pub(crate) fn write_back_at(device: &Device, contents: &Contents, reclaimer: &Reclaimer) -> Time {
    let idle = contents
        .wal
        .last_write()
        .after(device.config.idle_write_back);
    let front = contents.wal.batches().front();
    let missed = front.and_then(|b| reclaimer.due_at(device.now, contents, b.sequence));
    missed.map_or(idle, |at| at.min(idle))
}

/// The batches of a pass.
#[derive(Default)]
pub(super) struct Run {
    /// The last of them.
    pub(super) end: u64,
    pub(super) wal_bytes: u64,
    /// An estimate of the pages that they touch.
    pub(super) pages: usize,
}

/// The run of a new pass, from the batch at position `first` up to sequence `last` at most. Each
/// page with data in the WAL costs `page_cost`.
pub(super) fn next_run(
    config: &StoreConfig,
    Contents { index, wal, .. }: &Contents,
    (first, last): (usize, u64),
    page_cost: f64,
    size: &PassSize,
) -> Run {
    let limit = config.write_back_burst_bytes.min(wal.bytes / 4);
    let mut bytes = 0;
    let (mut pages, mut blocks) = (0, 0);
    let (mut cost, mut previous) = (0.0, None);
    let mut run = Run::default();
    for b in wal.batches().range(first..) {
        for record in b.records.iter().filter(|r| r.data_blocks() > 0) {
            let page_of = |block: u16| {
                (
                    record.replica,
                    record.range.chunk,
                    u32::from(block) / BLOCKS_PER_PAGE,
                )
            };
            let continues = previous.replace(page_of(record.range.end() - 1))
                == Some(page_of(record.range.first));
            cost += page_cost * (pages_touched(record.range) - usize::from(continues)) as f64;
        }
        bytes += b.used;
        pages += pages_in(index, b);
        blocks += b
            .records
            .iter()
            .filter(|r| !r.is_trim())
            .map(|r| usize::from(r.range.count))
            .sum::<usize>();
        let full = bytes > limit
            || pages > PASS_PAGES_MAX
            || blocks > PASS_BLOCKS_MAX
            || cost > size.cost_max();
        if b.sequence > last || (run.end > 0 && full) {
            break;
        }
        run = Run {
            end: b.sequence,
            wal_bytes: bytes,
            pages: pages.min(PASS_PAGES_MAX),
        };
    }
    run
}

/// How full the WAL is, from 0 at its threshold to 1 where writes wait. `None` below the threshold.
pub(crate) fn wal_fill(config: &StoreConfig, wal: &Wal) -> Option<f64> {
    let begins = wal_threshold(config, wal);
    let room = wal.bytes.saturating_sub(wal.reserve + begins).max(1);
    Some(wal.backlog().checked_sub(begins)? as f64 / room as f64)
}

/// The queue depth of write-back, which grows as the WAL fills.
pub(crate) fn queue_depth(load: Load, config: &StoreConfig, wal: &Wal) -> u32 {
    if load.updates_queued || load.quota_spent {
        return QUEUE_DEPTH_MAX;
    }
    let begins = wal_threshold(config, wal);
    let ends = wal.bytes.saturating_sub(wal.reserve);
    let room = ends.saturating_sub(begins).max(1);
    let taken = wal.backlog().saturating_sub(begins).min(room);
    let more = u64::from(QUEUE_DEPTH_MAX - QUEUE_DEPTH_MIN) * taken / room;
    QUEUE_DEPTH_MIN + more as u32
}

/// The end of the current pacing pause. There is none while a request waits for write-back.
#[inline]
pub(crate) fn paused_until(load: Load, device: &Device) -> Option<Time> {
    let is_awaited = load.updates_queued || load.quota_spent || load.slots_busy || !load.ready;
    device
        .pacer
        .paused_until(device.now)
        .filter(|_| !is_awaited)
}
