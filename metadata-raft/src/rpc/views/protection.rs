//! `v1/snapshots`, `v1/schedules`, `v1/backups` and `v1/mirrors`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use serde::Deserialize;
use tonic::Status;

use super::query;
use crate::context::Context;
use crate::dashboard::view;
use crate::health::is_snapshot_unavailable;
use crate::leader::liveness::View;
use crate::model::{Schedule, Snapshot, SnapshotState, State};
use crate::rpc::schedules::message;
use crate::rpc::{backup_requests, mirror};

const SNAPSHOTS_MAX: usize = 500;
/// A listing reads every manifest of the repository.
const BACKUPS_REFRESH: Duration = Duration::from_secs(60);

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct SnapshotsQuery {
    filter: Option<String>,
}

/// `view::Snapshots`, with the longer rows.
#[derive(serde::Serialize)]
pub(super) struct Snapshots {
    total: u64,
    snapshots: Vec<SnapshotRow>,
}

/// A snapshot with the fields that its released Rust type lacks.
#[derive(serde::Serialize)]
pub(super) struct SnapshotRow {
    #[serde(flatten)]
    snapshot: view::Snapshot,
    volume_id: String,
    /// The number of volumes that inherit from it.
    clones: usize,
    labels: BTreeMap<String, String>,
}

/// The newest snapshots whose name or volume name contains the filter, or whose id it is.
pub(super) fn snapshots(view: &View<'_>, query: &str) -> Result<Snapshots, Status> {
    let state = view.state;
    let SnapshotsQuery { filter } = query::parse(query)?;
    let filter = filter.unwrap_or_default().to_lowercase();
    let volume = |s: &Snapshot| state.volume(s.volume).map_or("", |v| v.name.as_str());
    let mut found: Vec<_> = state.snapshots().iter().collect();
    found.retain(|s| s.is_listed());
    let id = filter.parse().ok();
    found.retain(|s| Some(s.id) == id || s.name.contains(&filter) || volume(s).contains(&filter));
    found.sort_by_key(|s| Reverse((s.created_unix_ms, s.id)));
    Ok(Snapshots {
        total: found.len() as u64,
        snapshots: found
            .iter()
            .take(SNAPSHOTS_MAX)
            .map(|s| snapshot(view, s))
            .collect(),
    })
}

pub(super) fn snapshot(view: &View<'_>, s: &Snapshot) -> SnapshotRow {
    let snapshot = view::Snapshot {
        id: s.id.to_string(),
        name: s.name.clone(),
        volume: (view.state.volume(s.volume).map(|v| v.name.clone())).unwrap_or_default(),
        size_bytes: s.size_bytes,
        created_unix_ms: s.created_unix_ms,
        state: match s.state {
            SnapshotState::Pending => "pending",
            SnapshotState::Ready if is_snapshot_unavailable(view, s) => "unavailable",
            SnapshotState::Ready => "ready",
            SnapshotState::Deleting { .. } | SnapshotState::Hidden => "deleting",
        }
        .to_owned(),
        group: s.group.as_ref().map(|group| group.name.clone()),
    };
    SnapshotRow {
        snapshot,
        volume_id: s.volume.to_string(),
        clones: view.state.clones_of(s.volume, Some(s.number)).count(),
        labels: s.labels.clone(),
    }
}

/// `view::Schedules`, with the longer rows.
#[derive(serde::Serialize)]
pub(super) struct Schedules {
    schedules: Vec<ScheduleRow>,
}

/// A schedule with the fields that its released Rust type lacks.
#[derive(serde::Serialize)]
struct ScheduleRow {
    #[serde(flatten)]
    schedule: view::Schedule,
    id: String,
    keep_for: Option<String>,
}

