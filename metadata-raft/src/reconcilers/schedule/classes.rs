//! Keeps one schedule for each class schedule that volumes have as a label
//! (docs/internals/backup.md, J10).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::access::BACKUP_SNAPSHOT_LABEL as BASE_LABEL;
use ashlar_proto::backup_request::{DEFAULT_REPOSITORY, MARKER};
use ashlar_proto::class_schedule::{BACKUP_LABEL, LABELS};
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::retention::{ClassRule, KeepFor};

use crate::consensus::fault::Fault;
use crate::consensus::role::leads;
use crate::context::Context;
use crate::model::{Feature, RequestKey, Schedule, State, Target, Volume, validate};
use crate::rpc::schedules::{create, delete_schedule};
use crate::rpc::snapshot::delete_snapshots;

/// Pause between rounds.
const PERIOD: Duration = Duration::from_secs(5);

/// Runs for the life of the member.
pub(crate) async fn run(cx: Arc<Context>) {
    let mut role = cx.consensus.watch_role();
    while leads(&mut role).await {
        let (missing, unused) = plan(&cx.consensus.state());
        // After a failure, the next round retries.
        for name in unused {
            let request = pb::DeleteScheduleRequest {
                request_id: Vec::new(),
                name,
            };
            let _ = delete_schedule(&cx, request).await;
        }
        delete_unused_bases(&cx).await;
        let mut refused = BTreeMap::new();
        for (request, keep_for) in missing {
            let name = request.name.clone();
            if let Err(Fault::Status(status)) = create(&cx, request, keep_for).await {
                let why = status.message().to_owned();
                if cx.leader.refused_schedules().get(&name) != Some(&why) {
                    tracing::error!("cannot create schedule {name} of a class: {why}");
                }
                refused.insert(name, why);
            }
        }
        *cx.leader.refused_schedules() = refused;
        tokio::select! {
            () = tokio::time::sleep(PERIOD) => {}
            _ = role.changed() => {}
        }
        if !cx.consensus.is_leader() {
            cx.leader.refused_schedules().clear();
            cx.leader.unscheduled().clear();
        }
    }
}

/// Deletes the snapshot that a volume kept for its next scheduled backup, if there will be none.
/// The claim's owner can neither see nor delete it.
async fn delete_unused_bases(cx: &Context) {
    let volumes = cx.leader.unscheduled().clone();
    for id in volumes {
        if cx.leader.backup_runs().includes(&id.0) {
            continue;
        }
        let request = pb::DeleteSnapshotsRequest {
            request_id: RequestKey::generate().0.to_vec(),
            snapshot_ids: unused_bases(&cx.consensus.state(), id),
        };
        if request.snapshot_ids.is_empty() || delete_snapshots(cx, request).await.is_ok() {
            cx.leader.unscheduled().remove(&id);
        }
    }
}

fn unused_bases(state: &State, id: VolumeId) -> Vec<Vec<u8>> {
    let is_unscheduled = |volume: &Volume| {
        let mut schedules = state.schedules().iter();
        !volume.hidden
            && !volume.labels.contains_key(BACKUP_LABEL)
            && !schedules.any(|s| s.backup.is_some() && s.target.selects(volume))
    };
    if !state.volume(id).is_some_and(|v| is_unscheduled(v)) {
        return Vec::new();
    }
    let own = (state.snapshots().iter()).filter(|s| s.volume == id && s.is_shown());
    let mut bases = Vec::from_iter(own.filter_map(|s| Some((s.labels.get(BASE_LABEL)?, s.id))));
    // The marker is on the snapshot of a VolumeSnapshot's backup.
    bases.retain(|(repository, _)| *repository != MARKER);
    // The leader cannot tell which of several repositories is the schedule's.
    match bases.windows(2).all(|pair| pair[0].0 == pair[1].0) {
        true => bases.iter().map(|(_, id)| id.to_vec()).collect(),
        false => Vec::new(),
    }
}

/// The schedules to create, and the names of those to delete.
fn plan(state: &State) -> (Vec<(pb::CreateScheduleRequest, KeepFor)>, Vec<String>) {
    let mut wanted = BTreeMap::new();
    let volumes = state
        .volumes()
        .filter(|v| !v.hidden && !state.mirrors().is_standby(v.id));
    for volume in volumes.filter(|_| state.supports(Feature::ClassSchedules)) {
        for label in LABELS {
            if let Some(value) = volume.labels.get(label) {
                wanted.insert(name(label, value), (label, value));
            }
        }
    }
    let mut unused = Vec::new();
    for schedule in state.schedules().iter().filter(|s| is_of_class(s)) {
        let has_snapshots = || state.snapshots().iter().any(|s| schedule.took(s));
        if wanted.remove(&schedule.name).is_none() && !has_snapshots() {
            unused.push(schedule.name.clone());
        }
    }
    wanted.retain(|name, _| state.schedules().get(name).is_none());
    let missing = wanted.into_iter().filter_map(|(name, (label, value))| {
        let schedule = ClassRule::parse(value)?;
        let backup_url = if label == BACKUP_LABEL {
            DEFAULT_REPOSITORY
        } else {
            ""
        };
        let request = pb::CreateScheduleRequest {
            name,
            cron: schedule.cron.to_owned(),
            labels: [(label.to_owned(), value.clone())].into(),
            keep: schedule.keep,
            backup_url: backup_url.to_owned(),
            ..pb::CreateScheduleRequest::default()
        };
        Some((request, schedule.keep_for))
    });
    (missing.collect(), unused)
}

/// Backup retention goes by this name, so it must not change between releases.
fn name(label: &str, value: &str) -> String {
    let kind = if label == BACKUP_LABEL {
        "backup"
    } else {
        "snapshot"
    };
    let namespace = ClassRule::parse(value).map_or("", |s| s.namespace);
    let hash = crc32c::crc32c(value.as_bytes());
    // Snapshot names append a time and a volume name.
    let short: String = namespace.chars().take(32).collect();
    match validate::name("namespace", &short) {
        Ok(()) => format!("class-{kind}-{short}-{hash:08x}"),
        Err(_) => format!("class-{kind}-{hash:08x}"),
    }
}

/// Whether this reconciler created a schedule.
pub(super) fn is_of_class(schedule: &Schedule) -> bool {
    let Target::Labels(labels) = &schedule.target else {
        return false;
    };
    let mut own = labels
        .iter()
        .filter(|(label, _)| LABELS.contains(&label.as_str()));
    own.any(|(label, value)| name(label, value) == schedule.name)
}
