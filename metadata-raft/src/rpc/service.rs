//! The gRPC service: a table of every RPC and its handler.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_server::Metadata;
use ashlar_proto::unstable::control::disks_server::Disks;
use ashlar_proto::unstable::control::locks_server::Locks;
use ashlar_proto::unstable::control::schedules_server::Schedules;
use ashlar_proto::unstable::control::shares_server::Shares;
use ashlar_proto::unstable::control::upgrade_server::Upgrade;
use ashlar_proto::unstable::control::{self, FinalizeRequest, FinalizeResponse};
use ashlar_proto::unstable::upgrade::cluster_response;
use tonic::{Request, Response, Status};

use super::auth::audit::AuditRecord;
use super::auth::origin::Origin;
use super::auth::worker_roles::check_watch;
use super::cluster::recovery::{self, StateStream};
use super::cluster::{
    departures, disks, drain, heartbeat, members, nodes, pools, unserved, upgrade,
};
use super::mirror::worker;
use super::router::{ATTEMPT_TIMEOUT, confirmed_cluster, route};
use super::snapshot::{self, freezes, reader};
use super::volume::watch::{self, EventStream};
use super::volume::{
    attach, clones, deletion, floors, force_promote, io_reports, locks, migrate, modify, provision,
    publications, replicas, scrubs, sharing,
};
use super::{backup_requests, mirror, retention, schedules, tickets, views};
use crate::context::Context;
use crate::metrics::{count_call, record_call};

/// A membership change may have to send a whole snapshot first.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(60);
/// Covers two commands and the reports of the primaries.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(8);

/// The metadata service of one member.
pub struct Service(pub(crate) Arc<Context>);

type Reply<T> = Result<Response<T>, Status>;

/// Cloning a volume takes a snapshot first.
fn create_timeout(request: &pb::CreateVolumeRequest) -> Duration {
    match request.source {
        Some(pb::create_volume_request::Source::VolumeId(_)) => SNAPSHOT_TIMEOUT,
        _ => ATTEMPT_TIMEOUT,
    }
}

/// The timeout of one forwarding attempt.
macro_rules! timeout {
    ($request:expr) => {
        ATTEMPT_TIMEOUT
    };
    ($request:expr, $timeout:expr) => {
        $timeout($request)
    };
}

/// Each row is `module::handler: Request => Response`, and optionally a function for the timeout.
macro_rules! routed {
    ($($module:ident::$name:ident: $request:ty => $reply:ty $(, $timeout:expr)?;)*) => {
        #[tonic::async_trait]
        impl Metadata for Service {
            type WatchVolumesStream = EventStream;
            type ReadStateStream = StateStream;

            async fn read_state(
                &self,
                request: Request<pb::ReadStateRequest>,
            ) -> Reply<StateStream> {
                let origin = Origin::of(&request);
                let record = AuditRecord::of_reading(&self.0, &origin);
                let call = async {
                    let stream = recovery::read_state(&self.0).await;
                    record.end(Some(stream.as_ref().map(drop)));
                    stream.map(Response::new)
                };
                count_call("read_state", call).await
            }

            async fn get_cluster(
                &self,
                request: Request<pb::GetClusterRequest>,
            ) -> Reply<pb::Cluster> {
                // Another member needs the leader's applied index. Any other caller must get a
                // response even without a leader.
                let call = async {
                    if Origin::of(&request).forwarded {
                        return confirmed_cluster(&self.0, request).await.map(Response::new);
                    }
                    let holds_level = self.0.holds_level.load(Ordering::Relaxed);
                    Ok(cluster_response(self.0.consensus.cluster(), holds_level))
                };
                count_call("get_cluster", call).await
            }

            async fn get_view(&self, request: Request<pb::GetViewRequest>) -> Reply<pb::View> {
                let call = async { views::serve(&self.0, request).await.map(Response::new) };
                count_call("get_view", call).await
            }

            async fn watch_volumes(
                &self,
                request: Request<pb::WatchVolumesRequest>,
            ) -> Reply<EventStream> {
                self.0.consensus.check_recovered("watch_volumes")?;
                check_watch(&self.0, &Origin::of(&request), &request.get_ref().volume_ids).await?;
                let request = request.into_inner();
                let call = async { watch::start(self.0.clone(), request).map(Response::new) };
                count_call("watch_volumes", call).await
            }

            $(async fn $name(&self, request: Request<$request>) -> Reply<$reply> {
                self.0.consensus.check_recovered(stringify!($name))?;
                let began = Instant::now();
                let timeout = timeout!(request.get_ref() $(, $timeout)?);
                let call = route(&self.0, timeout, request, |cx, r| Box::pin($module::$name(cx, r)));
                let reply = call.await;
                record_call(stringify!($name), began, reply.as_ref().err());
                reply.map(Response::new)
            })*
        }
    };
}

