//! Metric definitions. A test compares them with `docs/reference/metrics.md`.

use ashlar_platform::observe::{Metric, Unit};

/// Labels of everything about a disk: its id (all zeros where the superblock could not be read) and its path.
const DISK: &[&str] = &["disk", "path"];

/// Disks by state.
pub const DISKS: Metric = Metric::gauge(
    "ashlar_storage_disks",
    Unit::Count,
    &["state"],
    "Disks of this node by state: served, failed, or silent (opening or unresponsive)",
);
/// Registration.
pub const REGISTERED: Metric = Metric::gauge(
    "ashlar_storage_registered",
    Unit::Count,
    &[],
    "1 if the last heartbeat was accepted and no disk is rejected or still opening, else 0",
);
/// Refusals.
pub const REFUSED: Metric = Metric::counter(
    "ashlar_disk_refused_requests_total",
    Unit::Count,
    &["disk", "path", "reason"],
    "Requests refused, by reason: fenced, incarnation, busy or other",
);
/// Client requests that waited in the scheduler.
pub const DELAYED: Metric = Metric::counter(
    "ashlar_disk_delayed_requests_total",
    Unit::Count,
    DISK,
    "Client requests that waited for their volume's share of the disk",
);
/// Tickets.
pub const TICKETS: Metric = Metric::counter(
    "ashlar_disk_tickets_total",
    Unit::Count,
    DISK,
    "Tickets accepted from clients",
);
/// Whoever was not let in.
pub const TICKETS_REFUSED: Metric = Metric::counter(
    "ashlar_disk_tickets_refused_total",
    Unit::Count,
    &["disk", "path", "reason"],
    "Tickets, requests and connections refused because of tickets, by reason: missing, rights, version, target, key, expired, \
     signature, proof or epoch",
);
/// Read requests admitted.
pub const READS: Metric = Metric::counter(
    "ashlar_disk_reads_total",
    Unit::Count,
    DISK,
    "Read requests admitted",
);
/// Bytes that read requests asked for.
pub const READ_BYTES: Metric = Metric::counter(
    "ashlar_disk_read_bytes_total",
    Unit::Bytes,
    DISK,
    "Bytes of read requests",
);
/// Write requests admitted.
pub const WRITES: Metric = Metric::counter(
    "ashlar_disk_writes_total",
    Unit::Count,
    DISK,
    "Write requests admitted",
);
/// Bytes of write requests.
pub const WRITTEN_BYTES: Metric = Metric::counter(
    "ashlar_disk_written_bytes_total",
    Unit::Bytes,
    DISK,
    "Bytes of write requests",
);
/// Trim requests admitted.
pub const TRIMS: Metric = Metric::counter(
    "ashlar_disk_trims_total",
    Unit::Count,
    DISK,
    "Trim requests admitted",
);
/// Flush requests admitted.
pub const FLUSHES: Metric = Metric::counter(
    "ashlar_disk_flushes_total",
    Unit::Count,
    DISK,
    "Flush requests admitted",
);
/// Repair requests admitted.
pub const REPAIRS: Metric = Metric::counter(
    "ashlar_disk_repairs_total",
    Unit::Count,
    DISK,
    "Repair requests admitted: corrupt blocks rewritten from another replica",
);
/// Bytes verified.
pub const VERIFIED_BYTES: Metric = Metric::counter(
    "ashlar_disk_verified_bytes_total",
    Unit::Bytes,
    DISK,
    "Bytes that scrubs requested for checksum verification",
);
/// Blocks put back.
pub const RESTORES: Metric = Metric::counter(
    "ashlar_disk_restores_total",
    Unit::Count,
    DISK,
    "Blocks that scrubs restored because they were outdated or missing on this disk",
);
/// Blocks found unreadable or not matching their checksum.
pub const BAD_BLOCKS: Metric = Metric::counter(
    "ashlar_disk_bad_blocks_found_total",
    Unit::Count,
    DISK,
    "Blocks found unreadable or not matching their checksum",
);
/// Bad blocks repaired.
pub const REPAIRED_BLOCKS: Metric = Metric::counter(
    "ashlar_disk_bad_blocks_repaired_total",
    Unit::Count,
    DISK,
    "Corrupt blocks repaired",
);
/// Syncs (fdatasync) of the disk.
pub const SYNCS: Metric = Metric::counter(
    "ashlar_disk_syncs_total",
    Unit::Count,
    DISK,
    "Syncs (fdatasync) of the disk",
);
/// Bytes of free space given back to the device.
pub const DISCARDED_BYTES: Metric = Metric::counter(
    "ashlar_disk_discarded_bytes_total",
    Unit::Bytes,
    DISK,
    "Bytes of free space discarded on the device",
);
/// Batches written to the log.
pub const LOG_BATCHES: Metric = Metric::counter(
    "ashlar_disk_log_batches_total",
    Unit::Count,
    DISK,
    "Batches written to the write-ahead log",
);
/// Bursts that moved blocks from the log to their pages.
pub const WRITE_BACKS: Metric = Metric::counter(
    "ashlar_disk_write_backs_total",
    Unit::Count,
    DISK,
    "Write-back passes, which move blocks from the write-ahead log to data pages",
);
/// Page metadata found in the cache.
pub const CACHE_HITS: Metric = Metric::counter(
    "ashlar_disk_cache_hits_total",
    Unit::Count,
    DISK,
    "Page metadata cache hits",
);
/// Page metadata read from the disk.
pub const CACHE_MISSES: Metric = Metric::counter(
    "ashlar_disk_cache_misses_total",
    Unit::Count,
    DISK,
    "Page metadata cache misses, which read the disk",
);
/// Blocks that rebuilds copied to or removed from this disk.
pub const PULLED_BLOCKS: Metric = Metric::counter(
    "ashlar_disk_pulled_blocks_total",
    Unit::Count,
    DISK,
    "Blocks that rebuilds copied to or removed from this disk",
);
/// Bytes for data.
pub const CAPACITY: Metric = Metric::gauge(
    "ashlar_disk_capacity_bytes",
    Unit::Bytes,
    DISK,
    "Data capacity of the disk",
);
/// Bytes in use or reserved.
pub const USED: Metric = Metric::gauge(
    "ashlar_disk_used_bytes",
    Unit::Bytes,
    DISK,
    "Bytes in use or reserved",
);
/// Bytes promised to blocks that are only in the log so far.
pub const RESERVED: Metric = Metric::gauge(
    "ashlar_disk_reserved_bytes",
    Unit::Bytes,
    DISK,
    "Bytes reserved for blocks that await write-back; included in the used bytes",
);
/// Size of the log.
pub const LOG_SIZE: Metric = Metric::gauge(
    "ashlar_disk_log_bytes",
    Unit::Bytes,
    DISK,
    "Size of the write-ahead log",
);
/// Bytes of the log in use.
pub const LOG_USED: Metric = Metric::gauge(
    "ashlar_disk_log_used_bytes",
    Unit::Bytes,
    DISK,
    "Bytes of the write-ahead log in use",
);
/// Replicas on the disk.
pub const REPLICAS: Metric = Metric::gauge(
    "ashlar_disk_replicas",
    Unit::Count,
    DISK,
    "Replicas on the disk",
);
/// Requests that wait for room in the log or for page metadata.
pub const QUEUED: Metric = Metric::gauge(
    "ashlar_disk_queued_requests",
    Unit::Count,
    DISK,
    "Requests waiting for write-ahead log space or page metadata",
);
/// Connections of clients and of other daemons.
pub const CONNECTIONS: Metric = Metric::gauge(
    "ashlar_disk_connections",
    Unit::Count,
    DISK,
    "Connections of clients and of other daemons",
);
/// Incarnation of the store.
pub const INCARNATION: Metric = Metric::gauge(
    "ashlar_disk_incarnation",
    Unit::Count,
    DISK,
    "Incarnation of the store; it increases when acknowledged data may have been lost",
);
/// 1 where the disk is not served because it failed or cannot be opened.
pub const FAILED: Metric = Metric::gauge(
    "ashlar_disk_failed",
    Unit::Count,
    DISK,
    "1 if the disk has failed or cannot be opened, else 0",
);

