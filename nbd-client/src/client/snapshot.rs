//! Snapshot lookup in the metadata cluster.

use ashlar_proto::ids::{SnapshotId, SnapshotNumber, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use super::messages::Endpoint;
use super::metadata::Members;
use super::spec::{OpenSpec, SnapshotSpec};
use crate::engine::SnapshotSource;

/// Why a snapshot cannot be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unreadable {
    /// The lookup failed: the snapshot does not exist or was deleted.
    #[error("{0}")]
    Refused(String),
    /// There are no replicas to read.
    #[error("its volume was never opened, so it has no data")]
    NeverOpened,
    /// The metadata response is incomplete.
    #[error("malformed metadata response; report this bug")]
    Malformed,
}

impl OpenSpec {
    /// Builds the options for reading a snapshot from a ViewSnapshot response.
    ///
    /// # Errors
    /// If there is nothing to read.
    pub fn of_snapshot(view: &pb::SnapshotView, endpoint: Endpoint) -> Result<Self, Unreadable> {
        let malformed = || Unreadable::Malformed;
        let snapshot = view.snapshot.as_ref().ok_or_else(malformed)?;
        let volume = view.volume.as_ref().ok_or_else(malformed)?;
        if !volume.opened_once {
            return Err(Unreadable::NeverOpened);
        }
        let id = VolumeId::from_slice(&volume.volume_id).ok_or_else(malformed)?;
        Ok(Self {
            read_only: true,
            snapshot: Some(SnapshotSpec {
                id: SnapshotId::from_slice(&snapshot.snapshot_id).ok_or_else(malformed)?,
                source: SnapshotSource {
                    number: SnapshotNumber(snapshot.number),
                    size_bytes: snapshot.size_bytes,
                },
            }),
            ..Self::new(id, snapshot.name.clone(), endpoint)
        })
    }
}

/// A snapshot and its volume, in a linearizable read.
pub(crate) async fn view_snapshot(
    members: &Members,
    snapshot: SnapshotId,
) -> Result<pb::SnapshotView, Status> {
    let request = pb::ViewSnapshotRequest {
        snapshot_id: snapshot.to_vec(),
        follows_splits: true,
        ..pb::ViewSnapshotRequest::default()
    };
    ask_view(members, request).await
}

pub(super) async fn ask_view(
    members: &Members,
    request: pb::ViewSnapshotRequest,
) -> Result<pb::SnapshotView, Status> {
    members
        .ask("ViewSnapshot", |mut c| {
            let request = request.clone();
            async move { c.view_snapshot(request).await }
        })
        .await
}

/// A snapshot by its name or id, as [`view_snapshot`].
pub(crate) async fn find_snapshot(
    members: &Members,
    name: &str,
) -> Result<pb::SnapshotView, Status> {
    let id = uuid::Uuid::parse_str(name).ok();
    let request = pb::GetSnapshotRequest {
        name: if id.is_some() {
            String::new()
        } else {
            name.to_owned()
        },
        snapshot_id: id.map(|id| id.into_bytes().to_vec()).unwrap_or_default(),
    };
    let found = members
        .ask("GetSnapshot", |mut c| {
            let request = request.clone();
            async move { c.get_snapshot(request).await }
        })
        .await?;
    let id = SnapshotId::from_slice(&found.snapshot_id)
        .ok_or_else(|| Status::internal("metadata sent a snapshot without an id"))?;
    view_snapshot(members, id).await
}
