//! The service `Schedules`: retention by age, and changes of a volume's class schedules.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::class_schedule::{BACKUP_LABEL, SNAPSHOT_LABEL};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::claims::OWNER_LABEL;
use ashlar_proto::unstable::control;
use ashlar_proto::unstable::retention::KeepFor;
use ashlar_proto::unstable::settings::RESTORED_FROM;
use tonic::Status;

use super::volume::modify;
use super::{convert, schedules};
use crate::consensus::fault::{Fault, refusal_status};
use crate::context::Context;
use crate::model::lock::Before;
use crate::model::{Changes, Feature};

/// The time in which the operator names its holds to a new leader.
const HOLDS_KNOWN_AFTER: Duration = Duration::from_secs(30);

pub(crate) async fn create_schedule(
    cx: &Context,
    request: control::CreateScheduleRequest,
) -> Result<pb::Schedule, Fault> {
    let base = pb::CreateScheduleRequest {
        request_id: request.request_id,
        ..request.base.ok_or_else(no_base)?
    };
    schedules::create(cx, base, keep_for(&request.keep_for)?).await
}

pub(crate) async fn update_schedule(
    cx: &Context,
    request: control::UpdateScheduleRequest,
) -> Result<pb::Schedule, Fault> {
    let base = pb::UpdateScheduleRequest {
        request_id: request.request_id,
        ..request.base.ok_or_else(no_base)?
    };
    schedules::change(cx, base, Some(keep_for(&request.keep_for)?)).await
}

pub(crate) async fn modify_volume(
    cx: &Context,
    request: control::ModifyVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let base = pb::ModifyVolumeRequest {
        request_id: request.request_id,
        ..request.base.ok_or_else(no_base)?
    };
    let mut labels = request.schedules;
    let mut set = labels.clone();
    set.retain(|_, value| !value.is_empty());
    schedules::check_class_schedules(cx, &set)?;
    let changes = Changes {
        backup_schedule: labels.remove(BACKUP_LABEL),
        snapshot_schedule: labels.remove(SNAPSHOT_LABEL),
        ..Changes::default()
    };
    if !labels.is_empty() {
        let why = format!("schedules: only {BACKUP_LABEL} and {SNAPSHOT_LABEL} are accepted");
        return Err(Status::invalid_argument(why).into());
    }
    let subject = "a change of a volume's schedule";
    (cx.consensus.state().require(Feature::Retention, subject)).map_err(refusal_status)?;
    let id = convert::volume_id(&base.volume_id)?;
    let ends_backups = changes.backup_schedule.as_deref() == Some("")
        && (cx.consensus.state().volume(id)).is_some_and(|v| v.labels.contains_key(BACKUP_LABEL));
    let modified = modify::modify(cx, base, changes).await?;
    if ends_backups {
        cx.leader.unscheduled().insert(id);
    }
    Ok(modified)
}

pub(crate) async fn list_retentions(
    cx: &Context,
    request: control::ListRetentionsRequest,
) -> Result<control::ListRetentionsResponse, Fault> {
    cx.consensus.linearize().await?;
    let is_overwriting = cx.with_view(|state, view| {
        state.volumes().filter(|v| v.is_restoring()).any(|volume| {
            let lock = state.lock(volume.id);
            lock.is_some_and(|lock| lock.before != Before::Nothing)
                && view.lock_abandoned_for(volume).is_none()
        })
    });
    let (state, id) = (cx.consensus.state(), request.schedule_id);
    let wanted = (state.schedules().iter()).filter(|s| id.is_empty() || id == s.id.0);
    let retentions = wanted.map(|schedule| {
        let rule = state.retention(schedule);
        control::Retention {
            schedule_id: schedule.id.0.to_vec(),
            keep: rule.keep,
            keep_for: rule.keep_for.to_string(),
            interval_ms: rule.interval_ms,
        }
    });
    let restoring = state.volumes().filter(|v| v.is_restoring());
    let sources = restoring.flat_map(|v| [SOURCE_LABEL, RESTORED_FROM].map(|l| v.labels.get(l)));
    let sources = sources.filter_map(|id| uuid::Uuid::parse_str(id?).ok());
    let held = held_points(cx);
    // Either makes a worker delete nothing.
    let is_overwriting = is_overwriting || held.is_none();
    let held = held.into_iter().flatten();
    Ok(control::ListRetentionsResponse {
        retentions: retentions.collect(),
        backups_in_use: sources.map(Vec::from).chain(held.map(Vec::from)).collect(),
        is_overwriting,
    })
}

/// The points that retention spares (RP6). `None` while an operator may have others.
pub(crate) fn held_points(cx: &Context) -> Option<BTreeSet<[u8; 16]>> {
    let now = Instant::now();
    let is_new = cx.leader.liveness().led_for(now) < HOLDS_KNOWN_AFTER;
    let state = cx.consensus.state();
    let may_lack = is_new && state.volumes().any(|v| v.labels.contains_key(OWNER_LABEL));
    (!may_lack).then(|| cx.leader.held_points.ids(now))
}

pub(crate) async fn hold_points(
    cx: &Context,
    request: control::HoldPointsRequest,
) -> Result<control::HoldPointsResponse, Fault> {
    cx.consensus.linearize().await?;
    let ids = request.ids.into_iter().filter_map(|id| id.try_into().ok());
    cx.leader.held_points.hold(ids, Instant::now());
    Ok(control::HoldPointsResponse {})
}

fn keep_for(text: &str) -> Result<KeepFor, Status> {
    (text.parse()).map_err(|why| Status::invalid_argument(format!("keep_for: {why}")))
}

fn no_base() -> Status {
    Status::invalid_argument("base: is required")
}
