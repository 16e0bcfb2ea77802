//! The volumes of a run, selected when it starts.
//!
//! Invariant: a volume that cannot be snapshotted is skipped and fails the run, but the others are
//! still processed.

use ashlar_proto::ids::VolumeId;

use super::classes::is_of_class;
use crate::context::Context;
use crate::model::{Schedule, State, Target, Volume, validate};
use crate::rpc::schedules::leave_out;
use crate::workflows::maintenance::settle;

pub(super) struct Selection {
    /// Ids and names.
    pub volumes: Vec<(VolumeId, String)>,
    /// Why volumes were skipped, or why there are none.
    pub failure: Option<String>,
}

pub(super) async fn select(cx: &Context, schedule: &Schedule) -> Result<Selection, String> {
    if schedule.paused {
        return Err("the schedule was paused before the run started".to_owned());
    }
    let selected = volumes(&cx.consensus.state(), &schedule.target);
    let (mut volumes, missing) = match selected {
        Ok(volumes) => (volumes, Ok(())),
        // Its last snapshots age out, and then it is deleted.
        Err(_) if is_of_class(schedule) && !has_volumes(cx, schedule) => (Vec::new(), Ok(())),
        Err(why) => (Vec::new(), Err(why)),
    };
    settle(cx, volumes.iter().map(|v| v.0).collect()).await;
    let left_out = leave_out(&cx.consensus.state(), &mut volumes);
    Ok(Selection {
        volumes,
        failure: missing.and(left_out).err(),
    })
}

/// Standby volumes have their primary's labels, but cannot be snapshotted.
fn is_selected(state: &State, target: &Target, volume: &Volume) -> bool {
    target.selects(volume) && !state.mirrors().is_standby(volume.id)
}

fn has_volumes(cx: &Context, schedule: &Schedule) -> bool {
    let state = cx.consensus.state();
    state
        .volumes()
        .any(|v| is_selected(&state, &schedule.target, v))
}

fn volumes(state: &State, target: &Target) -> Result<Vec<(VolumeId, String)>, String> {
    let found: Vec<_> = match target {
        Target::Volume(id) => {
            let volume = state.volume(*id).into_iter();
            volume.filter(|v| target.selects(v)).collect()
        }
        Target::Labels(_) => state
            .volumes()
            .filter(|v| is_selected(state, target, v))
            .collect(),
    };
    if found.is_empty() {
        return Err(match target {
            Target::Volume(_) => "the volume was deleted".to_owned(),
            Target::Labels(_) => "no volume has the labels".to_owned(),
        });
    }
    if found.len() > validate::SNAPSHOT_VOLUMES_MAX {
        return Err(format!(
            "{} volumes have the labels, but a snapshot group is limited to {}",
            found.len(),
            validate::SNAPSHOT_VOLUMES_MAX
        ));
    }
    Ok(found.into_iter().map(|v| (v.id, v.name.clone())).collect())
}