#[tonic::async_trait]
impl Upgrade for Service {
    // It is served before a recovery too, because a backup may need the level (U3).
    async fn finalize(&self, request: Request<FinalizeRequest>) -> Reply<FinalizeResponse> {
        let call = route(&self.0, ATTEMPT_TIMEOUT, request, |cx, r| {
            Box::pin(upgrade::finalize(cx, r))
        });
        count_call("finalize", async { call.await.map(Response::new) }).await
    }
}

/// The responses of `ashlar.control.v1`.
mod reply {
    pub use ashlar_proto::rpc::metadata::{Schedule, Volume};
    pub use ashlar_proto::unstable::control::*;
}

/// As `routed`, for a service of `ashlar.control.v1`.
macro_rules! routed_control {
    ($service:ident { $($module:ident::$name:ident: $request:ident => $reply:ident;)* }) => {
        #[tonic::async_trait]
        impl $service for Service {
            $(async fn $name(&self, request: Request<control::$request>) -> Reply<reply::$reply> {
                self.0.consensus.check_recovered(stringify!($name))?;
                let call = route(&self.0, ATTEMPT_TIMEOUT, request, |cx, r| Box::pin($module::$name(cx, r)));
                count_call(stringify!($name), async { call.await.map(Response::new) }).await
            })*
        }
    };
}

routed_control!(Locks {
    locks::acquire_lock: AcquireLockRequest => AcquireLockResponse;
    locks::renew_lock: RenewLockRequest => RenewLockResponse;
    locks::discard_locked: DiscardLockedRequest => DiscardLockedResponse;
});

routed_control!(Schedules {
    retention::create_schedule: CreateScheduleRequest => Schedule;
    retention::update_schedule: UpdateScheduleRequest => Schedule;
    retention::modify_volume: ModifyVolumeRequest => Volume;
    retention::list_retentions: ListRetentionsRequest => ListRetentionsResponse;
    retention::hold_points: HoldPointsRequest => HoldPointsResponse;
    schedules::cancel_run: CancelRunRequest => Schedule;
});

routed_control!(Shares {
    publications::report_unserved_shares: ReportUnservedSharesRequest => ReportUnservedSharesResponse;
});

routed_control!(Disks {
    unserved::report_disks: ReportDisksRequest => ReportDisksResponse;
});

