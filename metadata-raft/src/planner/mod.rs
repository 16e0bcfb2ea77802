//! The leader's decisions, as pure functions of the replicated state and heartbeats.
//!
//! Architecture invariant: a planner only returns commands, which apply validates again. A crash at
//! any point is harmless.

pub mod evict;
pub mod node_gc;
pub mod obstacle;
pub mod offline_rebuild;
pub mod placement;
pub mod rebuild;
pub mod relocation;
pub mod scrub;
#[cfg(test)]
mod tests;

use std::time::Duration;

use ashlar_proto::ids::{DiskId, VolumeId};

use crate::model::Attachment;

// Released paths of modules that now live elsewhere.
#[doc(hidden)]
pub use self::{
    evict as silent, node_gc as absent, offline_rebuild as care,
    offline_rebuild::attempts as turns, placement::replacement as placer,
    placement::replica_count as redundancy, rebuild as repair, relocation as moves,
    relocation::anti_affinity as separate, relocation::locality as near, relocation::migrate,
    relocation::rebalance as balance,
};

/// What the leader knows of disks from heartbeats, and of who holds volumes.
pub trait DiskView {
    /// Whether a holder may still be there. Without it nothing of its volume is rebuilt.
    fn holder_lives(&self, holder: &Attachment) -> bool;
    /// Heartbeats arrive, its daemon has the disk, and it does not report failure.
    fn alive(&self, disk: DiskId) -> bool;
    /// For how long the disk has not been alive, as far as leaders have watched it.
    /// [`Duration::MAX`] if it reports a failure.
    fn offline_for(&self, _disk: DiskId) -> Duration {
        Duration::ZERO
    }
    /// For how long the disk's node has reached no other node on the data path. A rebuild pulls its
    /// data, so none can run onto the disk meanwhile.
    fn isolated_for(&self, _disk: DiskId) -> Option<Duration> {
        None
    }
    /// Whether the disk is alive, but no other node reaches it (H4).
    fn is_doubted(&self, _disk: DiskId) -> bool {
        false
    }
    /// Whether the disk is a missing file that its daemon cannot restore (F4). It is treated as
    /// draining.
    fn must_evacuate(&self, _disk: DiskId) -> bool {
        false
    }
    /// Whether a volume's replica on the disk counts as in sync, but is corrupt or was rolled back.
    fn has_lost_data(&self, _disk: DiskId, _volume: VolumeId) -> bool {
        false
    }
    /// Whether the daemon of its node said that it does not have the disk: it was taken out, or cannot be opened.
    fn is_gone(&self, disk: DiskId) -> bool;
    /// Whether rebuilds onto the disk get on, as far as heartbeats tell. None does where clients cannot reach a disk that is alive.
    fn rebuilds_run(&self, disk: DiskId) -> bool;
    /// Bytes in use, with what is reserved for writes that are still in the log.
    fn used_bytes(&self, disk: DiskId) -> u64;
    /// Bytes that the replicas on the disk use, whatever is being written.
    fn settled_bytes(&self, disk: DiskId) -> u64;
    /// Most volumes of which a disk can hold replicas; `u32::MAX` where that is not known.
    fn replicas_max(&self, disk: DiskId) -> u32;
    /// Bytes that a volume uses on a disk; 0 where that is not known.
    fn replica_bytes(&self, disk: DiskId, volume: VolumeId) -> u64;
}
