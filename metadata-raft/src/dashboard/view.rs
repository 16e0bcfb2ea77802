//! What the dashboard and `ashlar top` are told, as JSON: version 1 (docs/operations/dashboard.md).
//!
//! Invariants:
//! - Units stand last in a name. What is not known is absent, or null.
//! - A field is never renamed and never gets another meaning; new ones may come. Otherwise it is version 2.

use std::collections::BTreeMap;

use ashlar_proto::rpc::metadata::{self as pb, ScheduleOutcome};
use serde::{Deserialize, Serialize};

/// How busy something is, over the last seconds.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Rates {
    /// Reads per second.
    pub read_iops: f64,
    /// Writes per second.
    pub write_iops: f64,
    /// Bytes read per second.
    pub read_bytes_per_second: f64,
    /// Bytes written per second.
    pub write_bytes_per_second: f64,
    /// Mean time of a read.
    pub read_ms: f64,
    /// Mean time of a write.
    pub write_ms: f64,
    /// 99 of 100 reads took at most that; of several volumes the highest.
    pub read_p99_ms: f64,
    /// The same of writes.
    pub write_p99_ms: f64,
    /// Requests under way.
    pub in_flight: u64,
    /// Time since anything was answered while requests are under way; of several volumes the longest.
    pub stall_seconds: f64,
    /// Requests answered with an error, per second.
    pub errors_per_second: f64,
}

impl Rates {
    /// Reads and writes.
    pub fn iops(&self) -> f64 {
        self.read_iops + self.write_iops
    }

    /// Bytes of both.
    pub fn bytes_per_second(&self) -> f64 {
        self.read_bytes_per_second + self.write_bytes_per_second
    }

    /// Both together.
    pub fn and(self, other: Self) -> Self {
        Self {
            read_iops: self.read_iops + other.read_iops,
            write_iops: self.write_iops + other.write_iops,
            read_bytes_per_second: self.read_bytes_per_second + other.read_bytes_per_second,
            write_bytes_per_second: self.write_bytes_per_second + other.write_bytes_per_second,
            read_ms: mean([
                (self.read_iops, self.read_ms),
                (other.read_iops, other.read_ms),
            ]),
            write_ms: mean([
                (self.write_iops, self.write_ms),
                (other.write_iops, other.write_ms),
            ]),
            read_p99_ms: self.read_p99_ms.max(other.read_p99_ms),
            write_p99_ms: self.write_p99_ms.max(other.write_p99_ms),
            in_flight: self.in_flight + other.in_flight,
            stall_seconds: self.stall_seconds.max(other.stall_seconds),
            errors_per_second: self.errors_per_second + other.errors_per_second,
        }
    }
}

/// Of values with weights.
fn mean(parts: [(f64, f64); 2]) -> f64 {
    let weight: f64 = parts.iter().map(|(w, _)| w).sum();
    match weight > 0.0 {
        true => parts.iter().map(|(w, v)| w * v).sum::<f64>() / weight,
        false => 0.0,
    }
}

/// Whether the replicas of a volume suffice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// All are in sync, on disks that are online and reachable.
    #[default]
    Ok,
    /// Some are not; enough are to write.
    Degraded,
    /// Too few are, or its client is stalled: I/O waits.
    Waiting,
}

/// The health of the whole cluster (docs/operations/monitoring.md).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterHealth {
    /// Nothing is wrong, apart from advisories.
    #[default]
    Ok,
    /// Volumes work, but redundancy, capacity or a component is missing.
    Degraded,
    /// A volume cannot serve I/O, or the metadata cluster has no quorum.
    Impaired,
}

impl ClusterHealth {
    /// All values, the best first.
    pub const ALL: [Self; 3] = [Self::Ok, Self::Degraded, Self::Impaired];

    /// The name in JSON, metrics and text.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Degraded => "degraded",
            Self::Impaired => "impaired",
        }
    }
}

/// `v1/health`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct HealthReport {
    /// The worst impact among `alerts`.
    pub health: ClusterHealth,
    /// The conditions that hold, the most urgent first.
    pub alerts: Vec<Alert>,
}