routed! {
    disks::register_disk: pb::RegisterDiskRequest => pb::Disk;
    disks::list_disks: pb::ListDisksRequest => pb::ListDisksResponse;
    disks::remove_disk: pb::RemoveDiskRequest => pb::RemoveDiskResponse;
    drain::set_service: pb::SetServiceRequest => pb::SetServiceResponse;
    drain::get_repairs: pb::GetRepairsRequest => pb::Repairs;
    departures::set_departure: pb::SetDepartureRequest => pb::NodeDeparture;
    departures::list_departures: pb::ListDeparturesRequest => pb::ListDeparturesResponse;
    departures::report_pods: pb::ReportPodsRequest => pb::ReportPodsResponse;
    freezes::poll_freezes: pb::PollFreezesRequest => pb::PollFreezesResponse;
    heartbeat::heartbeat: pb::HeartbeatRequest => pb::HeartbeatResponse;
    members::add_member: pb::AddMemberRequest => pb::Cluster, |_| MEMBERSHIP_TIMEOUT;
    members::remove_member: pb::RemoveMemberRequest => pb::Cluster, |_| MEMBERSHIP_TIMEOUT;
    nodes::register_node: pb::RegisterNodeRequest => pb::Node;
    nodes::remove_node: pb::RemoveNodeRequest => pb::RemoveNodeResponse;
    nodes::list_nodes: pb::ListNodesRequest => pb::ListNodesResponse;
    pools::create_pool: pb::CreatePoolRequest => pb::Pool;
    pools::update_pool: pb::UpdatePoolRequest => pb::Pool;
    pools::delete_pool: pb::DeletePoolRequest => pb::DeletePoolResponse;
    pools::list_pools: pb::ListPoolsRequest => pb::ListPoolsResponse;
    pools::set_trash_retention: pb::SetTrashRetentionRequest => pb::Pool;
    recovery::restore_state: pb::RestoreStateRequest => pb::RestoreStateResponse;
    schedules::create_schedule: pb::CreateScheduleRequest => pb::Schedule;
    schedules::list_schedules: pb::ListSchedulesRequest => pb::ListSchedulesResponse;
    schedules::update_schedule: pb::UpdateScheduleRequest => pb::Schedule;
    schedules::poll_backup_runs: pb::PollBackupRunsRequest => pb::PollBackupRunsResponse;
    schedules::pause_schedule: pb::PauseScheduleRequest => pb::Schedule;
    schedules::delete_schedule: pb::DeleteScheduleRequest => pb::DeleteScheduleResponse;
    backup_requests::request_backup: pb::RequestBackupRequest => pb::RequestBackupResponse;
    mirror::enable_mirror: pb::EnableMirrorRequest => pb::Mirror;
    mirror::disable_mirror: pb::DisableMirrorRequest => pb::DisableMirrorResponse;
    mirror::promote_mirror: pb::PromoteMirrorRequest => pb::Mirror;
    mirror::demote_mirror: pb::DemoteMirrorRequest => pb::Mirror;
    mirror::resync_mirror: pb::ResyncMirrorRequest => pb::Mirror;
    mirror::list_mirrors: pb::ListMirrorsRequest => pb::ListMirrorsResponse;
    worker::adopt_mirror: pb::AdoptMirrorRequest => pb::Mirror;
    worker::advance_mirror: pb::AdvanceMirrorRequest => pb::Mirror, |_| SNAPSHOT_TIMEOUT;
    worker::report_mirrors: pb::ReportMirrorsRequest => pb::ReportMirrorsResponse;
    snapshot::get_snapshot: pb::GetSnapshotRequest => pb::Snapshot;
    snapshot::list_snapshots: pb::ListSnapshotsRequest => pb::ListSnapshotsResponse;
    snapshot::delete_snapshots: pb::DeleteSnapshotsRequest => pb::DeleteSnapshotsResponse;
    snapshot::report_held: pb::ReportHeldRequest => pb::ReportHeldResponse;
    snapshot::create_snapshots: pb::CreateSnapshotsRequest => pb::CreateSnapshotsResponse, |_| SNAPSHOT_TIMEOUT;
    reader::view_snapshot: pb::ViewSnapshotRequest => pb::SnapshotView;
    tickets::renew_ticket: pb::RenewTicketRequest => pb::RenewTicketResponse;
    tickets::get_ticket_policy: pb::GetTicketPolicyRequest => pb::Tickets;
    tickets::set_ticket_policy: pb::SetTicketPolicyRequest => pb::Tickets;
    tickets::rotate_ticket_key: pb::RotateTicketKeyRequest => pb::Tickets;
    attach::open_volume: pb::OpenVolumeRequest => pb::OpenVolumeResponse;
    attach::close_volume: pb::CloseVolumeRequest => pb::Volume;
    clones::flatten_volume: pb::FlattenVolumeRequest => pb::Volume;
    clones::begin_revert: pb::BeginRevertRequest => pb::Volume;
    clones::end_revert: pb::EndRevertRequest => pb::Volume;
    deletion::delete_volume: pb::DeleteVolumeRequest => pb::DeleteVolumeResponse;
    deletion::list_trash: pb::ListTrashRequest => pb::ListTrashResponse;
    deletion::restore_volume: pb::RestoreVolumeRequest => pb::Volume;
    deletion::purge_volume: pb::PurgeVolumeRequest => pb::PurgeVolumeResponse;
    floors::raise_floor: pb::RaiseFloorRequest => pb::RaiseFloorResponse;
    force_promote::promote_replica: pb::PromoteReplicaRequest => pb::PromoteReplicaResponse;
    io_reports::report_activity: pb::ReportActivityRequest => pb::ReportActivityResponse;
    migrate::migrate_volume: pb::MigrateVolumeRequest => pb::Volume;
    modify::modify_volume: pb::ModifyVolumeRequest => pb::Volume;
    modify::set_volume_labels: pb::SetVolumeLabelsRequest => pb::Volume;
    provision::get_volume: pb::GetVolumeRequest => pb::Volume;
    provision::list_volumes: pb::ListVolumesRequest => pb::ListVolumesResponse;
    provision::resize_volume: pb::ResizeVolumeRequest => pb::Volume;
    provision::create_volume: pb::CreateVolumeRequest => pb::Volume, create_timeout;
    publications::publish_volume: pb::PublishVolumeRequest => pb::Volume;
    publications::unpublish_volume: pb::UnpublishVolumeRequest => pb::Volume;
    publications::detach_volume: pb::DetachVolumeRequest => pb::Volume;
    publications::set_volume_format: pb::SetVolumeFormatRequest => pb::Volume;
    replicas::change_replicas: pb::ChangeReplicasRequest => pb::ChangeReplicasResponse;
    replicas::rebuild_replica: pb::RebuildReplicaRequest => pb::Volume;
    replicas::move_replica: pb::MoveReplicaRequest => pb::Volume;
    scrubs::start_scrubs: pb::StartScrubsRequest => pb::StartScrubsResponse;
    scrubs::stop_scrubs: pb::StopScrubsRequest => pb::StopScrubsResponse;
    scrubs::list_scrubs: pb::ListScrubsRequest => pb::ListScrubsResponse;
    scrubs::report_scrub: pb::ReportScrubRequest => pb::ReportScrubResponse;
    scrubs::save_scrub: pb::SaveScrubRequest => pb::SaveScrubResponse;
    sharing::keep_shared: pb::KeepSharedRequest => pb::KeepSharedResponse;
    sharing::hand_over: pb::HandOverRequest => pb::Volume;
}
