//! Scrubs of volumes (R8): which are wanted, and what the last complete one of each found.
//!
//! Invariants:
//! - A volume has at most one under way; numbers of one volume are never used twice.
//! - Only the holder ends one, under its epoch and by its number: what a former holder found counts for nothing.
//! - Only a running scrub has a checkpoint. A delayed or repeated one never replaces a later one.

use ashlar_proto::ids::VolumeId;
use ashlar_proto::scrub::ScrubCheckpoint;
pub use ashlar_proto::scrub::ScrubCounts;

use super::attachment::not_current;
use super::command::{Answer, EndScrub, Response, SaveScrub};
use super::refusal::Refusal;
pub use super::stored::volume::Scrub;
use super::volume::Volume;
use super::{Feature, State, validate};

impl State {
    /// What is known of a volume's scrubs.
    pub fn scrub(&self, volume: VolumeId) -> Scrub {
        self.records.of(volume).scrub.unwrap_or_default()
    }

    /// Number of the scrub that is under way; 0: none.
    pub fn running_scrub(&self, volume: VolumeId) -> u64 {
        let scrub = self.scrub(volume);
        scrub.running.map_or(0, |_| scrub.number)
    }

    /// Where the running scrub resumes; `None`: none is running, or the feature level is too low.
    pub fn scrub_checkpoint(&self, volume: VolumeId) -> Option<ScrubCheckpoint> {
        let record = self.records.of(volume);
        let saved = record.scrub_checkpoint.as_deref().copied();
        (record.is_scrubbing() && self.supports(Feature::ScrubCheckpoints))
            .then(|| saved.unwrap_or_default())
    }

    /// Volumes with a scrub under way.
    pub fn scrubbing(&self) -> impl Iterator<Item = VolumeId> {
        self.records.scrubbing()
    }

    /// Changes what is under way, and lets those who watch the volume know.
    fn put_scrub(&mut self, id: VolumeId, scrub: Scrub) -> Result<(), Refusal> {
        let Some(volume) = self.volumes.get(&id).cloned() else {
            return Ok(());
        };
        self.install(Volume::clone(&volume))?;
        self.records
            .update(id, |r| (r.scrub, r.scrub_checkpoint) = (Some(scrub), None));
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
            let checkpoint = Some(Box::new(save.checkpoint));
            self.records
                .update(save.volume, |r| r.scrub_checkpoint = checkpoint);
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
                self.records.update(end.volume, |r| r.rebuilt.clear());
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
