//! The pods that use each volume, as the Kubernetes operator last reported them.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use ashlar_proto::ids::VolumeId;

/// The operator reports several times within this time.
const VALID_FOR: Duration = Duration::from_secs(120);

type Pods = BTreeMap<VolumeId, Vec<String>>;

#[derive(Default)]
pub(crate) struct PodBoard(Mutex<Option<(Instant, Pods)>>);

impl PodBoard {
    pub fn replace(&self, now: Instant, pods: Pods) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((now, pods));
    }

    /// `None` without a recent report.
    pub fn of(&self, now: Instant, volume: VolumeId) -> Option<Vec<String>> {
        let report = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (at, pods) = report.as_ref()?;
        let is_recent = now.saturating_duration_since(*at) < VALID_FOR;
        is_recent.then(|| pods.get(&volume).cloned().unwrap_or_default())
    }
}
