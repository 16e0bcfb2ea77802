//! Commands of the replicated log and their answers.
//!
//! Invariants:
//! - A command carries everything that its effect depends on (identities, times, placements): apply
//!   draws nothing itself.
//! - A change of meaning takes a new feature level.

mod attachments;
mod envelope;
mod replicas;
mod snapshots;
mod volume;

use std::collections::BTreeSet;
use std::sync::Arc;

use ashlar_proto::floor::Floor;
use ashlar_proto::ids::{
    ClientId, ClusterId, DiskId, Epoch, GroupIndex, MirrorId, NodeId, PointId, PoolId, SnapshotId,
    VolumeId,
};
use ashlar_proto::limits::Limits;
use ashlar_proto::placement::Placement;
use ashlar_proto::ticket::PublicKey;
use serde::{Deserialize, Serialize};

pub use self::attachments::{Attacher, LeaveSharing, OpenVolume, ShareVolume};
pub use self::replicas::{
    ChangeReplicas, EndScrub, MoveGroups, PromoteReplica, PromotedPart, ReplicaChange, SaveScrub,
};
pub use self::snapshots::{CommitSnapshot, NewSnapshot, ReserveSnapshots};
pub use self::volume::{CloneVolume, CreateVolume, LabelVolume, LimitsChange, ModifyVolume};
use super::cluster::{Disk, FlattenPolicy, Node, Part, Pool, PoolSpec, Service};
use super::mirror::MirrorChange;
use super::record::RestoreStep;
use super::schedule::{Outcome, Run, Schedule, ScheduleId, UpdateSchedule};
use super::tickets::{Seed, TicketPolicy};
use super::volume::{AttachMode, Format, Parent, Volume};
use crate::model::Feature;
use crate::model::refusal::Refusal;

/// Identifies a request: a retry with the same id gets the same answer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct RequestKey(pub [u8; 16]);

impl RequestKey {
    /// A fresh random key.
    pub fn generate() -> Self {
        Self(uuid::Uuid::new_v4().into_bytes())
    }
}

/// One mutation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Command {
    /// Names the request, for retries.
    pub request: RequestKey,
    /// What to do.
    pub operation: Operation,
}

