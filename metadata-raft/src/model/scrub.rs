//! Scrubs of volumes (R8): which are wanted, and what the last complete one of each found.
//!
//! Invariants:
//! - A volume has at most one under way; numbers of one volume are never used twice.
//! - Only the holder ends one, under its epoch and by its number: what a former holder found counts for nothing.
//! - Only a running scrub has a checkpoint. A delayed or repeated one never replaces a later one.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::VolumeId;
use ashlar_proto::scrub::ScrubCheckpoint;
pub use ashlar_proto::scrub::ScrubCounts;

use super::apply::volume::not_current;
use super::command::{Answer, EndScrub, Response, SaveScrub};
use super::refusal::Refusal;
pub use super::stored::volume::Scrub;
use super::volume::Volume;
use super::{Feature, State, validate};

/// The scrubs of all volumes.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Scrubs {
    by_volume: BTreeMap<VolumeId, Scrub>,
    checkpoints: BTreeMap<VolumeId, ScrubCheckpoint>,
    /// Derived from `by_volume`.
    running: BTreeSet<VolumeId>,
}

impl Scrubs {
    pub(super) fn by_volume(&self) -> &BTreeMap<VolumeId, Scrub> {
        &self.by_volume
    }

    pub(super) fn checkpoints(&self) -> &BTreeMap<VolumeId, ScrubCheckpoint> {
        &self.checkpoints
    }

    pub(super) fn is_running(&self, volume: VolumeId) -> bool {
        self.running.contains(&volume)
    }

    pub(super) fn insert(&mut self, volume: VolumeId, scrub: Scrub) {
        match scrub.running {
            Some(_) => self.running.insert(volume),
            None => self.running.remove(&volume),
        };
        self.by_volume.insert(volume, scrub);
    }

    pub(super) fn remove(&mut self, volume: VolumeId) {
        self.by_volume.remove(&volume);
        self.checkpoints.remove(&volume);
        self.running.remove(&volume);
    }

    pub(super) fn set_checkpoint(&mut self, volume: VolumeId, checkpoint: ScrubCheckpoint) {
        self.checkpoints.insert(volume, checkpoint);
    }

    /// Makes the volume's scrub start from the beginning.
    pub(super) fn restart(&mut self, volume: VolumeId) {
        self.checkpoints.remove(&volume);
    }

    pub(super) fn restart_all(&mut self) {
        self.checkpoints.clear();
    }

    /// Checks the invariants and the index; the error names the broken one.
    pub(super) fn check(&self, exists: impl Fn(&VolumeId) -> bool) -> Result<(), &'static str> {
        let running = self.by_volume.iter().filter(|(_, s)| s.running.is_some());
        if !self.by_volume.keys().all(exists) {
            Err("a scrub without volume")
        } else if !running.map(|(volume, _)| volume).eq(&self.running) {
            Err("index of running scrubs")
        } else if !self.checkpoints.keys().all(|v| self.running.contains(v)) {
            Err("a scrub checkpoint without a running scrub")
        } else {
            Ok(())
        }
    }
}

impl State {
    /// What is known of a volume's scrubs.
    pub fn scrub(&self, volume: VolumeId) -> Scrub {
        self.scrubs
            .by_volume
            .get(&volume)
            .copied()
            .unwrap_or_default()
    }

    /// Number of the scrub that is under way; 0: none.
    pub fn running_scrub(&self, volume: VolumeId) -> u64 {
        let scrub = self.scrub(volume);
        scrub.running.map_or(0, |_| scrub.number)
    }

    /// Where the running scrub resumes; `None`: none is running, or the feature level is too low.
    pub fn scrub_checkpoint(&self, volume: VolumeId) -> Option<ScrubCheckpoint> {
        let saved = self.scrubs.checkpoints.get(&volume).copied();
        (self.scrubs.is_running(volume) && self.supports(Feature::ScrubCheckpoints))
            .then(|| saved.unwrap_or_default())
    }

    /// Volumes with a scrub under way.
    pub fn scrubbing(&self) -> impl Iterator<Item = VolumeId> {
        self.scrubs.running.iter().copied()
    }

    /// Changes what is under way, and lets those who watch the volume know.
    fn put_scrub(&mut self, id: VolumeId, scrub: Scrub) -> Result<(), Refusal> {
        let Some(volume) = self.volumes.get(&id).cloned() else {
            return Ok(());
        };
        self.install(Volume::clone(&volume))?;
        self.scrubs.insert(id, scrub);
        self.scrubs.restart(id);
        Ok(())
    }

    pub(super) fn begin_scrubs(&mut self, volumes: &[VolumeId], now_unix_ms: u64) -> Response {
        check_batch(volumes)?;
        for id in volumes {
            let scrub = self.scrub(*id);
            if scrub.running.is_none() {
                let next = Scrub {
                    number: scrub.number + 1,
                    running: Some(now_unix_ms),
                    ..scrub
                };
                self.put_scrub(*id, next)?;
            }
        }
        Ok(Answer::Done)
    }

    pub(super) fn stop_scrubs(&mut self, volumes: &[VolumeId], now_unix_ms: u64) -> Response {
        check_batch(volumes)?;
        for id in volumes {
            let scrub = self.scrub(*id);
            if scrub.running.is_some() {
                let next = Scrub {
                    running: None,
                    stopped_unix_ms: now_unix_ms,
                    ..scrub
                };
                self.put_scrub(*id, next)?;
            }
        }
        Ok(Answer::Done)
    }

    pub(super) fn save_scrub(&mut self, save: &SaveScrub) -> Response {
        let volume = self.require_replicas(save.volume)?.clone();
        if !volume.is_current(save.client, save.epoch) {
            return Err(not_current(&volume, save.client, save.epoch));
        }
        let is_running = self.running_scrub(save.volume) == save.number;
        let Some(saved) = self.scrub_checkpoint(save.volume).filter(|_| is_running) else {
            return Err(Refusal::precondition(format!(
                "cannot save a checkpoint: scrub {} of volume {} is not running",
                save.number, volume.name
            )));
        };
        if save.checkpoint.sequence > saved.sequence {
            // The new revision acknowledges the checkpoint through the primary's watch.
            self.install(Volume::clone(&volume))?;
            self.scrubs.set_checkpoint(save.volume, save.checkpoint);
        }
        Ok(Answer::Done)
    }

    pub(super) fn end_scrub(&mut self, end: &EndScrub) -> Response {
        let volume = self.require_replicas(end.volume)?.clone();
        if !volume.is_current(end.client, end.epoch) {
            return Err(not_current(&volume, end.client, end.epoch));
        }
        let scrub = self.scrub(end.volume);
        if scrub.number != end.number {
            return Err(Refusal::precondition(format!(
                "scrub {} of volume {} is not the latest scrub, which is {}",
                end.number, volume.name, scrub.number
            )));
        }
        if scrub.running.is_some() {
            let next = Scrub {
                running: None,
                ended_unix_ms: end.now_unix_ms.max(1),
                counts: end.counts,
                ..scrub
            };
            if end.counts.unmended_blocks == 0 && end.counts.skipped_chunks == 0 {
                self.rebuilt.clear(end.volume);
            }
            self.put_scrub(end.volume, next)?;
        }
        Ok(Answer::Done)
    }
}

fn check_batch(volumes: &[VolumeId]) -> Result<(), Refusal> {
    if volumes.len() > validate::BATCH_MAX {
        return Err(Refusal::invalid(format!(
            "volume_ids: at most {} per request",
            validate::BATCH_MAX
        )));
    }
    Ok(())
}
