//! Checks of the settings in a volume's labels (docs/reference/volume-settings.md).
//!
//! Invariant: a request that introduces an invalid setting is refused. One that only copies it from
//! a volume, a backup or a mirror's peer is not, because an earlier release may have stored it.

use std::collections::HashMap;

use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::ids::{SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::create_volume_request::Source;
use ashlar_proto::unstable::settings::{self, RESTORED_FROM, SettingError};
use tonic::Status;

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::{State, Volume};

pub(crate) fn invalid(error: SettingError) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Checks the labels of a new volume, a clone or the target of a restore.
pub(super) async fn check_new(
    cx: &Context,
    request: &pb::CreateVolumeRequest,
) -> Result<(), Fault> {
    let has_label = |label| request.labels.contains_key(label);
    let is_from_backup = request.restore && (has_label(RESTORED_FROM) || has_label(SOURCE_LABEL));
    let errors = settings::errors(&request.labels);
    if !errors.is_empty() && !is_from_backup {
        cx.consensus.linearize().await?;
        let state = cx.consensus.state();
        // A repeated request finds the volume that it created.
        let existing = state.volume_by_name(&request.name).map(|v| &**v);
        let originals = [existing, source_of(&state, request)];
        let is_copied = |error: &SettingError| {
            let mut originals = originals.iter().flatten();
            originals.any(|v| v.labels.get(&error.label) == Some(&error.value))
        };
        if let Some(error) = errors.into_iter().find(|error| !is_copied(error)) {
            return Err(invalid(error).into());
        }
    }
    warn_of_copied(&request.name, &request.labels);
    Ok(())
}

/// Logs the invalid settings that a volume takes from elsewhere.
pub(crate) fn warn_of_copied(volume: &str, labels: &HashMap<String, String>) {
    for error in settings::errors(labels) {
        tracing::warn!(volume, %error, "a copied label has no effect");
    }
}

fn source_of<'a>(state: &'a State, request: &pb::CreateVolumeRequest) -> Option<&'a Volume> {
    let id = match request.source.as_ref()? {
        Source::VolumeId(id) => VolumeId::from_slice(id)?,
        Source::SnapshotId(id) => state.snapshots().get(SnapshotId::from_slice(id)?)?.volume,
    };
    state.volume(id).map(|volume| &**volume)
}