/// `v1/overview`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Overview {
    /// When this was so.
    pub unix_ms: u64,
    /// Identity of the cluster.
    pub cluster_id: String,
    /// Release of the leader.
    pub release: String,
    /// Member that answered: the leader.
    pub leader_id: u64,
    /// For how long it has led; what it has in memory is not older.
    pub leading_seconds: u64,
    /// Whether a majority of the members answers the leader; if not, the rest may be old.
    pub in_touch: bool,
    /// Members.
    pub members: Vec<Member>,
    /// Volumes by health, and those in use.
    pub volumes: VolumeCounts,
    /// Replicas by state: `in_sync`, `rebuilding`, `stale`.
    pub replicas: BTreeMap<String, u64>,
    /// Nodes by state: `alive`, `silent`, `attach_only`.
    pub nodes: BTreeMap<String, u64>,
    /// Disks by state: `alive`, `silent`, `failed`.
    pub disks: BTreeMap<String, u64>,
    /// Of all disks.
    pub capacity_bytes: u64,
    /// In use on them.
    pub used_bytes: u64,
    /// Pools.
    pub pools: Vec<Pool>,
    /// Of all volumes.
    pub activity: Rates,
    /// The worst impact among `alerts`. An older leader does not send it.
    #[serde(default)]
    pub health: ClusterHealth,
    /// What somebody should look at, worst first.
    pub alerts: Vec<Alert>,
}

/// A metadata member.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    /// Its number.
    pub id: u64,
    /// `HOST:PORT`.
    pub address: String,
    /// Whether it counts in decisions.
    pub voter: bool,
    /// Since it answered the leader; `None`: never, or it is the leader.
    pub silent_seconds: Option<f64>,
}

/// Volumes by health.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeCounts {
    /// See [`Health`].
    pub ok: u64,
    /// See [`Health`].
    pub degraded: u64,
    /// See [`Health`].
    pub waiting: u64,
    /// Held by somebody.
    pub attached: u64,
}

/// A pool.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Pool {
    /// Its name.
    pub name: String,
    /// Disks that it selects.
    pub disks: u32,
    /// Volumes in it.
    pub volumes: u32,
    /// Of its disks.
    pub capacity_bytes: u64,
    /// In use on them, also by other pools that select them.
    pub used_bytes: u64,
    /// Sizes of its volumes, times their replicas.
    pub provisioned_bytes: u64,
}

/// A condition of charts/ashlar/rules.yaml that the leader sees.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Alert {
    /// As there; docs/runbooks has a page of this name.
    pub name: String,
    /// `critical` or `warning`.
    pub severity: String,
    /// It has lasted long enough to be told; before that it may pass by itself.
    pub firing: bool,
    /// So long.
    pub seconds: u64,
    /// What is wrong.
    pub summary: String,
    /// With what, some of them.
    pub subjects: Vec<String>,
    /// How many there are.
    pub count: u64,
    /// The health of a cluster with this condition, whether it fires or not.
    #[serde(default)]
    pub impact: ClusterHealth,
    /// The operator's next step.
    #[serde(default)]
    pub action: String,
}

/// `v1/history`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// Time between two samples.
    pub interval_seconds: u64,
    /// Oldest first.
    pub samples: Vec<Sample>,
}

/// All volumes together at one time.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Sample {
    /// When.
    pub unix_ms: u64,
    /// In use on all disks.
    pub used_bytes: u64,
    /// How busy.
    #[serde(flatten)]
    pub rates: Rates,
}

/// `v1/nodes`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Nodes {
    /// By name.
    pub nodes: Vec<Node>,
}

/// A node.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Node {
    /// Identity.
    pub id: String,
    /// Host name.
    pub name: String,
    /// Failure domain; empty: none is named.
    pub zone: String,
    /// `alive`, `silent` or `attach_only`.
    pub state: String,
    /// Since its last heartbeat, unless it sends none.
    pub silent_seconds: Option<f64>,
    /// `in_use`, `cordoned` or `draining`.
    pub service: String,
    /// Of its storage daemon; empty: not heard.
    pub release: String,
    /// By path.
    pub disks: Vec<Disk>,
}

/// A disk.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Disk {
    /// Identity.
    pub id: String,
    /// As the node knows it.
    pub path: String,
    /// `alive`, `silent` or `failed`.
    pub state: String,
    /// As of a node.
    pub service: String,
    /// For data.
    pub capacity_bytes: u64,
    /// In use.
    pub used_bytes: u64,
    /// Replicas on it.
    pub replicas: u32,
    /// What was asked of it, without times: replicas, rebuilds and scrubs together.
    pub activity: Rates,
    /// Bad blocks found since it was opened.
    pub bad_blocks_found: u64,
    /// Media and the like.
    pub labels: BTreeMap<String, String>,
}