/// All of them.
pub const ALL: &[Metric] = &[
    DISKS,
    REGISTERED,
    REFUSED,
    DELAYED,
    TICKETS,
    TICKETS_REFUSED,
    READS,
    READ_BYTES,
    WRITES,
    WRITTEN_BYTES,
    TRIMS,
    FLUSHES,
    REPAIRS,
    VERIFIED_BYTES,
    RESTORES,
    BAD_BLOCKS,
    REPAIRED_BLOCKS,
    SYNCS,
    DISCARDED_BYTES,
    LOG_BATCHES,
    WRITE_BACKS,
    CACHE_HITS,
    CACHE_MISSES,
    PULLED_BLOCKS,
    CAPACITY,
    USED,
    RESERVED,
    LOG_SIZE,
    LOG_USED,
    REPLICAS,
    QUEUED,
    CONNECTIONS,
    INCARNATION,
    FAILED,
];

// Released path of a type that has moved.
#[doc(hidden)]
pub use crate::engine::EngineCounters;

#[cfg(test)]
mod tests {

    #[test]
    fn the_reference_is_complete() {
        let reference = include_str!("../../docs/reference/metrics.md");
        ashlar_platform::observe::check_reference(reference, "storage-daemon", super::ALL)
            .unwrap_or_else(|wrong| panic!("{wrong}"));
    }
}
