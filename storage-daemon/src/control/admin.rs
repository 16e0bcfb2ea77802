//! The gRPC admin service (proto/daemon.proto).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use ashlar_platform::grpc::{AuditUser, Caller};
use ashlar_platform::observe::resident_bytes;
use ashlar_proto::ids::{DiskId, Epoch, GroupIndex, VolumeId};
use ashlar_proto::rpc::daemon as pb;
use ashlar_proto::rpc::daemon::storage_daemon_server::{StorageDaemon, StorageDaemonServer};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::convert::{
    block_list, blocks_part, disk_id, disk_info, list_refused, refused, replica_info, space_part,
    status_of, unexpected_reply,
};
use crate::daemon::{Daemon, DiskReport, LabelChange};
use crate::discover::shared_file;
use crate::disk_file::FormatRequest;
use crate::disk_thread::on_own_thread;
use crate::engine::{AdminReply, AdminRequest, BlockList};
use crate::store::SpaceOrder;

/// Bytes of a request's id that are told.
const REQUEST_ID_BYTES: usize = 16;
/// Parts of a list of blocks that wait for a slow receiver.
const PARTS_QUEUE: usize = 1;

/// See the module.
pub struct AdminService {
    daemon: Arc<Daemon>,
}

impl AdminService {
    /// The service over a daemon.
    pub fn server(daemon: Arc<Daemon>) -> StorageDaemonServer<Self> {
        StorageDaemonServer::new(Self { daemon })
    }

    async fn label_disk(&self, disk: DiskId, change: LabelChange) -> Result<pb::DiskInfo, Status> {
        let unknown = || Status::not_found(format!("disk {disk} is not served here"));
        let reports = self.daemon.reports().await;
        let known = reports.iter().find(|r| r.disk == disk);
        let known = known.ok_or_else(unknown)?;
        change
            .check(&known.labels)
            .map_err(|why| Status::invalid_argument(format!("set: {why}")))?;
        let labelled = self.daemon.label_disk(disk, change).await;
        let report = labelled.map_err(|error| Status::internal(error.to_string()))?;
        Ok(disk_info(&report.ok_or_else(unknown)?))
    }