/// `v1/volumes`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Volumes {
    /// That fit the question.
    pub total: u64,
    /// From 1.
    pub page: u64,
    /// Volumes of a page.
    pub page_size: u64,
    /// Those of the page.
    pub volumes: Vec<Volume>,
}

/// A volume.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Volume {
    /// Identity.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its pool.
    pub pool: String,
    /// As its users see it.
    pub size_bytes: u64,
    /// Of all replicas, as their disks report.
    pub used_bytes: u64,
    /// Whether its replicas suffice.
    pub health: Health,
    /// Who holds or reads it: nodes, or clients elsewhere.
    pub attached_to: Vec<String>,
    /// Given by users.
    pub labels: BTreeMap<String, String>,
    /// When it was made.
    pub created_unix_ms: u64,
    /// How busy.
    pub activity: Rates,
    /// By disk.
    pub replicas: Vec<Replica>,
}

/// What a disk has of a volume.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Replica {
    /// The disk.
    pub disk_id: String,
    /// Its node.
    pub node: String,
    /// Its path there.
    pub path: String,
    /// The worst state of the volume's groups on it: `in_sync`, `rebuilding` or `stale`.
    pub state: String,
    /// Groups of the volume on it.
    pub groups: u32,
    /// As the disk reports.
    pub used_bytes: u64,
    /// Of a rebuild that runs.
    pub rebuild: Option<Progress>,
}

/// How far a rebuild is.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    /// Compared so far.
    pub percent: f64,
    /// For so long.
    pub running_seconds: f64,
    /// At the pace so far; `None` before there is one.
    pub left_seconds: Option<f64>,
}

/// `v1/rebuilds`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Rebuilds {
    /// Replicas that wait for their turn to leave a lost or draining disk.
    pub waiting: u32,
    /// Replicas that have to leave, and for which there is no disk.
    pub unplaced: u32,
    /// Why, of one of them.
    pub unplaced_reason: String,
    /// Replicas that are not in sync, also those that are not listed.
    pub total: u64,
    /// Running ones first.
    pub rebuilds: Vec<Rebuild>,
}

/// A replica that is not in sync.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Rebuild {
    /// Of this volume.
    pub volume: String,
    /// Where and how far.
    #[serde(flatten)]
    pub replica: Replica,
}

/// `v1/audit`: what was changed, or tried, newest first, as far as the leader remembers.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Audit {
    /// See [`Entry`].
    pub entries: Vec<Entry>,
}

/// A call, as in the audit log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Entry {
    /// When it ended.
    pub unix_ms: u64,
    /// Of who asked; empty: not known.
    pub role: String,
    /// Likewise.
    pub name: String,
    /// Likewise.
    pub address: String,
    /// What was asked for.
    pub method: String,
    /// Of what.
    pub object: String,
    /// gRPC's code.
    pub outcome: String,
    /// Of a refusal.
    pub why: String,
}

/// `v1/usage`: what volumes cost, by a label.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// The label; empty: only by pool.
    pub by: String,
    /// By value and pool.
    pub rows: Vec<UsageRow>,
}

/// The volumes of a pool that have one value of a label.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UsageRow {
    /// Of the label; empty: they do not have it.
    pub value: String,
    /// Their pool.
    pub pool: String,
    /// How many.
    pub volumes: u64,
    /// Their sizes.
    pub size_bytes: u64,
    /// The same, times their replicas.
    pub provisioned_bytes: u64,
    /// Of all replicas, as their disks report.
    pub used_bytes: u64,
}

/// `v1/snapshots`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Snapshots {
    /// The number of matching snapshots.
    pub total: u64,
    /// The newest of them, newest first.
    pub snapshots: Vec<Snapshot>,
}

/// A snapshot.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The name of its volume.
    pub volume: String,
    /// The size of the volume at that time.
    pub size_bytes: u64,
    /// When it was taken.
    pub created_unix_ms: u64,
    /// `pending`, `ready`, `unavailable` (no usable replica) or `deleting`.
    pub state: String,
    /// The name of its snapshot group.
    pub group: Option<String>,
}

/// `v1/mirrors`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Mirrors {
    /// By name.
    pub mirrors: Vec<Mirror>,
}

