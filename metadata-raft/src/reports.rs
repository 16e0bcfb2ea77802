//! The JSON of the views `v1/events`, `v1/member`, `v1/rebuilds` and `v1/space`
//! (docs/operations/dashboard.md).
//!
//! Invariant: a field is never renamed and keeps its meaning. New ones may be added.

use serde::{Deserialize, Serialize};

use crate::dashboard::view::{Overview, Rebuild};

/// `v1/events`: a part of the event log.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Events {
    /// The matching events that changed last, the newest first.
    pub events: Vec<Event>,
    /// The number of matching events, including those beyond the limit.
    pub total: u64,
    /// The `after` of a query for later changes.
    pub revision: u64,
}

/// A request, fault or action, with its repetitions.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Event {
    /// It stays the same when the event repeats or ends.
    pub id: u64,
    /// `request`, `client`, `fault` or `action`.
    pub kind: String,
    /// The RPC, condition or action.
    pub name: String,
    /// What happened, for people. Empty if an earlier release recorded it.
    #[serde(default)]
    pub sentence: String,
    /// What it happened to.
    pub object: String,
    /// A description, or the error of a request.
    pub detail: String,
    /// `ROLE/NAME` of a request's caller; `None` without TLS.
    pub caller: Option<String>,
    /// The person for whom that caller said it acts.
    pub user: Option<String>,
    /// The network address of that caller.
    pub address: Option<String>,
    /// The status code of a request, or `ongoing` or `ended` for a fault.
    pub outcome: Option<String>,
    /// How often it happened.
    pub count: u64,
    /// The first occurrence.
    pub first_unix_ms: u64,
    /// The last occurrence.
    pub last_unix_ms: u64,
    /// The end of a fault's last occurrence.
    pub ended_unix_ms: Option<u64>,
    /// The names of the volumes that it concerns.
    pub volumes: Vec<String>,
    /// The names of the nodes that it concerns.
    pub nodes: Vec<String>,
}

/// `v1/member`: what one member knows without a leader.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// Its member id.
    pub id: u64,
    /// The cluster's id.
    pub cluster_id: String,
    /// Its release.
    pub release: String,
    /// Its Raft term.
    pub term: u64,
    /// The index of the last log entry that it applied.
    pub last_applied: u64,
    /// Why it cannot serve requests; `None` if it can.
    pub problem: Option<String>,
    /// All members, including itself.
    pub members: Vec<Peer>,
    /// The last overview that it has from a leader with a quorum. A restart of all members loses it.
    pub last_known: Option<LastKnown>,
}

/// A member, as another sees it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Peer {
    /// Its member id.
    pub id: u64,
    /// Its gRPC address.
    pub address: String,
    /// Whether it votes.
    pub voter: bool,
    /// Whether it responded to the last probe.
    pub reached: bool,
}

/// An overview that may be out of date.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LastKnown {
    /// The time since the leader made it.
    pub age_seconds: u64,
    /// As in `v1/overview`.
    pub overview: Overview,
}

/// `v1/rebuilds`: the replicas that are out of sync or offline. It extends `view::Rebuilds`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Repairs {
    /// Replicas that are queued to leave a lost or draining disk.
    pub waiting: u32,
    /// Replicas that must leave, and that no disk can take.
    pub unplaced: u32,
    /// The reason for one of those.
    pub unplaced_reason: String,
    /// The number of replicas, including those that are not listed.
    pub total: u64,
    /// The running rebuilds come first.
    pub rebuilds: Vec<Repair>,
}

/// The replicas of one volume on one disk. Their state is `offline` if only the disk is at fault.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Repair {
    /// The volume's id.
    pub volume_id: String,
    /// Whether the volume is in the trash, or kept only for snapshots or clones.
    pub deleted: bool,
    /// The volume's name, and the replicas.
    #[serde(flatten)]
    pub rebuild: Rebuild,
}

/// `v1/space`: the used space of disks, over all replicas. The five parts sum to `used_bytes`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Space {
    /// The capacity of the disks.
    pub capacity_bytes: u64,
    /// What the disks use.
    pub used_bytes: u64,
    /// Volumes and their snapshots.
    pub volume_bytes: u64,
    /// The data of deleted volumes that snapshots or clones keep.
    pub deleted_bytes: u64,
    /// Volumes in the trash.
    pub trash_bytes: u64,
    /// Replicas that await their deletion, or that the metadata does not know.
    pub leftover_bytes: u64,
    /// Space that no replica has yet: mostly that reserved for writes in the WAL.
    pub overhead_bytes: u64,
    /// The free space of offline disks, which no write can use.
    #[serde(default)]
    pub offline_free_bytes: u64,
    /// The volumes that use most, the largest first.
    pub largest: Vec<SpaceUser>,
}

/// A volume's share of [`Space`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SpaceUser {
    /// The volume's id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// `NAMESPACE/NAME` of its claim.
    pub claim: Option<String>,
    /// `volume`, `trash` or `deleted`.
    pub kind: String,
    /// The number of its snapshots.
    pub snapshots: u64,
    /// The names of its first clones.
    #[serde(default)]
    pub clones: Vec<String>,
    /// What it uses, with its snapshots.
    pub used_bytes: u64,
}
