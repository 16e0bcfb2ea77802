//! Scrubs of volumes (R8): which are wanted, and what the last complete one of each found.
//!
//! Invariants:
//! - A volume has at most one under way; numbers of one volume are never used twice.
//! - Only the holder ends one, under its epoch and by its number: what a former holder found counts for nothing.
//! - Only a running scrub has a checkpoint. A delayed or repeated one never replaces a later one.

use ashlar_proto::ids::VolumeId;
pub use ashlar_proto::scrub::ScrubCounts;
use ashlar_proto::scrub::{CHECKPOINT_LEVEL, ScrubCheckpoint};
use serde::{Deserialize, Serialize};

use super::apply::volume::not_current;
use super::command::{Answer, EndScrub, Response, SaveScrub};
use super::refusal::Refusal;
use super::volume::Volume;
use super::{State, validate};

/// The feature level from which on daemons care for volumes that have readers.
const BESIDE_READERS: u32 = 2;

/// The scrubs of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Scrub {
    /// Number of the newest one.
    pub number: u64,
    /// When that was begun, if it is under way.
    pub running: Option<u64>,
    /// When one was last given up on request; 0: never.
    pub stopped_unix_ms: u64,
    /// When the last complete one ended; 0: never.
    pub ended_unix_ms: u64,
    /// What that found.
    pub counts: ScrubCounts,
}

impl State {
    /// What is known of a volume's scrubs.
    pub fn scrub(&self, volume: VolumeId) -> Scrub {
        self.scrubs.get(&volume).copied().unwrap_or_default()
    }

    /// Number of the scrub that is under way; 0: none.
    pub fn running_scrub(&self, volume: VolumeId) -> u64 {
        let scrub = self.scrub(volume);
        scrub.running.map_or(0, |_| scrub.number)
    }

    /// Where the running scrub resumes; `None`: none is running, or the feature level is too low.
    pub fn scrub_checkpoint(&self, volume: VolumeId) -> Option<ScrubCheckpoint> {
        let saved = self.scrub_checkpoints.get(&volume).copied();
        (self.scrubbing.contains(&volume) && self.level().0 >= CHECKPOINT_LEVEL)
            .then(|| saved.unwrap_or_default())
    }

    /// Volumes with a scrub under way.
    pub fn scrubbing(&self) -> impl Iterator<Item = VolumeId> {
        self.scrubbing.iter().copied()
    }

    /// Whether a storage daemon may hold the volume: nobody writes to it or is about to, and there is something of it on its disks.
    pub fn may_be_cared_for(&self, volume: &Volume) -> bool {
        let is_read = !volume.readers.is_empty();
        self.is_quiet(volume) && (!is_read || self.cares_beside_readers())
    }

    /// Whether something of a volume is to be rebuilt and somebody has to hold it for that, as nobody writes to it or is about to. What was
    /// never opened has nothing to rebuild, and who opens it first is to know that.
    pub fn needs_care(&self, volume: &Volume) -> bool {
        self.is_quiet(volume) && volume.is_behind()
    }

    /// Whether nobody writes to a volume: nobody has it or is about to, or who has it is away (R11).
    fn is_quiet(&self, volume: &Volume) -> bool {
        volume.is_quiet() || (self.absent(volume.id).is_some() && volume.has_content())
    }

    /// Whether one may do so beside readers (R10). Members of the first release apply the same log, and would refuse it.
    pub(super) fn cares_beside_readers(&self) -> bool {
        self.level().0 >= BESIDE_READERS
    }

    /// Whether a storage daemon is to hold the volume, as nobody else does.
    pub fn is_to_be_cared_for(&self, volume: &Volume) -> bool {
        self.is_to_be_held(volume) || self.is_to_be_opened(volume) || self.is_left_open(volume)
    }

    /// Whether that takes long: something is to be rebuilt, or to be scrubbed.
    pub fn is_to_be_held(&self, volume: &Volume) -> bool {
        let has_work = self.needs_care(volume) || self.scrubbing.contains(&volume.id);
        has_work && self.may_be_cared_for(volume)
    }

    /// Whether it only has to be opened and closed: a clone that is to be made independent (C7), or of which somebody has a snapshot to read,
    /// gets its replicas by that, and a volume that was not closed cleanly is reconciled (R2).
    pub fn is_to_be_opened(&self, volume: &Volume) -> bool {
        let is_read = volume.parent.is_some() && !volume.layers.live.is_empty();
        let is_unmade = !volume.opened_once && (is_read || self.is_to_flatten(volume));
        let is_unsettled = volume.holder.is_none() && !volume.clean;
        // Of those who share it one is about to open it.
        let is_left = self.may_be_cared_for(volume) && self.sharing(volume.id).is_none();
        is_left && (is_unmade || is_unsettled)
    }

    pub(super) fn restore_scrub(&mut self, volume: VolumeId, scrub: Scrub) {
        super::set(&mut self.scrubbing, volume, scrub.running.is_some());
        self.scrubs.insert(volume, scrub);
    }

    /// Changes what is under way, and lets those who watch the volume know.
    fn put_scrub(&mut self, id: VolumeId, scrub: Scrub) -> Result<(), Refusal> {
        let Some(volume) = self.volumes.get(&id).cloned() else {
            return Ok(());
        };
        self.install(Volume::clone(&volume))?;
        self.restore_scrub(id, scrub);
        self.scrub_checkpoints.remove(&id);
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
            self.scrub_checkpoints.insert(save.volume, save.checkpoint);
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