/// This cluster's side of a mirror. `ashlar mirror status` prints the same.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Mirror {
    /// Its name.
    pub name: String,
    /// The names of its volumes.
    pub volumes: Vec<String>,
    /// `primary`, `demoting`, `standby` or `promoting`.
    pub role: String,
    /// The peer's role, as last heard.
    pub peer_role: Option<String>,
    /// `initial-sync`, `mirroring`, `handing-over`, `handed-over`, `split-brain` or `resyncing`.
    pub state: String,
    /// Time between points.
    pub interval_seconds: u64,
    /// The limit on the link.
    pub bytes_per_second: Option<u64>,
    /// The age of the newest point that both clusters have.
    pub lag_ms: u64,
    /// When that point was taken.
    pub synced_unix_ms: Option<u64>,
    /// When this cluster's newest point was taken. A standby is promoted to it.
    pub recovery_point_unix_ms: Option<u64>,
    /// Received so far by an unfinished transfer.
    pub transfer_bytes: Option<u64>,
    /// Sent over the link by the last complete transfer.
    pub last_transfer_bytes: Option<u64>,
    /// Its duration.
    pub last_transfer_ms: Option<u64>,
    /// Why it makes no progress.
    pub problem: Option<String>,
}

impl From<&pb::Mirror> for Mirror {
    fn from(mirror: &pb::Mirror) -> Self {
        let settings = mirror.settings.unwrap_or_default();
        let volumes = mirror.volumes.iter().map(|v| v.name.clone());
        Self {
            name: mirror.name.clone(),
            volumes: volumes.filter(|name| !name.is_empty()).collect(),
            role: mirror.role().name().to_owned(),
            peer_role: mirror.peer.as_ref().map(|p| p.role().name().to_owned()),
            state: mirror.state().name().to_owned(),
            interval_seconds: settings.interval_seconds,
            bytes_per_second: Some(settings.bytes_per_second).filter(|rate| *rate > 0),
            lag_ms: mirror.lag_ms,
            synced_unix_ms: Some(mirror.synced_unix_ms).filter(|ms| *ms > 0),
            recovery_point_unix_ms: mirror.points.last().map(|p| p.created_unix_ms),
            transfer_bytes: mirror.transfer.as_ref().map(|t| t.bytes),
            last_transfer_bytes: mirror.last_transfer.map(|t| t.bytes),
            last_transfer_ms: mirror.last_transfer.map(|t| t.duration_ms),
            problem: Some(mirror.problem.clone()).filter(|text| !text.is_empty()),
        }
    }
}

/// `v1/backups`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Backups {
    /// The newest in the default repository; null until a worker has listed it.
    pub backups: Option<Vec<Backup>>,
    /// Why it could not be listed.
    pub problem: Option<String>,
}

/// A backup.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Backup {
    /// Its id.
    pub id: String,
    /// The volume's name at the time.
    pub volume: String,
    /// `NAMESPACE/NAME`.
    pub claim: Option<String>,
    /// The volume's size.
    pub size_bytes: u64,
    /// When its snapshot was taken.
    pub snapshot_unix_ms: u64,
    /// The schedule that made it, or `VolumeSnapshot`.
    pub schedule: Option<String>,
}

/// `v1/schedules`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Schedules {
    /// Sorted by name.
    pub schedules: Vec<Schedule>,
}

/// A schedule of snapshots or backups.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Schedule {
    /// Its name.
    pub name: String,
    /// Its cron expression.
    pub cron: String,
    /// The selected volume; null if it was deleted, or if labels select the volumes.
    pub volume: Option<String>,
    /// The labels that select the volumes.
    pub labels: BTreeMap<String, String>,
    /// Snapshots or backups to keep per volume.
    pub keep: u32,
    /// The repository; null for a schedule of snapshots.
    pub backup_to: Option<String>,
    /// Whether it is paused.
    pub paused: bool,
    /// The next due time.
    pub next_unix_ms: Option<u64>,
    /// The last successful run.
    pub succeeded_unix_ms: Option<u64>,
    /// The last run.
    pub last: Option<Run>,
}

/// A run of a schedule.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Run {
    /// When it was due.
    pub due_unix_ms: u64,
    /// `running`, `done`, `failed` or `skipped`.
    pub outcome: String,
    /// Why it failed, was skipped or waits.
    pub message: String,
}

/// The name of a run's outcome, here and in the CLI's output.
pub fn outcome_name(outcome: ScheduleOutcome) -> &'static str {
    match outcome {
        ScheduleOutcome::Running | ScheduleOutcome::Unspecified => "running",
        ScheduleOutcome::Done => "done",
        ScheduleOutcome::Failed => "failed",
        ScheduleOutcome::Skipped => "skipped",
    }
}
