//! The scope of each request: for whom it acts and what it changes. A routed RPC without an entry
//! here does not compile.

use std::fmt;

use ashlar_proto::disk_secret;
use ashlar_proto::ids::{DiskId, NodeId, SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::control::{
    self, AcquireLockRequest, DiscardLockedRequest, FinalizeRequest, LockMode, RenewLockRequest,
    ReportDisksRequest, ReportUnservedSharesRequest,
};

use super::wording::Worded;
use crate::model::{Departure, State, validate};
use crate::rpc::convert::attacher;

/// Objects that are listed by name. Further ones are only counted.
pub(super) const LISTED_MAX: usize = 16;

/// The parts of a request that authorization and auditing need.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope<'a> {
    pub actor: Actor<'a>,
    /// `None` for reads and reports.
    pub object: Option<Object<'a>>,
    /// Present exactly if `object` is.
    pub request: Option<&'a dyn Worded>,
    /// Empty if the request has none.
    pub request_id: &'a [u8],
}

/// The party for which a request claims to act. Ids are not yet validated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Actor<'a> {
    /// Any caller whose role allows the RPC.
    Any,
    /// A caller that looks up a volume. The id is empty in a lookup by name.
    Viewer { volume: &'a [u8] },
    /// A registering node. Its id may be empty.
    Registering { name: &'a str, node: &'a [u8] },
    /// A node.
    Node(&'a [u8]),
    /// A node that claims a disk. `has_it`: it presented the disk's secret.
    DiskOwner {
        node: &'a [u8],
        disk: Option<DiskId>,
        has_it: bool,
        /// The node only requests permission to open the disk.
        opens: bool,
    },
    /// A client that opens a volume.
    Opener {
        node: &'a [u8],
        volume: &'a [u8],
        mode: i32,
    },
    /// A caller that inspects a snapshot, or requests a ticket to read it.
    Reader { snapshot: &'a [u8], ticket: bool },
    /// A client attached to a volume.
    Holder { volume: &'a [u8], client: &'a [u8] },
    /// A client that reports on its attached volumes.
    Holders {
        volumes: &'a [pb::VolumeActivity],
        client: &'a [u8],
    },
    /// A caller that needs write access to a volume.
    Writer { volume: &'a [u8] },
}

/// The object that a request changes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Object<'a> {
    Member(u64),
    Level(u32),
    Named(&'static str, &'a str),
    Node(&'a [u8]),
    /// A node that registers itself.
    Registration(&'a pb::RegisterNodeRequest),
    Departure(&'a pb::SetDepartureRequest),
    Disk(&'a [u8]),
    Mirror(&'a str),
    Backup(Option<&'a pb::BackupRequest>),
    Volume(&'a [u8]),
    Volumes(&'a [Vec<u8>]),
    Snapshots(&'a [Vec<u8>]),
    NewSnapshots(&'a [pb::CreateSnapshotItem]),
}

/// Implemented by every request of the metadata service.
pub(crate) trait Scoped {
    /// The RPC's name in `ashlar_proto::access`.
    const METHOD: &'static str;

    fn scope(&self) -> Scope<'_>;
}

impl<'a> Scope<'a> {
    const READS: Self = Self {
        actor: Actor::Any,
        object: None,
        request: None,
        request_id: &[],
    };

    fn changes(request: &'a dyn Worded, request_id: &'a [u8], object: Object<'a>) -> Self {
        Self {
            object: Some(object),
            request: Some(request),
            request_id,
            ..Self::READS
        }
    }

    fn by(self, actor: Actor<'a>) -> Self {
        Self { actor, ..self }
    }
}

impl Object<'_> {
    /// Whether the request changes nothing. Attach-only nodes repeat their registration, a waiting
    /// drain repeats its request, and a lookup of backups only reads.
    pub fn is_known(&self, state: &State) -> bool {
        match *self {
            Self::Registration(r) if r.node_id.is_empty() => {
                state.knows_attacher(&attacher(r.clone()))
            }
            Self::Departure(r) => {
                r.departure() == pb::Departure::Draining
                    && state.departures().get(&r.node_name) == Some(&Departure::Draining)
            }
            Self::Backup(Some(r)) => matches!(
                r.action(),
                pb::BackupAction::Find | pb::BackupAction::List | pb::BackupAction::History
            ),
            _ => false,
        }
    }

    /// A description with ids, and with names where they are known.
    pub fn describe(&self, state: &State) -> String {
        match self {
            Self::Member(id) => format!("member {id}"),
            Self::Level(level) => format!("level {level}"),
            Self::Named(kind, name) => format!("{kind} {}", shown(name, validate::NAME_BYTES_MAX)),
            Self::Node(id) => of_node(state, id),
            Self::Registration(r) => Object::Named("node", &r.name).describe(state),
            Self::Departure(r) => {
                let node = Object::Named("node", &r.node_name).describe(state);
                format!("{node} ({:?})", r.departure())
            }
            Self::Disk(id) => match DiskId::from_slice(id) {
                Some(id) => format!("disk {id}"),
                None => "disk ?".to_owned(),
            },
            Self::Mirror(name) => Object::Named("mirror", name).describe(state),
            Self::Backup(request) => {
                let request = request.cloned().unwrap_or_default();
                let id = SnapshotId::from_slice(&request.id).unwrap_or_default();
                format!("backup {id} ({:?})", request.action())
            }
            Self::Volume(id) => of_volume(state, id),
            Self::Volumes(ids) => list(ids, |id| of_volume(state, id)),
            Self::Snapshots(ids) => list(ids, |id| of_snapshot(state, id)),
            Self::NewSnapshots(items) => list(items, |item| {
                format!(
                    "snapshot {} of {}",
                    shown(&item.name, validate::NAME_BYTES_MAX),
                    of_volume(state, &item.volume_id)
                )
            }),
        }
    }
}

/// Truncates unvalidated input before it is logged and retained.
pub(crate) fn shown(text: &str, chars_max: usize) -> String {
    text.chars().take(chars_max).collect()
}

fn list<T>(all: &[T], one: impl Fn(&T) -> String) -> String {
    let told: Vec<String> = all.iter().take(LISTED_MAX).map(one).collect();
    let mut text = told.join(", ");
    if let Some(more) = all.len().checked_sub(LISTED_MAX).filter(|m| *m > 0) {
        text.push_str(&format!(" and {more} more"));
    }
    text
}

fn with_name(kind: &str, name: Option<&str>, id: impl fmt::Display) -> String {
    match name {
        Some(name) => format!("{kind} {name} ({id})"),
        None => format!("{kind} {id}"),
    }
}

fn of_node(state: &State, id: &[u8]) -> String {
    NodeId::from_slice(id).map_or_else(
        || "node ?".to_owned(),
        |id| with_name("node", state.node(id).map(|n| n.name.as_str()), id),
    )
}

fn of_volume(state: &State, id: &[u8]) -> String {
    VolumeId::from_slice(id).map_or_else(
        || "volume ?".to_owned(),
        |id| with_name("volume", state.volume(id).map(|v| v.name.as_str()), id),
    )
}

fn of_snapshot(state: &State, id: &[u8]) -> String {
    SnapshotId::from_slice(id).map_or_else(
        || "snapshot ?".to_owned(),
        |id| {
            let found = state.snapshots().get(id);
            with_name("snapshot", found.map(|s| s.name.as_str()), id)
        },
    )
}

fn disk_owner(request: &pb::RegisterDiskRequest) -> Actor<'_> {
    let disk = DiskId::from_slice(&request.disk_id);
    Actor::DiskOwner {
        node: &request.node_id,
        disk,
        has_it: disk.is_some_and(|disk| disk_secret::has(disk, &request.secret)),
        opens: request.opens,
    }
}

impl Scoped for FinalizeRequest {
    const METHOD: &'static str = "ashlar.control.v1.Upgrade/Finalize";

    fn scope(&self) -> Scope<'_> {
        Scope::changes(self, &self.request_id, Object::Level(self.feature_level))
    }
}

impl Scoped for AcquireLockRequest {
    const METHOD: &'static str = "ashlar.control.v1.Locks/AcquireLock";

    fn scope(&self) -> Scope<'_> {
        let volume = &self.volume_id;
        let scope = Scope::changes(self, &self.request_id, Object::Volume(volume));
        match self.mode() {
            // All that a backup worker may do.
            LockMode::Fill => scope,
            _ => scope.by(Actor::Writer { volume }),
        }
    }
}

impl Scoped for RenewLockRequest {
    const METHOD: &'static str = "ashlar.control.v1.Locks/RenewLock";

    fn scope(&self) -> Scope<'_> {
        let (volume, client) = (&self.volume_id, &self.client_id);
        Scope::READS.by(Actor::Holder { volume, client })
    }
}

impl Scoped for DiscardLockedRequest {
    const METHOD: &'static str = "ashlar.control.v1.Locks/DiscardLocked";

    fn scope(&self) -> Scope<'_> {
        Scope::changes(self, &self.request_id, Object::Volume(&self.volume_id))
    }
}

impl Scoped for ReportDisksRequest {
    const METHOD: &'static str = "ashlar.control.v1.Disks/ReportDisks";

    fn scope(&self) -> Scope<'_> {
        let name = &self.node_name;
        Scope::READS.by(Actor::Registering { name, node: &[] })
    }
}

impl Scoped for ReportUnservedSharesRequest {
    const METHOD: &'static str = "ashlar.control.v1.Shares/ReportUnservedShares";

    fn scope(&self) -> Scope<'_> {
        Scope::READS
    }
}

impl Scoped for control::CreateScheduleRequest {
    const METHOD: &'static str = "ashlar.control.v1.Schedules/CreateSchedule";

    fn scope(&self) -> Scope<'_> {
        let name = self.base.as_ref().map_or("", |base| &base.name);
        Scope::changes(self, &self.request_id, Object::Named("schedule", name))
    }
}

impl Scoped for control::UpdateScheduleRequest {
    const METHOD: &'static str = "ashlar.control.v1.Schedules/UpdateSchedule";

    fn scope(&self) -> Scope<'_> {
        let name = self.base.as_ref().map_or("", |base| &base.name);
        Scope::changes(self, &self.request_id, Object::Named("schedule", name))
    }
}

impl Scoped for control::CancelRunRequest {
    const METHOD: &'static str = "ashlar.control.v1.Schedules/CancelRun";

    fn scope(&self) -> Scope<'_> {
        Scope::changes(
            self,
            &self.request_id,
            Object::Named("schedule", &self.name),
        )
    }
}

impl Scoped for control::ModifyVolumeRequest {
    const METHOD: &'static str = "ashlar.control.v1.Schedules/ModifyVolume";

    fn scope(&self) -> Scope<'_> {
        let id = self.base.as_ref().map_or(&[][..], |base| &base.volume_id);
        Scope::changes(self, &self.request_id, Object::Volume(id))
    }
}