/// What a command does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// Gives the cluster its identity, once.
    InitializeCluster(ClusterId),
    /// Adds a node or replaces what is known of it.
    RegisterNode(Node),
    /// Adds a disk or replaces what is known of it.
    RegisterDisk(Disk),
    /// Forgets a disk without replicas.
    RemoveDisk(DiskId),
    /// Creates a pool.
    CreatePool(Pool),
    /// Replaces a pool's specification.
    UpdatePool {
        /// The pool's name.
        name: String,
        /// The new specification.
        spec: PoolSpec,
    },
    /// Deletes a pool without volumes, by name.
    DeletePool(String),
    /// Creates a volume on disks that the leader has chosen.
    CreateVolume(CreateVolume),
    /// Grows a volume.
    ResizeVolume {
        /// The volume.
        volume: VolumeId,
        /// New size, a multiple of 4096.
        size_bytes: u64,
    },
    /// Deletes a detached volume.
    DeleteVolume(VolumeId),
    /// Grants a new epoch (R1).
    OpenVolume(OpenVolume),
    /// Ends an attachment.
    CloseVolume {
        /// The volume.
        volume: VolumeId,
        /// The holder.
        client: ClientId,
        /// The current epoch.
        epoch: Epoch,
        /// Drained and flushed on every in-sync replica.
        clean: bool,
    },
    /// The holder changes states of replicas (R0, R4, R7).
    ChangeReplicas(ChangeReplicas),
    /// The repair loop (or an operator) starts rebuilds (R7).
    BeginRebuild {
        /// The volume.
        volume: VolumeId,
        /// The epoch that the decision was made under; must be current.
        epoch: Epoch,
        /// Stale replicas that become `Rebuilding`.
        replicas: Vec<(GroupIndex, DiskId)>,
    },
    /// Moves every replica of a volume on one disk to another. The same again ends a move of which the former replica only stayed for clones.
    MoveReplica {
        /// The volume.
        volume: VolumeId,
        /// The disk to leave.
        from: DiskId,
        /// The disk to move to.
        to: DiskId,
    },
    /// Replicas whose data are gone from their former disks need no reminder any more.
    ForgetGarbage(Vec<(DiskId, VolumeId)>),
    /// A node that attaches volumes says that it is there; a storage daemon of its name keeps its identity.
    RegisterAttacher(Attacher),
    /// Gives a node the right to attach a volume.
    PublishVolume {
        /// The volume.
        volume: VolumeId,
        /// The node's name.
        node: String,
        /// What it may do.
        mode: AttachMode,
    },
    /// Takes the right back, with the epoch of a holder that had it.
    UnpublishVolume {
        /// The volume.
        volume: VolumeId,
        /// The node's name; empty: every node.
        node: String,
    },
    /// Records what a node formats a volume with.
    SetVolumeFormat {
        /// The volume.
        volume: VolumeId,
        /// What it is from now on.
        format: Format,
    },
    /// A client joins the readers (R10).
    JoinVolume(OpenVolume),
    /// Gives out a snapshot number for each of some volumes (S1).
    ReserveSnapshots(ReserveSnapshots),
    /// The leader that reserved them heard that all their writers hold (S3).
    CommitSnapshots(Vec<CommitSnapshot>),
    /// Gives pending ones up, with the others of their groups.
    CancelSnapshots(Vec<SnapshotId>),
    /// Takes ready ones off the live lists (S8).
    DeleteSnapshots(Vec<SnapshotId>),
    /// Nothing is left of deleting ones.
    ForgetSnapshots(Vec<SnapshotId>),
    /// Begins to bring a detached volume back to a snapshot of it.
    BeginRevert {
        /// The volume.
        volume: VolumeId,
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// Grants a new epoch of a volume that is being reverted.
    OpenToRevert(OpenVolume),
    /// The holder, or who closed it last, says that the volume is what the snapshot shows.
    EndRevert {
        /// The volume.
        volume: VolumeId,
        /// The snapshot.
        snapshot: SnapshotId,
        /// The holder.
        client: ClientId,
        /// The current epoch.
        epoch: Epoch,
    },
    /// Makes a volume of a snapshot (C1).
    CloneVolume(CloneVolume),
    /// Gives out a snapshot number for one clone.
    ReserveForClone(ReserveSnapshots),
    /// Wants a clone to depend on its parent no more.
    FlattenVolume(VolumeId),
    /// Every disk of a clone said that it depends on the parent no more (C7).
    CutParent {
        /// The clone.
        volume: VolumeId,
        /// The parent that it had then.
        parent: Parent,
    },
    /// Says which clones of a pool are made independent without being asked.
    SetFlattenPolicy {
        /// The pool's name.
        pool: String,
        /// From now on.
        policy: FlattenPolicy,
    },
    /// Adds a schedule.
    CreateSchedule(Schedule),
    /// Pauses or resumes one.
    PauseSchedule {
        /// Its name.
        name: String,
        /// From now on.
        paused: bool,
        /// The leader's clock.
        now_unix_ms: u64,
    },
    /// Forgets one, by name; what it made stays.
    DeleteSchedule(String),
    /// A run began, ended, or was skipped.
    RecordRun {
        /// The schedule.
        schedule: ScheduleId,
        /// The run.
        run: Run,
    },
    /// Grants a new epoch to a storage daemon that holds the volume so that it can be rebuilt ([`crate::model::State::needs_care`]).
    OpenToCare(OpenVolume),
    /// Takes a node or disk out of service, or back into it.
    SetService {
        /// Which.
        part: Part,
        /// What it is there for from now on.
        service: Service,
    },
    /// Makes a replica that is not in sync the truth: the last resort (docs/internals/recovery.md, L1).
    PromoteReplica(PromoteReplica),
    /// Wants scrubs of volumes that have none under way (R8).
    BeginScrubs {
        /// The volumes; those that do not exist are passed over.
        volumes: Vec<VolumeId>,
        /// Now.
        now_unix_ms: u64,
    },
    /// The holder carried a scrub through.
    EndScrub(EndScrub),
    /// Scrubs that are under way are wanted no more.
    StopScrubs {
        /// The volumes; those without one are passed over.
        volumes: Vec<VolumeId>,
        /// Now.
        now_unix_ms: u64,
    },
    /// Before a new cluster gets its identity: it requires tickets (T9).
    InitializeTickets {
        /// The first key.
        seed: Seed,
        /// Now.
        now_unix_ms: u64,
    },
    /// Makes another key known that is to sign tickets (T8).
    AddTicketKey {
        /// The key.
        seed: Seed,
        /// Now.
        now_unix_ms: u64,
    },
    /// It signs from now on.
    UseTicketKey {
        /// The key.
        key: PublicKey,
        /// Now.
        now_unix_ms: u64,
        /// When the last ticket of the key before has expired.
        accepted_until_unix_ms: u64,
    },
    /// Whether there are tickets, and whether they are required.
    SetTicketPolicy(TicketPolicy),
    /// Brings back a part of what metadata were (docs/internals/recovery.md, L2).
    /// With a `version` from 2^31, it is the envelope of a newer command instead.
    Restore(#[serde(with = "envelope")] RestoreStep),
    /// Every member, daemon and volume client speaks a level: what is new in it may be used from now on.
    RaiseLevel {
        /// The level.
        level: u32,
        /// The leader's release, for people.
        release: String,
    },
    /// Changes limits and numbers of replicas of a volume.
    ModifyVolume(ModifyVolume),
    /// [`Self::CreateVolume`] of one that has limits from the start.
    CreateLimited(CreateVolume, Limits),
    /// [`Self::CloneVolume`] of one that has limits from the start.
    CloneLimited(CloneVolume, Limits),
    /// Lets a volume go to another pool, replica by replica; to its own: back.
    MigrateVolume {
        /// The volume.
        volume: VolumeId,
        /// The pool.
        to: PoolId,
        /// The leader's clock.
        now_unix_ms: u64,
    },
    /// Every replica of a volume on its way to a pool has arrived there.
    EndMigration {
        /// The volume.
        volume: VolumeId,
        /// The pool.
        to: PoolId,
    },
    /// Nobody uses these volumes now.
    NoteIdle {
        /// The volumes; those that are used, or noted already, are passed over.
        volumes: Vec<VolumeId>,
        /// The leader's clock.
        now_unix_ms: u64,
    },
    /// A client uses a volume together with others (docs/internals/multi-attach.md, W1); it becomes the holder if nobody else is.
    ShareVolume(ShareVolume),
    /// A sharer leaves, or is put out (W8).
    LeaveSharing(LeaveSharing),
    /// Another sharer is to hold the volume (W7).
    HandOver {
        /// The volume.
        volume: VolumeId,
        /// Who.
        to: ClientId,
    },
    /// [`Self::ModifyVolume`] that also says where replicas are to be.
    ModifyPlaced(ModifyVolume, Placement),
    /// [`Self::CreateVolume`] of one that a backup is restored to: it is opened for that only ([`Self::OpenToRevert`]) until it ends.
    CreateToRestore(CreateVolume, Limits),
    /// Forgets a node without disks that no volume has to do with.
    RemoveNode(NodeId),
    /// [`Self::OpenVolume`] of a client that can come back (R11). The epoch is that of the grant by which it has the volume already; 0: it does not.
    OpenToLast(OpenVolume, Epoch),
    /// Nothing was heard for long of a holder that can come back: nobody has the volume until it does, or somebody takes it.
    SetAside {
        /// The volume.
        volume: VolumeId,
        /// The holder.
        client: ClientId,
        /// The current epoch.
        epoch: Epoch,
    },
    /// [`Self::CreateLimited`] under a name that no volume has.
    CreateNew(CreateVolume, Limits),
    /// [`Self::CloneLimited`] under a name that no volume has.
    CloneNew(CloneVolume, Limits),
    /// Takes a volume from a client that will not give it back, as it is gone.
    DetachClient {
        /// The volume.
        volume: VolumeId,
        /// Who holds, reads or shares it, or is absent from it.
        client: ClientId,
    },
    /// Changes when a schedule runs, of what, or how much it keeps.
    UpdateSchedule(UpdateSchedule),
    /// Changes labels of a volume.
    LabelVolume(LabelVolume),
    /// [`Self::RegisterDisk`] of one of which it is known how new its contents are, and where it was.
    AdmitDisk {
        /// The disk.
        disk: Disk,
        /// Of its superblock.
        generation: u64,
        /// Its node when the leader looked; `None`: it was not known.
        from: Option<NodeId>,
    },
    /// Records a watermark that replicas have stored durably (R12).
    RaiseFloor {
        /// The volume.
        volume: VolumeId,
        /// Its primary.
        client: ClientId,
        /// Must be the volume's current epoch.
        epoch: Epoch,
        /// The new floor.
        floor: Floor,
    },
    /// Records where the next primary resumes a scrub.
    SaveScrub(SaveScrub),
    /// Resizes a volume and splits its replica groups (docs/internals/groups.md, G1).
    SplitVolume {
        /// The volume.
        volume: VolumeId,
        /// Must be the volume's current revision.
        revision: u64,
        /// The new size.
        size_bytes: u64,
        /// The new group count: the current one times a power of two.
        groups: u32,
    },
    /// Moves some of the groups that a volume has on a disk (G3).
    MoveGroups(MoveGroups),
    /// Removes the successors on a disk that were never in sync (G3).
    CancelMove {
        /// The volume.
        volume: VolumeId,
        /// The target of the move.
        to: DiskId,
    },
    /// Sets how long a pool's deleted volumes stay in the trash.
    SetTrashRetention {
        /// The pool's name.
        pool: String,
        /// 0 turns the trash off.
        seconds: u64,
    },
    /// [`Self::DeleteVolume`] that uses the pool's trash (docs/internals/metadata.md, D1).
    TrashVolume {
        /// The volume.
        volume: VolumeId,
        /// The leader's clock.
        now_unix_ms: u64,
    },
    /// Takes a volume out of the trash (D2).
    RestoreVolume {
        /// The volume.
        volume: VolumeId,
        /// Its new name; empty keeps the former one.
        name: String,
    },
    /// Deletes a volume from the trash (D3).
    PurgeVolume(VolumeId),
    /// Deletes volumes from the trash if they have expired (D3).
    ExpireTrash {
        /// The candidates.
        volumes: Vec<VolumeId>,
        /// The leader's clock.
        now_unix_ms: u64,
    },
    /// Changes a mirror (docs/internals/mirroring.md).
    ChangeMirror(MirrorId, MirrorChange),
    /// Reserves the snapshots of a mirror's next point, with an id for it if it is new (M2, M5).
    ReservePoint(MirrorId, PointId, ReserveSnapshots),
    /// [`Self::RegisterNode`] of a reinstalled machine, which takes the name and the disk records
    /// of its predecessor.
    ReplaceNode {
        /// The node that has the name.
        old: NodeId,
        /// The new node.
        node: Node,
    },
    /// [`Self::CloseVolume`] by a client whose next process reopens the volume.
    CloseToReturn {
        /// The volume.
        volume: VolumeId,
        /// Its primary.
        client: ClientId,
        /// The current epoch.
        epoch: Epoch,
        /// Drained and flushed on every in-sync replica.
        clean: bool,
    },
    /// Records how far the removal of a node has come (docs/internals/operator.md).
    SetDeparture {
        /// The node's name.
        node: String,
        /// `None`: it stays.
        departure: Option<crate::model::Departure>,
        /// For an approval: the nodes that were approved when the leader checked.
        approved: BTreeSet<String>,
    },
    /// Reserves snapshots to replace those of a mirror's newest point, after this client's
    /// rollback (M8).
    RetakePoint(MirrorId, ClientId, ReserveSnapshots),
    /// Records a scheduled run's check of its backups (J11).
    RecordVerification(ScheduleId, crate::model::Verification),
    /// [`Self::ModifyVolume`] that also sets the weight, and optionally the placement.
    ModifyWeighted(ModifyVolume, Option<Placement>, u32),
}

impl Operation {
    /// The snapshots that the command reserves, if any.
    pub fn reservation(&self) -> Option<&ReserveSnapshots> {
        match self {
            Self::ReserveSnapshots(reserve)
            | Self::ReserveForClone(reserve)
            | Self::RetakePoint(_, _, reserve)
            | Self::ReservePoint(_, _, reserve) => Some(reserve),
            _ => None,
        }
    }

    /// The feature level from which on the command may be in the log (`ashlar_platform::level`). Each command is named, and no other arm takes a new one: at
    /// a level that is too low, members of the release before stop at it while the cluster is upgraded.
    pub fn level(&self) -> u32 {
        match self {
            Self::BeginRevert { snapshot, .. } if snapshot.is_nil() => {
                Feature::RestoreInPlace.level()
            }
            Self::InitializeCluster(_)
            | Self::RegisterNode(_)
            | Self::RegisterDisk(_)
            | Self::RemoveDisk(_)
            | Self::CreatePool(_)
            | Self::UpdatePool { .. }
            | Self::DeletePool(_)
            | Self::CreateVolume(_)
            | Self::ResizeVolume { .. }
            | Self::DeleteVolume(_)
            | Self::OpenVolume(_)
            | Self::CloseVolume { .. }
            | Self::ChangeReplicas(_)
            | Self::BeginRebuild { .. }
            | Self::MoveReplica { .. }
            | Self::ForgetGarbage(_)
            | Self::RegisterAttacher(_)
            | Self::UnpublishVolume { .. }
            | Self::SetVolumeFormat { .. }
            | Self::JoinVolume(_)
            | Self::ReserveSnapshots(_)
            | Self::CommitSnapshots(_)
            | Self::CancelSnapshots(_)
            | Self::DeleteSnapshots(_)
            | Self::ForgetSnapshots(_)
            | Self::BeginRevert { .. }
            | Self::OpenToRevert(_)
            | Self::EndRevert { .. }
            | Self::CloneVolume(_)
            | Self::ReserveForClone(_)
            | Self::FlattenVolume(_)
            | Self::CutParent { .. }
            | Self::SetFlattenPolicy { .. }
            | Self::CreateSchedule(_)
            | Self::PauseSchedule { .. }
            | Self::DeleteSchedule(_)
            | Self::OpenToCare(_)
            | Self::SetService { .. }
            | Self::PromoteReplica(_)
            | Self::BeginScrubs { .. }
            | Self::EndScrub(_)
            | Self::StopScrubs { .. }
            | Self::InitializeTickets { .. }
            | Self::AddTicketKey { .. }
            | Self::UseTicketKey { .. }
            | Self::SetTicketPolicy(_) => 1,
            Self::PublishVolume { mode, .. } => match mode {
                AttachMode::Exclusive | AttachMode::ReadOnly | AttachMode::Care => 1,
                AttachMode::Shared | AttachMode::Lasting => 2,
            },
            Self::RecordRun { run, .. } => match run.outcome {
                Outcome::Running | Outcome::Done | Outcome::Failed(_) | Outcome::Skipped(_) => 1,
                Outcome::Waiting => 2,
            },
            Self::Restore(step) => step.envelope_level().unwrap_or_else(|| step.level()),
            Self::RaiseLevel { .. }
            | Self::ModifyVolume(_)
            | Self::ModifyPlaced(..)
            | Self::LabelVolume(_)
            | Self::AdmitDisk { .. }
            | Self::CreateLimited(..)
            | Self::CloneLimited(..)
            | Self::MigrateVolume { .. }
            | Self::EndMigration { .. }
            | Self::NoteIdle { .. }
            | Self::ShareVolume(_)
            | Self::LeaveSharing(_)
            | Self::HandOver { .. }
            | Self::CreateToRestore(..)
            | Self::RemoveNode(_)
            | Self::OpenToLast(..)
            | Self::SetAside { .. }
            | Self::CreateNew(..)
            | Self::CloneNew(..)
            | Self::DetachClient { .. }
            | Self::UpdateSchedule(_) => 2,
            Self::RaiseFloor { .. } => Feature::Floors.level(),
            Self::SaveScrub(_) => Feature::ScrubCheckpoints.level(),
            Self::SplitVolume { .. } | Self::MoveGroups(_) | Self::CancelMove { .. } => {
                Feature::Splits.level()
            }
            Self::SetTrashRetention { .. }
            | Self::TrashVolume { .. }
            | Self::RestoreVolume { .. }
            | Self::PurgeVolume(_)
            | Self::ExpireTrash { .. } => Feature::Trash.level(),
            Self::ChangeMirror(
                _,
                MirrorChange::Succeed(_) | MirrorChange::Follow(..) | MirrorChange::Rewind { .. },
            )
            | Self::RetakePoint(..) => Feature::MirrorSuccession.level(),
            Self::RecordVerification(..) => Feature::BackupVerification.level(),
            Self::ChangeMirror(..) | Self::ReservePoint(..) => Feature::Mirrors.level(),
            Self::ReplaceNode { .. } => Feature::NodeReplacement.level(),
            Self::CloseToReturn { .. } => Feature::Handover.level(),
            Self::SetDeparture { .. } => Feature::Departures.level(),
            Self::ModifyWeighted(..) => Feature::Weights.level(),
        }
    }
}

/// Result of a command that was understood.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// Nothing to report.
    Done,
    /// The node as registered.
    Node(Node),
    /// The disk as registered.
    Disk(Disk),
    /// The pool.
    Pool(Pool),
    /// The volume after the command.
    Volume(Arc<Volume>),
    /// The volume was granted to the client.
    Opened {
        /// With the new epoch.
        volume: Arc<Volume>,
        /// No reconcile and no lease wait are needed.
        previous_clean: bool,
    },
    /// Answer to [`Operation::ChangeReplicas`] and [`Operation::BeginRebuild`].
    Changed {
        /// False: refused, nothing changed.
        applied: bool,
        /// The current state.
        volume: Arc<Volume>,
        /// Why it was refused.
        reason: String,
    },
    /// Snapshots, in the order of the command. Identities only: what they are changes.
    Snapshots(Vec<SnapshotId>),
}

/// What apply answers.
pub type Response = Result<Answer, Refusal>;
