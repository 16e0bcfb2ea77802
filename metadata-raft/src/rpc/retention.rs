//! The service `Schedules`: retention by age, and changes of a volume's class schedules.

use ashlar_proto::backup_request::SOURCE_LABEL;
use std::time::Instant;

use ashlar_proto::class_schedule::{BACKUP_LABEL, SNAPSHOT_LABEL};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::control;
use ashlar_proto::unstable::retention::KeepFor;
use ashlar_proto::unstable::settings::RESTORED_FROM;
use tonic::Status;

use super::schedules;
use super::volume::modify;
use crate::consensus::fault::{Fault, refusal_status};
use crate::context::Context;
use crate::model::lock::Before;
use crate::model::{Changes, Feature};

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
    modify::modify(cx, base, changes).await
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
    let held = cx.leader.held_points.ids(Instant::now()).into_iter();
    Ok(control::ListRetentionsResponse {
        retentions: retentions.collect(),
        backups_in_use: sources.map(Vec::from).chain(held.map(Vec::from)).collect(),
        is_overwriting,
    })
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
