//! Volumes that need a scrub, because a rebuild here found bad blocks at its sources.
//!
//! The rebuilt replica may have the only intact copy of those blocks. Once it is in sync, heartbeats
//! name the volume until a scrub reaches this disk.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::VolumeId;

use crate::engine::{ChunkStore, DiskEngine};

/// How long a volume is named at most. A scrub of an empty volume verifies nothing.
const REPORT_TIME: Duration = Duration::from_secs(600);

/// Each volume with the time of its first report.
#[derive(Default)]
pub(in crate::engine) struct ScrubRequests(BTreeMap<VolumeId, Option<Time>>);

impl ScrubRequests {
    pub(in crate::engine) fn add(&mut self, volume: VolumeId) {
        self.0.insert(volume, None);
    }

    pub(in crate::engine) fn remove(&mut self, volume: VolumeId) {
        self.0.remove(&volume);
    }
}

impl<S: ChunkStore> DiskEngine<S> {
    /// The volumes to name in a heartbeat.
    pub(in crate::engine) fn volumes_to_scrub(&mut self, now: Time) -> Vec<VolumeId> {
        let mut due = Vec::new();
        self.scrub_requests.0.retain(|volume, first| {
            let replica = self.replicas.get(volume);
            if replica.is_some_and(|r| r.rebuild_epoch.0 == 0) {
                first.get_or_insert(now);
                due.push(*volume);
            }
            first.is_none_or(|at| now.since(at) < REPORT_TIME)
        });
        due
    }
}