impl Scoped for control::ListRetentionsRequest {
    const METHOD: &'static str = "ashlar.control.v1.Schedules/ListRetentions";

    fn scope(&self) -> Scope<'_> {
        Scope::READS
    }
}

impl Scoped for control::HoldPointsRequest {
    const METHOD: &'static str = "ashlar.control.v1.Schedules/HoldPoints";

    fn scope(&self) -> Scope<'_> {
        Scope::READS
    }
}

macro_rules! requests {
    ($($method:ident($request:ident: $type:ident) => $about:expr;)*) => {
        $(impl Scoped for pb::$type {
            const METHOD: &'static str = concat!("ashlar.metadata.v1.Metadata/", stringify!($method));

            fn scope(&self) -> Scope<'_> {
                let $request = self;
                $about
            }
        })*

        /// Every RPC in the table.
        #[cfg(test)]
        const METHODS: &[&str] = &[$(<pb::$type as Scoped>::METHOD),*];
    };
}

requests! {
    GetCluster(_r: GetClusterRequest) => Scope::READS;
    AddMember(r: AddMemberRequest) => Scope::changes(r, &r.request_id, Object::Member(r.id));
    RemoveMember(r: RemoveMemberRequest) => Scope::changes(r, &r.request_id, Object::Member(r.id));
    RegisterNode(r: RegisterNodeRequest) => Scope::changes(r, &r.request_id, Object::Registration(r))
        .by(Actor::Registering { name: &r.name, node: &r.node_id });
    RemoveNode(r: RemoveNodeRequest) => Scope::changes(r, &r.request_id, Object::Node(&r.node_id));
    RegisterDisk(r: RegisterDiskRequest) => Scope::changes(r, &r.request_id, Object::Disk(&r.disk_id)).by(disk_owner(r));
    Heartbeat(r: HeartbeatRequest) => Scope::READS.by(Actor::Node(&r.node_id));
    ListNodes(_r: ListNodesRequest) => Scope::READS;
    ListDisks(_r: ListDisksRequest) => Scope::READS;
    RemoveDisk(r: RemoveDiskRequest) => Scope::changes(r, &r.request_id, Object::Disk(&r.disk_id));
    SetService(r: SetServiceRequest) => Scope::changes(r, &r.request_id, match &r.part {
        Some(pb::set_service_request::Part::NodeId(id)) => Object::Node(id),
        Some(pb::set_service_request::Part::DiskId(id)) => Object::Disk(id),
        None => Object::Named("node or disk", "?"),
    });
    SetDeparture(r: SetDepartureRequest) => Scope::changes(r, &r.request_id, Object::Departure(r));
    ListDepartures(_r: ListDeparturesRequest) => Scope::READS;
    ReportPods(_r: ReportPodsRequest) => Scope::READS;
    PollFreezes(r: PollFreezesRequest) => Scope::READS.by(Actor::Registering { name: &r.node_name, node: &[] });
    GetRepairs(_r: GetRepairsRequest) => Scope::READS;
    CreatePool(r: CreatePoolRequest) => Scope::changes(r, &r.request_id, Object::Named("pool", &r.name));
    UpdatePool(r: UpdatePoolRequest) => Scope::changes(r, &r.request_id, Object::Named("pool", &r.name));
    DeletePool(r: DeletePoolRequest) => Scope::changes(r, &r.request_id, Object::Named("pool", &r.name));
    ListPools(_r: ListPoolsRequest) => Scope::READS;
    CreateVolume(r: CreateVolumeRequest) => Scope::changes(r, &r.request_id, Object::Named("volume", &r.name));
    GetVolume(r: GetVolumeRequest) => Scope::READS.by(Actor::Viewer { volume: &r.volume_id });
    ListVolumes(_r: ListVolumesRequest) => Scope::READS;
    ResizeVolume(r: ResizeVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    ModifyVolume(r: ModifyVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    SetVolumeLabels(r: SetVolumeLabelsRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    MigrateVolume(r: MigrateVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    DeleteVolume(r: DeleteVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    SetTrashRetention(r: SetTrashRetentionRequest) => Scope::changes(r, &r.request_id, Object::Named("pool", &r.pool));
    ListTrash(_r: ListTrashRequest) => Scope::READS;
    RestoreVolume(r: RestoreVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    PurgeVolume(r: PurgeVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    OpenVolume(r: OpenVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id))
        .by(Actor::Opener { node: &r.node_id, volume: &r.volume_id, mode: r.mode });
    CloseVolume(r: CloseVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id))
        .by(Actor::Holder { volume: &r.volume_id, client: &r.client_id });
    KeepShared(r: KeepSharedRequest) => Scope::READS.by(Actor::Holder { volume: &r.volume_id, client: &r.client_id });
    HandOver(r: HandOverRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    ChangeReplicas(r: ChangeReplicasRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id))
        .by(Actor::Holder { volume: &r.volume_id, client: &r.client_id });
    PublishVolume(r: PublishVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    UnpublishVolume(r: UnpublishVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    DetachVolume(r: DetachVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    SetVolumeFormat(r: SetVolumeFormatRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id))
        .by(Actor::Writer { volume: &r.volume_id });
    RebuildReplica(r: RebuildReplicaRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    MoveReplica(r: MoveReplicaRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    PromoteReplica(r: PromoteReplicaRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    FlattenVolume(r: FlattenVolumeRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    BeginRevert(r: BeginRevertRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    EndRevert(r: EndRevertRequest) => Scope::changes(r, &r.request_id, Object::Volume(&r.volume_id));
    CreateSnapshots(r: CreateSnapshotsRequest) => Scope::changes(r, &r.request_id, Object::NewSnapshots(&r.items));
    GetSnapshot(_r: GetSnapshotRequest) => Scope::READS;
    ListSnapshots(_r: ListSnapshotsRequest) => Scope::READS;
    ViewSnapshot(r: ViewSnapshotRequest) => Scope::READS
        .by(Actor::Reader { snapshot: &r.snapshot_id, ticket: !r.client_key.is_empty() });
    DeleteSnapshots(r: DeleteSnapshotsRequest) => Scope::changes(r, &r.request_id, Object::Snapshots(&r.snapshot_ids));
    CreateSchedule(r: CreateScheduleRequest) => Scope::changes(r, &r.request_id, Object::Named("schedule", &r.name));
    ListSchedules(_r: ListSchedulesRequest) => Scope::READS;
    UpdateSchedule(r: UpdateScheduleRequest) => Scope::changes(r, &r.request_id, Object::Named("schedule", &r.name));
    PollBackupRuns(_r: PollBackupRunsRequest) => Scope::READS;
    RequestBackup(r: RequestBackupRequest) => Scope::changes(r, &r.request_id, Object::Backup(r.request.as_ref()));
    EnableMirror(r: EnableMirrorRequest) => Scope::changes(r, &r.request_id, Object::Mirror(&r.name));
    DisableMirror(r: DisableMirrorRequest) => Scope::changes(r, &r.request_id, Object::Mirror(&r.name));
    PromoteMirror(r: PromoteMirrorRequest) => Scope::changes(r, &r.request_id, Object::Mirror(&r.name));
    DemoteMirror(r: DemoteMirrorRequest) => Scope::changes(r, &r.request_id, Object::Mirror(&r.name));
    ResyncMirror(r: ResyncMirrorRequest) => Scope::changes(r, &r.request_id, Object::Mirror(&r.name));
    AdoptMirror(r: AdoptMirrorRequest) => Scope::changes(r, &r.request_id, Object::Mirror(&r.name));
    ListMirrors(_r: ListMirrorsRequest) => Scope::READS;
    AdvanceMirror(_r: AdvanceMirrorRequest) => Scope::READS;
    ReportMirrors(_r: ReportMirrorsRequest) => Scope::READS;
    PauseSchedule(r: PauseScheduleRequest) => Scope::changes(r, &r.request_id, Object::Named("schedule", &r.name));
    DeleteSchedule(r: DeleteScheduleRequest) => Scope::changes(r, &r.request_id, Object::Named("schedule", &r.name));
    RenewTicket(r: RenewTicketRequest) => Scope::READS.by(Actor::Holder { volume: &r.volume_id, client: &r.client_id });
    GetTicketPolicy(_r: GetTicketPolicyRequest) => Scope::READS;
    SetTicketPolicy(r: SetTicketPolicyRequest) => Scope::changes(r, &r.request_id, Object::Named("policy", "tickets"));
    RotateTicketKey(r: RotateTicketKeyRequest) => Scope::changes(r, &r.request_id, Object::Named("key", "tickets"));
    RestoreState(r: RestoreStateRequest) => Scope::changes(r, &r.request_id, Object::Named("state", "of the whole cluster"));
    ReportHeld(r: ReportHeldRequest) => Scope::READS.by(Actor::Holder { volume: &r.volume_id, client: &r.client_id });
    RaiseFloor(r: RaiseFloorRequest) => Scope::READS.by(Actor::Holder { volume: &r.volume_id, client: &r.client_id });
    StartScrubs(r: StartScrubsRequest) => Scope::changes(r, &r.request_id, Object::Volumes(&r.volume_ids));
    SaveScrub(r: SaveScrubRequest) => Scope::READS.by(Actor::Holder { volume: &r.volume_id, client: &r.client_id });
    StopScrubs(r: StopScrubsRequest) => Scope::changes(r, &r.request_id, Object::Volumes(&r.volume_ids));
    ListScrubs(_r: ListScrubsRequest) => Scope::READS;
    ReportActivity(r: ReportActivityRequest) => Scope::READS.by(Actor::Holders { volumes: &r.volumes, client: &r.client_id });
    GetView(_r: GetViewRequest) => Scope::READS;
    ReportScrub(r: ReportScrubRequest) => Scope::READS.by(Actor::Holder { volume: &r.volume_id, client: &r.client_id });
}

#[cfg(test)]
mod tests {
    use ashlar_proto::access::{PROCEDURES, procedure};

    use super::*;
    use crate::model::{Command, Operation, RequestKey, apply};

    /// Answered by any member by itself; they change nothing.
    const NOT_ROUTED: [&str; 2] = [
        "ashlar.metadata.v1.Metadata/ReadState",
        "ashlar.metadata.v1.Metadata/WatchVolumes",
    ];

    #[test]
    fn every_procedure_is_here_under_its_own_name() {
        for method in METHODS {
            assert!(procedure(method).is_some(), "{method}");
        }
        let ours = PROCEDURES.iter().filter(|p| p.name.contains(".Metadata/"));
        for known in ours.filter(|p| !NOT_ROUTED.contains(&p.name)) {
            assert!(METHODS.contains(&known.name), "{}", known.name);
        }
    }

    #[test]
    fn of_a_name_that_nothing_can_have_only_the_beginning_is_told() {
        let name = "x".repeat(1 << 20);
        let volume = Object::Named("volume", &name).describe(&State::new());
        assert!(volume.starts_with("volume xx") && volume.len() < 200);
        let item = pb::CreateSnapshotItem {
            name,
            ..Default::default()
        };
        let snapshot = Object::NewSnapshots(&[item]).describe(&State::new());
        assert!(snapshot.len() < 300);
    }

    #[test]
    fn a_node_that_registers_as_it_is_known_changes_nothing() {
        let request = pb::RegisterNodeRequest {
            name: "worker".into(),
            ..Default::default()
        };
        let mut state = State::new();
        assert!(!Object::Registration(&request).is_known(&state));
        let command = Command {
            request: RequestKey::generate(),
            operation: Operation::RegisterAttacher(attacher(request.clone())),
        };
        apply(&mut state, &command).unwrap();
        assert!(Object::Registration(&request).is_known(&state));
        let daemon = pb::RegisterNodeRequest {
            node_id: vec![1; 16],
            ..request
        };
        assert!(!Object::Registration(&daemon).is_known(&state));
    }

    #[test]
    fn many_things_are_counted() {
        let ids = vec![vec![7; 16]; LISTED_MAX + 3];
        let text = Object::Volumes(&ids).describe(&State::new());
        assert!(text.ends_with(" and 3 more"), "{text}");
        let id = VolumeId([7; 16]);
        let wrong = Object::Volume(&[1]).describe(&State::new());
        assert_eq!(wrong, "volume ?");
        assert!(text.starts_with(&format!("volume {id}, ")), "{text}");
    }
}
