//! RPCs that change a volume's QoS limits, weight, placement, replica count and labels.

use ashlar_proto::ids::Epoch;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::settings::{self, WEIGHT};

use super::replan::{Plan, commit_planned};
use super::settings::invalid;
use super::{find_volume, propose_volume, remembered_volume};
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::{Action, Changes, LabelVolume, LimitsChange, ModifyVolume, Operation, validate};
use crate::planner::placement::replica_count;
use crate::rpc::convert::{self, volume_id};
use crate::workflows::removal::{scrub_before_removal, while_held};

/// A planned modification.
#[derive(Clone, PartialEq)]
struct Modification {
    modify: ModifyVolume,
    /// The volume's epoch, if its primary must hold writes. A new epoch invalidates the hold.
    hold_at: Option<Epoch>,
}

pub(crate) async fn modify_volume(
    cx: &Context,
    request: pb::ModifyVolumeRequest,
) -> Result<pb::Volume, Fault> {
    modify(cx, request, Changes::default()).await
}

/// Applies `request` together with the `further` changes that it has no field for.
pub(crate) async fn modify(
    cx: &Context,
    request: pb::ModifyVolumeRequest,
    further: Changes,
) -> Result<pb::Volume, Fault> {
    let id = volume_id(&request.volume_id)?;
    let key = convert::request_key(&request.request_id)?;
    let count = |field, value: Option<u32>| value.map(|v| convert::count(field, v)).transpose();
    let replicas = count("replicas", request.replicas)?;
    let min_replicas = count("min_replicas", request.min_replicas)?;
    if let Some(replicas) = replicas {
        validate::replica_counts(replicas, min_replicas.unwrap_or(1))?;
    }
    if let Some(weight) = request.weight {
        WEIGHT.parse(&weight.to_string()).map_err(invalid)?;
    }
    let changes = &Changes {
        placement: convert::placement(request.placement)?,
        weight: request.weight,
        ..further
    };
    cx.consensus.linearize().await?;
    let plan = || -> Result<Plan<Modification>, Fault> {
        if let Some(volume) = remembered_volume(cx, &key) {
            return Ok(Plan::Done(Box::new(volume)));
        }
        let volume = find_volume(cx, id)?;
        let groups = match replicas {
            Some(replicas) => {
                cx.with_view(|state, view| replica_count::plan(state, view, &volume, replicas))?
            }
            None => None,
        };
        let modify = ModifyVolume {
            volume: id,
            limits: LimitsChange {
                read_iops: request.read_iops,
                write_iops: request.write_iops,
                read_bytes_per_second: request.read_bytes_per_second,
                write_bytes_per_second: request.write_bytes_per_second,
                burst_seconds: request.burst_seconds,
            },
            groups,
            min_replicas,
            held: None,
        };
        let must_hold = volume.holder.is_some() && modify.drops_good_copies(&volume);
        let hold_at = must_hold.then_some(volume.epoch);
        Ok(Plan::Commit(Modification { modify, hold_at }))
    };
    let commit = |planned: Modification| async move {
        if !request.skip_scrub {
            scrub_before_removal(cx, &planned.modify).await?;
        }
        match planned.hold_at {
            Some(_) => {
                while_held(cx, id, |held| {
                    let modify = ModifyVolume {
                        held,
                        ..planned.modify
                    };
                    propose_volume(cx, key, Action::Modify(modify, changes.clone()))
                })
                .await
            }
            None => propose_volume(cx, key, Action::Modify(planned.modify, changes.clone())).await,
        }
    };
    let modified = commit_planned(plan, commit).await;
    if modified.is_ok() && replicas.is_some() {
        cx.leader.removals.forget(id);
    }
    // There may be something to rebuild.
    cx.leader.hints.rebuild.notify_one();
    modified
}

pub(crate) async fn set_volume_labels(
    cx: &Context,
    request: pb::SetVolumeLabelsRequest,
) -> Result<pb::Volume, Fault> {
    let key = convert::request_key(&request.request_id)?;
    let change = LabelVolume {
        volume: volume_id(&request.volume_id)?,
        remove: request.remove.into_iter().collect(),
        set: convert::labels(request.set),
    };
    // Validate before the labels enter the log.
    change.check()?;
    settings::check(&change.set).map_err(invalid)?;
    propose_volume(cx, key, Operation::LabelVolume(change)).await
}
