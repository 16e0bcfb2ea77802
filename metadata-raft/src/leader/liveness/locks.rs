//! Evidence about the owners of locked volumes (docs/internals/locks.md, O5 and O6).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_platform::unstable::ProcessMutant;
use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::unstable::lock::REPORT_AFTER;

use super::{CLIENT_GONE_AFTER, View};
use crate::model::{State, Volume};

#[derive(Default, Debug)]
pub(crate) struct Locks(BTreeMap<VolumeId, Watch>);

#[derive(Debug)]
struct Watch {
    /// When the lock was first seen, or last had a client.
    attended: Instant,
    /// The error of the leader's last rollback.
    failure: Option<String>,
}

impl Locks {
    /// Follows the set of locked volumes.
    pub fn update(&mut self, state: &State, now: Instant) {
        let mut known = std::mem::take(&mut self.0);
        for volume in state.volumes().filter(|volume| volume.reverting.is_some()) {
            let mut watch = known.remove(&volume.id).unwrap_or(Watch {
                attended: now,
                failure: None,
            });
            if state.writer(volume).is_some() {
                watch.attended = now;
            }
            self.0.insert(volume.id, watch);
        }
    }

    pub fn set_failure(&mut self, volume: VolumeId, failure: String) {
        if let Some(watch) = self.0.get_mut(&volume) {
            watch.failure = Some(failure);
        }
    }

    pub fn failure(&self, volume: VolumeId) -> Option<&str> {
        self.0.get(&volume)?.failure.as_deref()
    }
}

impl View<'_> {
    /// For how long no process has worked on a locked volume, if that is long enough to report.
    pub(crate) fn lock_abandoned_for(&self, volume: &Volume) -> Option<Duration> {
        volume.reverting?;
        let silence = |client| self.liveness.client_silence(self.now, client);
        let idle = match (self.state.lock(volume.id), self.state.writer(volume)) {
            (Some(lock), _) => silence(lock.owner)?,
            (None, Some(writer)) => silence(writer.client).filter(|s| *s >= CLIENT_GONE_AFTER)?,
            // It waits for a backup worker.
            (None, None) if !volume.opened_once && volume.labels.contains_key(SOURCE_LABEL) => {
                return None;
            }
            (None, None) => {
                let attended = self.liveness.locks.0.get(&volume.id)?.attended;
                let idle = self.now.saturating_duration_since(attended);
                idle.min(self.liveness.led_for(self.now))
            }
        };
        (idle >= REPORT_AFTER && !ProcessMutant::AbandonedLocksStay.is_active()).then_some(idle)
    }
}