    async fn replicas_of(
        &self,
        disk: DiskId,
        descriptors: bool,
    ) -> Result<Vec<pb::ReplicaInfo>, Status> {
        match self.daemon.admin(disk, AdminRequest::ListReplicas).await {
            Ok(AdminReply::Replicas(list)) => {
                let info = |r| replica_info(disk, r, descriptors);
                Ok(list.iter().map(info).collect())
            }
            Ok(AdminReply::Refused(status)) => Err(refused(status)),
            Ok(_) => Err(unexpected_reply()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }
}

#[tonic::async_trait]
impl StorageDaemon for AdminService {
    type ListBlocksStream = ReceiverStream<Result<pb::ListBlocksPart, Status>>;

    async fn list_blocks(
        &self,
        request: Request<pb::ListBlocksRequest>,
    ) -> Result<Response<Self::ListBlocksStream>, Status> {
        let request = request.into_inner();
        let disk = disk_id(&request.disk_id)?;
        let list = block_list(&request)?;
        let (parts, receiver) = mpsc::channel(PARTS_QUEUE);
        tokio::spawn(stream_blocks(self.daemon.clone(), disk, list, parts));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn count_space(
        &self,
        request: Request<pb::CountSpaceRequest>,
    ) -> Result<Response<pb::SpacePart>, Status> {
        let request = request.into_inner();
        let disk = disk_id(&request.disk_id)?;
        let volume = VolumeId::from_slice(&request.volume_id)
            .ok_or_else(|| Status::invalid_argument("volume_id: must have 16 bytes"))?;
        let order = SpaceOrder {
            group: GroupIndex(request.group),
            group_count: request.group_count,
            from: request.offset,
        };
        let question = AdminRequest::CountSpace { volume, order };
        match self.daemon.admin(disk, question).await {
            Ok(AdminReply::Space(part)) => Ok(Response::new(space_part(&part))),
            Ok(AdminReply::Refused(status)) => Err(refused(status)),
            Ok(_) => Err(unexpected_reply()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn get_status(
        &self,
        request: Request<pb::GetStatusRequest>,
    ) -> Result<Response<pb::Status>, Status> {
        let directory = PathBuf::from(request.into_inner().directory);
        let file_system = match directory.is_absolute() {
            true => on_own_thread(move || shared_file::file_system_id(&directory)).await?,
            false => None,
        };
        let disks = self.daemon.reports().await.iter().map(disk_info).collect();
        Ok(Response::new(pb::Status {
            node_id: self.daemon.node().to_vec(),
            name: self.daemon.config().node_name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            disks,
            rss_bytes: resident_bytes().unwrap_or(0),
            file_system,
        }))
    }

    async fn add_disk(
        &self,
        request: Request<pb::AddDiskRequest>,
    ) -> Result<Response<pb::DiskInfo>, Status> {
        let caller = Audited::of(&request);
        let request = request.into_inner();
        let path = PathBuf::from(&request.path);
        if !path.is_absolute() {
            return Err(Status::invalid_argument("path: must be absolute"));
        }
        let shared = (request.format && request.keep_free_percent > 0).then(|| request.clone());
        if let Some(request) = &shared {
            let reports = self.daemon.reports().await;
            let is_served = |r: &&DiskReport| r.path == path && r.failure.is_none();
            if let Some(report) = reports.iter().find(is_served) {
                grow_file(&caller, request.clone()).await?;
                return Ok(Response::new(disk_info(report)));
            }
        }
        let size_bytes = if shared.is_some() {
            0
        } else {
            request.size_bytes
        };
        let format = request.format.then(|| FormatRequest {
            size_bytes: (size_bytes > 0).then_some(size_bytes),
            ..FormatRequest::default()
        });
        let labels: BTreeMap<String, String> = request.labels.into_iter().collect();
        // With a disk that the metadata cluster does not take the whole node would fall silent.
        LabelChange::check_new(&labels)
            .map_err(|why| Status::invalid_argument(format!("labels: {why}")))?;
        let (id, object) = (request.request_id, request.path);
        let daemon = Arc::clone(&self.daemon);
        let added = run_to_completion(async move {
            if let Some(request) = shared {
                let created = on_own_thread(move || shared_file::create(&request)).await?;
                created.map_err(Status::resource_exhausted)?;
            }
            let report = daemon.add_disk(&path, format, labels).await;
            let report = report.map_err(|error| status_of(&error));
            record("AddDisk", &caller, &id, &object, &report);
            report
        });
        Ok(Response::new(disk_info(&added.await??)))
    }

    async fn remove_disk(
        &self,
        request: Request<pb::RemoveDiskRequest>,
    ) -> Result<Response<pb::RemoveDiskResponse>, Status> {
        let caller = Audited::of(&request);
        let request = request.into_inner();
        let disk = disk_id(&request.disk_id)?;
        let (id, object) = (request.request_id, disk.to_string());
        let daemon = Arc::clone(&self.daemon);
        let removed = run_to_completion(async move {
            let outcome = match daemon.remove_disk(disk).await {
                Ok(true) => Ok(Response::new(pb::RemoveDiskResponse {})),
                Ok(false) => Err(Status::not_found(format!("disk {disk} is not served here"))),
                Err(error) => Err(Status::internal(error.to_string())),
            };
            record("RemoveDisk", &caller, &id, &object, &outcome);
            outcome
        });
        removed.await?
    }

    async fn set_disk_labels(
        &self,
        request: Request<pb::SetDiskLabelsRequest>,
    ) -> Result<Response<pb::DiskInfo>, Status> {
        let caller = Audited::of(&request);
        let request = request.into_inner();
        let disk = disk_id(&request.disk_id)?;
        let change = LabelChange {
            set: request.set.into_iter().collect(),
            remove: request.remove,
        };
        let outcome = self.label_disk(disk, change).await;
        let (id, object) = (&request.request_id, disk.to_string());
        record("SetDiskLabels", &caller, id, &object, &outcome);
        Ok(Response::new(outcome?))
    }

    async fn list_replicas(
        &self,
        request: Request<pb::ListReplicasRequest>,
    ) -> Result<Response<pb::ListReplicasResponse>, Status> {
        let request = request.into_inner();
        let (wanted, descriptors) = (request.disk_id, request.descriptors);
        let mut replicas = Vec::new();
        if wanted.is_empty() {
            for report in self
                .daemon
                .reports()
                .await
                .iter()
                .filter(|r| r.failure.is_none())
            {
                replicas.extend(self.replicas_of(report.disk, descriptors).await?);
            }
        } else {
            replicas = self.replicas_of(disk_id(&wanted)?, descriptors).await?;
        }
        Ok(Response::new(pb::ListReplicasResponse { replicas }))
    }

    async fn drop_replica(
        &self,
        request: Request<pb::DropReplicaRequest>,
    ) -> Result<Response<pb::DropReplicaResponse>, Status> {
        let caller = Audited::of(&request);
        let request = request.into_inner();
        let disk = disk_id(&request.disk_id)?;
        let volume = VolumeId::from_slice(&request.volume_id)
            .ok_or_else(|| Status::invalid_argument("volume_id: must have 16 bytes"))?;
        let order = AdminRequest::DropReplica {
            volume,
            epoch: Epoch(request.epoch),
        };
        let outcome = match self.daemon.admin(disk, order).await {
            Ok(AdminReply::Dropped) => Ok(Response::new(pb::DropReplicaResponse {})),
            Ok(AdminReply::Refused(status)) => Err(refused(status)),
            Ok(_) => Err(unexpected_reply()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        let object = format!("volume {volume} on disk {disk}");
        let id = &request.request_id;
        record("DropReplica", &caller, id, &object, &outcome);
        outcome
    }

    async fn fence_replicas(
        &self,
        request: Request<pb::FenceReplicasRequest>,
    ) -> Result<Response<pb::FenceReplicasResponse>, Status> {
        let caller = Audited::of(&request);
        let request = request.into_inner();
        let disk = disk_id(&request.disk_id)?;
        let ids = request.volume_ids.iter();
        let volumes: Option<Vec<_>> = ids.map(|id| VolumeId::from_slice(id)).collect();
        let volumes = volumes
            .ok_or_else(|| Status::invalid_argument("volume_ids: must have 16 bytes each"))?;
        let (count, epoch) = (volumes.len(), Epoch(request.epoch));
        let order = AdminRequest::Fence { volumes, epoch };
        let outcome = match self.daemon.admin(disk, order).await {
            Ok(AdminReply::Fencing) => Ok(Response::new(pb::FenceReplicasResponse {})),
            Ok(AdminReply::Refused(status)) => Err(refused(status)),
            Ok(_) => Err(unexpected_reply()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        let object = format!("{count} volumes on disk {disk}, at epoch {}", epoch.0);
        let id = &request.request_id;
        record("FenceReplicas", &caller, id, &object, &outcome);
        outcome
    }
}

/// Grows the file of a served disk. The operator asks every minute, so only a change is audited.
async fn grow_file(caller: &Audited, request: pb::AddDiskRequest) -> Result<(), Status> {
    let (id, path) = (request.request_id.clone(), request.path.clone());
    let Some(grown) = on_own_thread(move || shared_file::grow(&request))
        .await?
        .transpose()
    else {
        return Ok(());
    };
    let grown = grown.map_err(|e| Status::resource_exhausted(format!("cannot grow {path}: {e}")));
    let object = match &grown {
        Ok(bytes) => format!("{path}, grown to {bytes} bytes"),
        Err(_) => path,
    };
    record("AddDisk", caller, &id, &object, &grown);
    grown.map(drop)
}

/// Carries out a change also if whoever asked for it gives up: its call is dropped then, and a disk would be left half added.
async fn run_to_completion<T: Send + 'static>(
    change: impl Future<Output = T> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::spawn(change).await;
    done.map_err(|error| Status::internal(error.to_string()))
}

/// The sender of an audited request.
struct Audited {
    caller: Caller,
    user: Option<AuditUser>,
}

impl Audited {
    fn of<T>(request: &Request<T>) -> Self {
        let caller = Caller::of(request);
        let user = AuditUser::of(&caller, request.metadata());
        Self { caller, user }
    }
}

/// Who changed what here, or tried to: for the audit log.
fn record<T>(
    method: &str,
    Audited { caller, user }: &Audited,
    request_id: &[u8],
    object: &str,
    outcome: &Result<T, Status>,
) {
    let why = outcome.as_ref().err().map_or("", Status::message);
    let done = outcome.is_ok();
    let request_id = hex::encode(&request_id[..request_id.len().min(REQUEST_ID_BYTES)]);
    let user = user.as_ref().map(AuditUser::as_str);
    tracing::info!(target: "audit", %caller, user, method, object, request_id, done, why);
}

/// Streams a list part by part: the next is asked for when the receiver takes the last but one.
async fn stream_blocks(
    daemon: Arc<Daemon>,
    disk: DiskId,
    mut list: BlockList,
    parts: mpsc::Sender<Result<pb::ListBlocksPart, Status>>,
) {
    loop {
        let answer = match daemon.admin(disk, AdminRequest::ListBlocks(list)).await {
            Ok(AdminReply::Blocks(runs)) => Ok(runs),
            Ok(AdminReply::Refused(status)) => Err(list_refused(status)),
            Ok(_) => Err(unexpected_reply()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        let next = answer.as_ref().ok().and_then(|runs| runs.next);
        // A receiver that is gone wants no more.
        let sent = parts.send(answer.map(|runs| blocks_part(&runs))).await;
        match next.filter(|_| sent.is_ok()) {
            Some(next) => list.order.from = next,
            None => return,
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::task::{Context, Waker};
    use std::time::Duration;

    use ashlar_proto::ids::ClusterId;

    use super::*;
    use crate::daemon::tests::{alone, disk_of};

    #[tokio::test]
    async fn a_disk_is_added_also_if_whoever_asked_for_it_gives_up() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = disk_of(ClusterId([1; 16]), dir.path());
        let daemon = alone(dir.path());
        let service = AdminService {
            daemon: Arc::clone(&daemon),
        };
        let mut call = service.add_disk(Request::new(pb::AddDiskRequest {
            path: path.display().to_string(),
            ..pb::AddDiskRequest::default()
        }));
        let begun = call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(begun.is_pending());
        drop(call);
        let told = async {
            while daemon.reports().await.is_empty() {
                tokio::task::yield_now().await;
            }
        };
        let in_time = tokio::time::timeout(Duration::from_secs(30), told).await;
        in_time.expect("it is being opened for ever");
        assert_eq!(daemon.reports().await[0].failure, None);
        daemon.stop_all().await;
    }

    #[tokio::test]
    async fn labels_of_a_new_disk_are_looked_at_before_it_is_added() {
        let dir = tempfile::tempdir().unwrap();
        let daemon = alone(dir.path());
        let service = AdminService { daemon };
        let request = pb::AddDiskRequest {
            path: "/not/there".to_owned(),
            labels: [("tier".to_owned(), "x".repeat(400))].into(),
            ..pb::AddDiskRequest::default()
        };
        let refused = service.add_disk(Request::new(request)).await.unwrap_err();
        assert!(refused.message().starts_with("labels: "), "{refused}");
    }
}
