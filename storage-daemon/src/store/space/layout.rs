//! Changes of a disk's layout while it serves: the migration to a newer format, and growth.
//!
//! Invariants:
//! - Each is one superblock update, and nothing depends on it until both copies are durable.
//! - A disk of format 1 does not grow.

use crate::format::{FORMAT_VERSION, Format};
use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::device::superblock::SuperblockAction;

/// Brings the superblock in line with the allowed format and the device's size.
pub(crate) struct LayoutUpdater {
    disk_bytes: u64,
    allowed_format: u16,
    /// One of the above has changed since the last update began.
    is_due: bool,
    is_writing: bool,
}

impl LayoutUpdater {
    pub(crate) fn new(disk_bytes: u64) -> Self {
        Self {
            disk_bytes,
            allowed_format: FORMAT_VERSION,
            is_due: true,
            is_writing: false,
        }
    }

    pub(crate) fn allow_format(&mut self, format: u16) {
        (self.allowed_format, self.is_due) = (self.allowed_format.max(format), true);
    }

    pub(crate) fn set_disk_bytes(&mut self, disk_bytes: u64) {
        (self.disk_bytes, self.is_due) = (disk_bytes, true);
    }

    #[inline]
    pub(crate) fn pump(&mut self, device: &mut Device) {
        if self.is_writing || !std::mem::take(&mut self.is_due) {
            return;
        }
        let superblock = &mut device.superblock;
        let disk = superblock.disk;
        if self.allowed_format > superblock.format {
            tracing::info!(%disk, "migrating the disk to format {}", self.allowed_format);
            superblock.format = self.allowed_format;
            self.is_writing = true;
        }
        if Format(superblock.format).has_segments()
            && let Some(grown) = superblock.geometry.grown(self.disk_bytes)
        {
            tracing::info!(%disk, from_bytes = superblock.geometry.size_bytes, to_bytes = grown.size_bytes, "the device has grown; using the new space");
            superblock.geometry = grown;
            self.is_writing = true;
        }
        if self.is_writing {
            device.superblock_writer.request(SuperblockAction::Layout);
        }
    }

    pub(crate) fn on_durable(&mut self, device: &mut Device, contents: &mut Contents) {
        self.is_writing = false;
        device.geometry = device.superblock.geometry;
        contents.adopt_layout(&device.superblock);
    }
}
