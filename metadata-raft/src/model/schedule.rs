//! Schedules: what is to be snapshotted or backed up, when, and how the last run went.
//!
//! Invariants:
//! - A schedule says up to which due time it was dealt with (`dealt_unix_ms`); that only grows, so no due time is served twice.
//!   But what was dealt with while a leader's clock was far ahead counts for nothing: else nothing would be run until that time comes.
//! - A run is recorded before it begins and when it ends.
//! - The text of the times is checked before it comes here, and read again only outside of the state machine: another version of
//!   the parser must not make members differ.

use std::collections::BTreeMap;

use ashlar_proto::unstable::retention::KeepFor;

use super::cluster::Labels;
use super::command::{Answer, Response};
use super::refusal::Refusal;
use super::snapshot::{Snapshot, SnapshotState};
pub use super::stored::schedule::{
    BackupTarget, Outcome, Run, Schedule, ScheduleId, Target, UpdateSchedule,
};
use super::volume::Volume;
use super::{State, validate};

/// Most schedules of a cluster.
pub const SCHEDULES_MAX: usize = 1000;
/// Most snapshots or backups of each volume that a schedule keeps.
pub const KEEP_MAX: u32 = 500;
/// A time that is so much later than now, in ms, was told by a leader whose clock was wrong.
pub const AHEAD_MS: u64 = 3_600_000;
/// Then due times of the last moments are served, and those before are not made up for.
const RECENT_MS: u64 = 90_000;
/// Label of a schedule's snapshots: its identity.
const ID_LABEL: &str = "ashlar.io/schedule-id";
/// Label of a schedule's snapshots, for people: its name.
const NAME_LABEL: &str = "ashlar.io/schedule";
/// Label of a schedule's snapshots: which of its runs took them.
const RUN_LABEL: &str = "ashlar.io/schedule-run";

impl Target {
    /// Whether a volume is meant.
    pub fn selects(&self, volume: &Volume) -> bool {
        let is_meant = match self {
            Self::Volume(id) => volume.id == *id,
            Self::Labels(labels) => labels.iter().all(|(k, v)| volume.labels.get(k) == Some(v)),
        };
        is_meant && !volume.hidden
    }
}

impl Schedule {
    /// Labels of the snapshots that its newest run takes.
    pub fn snapshot_labels(&self) -> Labels {
        let id = uuid::Uuid::from_bytes(self.id.0).to_string();
        let labels = [
            (ID_LABEL, id),
            (NAME_LABEL, self.name.clone()),
            (RUN_LABEL, self.runs.to_string()),
        ];
        labels.map(|(key, value)| (key.to_owned(), value)).into()
    }

    /// Whether it took a snapshot that is there.
    pub fn took(&self, snapshot: &Snapshot) -> bool {
        let id = snapshot.labels.get(ID_LABEL);
        let id = id.and_then(|id| uuid::Uuid::parse_str(id).ok());
        snapshot.state == SnapshotState::Ready && id.is_some_and(|id| id.into_bytes() == self.id.0)
    }

    /// The runs that have begun since it took a snapshot.
    pub(super) fn runs_since(&self, snapshot: &Snapshot) -> u64 {
        let run = snapshot.labels.get(RUN_LABEL);
        let run = run.and_then(|run| run.parse::<u64>().ok()).unwrap_or(0);
        self.runs.saturating_sub(run)
    }

    /// Up to which due time it counts as dealt with now.
    pub fn dealt_at(&self, now_unix_ms: u64) -> u64 {
        match self.dealt_unix_ms > now_unix_ms.saturating_add(AHEAD_MS) {
            true => now_unix_ms.saturating_sub(RECENT_MS),
            false => self.dealt_unix_ms,
        }
    }

    /// Whether its newest run waits for its turn.
    pub fn is_waiting(&self) -> bool {
        let last = self.last.as_ref();
        last.is_some_and(|run| run.outcome == Outcome::Waiting)
    }

    /// Whether its newest run has started and not ended.
    pub fn is_running(&self) -> bool {
        let last = self.last.as_ref();
        last.is_some_and(|run| run.outcome == Outcome::Running)
    }

    /// Whether what was due last was not done: it failed, or was skipped. Nobody waits for what is paused.
    pub fn is_failing(&self) -> bool {
        let last = self.last.as_ref().map(|run| &run.outcome);
        let failed = matches!(last, Some(Outcome::Failed(_)));
        let skipped = self.skipped.as_ref().map(|run| run.due_unix_ms);
        !self.paused && (failed || skipped == Some(self.dealt_unix_ms))
    }

    /// Whether it asks for the same as another one.
    fn asks_same(&self, other: &Self) -> bool {
        self.cron == other.cron
            && self.target == other.target
            && self.keep == other.keep
            && self.backup == other.backup
    }

    fn check(&self) -> Result<(), Refusal> {
        validate::name("name", &self.name)?;
        validate::text("cron", &self.cron)?;
        if self.keep == 0 || self.keep > KEEP_MAX {
            return Err(Refusal::invalid(format!(
                "keep: must be between 1 and {KEEP_MAX}"
            )));
        }
        match &self.target {
            Target::Volume(_) => {}
            Target::Labels(labels) if labels.is_empty() => {
                return Err(Refusal::invalid(
                    "labels: specify a volume or at least one label",
                ));
            }
            Target::Labels(labels) => validate::labels("labels", labels)?,
        }
        if let Some(backup) = &self.backup {
            validate::text("backup_url", &backup.url)?;
            validate::text("backup_key_file", &backup.key_file)?;
        }
        Ok(())
    }

