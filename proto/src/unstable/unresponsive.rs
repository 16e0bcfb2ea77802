//! The volumes that kept a group snapshot from being taken, in the leader's refusal (J14).

use std::time::Duration;

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::ids::VolumeId;

const HEADER: &str = "ashlar-unresponsive-volumes-bin";

/// A scheduled run waits this long for other snapshots of its volumes.
pub const BUSY_WAIT: Duration = Duration::from_secs(45);

/// Whether a refusal blames no volume, and may end by itself.
pub fn is_busy(status: &Status) -> bool {
    status.code() == Code::Aborted && of(status).is_empty()
}

/// Adds the volumes to a refusal.
pub fn put(mut status: Status, volumes: &[VolumeId]) -> Status {
    let ids = Vec::from_iter(volumes.iter().flat_map(|volume| volume.0));
    (status.metadata_mut()).insert_bin(HEADER, MetadataValue::from_bytes(&ids));
    status
}

/// The volumes that a refusal names. An older leader names none.
pub fn of(status: &Status) -> Vec<VolumeId> {
    let ids = status.metadata().get_bin(HEADER);
    let ids = ids
        .and_then(|value| value.to_bytes().ok())
        .unwrap_or_default();
    ids.chunks(16).filter_map(VolumeId::from_slice).collect()
}