/// All schedules, by name.
pub(super) fn schedules(state: &State) -> Schedules {
    let rows = state.schedules().iter().map(|s| ScheduleRow {
        schedule: row(state, s),
        id: uuid::Uuid::from_bytes(s.id.0).to_string(),
        keep_for: Some(state.keep_for(s.id))
            .filter(|ages| !ages.is_none())
            .map(|ages| ages.to_string()),
    });
    let mut schedules: Vec<_> = rows.collect();
    schedules.sort_by(|a, b| a.schedule.name.cmp(&b.schedule.name));
    Schedules { schedules }
}

fn row(state: &State, schedule: &Schedule) -> view::Schedule {
    let schedule = message(state, schedule);
    let text = |text: String| Some(text).filter(|text| !text.is_empty());
    let time = |unix_ms: u64| Some(unix_ms).filter(|ms| *ms > 0);
    let run = |run: pb::ScheduleRun| view::Run {
        due_unix_ms: run.due_unix_ms,
        outcome: view::outcome_name(run.outcome()).to_owned(),
        message: run.message,
    };
    view::Schedule {
        name: schedule.name,
        cron: schedule.cron,
        volume: text(schedule.volume_name),
        labels: schedule.labels.into_iter().collect(),
        keep: schedule.keep,
        backup_to: text(schedule.backup_url),
        paused: schedule.paused,
        next_unix_ms: time(schedule.next_unix_ms),
        succeeded_unix_ms: time(schedule.succeeded_unix_ms),
        last: schedule.last.map(run),
    }
}

/// All mirrors, by name.
pub(super) fn mirrors(cx: &Context) -> view::Mirrors {
    let state = cx.consensus.state();
    let messages = state
        .mirrors()
        .iter()
        .map(|m| mirror::message(cx, &state, m));
    view::Mirrors {
        mirrors: messages.map(|m| view::Mirror::from(&m)).collect(),
    }
}

/// `view::Backups`, with the identity of each backup's volume.
#[derive(Default, serde::Serialize)]
pub(super) struct Backups {
    backups: Option<Vec<Backup>>,
    problem: Option<String>,
}

#[derive(serde::Serialize)]
struct Backup {
    #[serde(flatten)]
    backup: view::Backup,
    volume_id: String,
    snapshot_id: String,
    /// The volume is not in this cluster, so one with its name is another.
    volume_gone: bool,
}

/// The last listing of the default repository. An old one is refreshed by a worker meanwhile.
pub(super) fn backups(cx: &Context) -> Result<Backups, Status> {
    let last = || {
        cx.leader
            .backup_list
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    };
    let is_old = last()
        .as_ref()
        .is_none_or(|(at, _)| at.elapsed() >= BACKUPS_REFRESH);
    let list = pb::BackupRequest {
        action: pb::BackupAction::List.into(),
        ..Default::default()
    };
    if is_old && let Some(result) = backup_requests::submit(cx, list)? {
        *last() = Some((Instant::now(), result));
    }
    let Some((_, result)) = last().clone() else {
        return Ok(Backups::default());
    };
    let text = |text: String| Some(text).filter(|text| !text.is_empty());
    let state = cx.consensus.state();
    let backups = result.backups.into_iter().map(|backup| {
        let volume = VolumeId::from_slice(&backup.volume_id).unwrap_or_default();
        Backup {
            volume_id: volume.to_string(),
            snapshot_id: uuid::Uuid::from_slice(&backup.snapshot_id)
                .unwrap_or_default()
                .to_string(),
            volume_gone: state.volume(volume).is_none_or(|volume| volume.hidden),
            backup: view::Backup {
                id: uuid::Uuid::from_slice(&backup.backup_id)
                    .unwrap_or_default()
                    .to_string(),
                volume: backup.volume_name,
                claim: text(backup.claim),
                size_bytes: backup.size_bytes,
                snapshot_unix_ms: backup.snapshot_unix_ms,
                schedule: text(backup.schedule),
            },
        }
    });
    Ok(Backups {
        backups: Some(backups.collect()),
        problem: text(result.message),
    })
}
