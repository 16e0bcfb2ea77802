//! Conversion of request fields to model values. Errors name the field.

use std::collections::HashMap;

use ashlar_proto::ids::{BLOCK_SIZE, SnapshotId, VolumeId};
use ashlar_proto::limits::Limits;
use ashlar_proto::placement::Placement;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::ticket::PublicKey;
use tonic::Status;

use crate::model::{
    Attacher, FailureDomain, FlattenPolicy, Labels, PoolSpec, RequestKey, Settings,
};

/// An identity of 16 bytes.
pub fn id<T>(field: &str, bytes: &[u8], make: impl Fn(&[u8]) -> Option<T>) -> Result<T, Status> {
    make(bytes).ok_or_else(|| {
        Status::invalid_argument(format!("{field}: must have 16 bytes, not {}", bytes.len()))
    })
}

/// The request's key; a request without one gets a fresh key (and no protection on retries).
pub fn request_key(bytes: &[u8]) -> Result<RequestKey, Status> {
    if bytes.is_empty() {
        return Ok(RequestKey::generate());
    }
    id("request_id", bytes, |b| b.try_into().ok().map(RequestKey))
}

/// Labels in order.
pub fn labels(labels: HashMap<String, String>) -> Labels {
    labels.into_iter().collect()
}

/// A small count.
pub fn count(field: &str, value: u32) -> Result<u8, Status> {
    u8::try_from(value)
        .map_err(|_| Status::invalid_argument(format!("{field}: {value} is too large")))
}

/// QoS limits of a new volume.
pub fn limits(limits: Option<&pb::Limits>) -> Limits {
    limits.map(Limits::from).unwrap_or_default()
}

/// The settings of a new volume.
pub(crate) fn settings(request: &pb::CreateVolumeRequest) -> Settings {
    Settings {
        limits: limits(request.limits.as_ref()),
    }
}

/// The requested placement, if any.
pub fn placement(value: i32) -> Result<Option<Placement>, Status> {
    match pb::Placement::try_from(value) {
        Ok(pb::Placement::Unspecified) => Ok(None),
        Ok(pb::Placement::Spread) => Ok(Some(Placement::Spread)),
        Ok(pb::Placement::Local) => Ok(Some(Placement::Local)),
        Err(_) => Err(Status::invalid_argument(
            "placement: unknown value; accepted: spread, local",
        )),
    }
}

/// The requested flatten policy, if any.
pub fn flatten_policy(spec: Option<&pb::PoolSpec>) -> Result<Option<FlattenPolicy>, Status> {
    match pb::FlattenPolicy::try_from(spec.map_or(0, |s| s.flatten)) {
        Ok(pb::FlattenPolicy::Unspecified) => Ok(None),
        Ok(pb::FlattenPolicy::Never) => Ok(Some(FlattenPolicy::Never)),
        Ok(pb::FlattenPolicy::Orphaned) => Ok(Some(FlattenPolicy::Orphaned)),
        Ok(pb::FlattenPolicy::Always) => Ok(Some(FlattenPolicy::Always)),
        Err(_) => Err(Status::invalid_argument("spec.flatten: unknown value")),
    }
}

/// A pool's specification with its defaults.
pub fn pool_spec(spec: Option<pb::PoolSpec>) -> Result<PoolSpec, Status> {
    let spec = spec.unwrap_or_default();
    let defaults = PoolSpec::default();
    let failure_domain = match pb::FailureDomain::try_from(spec.failure_domain) {
        Ok(pb::FailureDomain::Unspecified) => defaults.failure_domain,
        Ok(pb::FailureDomain::Node) => FailureDomain::Node,
        Ok(pb::FailureDomain::Zone) => FailureDomain::Zone,
        Ok(pb::FailureDomain::Disk) => FailureDomain::Disk,
        Err(_) => {
            return Err(Status::invalid_argument(
                "spec.failure_domain: unknown value",
            ));
        }
    };
    Ok(PoolSpec {
        selector: labels(spec.selector),
        replicas: match spec.replicas {
            0 => defaults.replicas,
            replicas => count("spec.replicas", replicas)?,
        },
        failure_domain,
        overprovision_percent: match spec.overprovision_percent {
            0 => defaults.overprovision_percent,
            percent => percent,
        },
    })
}

pub(crate) fn snapshot_id(bytes: &[u8]) -> Result<SnapshotId, Status> {
    id("snapshot_id", bytes, SnapshotId::from_slice)
}

/// The client's public key. A request without one gets no ticket.
pub(crate) fn client_key(bytes: &[u8]) -> Result<Option<PublicKey>, Status> {
    match PublicKey::from_slice(bytes) {
        None if !bytes.is_empty() => Err(Status::invalid_argument(format!(
            "client_key: must have 32 bytes, not {}",
            bytes.len()
        ))),
        key => Ok(key),
    }
}

/// The registration of an attach-only node, which has no node id.
pub(crate) fn attacher(request: pb::RegisterNodeRequest) -> Attacher {
    Attacher {
        name: request.name,
        labels: labels(request.labels),
        address: request.admin_address,
    }
}

pub(crate) fn volume_id(bytes: &[u8]) -> Result<VolumeId, Status> {
    id("volume_id", bytes, VolumeId::from_slice)
}

pub(crate) fn round_up(bytes: u64) -> u64 {
    bytes
        .checked_next_multiple_of(BLOCK_SIZE as u64)
        .unwrap_or(u64::MAX)
}
