//! The free space of a disk, as rebuilds need to know it (docs/internals/rebuild.md, "Space").

use ashlar_proto::ids::{PAGE_SIZE, ReplicaState};

use crate::store::Store;

/// The size of a disk's data pages, and how much of it is neither used nor reserved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DiskSpace {
    /// Bytes of all pages.
    pub capacity_bytes: u64,
    /// Bytes of the free pages, including those that the checkpoint has borrowed.
    pub free_bytes: u64,
}

impl Store {
    pub(crate) fn space(&self) -> DiskSpace {
        let allocator = &self.contents.allocator;
        let free = allocator.page_count().saturating_sub(allocator.used());
        DiskSpace {
            capacity_bytes: u64::from(allocator.page_count()) * PAGE_SIZE as u64,
            free_bytes: u64::from(free) * PAGE_SIZE as u64,
        }
    }

    /// Whether any stored descriptor has this disk in sync.
    pub(crate) fn has_in_sync_replicas(&self) -> bool {
        let replicas = self.contents.index.replicas.iter().flatten();
        let descriptors = replicas.filter_map(|r| r.descriptor.as_ref());
        let mut members = descriptors.flat_map(|d| d.groups.iter().flatten());
        members.any(|r| r.disk == self.device.superblock.disk && r.state == ReplicaState::InSync)
    }

    /// Starts write-back at the next event, if that may free pages.
    pub(crate) fn reclaim_space(&mut self) {
        let wal = &mut self.contents.wal;
        let oldest = wal.batches().front();
        if oldest.is_some_and(|batch| batch.sequence <= wal.last_release()) {
            wal.request_write_back();
        }
    }
}