    fn record(&mut self, run: &Run) {
        match &run.outcome {
            Outcome::Skipped(_) => {
                self.skips += 1;
                self.skipped = Some(run.clone());
            }
            // Its turn has come: it was counted, and dealt with.
            Outcome::Running if self.is_waiting() => {
                self.last = Some(run.clone());
                return;
            }
            outcome => {
                match outcome {
                    Outcome::Running | Outcome::Waiting => self.runs += 1,
                    Outcome::Failed(_) => self.failures += 1,
                    Outcome::Done => self.succeeded_unix_ms = run.ended_unix_ms,
                    Outcome::Skipped(_) => {}
                }
                self.last = Some(run.clone());
            }
        }
        let now_unix_ms = run.began_unix_ms.max(run.ended_unix_ms);
        self.dealt_unix_ms = self.dealt_at(now_unix_ms).max(run.due_unix_ms);
    }
}

/// All schedules, by name.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Schedules(BTreeMap<String, Schedule>);

impl Schedules {
    /// All, by name.
    pub fn iter(&self) -> impl Iterator<Item = &Schedule> {
        self.0.values()
    }

    /// One.
    pub fn get(&self, name: &str) -> Option<&Schedule> {
        self.0.get(name)
    }

    /// One, whatever its name.
    pub fn by_id(&self, id: ScheduleId) -> Option<&Schedule> {
        self.iter().find(|s| s.id == id)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn insert(&mut self, schedule: Schedule) {
        self.0.insert(schedule.name.clone(), schedule);
    }
}

impl State {
    pub(super) fn create_schedule(&mut self, schedule: &Schedule, keep_for: KeepFor) -> Response {
        schedule.check()?;
        self.check_target(&schedule.target)?;
        if let Some(existing) = self.schedules.get(&schedule.name) {
            if existing.asks_same(schedule) && self.keep_for(existing.id) == keep_for {
                return Ok(Answer::Done);
            }
            let how = match existing.backup == schedule.backup {
                true => "change them with `ashlar schedule update`",
                // Once it has succeeded no run makes a repository.
                false => "delete it first with `ashlar schedule delete` (its data is kept)",
            };
            return Err(Refusal::exists(format!(
                "schedule {} exists with other settings; {how}",
                schedule.name
            )));
        }
        if self.schedules.0.len() >= SCHEDULES_MAX {
            return Err(Refusal::exhausted(format!(
                "there are {SCHEDULES_MAX} schedules already; give volumes a common label, and schedule that"
            )));
        }
        self.schedules.insert(schedule.clone());
        self.set_keep_for(schedule.id, keep_for);
        Ok(Answer::Done)
    }

    fn check_target(&self, target: &Target) -> Result<(), Refusal> {
        match target {
            Target::Volume(id) if self.volume(*id).is_none_or(|v| v.hidden) => {
                Err(Refusal::not_found(format!(
                    "volume {id} does not exist; see `ashlar volume list`"
                )))
            }
            Target::Volume(_) | Target::Labels(_) => Ok(()),
        }
    }

    /// It stays the same schedule, with what it made. Where its times change, those that have passed are not made up for.
    pub(super) fn update_schedule(
        &mut self,
        update: &UpdateSchedule,
        keep_for: Option<KeepFor>,
    ) -> Response {
        let schedule = self.schedules.get(&update.name);
        let mut next = schedule
            .ok_or_else(|| no_such_schedule(&update.name))?
            .clone();
        if let Some(cron) = update.cron.as_ref().filter(|cron| **cron != next.cron) {
            next.cron.clone_from(cron);
            next.dealt_unix_ms = next.dealt_unix_ms.max(update.now_unix_ms);
        }
        if let Some(target) = &update.target {
            self.check_target(target)?;
            next.target.clone_from(target);
        }
        next.keep = update.keep.unwrap_or(next.keep);
        next.check()?;
        if let Some(keep_for) = keep_for {
            self.set_keep_for(next.id, keep_for);
        }
        self.schedules.insert(next);
        Ok(Answer::Done)
    }

    /// Due times of the pause are not made up for.
    pub(super) fn pause_schedule(
        &mut self,
        name: &str,
        paused: bool,
        now_unix_ms: u64,
    ) -> Response {
        let schedule = self.schedules.0.get_mut(name);
        let schedule = schedule.ok_or_else(|| no_such_schedule(name))?;
        if schedule.paused && !paused {
            schedule.dealt_unix_ms = schedule.dealt_unix_ms.max(now_unix_ms);
        }
        schedule.paused = paused;
        Ok(Answer::Done)
    }

    pub(super) fn delete_schedule(&mut self, name: &str) -> Response {
        let gone = self.schedules.0.remove(name);
        let gone = gone.ok_or_else(|| no_such_schedule(name))?;
        self.verifications.remove(&gone.id);
        self.keep_for.remove(&gone.id);
        Ok(Answer::Done)
    }

    /// Of a schedule that is gone nothing is recorded.
    pub(super) fn record_run(&mut self, id: ScheduleId, run: &Run) -> Response {
        if let Outcome::Failed(text) | Outcome::Skipped(text) = &run.outcome {
            validate::text("outcome", text)?;
        }
        if let Some(schedule) = self.schedules.0.values_mut().find(|s| s.id == id) {
            schedule.record(run);
        }
        Ok(Answer::Done)
    }
}

/// The refusal for an unknown schedule.
pub(crate) fn no_such_schedule(name: &str) -> Refusal {
    let shown: String = name.chars().take(validate::NAME_BYTES_MAX).collect();
    Refusal::not_found(format!(
        "schedule {shown:?} does not exist; see `ashlar schedule list`"
    ))
}
