//! A fake metadata member with one volume. It supports open, replica changes, close and watch.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use ashlar_proto::ids::{ClientId, ClusterId, DiskId, NodeId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_server::{Metadata, MetadataServer};
use tokio::sync::watch;
use tokio_stream::wrappers::{TcpListenerStream, WatchStream};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request, Response, Status};

type Answer<T> = Result<Response<T>, Status>;

#[derive(Clone)]
struct Fake {
    cluster: ClusterId,
    volume: Arc<watch::Sender<pb::Volume>>,
    disks: Vec<pb::DiskEndpoint>,
    /// Of the last close: whether it was clean, and whether the client returns.
    closed: Arc<Mutex<(bool, bool)>>,
    /// Calls that are still to fail.
    failing: Arc<Mutex<u32>>,
    /// Times that somebody wanted to share the volume, or asked who holds it.
    shares: Arc<Mutex<u32>>,
}

/// The member; it serves as long as the runtime lives.
pub struct FakeMetadata {
    pub address: SocketAddr,
    fake: Fake,
}

impl FakeMetadata {
    pub async fn start(
        cluster: ClusterId,
        name: &str,
        size: u64,
        disks: &[(DiskId, String)],
    ) -> Self {
        let replicas = disks.iter().map(|(disk, _)| pb::Replica {
            disk_id: disk.to_vec(),
            state: pb::ReplicaState::InSync as i32,
            ..Default::default()
        });
        let volume = pb::Volume {
            volume_id: VolumeId::generate().to_vec(),
            name: name.into(),
            size_bytes: size,
            replicas: 3,
            min_replicas: 2,
            groups: vec![pb::Group {
                replicas: replicas.collect(),
            }],
            clean: true,
            revision: 1,
            ..Default::default()
        };
        let disks = disks.iter().map(|(disk, address)| pb::DiskEndpoint {
            disk_id: disk.to_vec(),
            node_id: NodeId::NIL.to_vec(),
            // A host name, to be looked up.
            data_address: address.replace("127.0.0.1", "localhost"),
            incarnation: 7,
            alive: true,
            zone: String::new(),
        });
        let fake = Fake {
            cluster,
            volume: Arc::new(watch::Sender::new(volume)),
            disks: disks.collect(),
            closed: Arc::default(),
            failing: Arc::default(),
            shares: Arc::default(),
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tonic::transport::Server::builder()
            .add_service(MetadataServer::new(fake.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        Self { address, fake }
    }

    /// Another client becomes the holder. Who holds the volume already gets another configuration.
    pub fn take_over(&self, client: ClientId) {
        self.fake.volume.send_modify(|volume| {
            volume.epoch += 1;
            volume.revision += 1;
            volume.clean = false;
            volume.opened_once = true;
            let same = volume.holder.as_ref();
            let same = same.filter(|h| h.client_id == client.to_vec());
            let granted = same.map_or(volume.epoch, |h| h.epoch);
            volume.holder = Some(holder(client.to_vec(), granted));
        });
    }

    /// The holder is set aside, and a daemon has cared for the volume since.
    pub fn set_aside(&self) {
        self.fake.volume.send_modify(|volume| {
            volume.epoch += 1;
            volume.revision += 1;
            volume.clean = true;
            volume.holder_absent = true;
        });
    }

    /// The next so many questions about the volume fail, as when the member ends amid its answer.
    pub fn fail_next(&self, calls: u32) {
        *self.fake.failing.lock().unwrap() = calls;
    }

    /// How often a client that shares the volume has asked.
    pub fn shares(&self) -> u32 {
        *self.fake.shares.lock().unwrap()
    }

    pub fn closed_cleanly(&self) -> bool {
        self.fake.closed.lock().unwrap().0
    }

    /// Whether the client that closed it last said that it returns.
    pub fn is_expected(&self) -> bool {
        self.fake.closed.lock().unwrap().1
    }

    pub fn volume(&self) -> VolumeId {
        VolumeId::from_slice(&self.fake.volume.borrow().volume_id).unwrap()
    }
}

fn holder(client_id: Vec<u8>, epoch: u64) -> pb::Attachment {
    pb::Attachment {
        client_id,
        node_id: NodeId::NIL.to_vec(),
        epoch,
        ..Default::default()
    }
}

impl Fake {
    fn check(&self) -> Result<(), Status> {
        let mut failing = self.failing.lock().unwrap();
        if *failing == 0 {
            return Ok(());
        }
        *failing -= 1;
        Err(Status::internal("h2 protocol error"))
    }

    fn is_holder(volume: &pb::Volume, client: &[u8], epoch: u64) -> bool {
        volume.epoch == epoch
            && volume
                .holder
                .as_ref()
                .is_some_and(|h| h.client_id == client)
    }
}

macro_rules! unserved {
    ($($name:ident($request:ident) -> $answer:ident;)*) => {
        #[tonic::async_trait]
        impl Metadata for Fake {
            $(async fn $name(&self, _: Request<pb::$request>) -> Answer<pb::$answer> {
                Err(Status::unimplemented(stringify!($name)))
            })*

            async fn register_node(&self, _: Request<pb::RegisterNodeRequest>) -> Answer<pb::Node> {
                Ok(Response::new(pb::Node {
                    node_id: NodeId::NIL.to_vec(),
                    ..Default::default()
                }))
            }

            async fn get_volume(&self, r: Request<pb::GetVolumeRequest>) -> Answer<pb::Volume> {
                self.get(&r.into_inner())
            }

            async fn open_volume(
                &self,
                r: Request<pb::OpenVolumeRequest>,
            ) -> Answer<pb::OpenVolumeResponse> {
                self.open(r.into_inner())
            }

            async fn close_volume(&self, r: Request<pb::CloseVolumeRequest>) -> Answer<pb::Volume> {
                self.close(&r.into_inner())
            }

            async fn change_replicas(
                &self,
                r: Request<pb::ChangeReplicasRequest>,
            ) -> Answer<pb::ChangeReplicasResponse> {
                self.change(&r.into_inner())
            }

            type ReadStateStream = Pin<Box<dyn Stream<Item = Result<pb::StatePart, Status>> + Send>>;

            async fn read_state(
                &self,
                _: Request<pb::ReadStateRequest>,
            ) -> Answer<Self::ReadStateStream> {
                Err(Status::unimplemented("read_state"))
            }

            type WatchVolumesStream =
                Pin<Box<dyn Stream<Item = Result<pb::VolumeEvent, Status>> + Send>>;

            async fn watch_volumes(
                &self,
                _: Request<pb::WatchVolumesRequest>,
            ) -> Answer<Self::WatchVolumesStream> {
                let disks = self.disks.clone();
                let stream = WatchStream::new(self.volume.subscribe()).map(move |volume| {
                    let disks = disks.clone();
                    Ok(pb::VolumeEvent { volume: Some(volume), disks, ..Default::default() })
                });
                Ok(Response::new(Box::pin(stream)))
            }
        }
    };
}

unserved! {
    get_cluster(GetClusterRequest) -> Cluster;
    add_member(AddMemberRequest) -> Cluster;
    set_service(SetServiceRequest) -> SetServiceResponse;
    set_departure(SetDepartureRequest) -> NodeDeparture;
    list_departures(ListDeparturesRequest) -> ListDeparturesResponse;
    report_pods(ReportPodsRequest) -> ReportPodsResponse;
    poll_freezes(PollFreezesRequest) -> PollFreezesResponse;
    get_repairs(GetRepairsRequest) -> Repairs;
    remove_member(RemoveMemberRequest) -> Cluster;
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    register_disk(RegisterDiskRequest) -> Disk;
    heartbeat(HeartbeatRequest) -> HeartbeatResponse;
    list_nodes(ListNodesRequest) -> ListNodesResponse;
    list_disks(ListDisksRequest) -> ListDisksResponse;
    remove_disk(RemoveDiskRequest) -> RemoveDiskResponse;
    create_pool(CreatePoolRequest) -> Pool;
    update_pool(UpdatePoolRequest) -> Pool;
    delete_pool(DeletePoolRequest) -> DeletePoolResponse;
    list_pools(ListPoolsRequest) -> ListPoolsResponse;
    create_volume(CreateVolumeRequest) -> Volume;
    flatten_volume(FlattenVolumeRequest) -> Volume;
    create_schedule(CreateScheduleRequest) -> Schedule;
    list_schedules(ListSchedulesRequest) -> ListSchedulesResponse;
    update_schedule(UpdateScheduleRequest) -> Schedule;
    poll_backup_runs(PollBackupRunsRequest) -> PollBackupRunsResponse;
    pause_schedule(PauseScheduleRequest) -> Schedule;
    delete_schedule(DeleteScheduleRequest) -> DeleteScheduleResponse;
    begin_revert(BeginRevertRequest) -> Volume;
    end_revert(EndRevertRequest) -> Volume;
    list_volumes(ListVolumesRequest) -> ListVolumesResponse;
    resize_volume(ResizeVolumeRequest) -> Volume;
    modify_volume(ModifyVolumeRequest) -> Volume;
    set_volume_labels(SetVolumeLabelsRequest) -> Volume;
    migrate_volume(MigrateVolumeRequest) -> Volume;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse;
    set_trash_retention(SetTrashRetentionRequest) -> Pool;
    list_trash(ListTrashRequest) -> ListTrashResponse;
    restore_volume(RestoreVolumeRequest) -> Volume;
    purge_volume(PurgeVolumeRequest) -> PurgeVolumeResponse;
    request_backup(RequestBackupRequest) -> RequestBackupResponse;
    enable_mirror(EnableMirrorRequest) -> Mirror;
    disable_mirror(DisableMirrorRequest) -> DisableMirrorResponse;
    promote_mirror(PromoteMirrorRequest) -> Mirror;
    demote_mirror(DemoteMirrorRequest) -> Mirror;
    resync_mirror(ResyncMirrorRequest) -> Mirror;
    list_mirrors(ListMirrorsRequest) -> ListMirrorsResponse;
    adopt_mirror(AdoptMirrorRequest) -> Mirror;
    advance_mirror(AdvanceMirrorRequest) -> Mirror;
    report_mirrors(ReportMirrorsRequest) -> ReportMirrorsResponse;
    publish_volume(PublishVolumeRequest) -> Volume;
    unpublish_volume(UnpublishVolumeRequest) -> Volume;
    detach_volume(DetachVolumeRequest) -> Volume;
    set_volume_format(SetVolumeFormatRequest) -> Volume;
    rebuild_replica(RebuildReplicaRequest) -> Volume;
    move_replica(MoveReplicaRequest) -> Volume;
    promote_replica(PromoteReplicaRequest) -> PromoteReplicaResponse;
    create_snapshots(CreateSnapshotsRequest) -> CreateSnapshotsResponse;
    get_snapshot(GetSnapshotRequest) -> Snapshot;
    view_snapshot(ViewSnapshotRequest) -> SnapshotView;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse;
    delete_snapshots(DeleteSnapshotsRequest) -> DeleteSnapshotsResponse;
    report_held(ReportHeldRequest) -> ReportHeldResponse;
    raise_floor(RaiseFloorRequest) -> RaiseFloorResponse;
    keep_shared(KeepSharedRequest) -> KeepSharedResponse;
    hand_over(HandOverRequest) -> Volume;
    start_scrubs(StartScrubsRequest) -> StartScrubsResponse;
    stop_scrubs(StopScrubsRequest) -> StopScrubsResponse;
    list_scrubs(ListScrubsRequest) -> ListScrubsResponse;
    report_scrub(ReportScrubRequest) -> ReportScrubResponse;
    save_scrub(SaveScrubRequest) -> SaveScrubResponse;
    report_activity(ReportActivityRequest) -> ReportActivityResponse;
    get_view(GetViewRequest) -> View;
    renew_ticket(RenewTicketRequest) -> RenewTicketResponse;
    get_ticket_policy(GetTicketPolicyRequest) -> Tickets;
    set_ticket_policy(SetTicketPolicyRequest) -> Tickets;
    rotate_ticket_key(RotateTicketKeyRequest) -> Tickets;
    restore_state(RestoreStateRequest) -> RestoreStateResponse;
}

impl Fake {
    fn get(&self, request: &pb::GetVolumeRequest) -> Answer<pb::Volume> {
        self.check()?;
        let volume = self.volume.borrow().clone();
        if request.name == volume.name || request.volume_id == volume.volume_id {
            Ok(Response::new(volume))
        } else {
            Err(Status::not_found("no such volume"))
        }
    }

    fn open(&self, request: pb::OpenVolumeRequest) -> Answer<pb::OpenVolumeResponse> {
        if request.mode == pb::AttachMode::Shared as i32 {
            return self.share(request);
        }
        let before = self.volume.borrow().clone();
        let is_own = |h: &&pb::Attachment| h.client_id == request.client_id;
        let own = before.holder.as_ref().filter(is_own);
        if before.holder.is_some() && own.is_none() && !request.force {
            return Err(Status::failed_precondition("held by another client"));
        }
        if request.lasting && request.since != own.map_or(0, |h| h.epoch) {
            return Err(Status::failed_precondition("held by another grant"));
        }
        self.volume.send_modify(|volume| {
            volume.epoch += 1;
            volume.revision += 1;
            volume.clean = false;
            volume.holder_absent = false;
            volume.holder = Some(pb::Attachment {
                lasting: request.lasting,
                ..holder(request.client_id, volume.epoch)
            });
        });
        Ok(Response::new(self.grant(before.clean)))
    }

    fn grant(&self, previous_clean: bool) -> pb::OpenVolumeResponse {
        pb::OpenVolumeResponse {
            volume: Some(self.volume.borrow().clone()),
            disks: self.disks.clone(),
            cluster_id: self.cluster.to_vec(),
            previous_clean,
            ticket: Vec::new(),
            zone: String::new(),
        }
    }

    /// Lists one client. Whoever holds the volume keeps it.
    fn share(&self, request: pb::OpenVolumeRequest) -> Answer<pb::OpenVolumeResponse> {
        *self.shares.lock().unwrap() += 1;
        self.check()?;
        if request.since == 0 {
            self.volume.send_modify(|volume| {
                volume.revision += 1;
                let sharer = pb::Sharer {
                    client_id: request.client_id,
                    node_id: NodeId::NIL.to_vec(),
                    client_key: request.client_key,
                    address: request.share_address,
                    since: volume.revision,
                    ..Default::default()
                };
                volume.sharing = Some(pb::Sharing {
                    sharers: vec![sharer],
                    ..Default::default()
                });
            });
        }
        Ok(Response::new(self.grant(false)))
    }

    fn close(&self, request: &pb::CloseVolumeRequest) -> Answer<pb::Volume> {
        self.check()?;
        if !request.sharer_id.is_empty() {
            self.volume.send_modify(|volume| {
                volume.revision += 1;
                volume.sharing = None;
            });
            return Ok(Response::new(self.volume.borrow().clone()));
        }
        if !Self::is_holder(&self.volume.borrow(), &request.client_id, request.epoch) {
            return Err(Status::failed_precondition("the epoch is not current"));
        }
        *self.closed.lock().unwrap() = (request.clean, request.returns);
        self.volume.send_modify(|volume| {
            volume.revision += 1;
            volume.clean = request.clean;
            volume.holder = None;
        });
        Ok(Response::new(self.volume.borrow().clone()))
    }

    fn change(&self, request: &pb::ChangeReplicasRequest) -> Answer<pb::ChangeReplicasResponse> {
        self.check()?;
        let applied = Self::is_holder(&self.volume.borrow(), &request.client_id, request.epoch);
        if applied {
            self.volume.send_modify(|volume| {
                volume.epoch += 1;
                volume.revision += 1;
                for change in &request.changes {
                    let group = &mut volume.groups[change.group as usize];
                    for replica in &mut group.replicas {
                        if replica.disk_id == change.disk_id {
                            replica.state = change.state;
                            replica.incarnation = change.incarnation;
                        }
                    }
                }
                // The first holder tells of each replica that it has made.
                let mut replicas = volume.groups.iter().flat_map(|g| &g.replicas);
                volume.opened_once |=
                    replicas.all(|r| r.incarnation != 0 || r.state() != pb::ReplicaState::InSync);
            });
        }
        Ok(Response::new(pb::ChangeReplicasResponse {
            applied,
            volume: Some(self.volume.borrow().clone()),
            reason: String::new(),
            disks: self.disks.clone(),
            ticket: Vec::new(),
        }))
    }
}
