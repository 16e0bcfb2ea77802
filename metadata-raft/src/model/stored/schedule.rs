//! Schedules, and their runs.

use ashlar_proto::ids::VolumeId;
use serde::{Deserialize, Serialize};

use super::cluster::Labels;

/// Identifies a schedule; another one of the same name later has another identity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ScheduleId(pub [u8; 16]);

/// Which volumes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Target {
    /// One.
    Volume(VolumeId),
    /// All that have these labels when it is due.
    Labels(Labels),
}

/// Where backups go.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupTarget {
    /// The repository.
    pub url: String,
    /// File with its key, on the backup workers; empty: none.
    pub key_file: String,
}

/// How a run went.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// It began.
    Running,
    /// All is done.
    Done,
    /// Not all is done, and why.
    Failed(String),
    /// It was not begun, and why.
    Skipped(String),
    /// It is to begin when it has its turn.
    Waiting,
}

/// A run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Run {
    /// When it was due.
    pub due_unix_ms: u64,
    /// When it began, by the leader's clock.
    pub began_unix_ms: u64,
    /// When it ended; 0 while it runs.
    pub ended_unix_ms: u64,
    /// See there.
    pub outcome: Outcome,
}

/// A schedule.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Schedule {
    /// Identity.
    pub id: ScheduleId,
    /// Its name.
    pub name: String,
    /// A cron expression (`crate::cron`).
    pub cron: String,
    /// Of what.
    pub target: Target,
    /// Snapshots (or backups) of each volume that stay.
    pub keep: u32,
    /// Backups instead of snapshots.
    pub backup: Option<BackupTarget>,
    /// Nothing is run.
    pub paused: bool,
    /// The leader's clock.
    pub created_unix_ms: u64,
    /// Due times up to here were dealt with.
    pub dealt_unix_ms: u64,
    /// The newest run that was begun.
    pub last: Option<Run>,
    /// The newest due time that was skipped.
    pub skipped: Option<Run>,
    /// When the newest run that was done ended.
    pub succeeded_unix_ms: u64,
    /// Runs that were begun.
    pub runs: u64,
    /// Of them those that failed.
    pub failures: u64,
    /// Due times that were skipped.
    pub skips: u64,
}

/// See [`crate::model::Operation::UpdateSchedule`]; what is `None` stays as it is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UpdateSchedule {
    /// The schedule's name.
    pub name: String,
    /// A cron expression (`crate::cron`).
    pub cron: Option<String>,
    /// Of what.
    pub target: Option<Target>,
    /// Snapshots (or backups) of each volume that stay.
    pub keep: Option<u32>,
    /// The leader's clock.
    pub now_unix_ms: u64,
}

/// A run's check of a share of its backups' data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Verification {
    /// Where the next run's share begins.
    pub(crate) until_ms: u64,
    /// The leader's clock.
    pub(crate) unix_ms: u64,
    pub(crate) bytes: u64,
    /// Empty if no kept backup is known to be corrupt.
    pub(crate) problem: String,
}
