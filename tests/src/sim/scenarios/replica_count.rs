//! Replica count changes during faults.
//!
//! Invariant: as with the real leader, an in-sync replica of an attached volume is removed only
//! while the primary has flushed and paused its writes, in place of a snapshot commit.

use ashlar_platform::clock::Time;
use metadata_raft::model::{LimitsChange, ModifyVolume, Operation};
use metadata_raft::planner::redundancy;

use crate::sim::cluster::Cluster;
use crate::sim::metadata::Metadata;

impl Metadata {
    /// An operator wants so many replicas, and so many of them in sync for writes. Whether that changed anything yet.
    fn modify(&mut self, now: Time, replicas: u8, min_replicas: u8) -> bool {
        let leader = &self.leadership.leader;
        let plan =
            leader.with_view(|state, view| redundancy::plan(state, view, self.volume(), replicas));
        let Ok(groups) = plan else {
            return false;
        };
        let modify = ModifyVolume {
            volume: self.volume,
            limits: LimitsChange::default(),
            groups,
            min_replicas: Some(min_replicas),
            held: None,
        };
        if self.volume().holder.is_some() && modify.drops_good_copies(self.volume()) {
            return self.hold_to_modify(now, modify);
        }
        self.apply(Operation::ModifyVolume(modify)).is_ok()
    }
}

impl Cluster {
    pub(in crate::sim) fn change_redundancy(&mut self, replicas: u8, min_replicas: u8) {
        if self.metadata_down == 0 && self.metadata.modify(self.now, replicas, min_replicas) {
            self.snapshot_reserved();
        }
    }
}
