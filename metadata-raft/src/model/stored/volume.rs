//! Volumes, and the records beside them.

use std::collections::BTreeMap;

use ashlar_proto::ids::{
    ClientId, DiskId, Epoch, GroupIndex, Incarnation, NodeId, PoolId, ReplicaState, SnapshotId,
    SnapshotNumber, VolumeId,
};
use ashlar_proto::layers::LayerList;
use ashlar_proto::scrub::ScrubCounts;
use ashlar_proto::ticket::PublicKey;
use serde::{Deserialize, Serialize};

use super::cluster::Labels;

/// A replica group: chunk `c` belongs to group `c mod groups`.
pub type Group = Vec<Replica>;

/// One replica of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Replica {
    /// The disk that holds it.
    pub disk: DiskId,
    /// Its state.
    pub state: ReplicaState,
    /// The store's incarnation when the replica was last promoted; 0: new, or promoted by an operator and not opened since (L1).
    pub incarnation: Incarnation,
    /// Epoch e of R7 while `Rebuilding`, else 0.
    pub rebuild_epoch: Epoch,
    /// The disk whose replica takes this one's place once it is `InSync` (a move in progress).
    pub leaving_for: Option<DiskId>,
    /// It may be linked to the parent's replica on its disk: the store knows (C3).
    pub inherits: bool,
}

/// What a clone inherits from (docs/internals/snapshots.md, C1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Parent {
    /// The volume.
    pub volume: VolumeId,
    /// Of its snapshot; never 0.
    pub number: SnapshotNumber,
}

/// What a volume was asked to be a copy of; it may be gone since.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Source {
    /// A snapshot.
    Snapshot(SnapshotId),
    /// A volume as it was at that moment.
    Volume(VolumeId),
}

/// How a client holds a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AttachMode {
    /// The only client.
    Exclusive,
    /// Only reads, beside any number of others.
    ReadOnly,
    /// Held by a storage daemon so that replicas can be rebuilt while nobody writes to it; it goes when somebody may.
    Care,
    /// Reads and writes beside others that do the same (W1). Of publications only: an attachment says it by the list of sharers.
    Shared,
    /// The only client, and one that can come back: it may be set aside (R11). Of holders only.
    Lasting,
}

/// How far a node came with making a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FormatState {
    /// It began; until it is done the content is worth nothing.
    Formatting,
    /// It is done; final.
    Formatted,
}

/// The file system that a node made on a volume without data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Format {
    /// How far it came.
    pub state: FormatState,
    /// `ext4`, `xfs`.
    pub fs_type: String,
}

/// The client to which the volume's epoch was granted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attachment {
    /// The client process.
    pub client: ClientId,
    /// Its node; NIL where it is not on a registered node.
    pub node: NodeId,
    /// For people.
    pub client_name: String,
    /// How it holds the volume.
    pub mode: AttachMode,
    /// The epoch granted at open.
    pub epoch: Epoch,
}

/// A volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Volume {
    /// Identity.
    pub id: VolumeId,
    /// Unique name.
    pub name: String,
    /// A multiple of 4096.
    pub size_bytes: u64,
    /// The pool it was placed in.
    pub pool: PoolId,
    /// Replicas per group that it was created with.
    pub replicas: u8,
    /// Fewest in-sync replicas with which writes are acknowledged.
    pub min_replicas: u8,
    /// Replica groups, never empty.
    pub groups: Vec<Group>,
    /// Epoch of this configuration; 0 before the first open.
    pub epoch: Epoch,
    /// Who holds it.
    pub holder: Option<Attachment>,
    /// The last close was clean (R2); true before the first open, and false while it is held.
    pub clean: bool,
    /// A holder made the replicas and recorded their incarnations: data may exist.
    pub opened_once: bool,
    /// Number that new writes carry: the highest that was reserved.
    pub snapshot: SnapshotNumber,
    /// Grows with every change of the volume.
    pub revision: u64,
    /// When the leader planned it.
    pub created_unix_ms: u64,
    /// Labels given by the user.
    pub labels: Labels,
    /// Names of the nodes that may attach it; empty: nothing was said, any client may.
    pub publications: BTreeMap<String, AttachMode>,
    /// What a node formatted it with.
    pub format: Option<Format>,
    /// Clients that only read (R10), at the epoch that was current when they joined; none while somebody may write.
    pub readers: Vec<Attachment>,
    /// A reader was taken off the list and may answer reads for the rest of its lease: the next holder waits as
    /// after an unclean close.
    pub reader_revoked: bool,
    /// Which snapshots are live (S6).
    pub layers: LayerList,
    /// It was deleted and is kept for its snapshots or in the trash: its name is free, and nobody finds it.
    pub hidden: bool,
    /// Where blocks come from that it never wrote itself (C1).
    pub parent: Option<Parent>,
    /// An operator wants it to depend on its parent no more (C7).
    pub flatten: bool,
    /// The snapshot that it is being brought back to: until that is done its content is neither. `NIL`: a backup, from outside.
    pub reverting: Option<SnapshotId>,
    /// What it was created from.
    pub source: Option<Source>,
}

/// One replica that was promoted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Promotion {
    /// Its group.
    pub group: GroupIndex,
    /// Its disk.
    pub disk: DiskId,
    /// The volume's epoch from which on it was the truth.
    pub epoch: Epoch,
    /// The leader's clock.
    pub at_unix_ms: u64,
    /// Who asked for it, as that program says.
    pub by: String,
    /// What it was before.
    pub was: ReplicaState,
    /// It never had been a whole copy.
    pub never_complete: bool,
    /// Disks that had the good copies.
    pub lost: Vec<DiskId>,
}

/// A volume just before its first split.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FirstSplit {
    /// The highest reserved snapshot number.
    pub(in crate::model) snapshot: SnapshotNumber,
    /// The group count.
    pub(in crate::model) groups: u32,
}

/// A client that uses a volume together with others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Sharer {
    /// The client process.
    pub client: ClientId,
    /// Its node; NIL where it is not on a registered node.
    pub node: NodeId,
    /// For people.
    pub client_name: String,
    /// What it proves itself with to the holder.
    pub key: PublicKey,
    /// Where others reach it while it holds the volume.
    pub address: String,
    /// The volume's revision at which it was listed.
    pub since: u64,
}

/// The sharers of a volume; at least one.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Sharing {
    /// In the order in which they came.
    pub sharers: Vec<Sharer>,
    /// Who is to hold the volume next.
    pub next: Option<ClientId>,
}

/// Where a volume goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Migration {
    /// The pool.
    pub to: PoolId,
    /// The leader's clock when it was asked for.
    pub begun_unix_ms: u64,
}

/// The scrubs of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Scrub {
    /// Number of the newest one.
    pub number: u64,
    /// When that was begun, if it is under way.
    pub running: Option<u64>,
    /// When one was last given up on request; 0: never.
    pub stopped_unix_ms: u64,
    /// When the last complete one ended; 0: never.
    pub ended_unix_ms: u64,
    /// What that found.
    pub counts: ScrubCounts,
}

/// A volume's time in the trash, by the leader's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TrashEntry {
    /// When it was deleted.
    pub deleted_unix_ms: u64,
    /// When it is purged.
    pub expires_unix_ms: u64,
}
