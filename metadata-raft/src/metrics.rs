//! Every metric of this crate. Meanings and units are in `docs/reference/metrics.md`, which a test compares with this.
//!
//! Invariant: what is kept is counted here ([`Proposal`], [`count_call`]); everything else is collected at
//! a scrape (`server::metrics`). What concerns the whole cluster is told by the leader only, so that a sum over
//! the members is right.

use std::time::Instant;

use ashlar_platform::observe::{Metric, Unit};
use tonic::{Code, Response, Status};

/// Leadership.
pub const IS_LEADER: Metric = Metric::gauge(
    "ashlar_metadata_is_leader",
    Unit::Count,
    &[],
    "1 on the leader, otherwise 0",
);
/// Readiness.
pub const KNOWS_LEADER: Metric = Metric::gauge(
    "ashlar_metadata_knows_leader",
    Unit::Count,
    &[],
    "1 if this member has recent contact with the leader, or leads with a quorum, otherwise 0",
);
/// Raft's term.
pub const TERM: Metric = Metric::gauge(
    "ashlar_metadata_term",
    Unit::Count,
    &[],
    "Current Raft term of this member",
);
/// Raft's progress.
pub const LAST_APPLIED: Metric = Metric::gauge(
    "ashlar_metadata_last_applied",
    Unit::Count,
    &[],
    "Index of the last log entry that this member has applied",
);
/// Membership.
pub const MEMBERS: Metric = Metric::gauge(
    "ashlar_metadata_members",
    Unit::Count,
    &["kind"],
    "Members known to this member, by kind: voter or learner",
);
/// Commands.
pub const PROPOSALS: Metric = Metric::counter(
    "ashlar_metadata_proposals_total",
    Unit::Count,
    &["outcome"],
    "Commands proposed as leader, by outcome: committed, refused, not_leader, no_majority or \
     failed",
);
/// Their time.
pub const PROPOSAL_SECONDS: Metric = Metric::seconds(
    "ashlar_metadata_proposal_seconds",
    &[],
    "Time from proposal to apply, for commands that a quorum committed",
);
/// Calls.
pub const RPCS: Metric = Metric::counter(
    "ashlar_metadata_rpcs_total",
    Unit::Count,
    &["method", "code"],
    "Metadata RPCs completed by this member; a forwarded RPC also counts on the leader",
);
/// Their time.
pub const RPC_SECONDS: Metric = Metric::seconds(
    "ashlar_metadata_rpc_seconds",
    &["method"],
    "RPC latency, including the wait for a leader",
);
/// The cluster's health.
pub const HEALTH: Metric = Metric::gauge(
    "ashlar_metadata_health",
    Unit::Count,
    &["health"],
    "1 for the current cluster health (ok, degraded or impaired), otherwise 0; all are 0 \
     while a new leader awaits the first heartbeats",
);
/// The conditions behind it.
pub const CONDITIONS: Metric = Metric::gauge(
    "ashlar_metadata_conditions",
    Unit::Count,
    &["condition"],
    "Objects in each health condition; the condition has the name of its alert",
);
/// Volumes.
pub const VOLUMES: Metric = Metric::gauge(
    "ashlar_metadata_volumes",
    Unit::Count,
    &["health"],
    "Volumes by health: ok, degraded (redundancy is missing), waiting (I/O waits) or unknown (a \
     new leader awaits the first heartbeats)",
);
/// Unfinished operations.
pub const WAITS: Metric = Metric::gauge(
    "ashlar_metadata_waits",
    Unit::Count,
    &["operation"],
    "Unfinished operations of volumes, as `ashlar volume explain` lists them",
);
/// The oldest of them.
pub const WAIT_AGE: Metric = Metric::gauge(
    "ashlar_metadata_longest_wait_seconds",
    Unit::Seconds,
    &["operation"],
    "Age of the oldest unfinished operation; a new leader may count from its election",
);
/// Attached volumes.
pub const VOLUMES_ATTACHED: Metric = Metric::gauge(
    "ashlar_metadata_volumes_attached",
    Unit::Count,
    &[],
    "Volumes attached to a client for writing",
);
/// The claims of volumes.
pub const VOLUME_CLAIM: Metric = Metric::gauge(
    "ashlar_metadata_volume_claim",
    Unit::Count,
    &["volume", "claim"],
    "1 for each volume that was provisioned for a claim, which is given as NAMESPACE/NAME",
);
/// Attachments in doubt.
pub const ATTACHMENTS_SILENT: Metric = Metric::gauge(
    "ashlar_metadata_attachments_silent",
    Unit::Count,
    &[],
    "Attached volumes whose primary has been unreachable for 150 s or was evicted, or whose \
     storage node sends no heartbeats",
);
/// Replicas.
pub const REPLICAS: Metric = Metric::gauge(
    "ashlar_metadata_replicas",
    Unit::Count,
    &["state"],
    "Replicas by state: in_sync, rebuilding or stale",
);
/// Snapshots.
pub const SNAPSHOTS: Metric = Metric::gauge(
    "ashlar_metadata_snapshots",
    Unit::Count,
    &["state"],
    "Snapshots by state: pending (being taken), ready, unavailable (no usable replica), deleting \
     (a disk has yet to free their space) or hidden (deleted, but referenced by clones)",
);
/// What disks have to drop.
pub const REPLICAS_TO_DROP: Metric = Metric::gauge(
    "ashlar_metadata_replicas_to_drop",
    Unit::Count,
    &[],
    "Deleted or moved replicas whose removal their disk has not yet confirmed",
);
/// Space that the trash holds.
pub const TRASH_BYTES: Metric = Metric::gauge(
    "ashlar_metadata_trash_bytes",
    Unit::Bytes,
    &[],
    "Space used by the volumes in the trash, with all their replicas and snapshots",
);
/// Schedules of which something was not done.
pub const SCHEDULE_FAILING: Metric = Metric::gauge(
    "ashlar_metadata_schedule_failing",
    Unit::Count,
    &["schedule"],
    "1 if the schedule's last run failed or was skipped, or it cannot be created, otherwise 0",
);
pub(crate) const BACKUP_VERIFICATION_AGE: Metric = Metric::gauge(
    "ashlar_metadata_backup_verification_age_seconds",
    Unit::Seconds,
    &["schedule"],
    "Time since the schedule last verified a share of its backups",
);
pub(crate) const BACKUP_CORRUPT: Metric = Metric::gauge(
    "ashlar_metadata_backup_corrupt",
    Unit::Count,
    &["schedule"],
    "1 if that verification found a backup that cannot be restored in full, otherwise 0",
);
/// The age of standbys.
pub const MIRROR_LAG: Metric = Metric::gauge(
    "ashlar_metadata_mirror_lag_seconds",
    Unit::Seconds,
    &["mirror"],
    "Age of the newest point that both clusters have; the mirror's age before the first transfer",
);
/// The intervals of mirrors.
pub const MIRROR_INTERVAL: Metric = Metric::gauge(
    "ashlar_metadata_mirror_interval_seconds",
    Unit::Seconds,
    &["mirror"],
    "Configured time between the mirror's points",
);
/// Split brains.
pub const MIRROR_SPLIT: Metric = Metric::gauge(
    "ashlar_metadata_mirror_split_brain",
    Unit::Count,
    &["mirror"],
    "1 if the clusters have diverged and no resync is running here, otherwise 0",
);
/// Nodes.
pub const NODES: Metric = Metric::gauge(
    "ashlar_metadata_nodes",
    Unit::Count,
    &["state"],
    "Registered nodes by state: alive, silent (has disks and missed heartbeats) or attach_only \
     (no storage daemon, so no heartbeats)",
);
/// Scrubs under way.
pub const SCRUBS_RUNNING: Metric = Metric::gauge(
    "ashlar_metadata_scrubs_running",
    Unit::Count,
    &[],
    "Running scrubs, as of the leader's last check",
);
/// Volumes that are due for a scrub.
pub const SCRUBS_OVERDUE: Metric = Metric::gauge(
    "ashlar_metadata_scrubs_overdue",
    Unit::Count,
    &[],
    "Volumes that are due for a scrub and are queued or waiting for an offline client",
);
/// Age of the oldest scrub.
pub const SCRUB_AGE: Metric = Metric::gauge(
    "ashlar_metadata_oldest_scrub_age_seconds",
    Unit::Seconds,
    &[],
    "Longest time since the last complete scrub (or the creation) of any volume that was ever \
     opened",
);
/// Blocks that scrubs could not mend.
pub const SCRUB_UNMENDED: Metric = Metric::gauge(
    "ashlar_metadata_scrub_unmended_blocks",
    Unit::Count,
    &[],
    "Unrecoverable blocks found by the latest scrub of each volume",
);
/// Replicas without a good place.
pub const REPLICAS_TO_MOVE: Metric = Metric::gauge(
    "ashlar_metadata_replicas_to_move",
    Unit::Count,
    &["state"],
    "Replicas that must move off their disks: waiting (queued) or unplaced (no eligible disk)",
);
/// Disks.
pub const DISKS: Metric = Metric::gauge(
    "ashlar_metadata_disks",
    Unit::Count,
    &["state"],
    "Registered disks by state: alive, failed or silent (the node is unreachable or does not \
     serve the disk)",
);
/// Capacity.
pub const POOL_CAPACITY: Metric = Metric::gauge(
    "ashlar_metadata_pool_capacity_bytes",
    Unit::Bytes,
    &["pool"],
    "Capacity of a pool's disks, excluding disks that are missing from their nodes",
);
/// Use.
pub const POOL_USED: Metric = Metric::gauge(
    "ashlar_metadata_pool_used_bytes",
    Unit::Bytes,
    &["pool"],
    "Used bytes on the disks that count toward a pool's capacity, from their latest heartbeats",
);
/// Promises.
pub const POOL_PROVISIONED: Metric = Metric::gauge(
    "ashlar_metadata_pool_provisioned_bytes",
    Unit::Bytes,
    &["pool"],
    "Sum of size times replica count over a pool's volumes",
);

/// All of them.
pub const ALL: &[Metric] = &[
    IS_LEADER,
    KNOWS_LEADER,
    TERM,
    LAST_APPLIED,
    MEMBERS,
    PROPOSALS,
    PROPOSAL_SECONDS,
    RPCS,
    RPC_SECONDS,
    HEALTH,
    CONDITIONS,
    VOLUMES,
    WAITS,
    WAIT_AGE,
    VOLUMES_ATTACHED,
    VOLUME_CLAIM,
    ATTACHMENTS_SILENT,
    REPLICAS,
    SNAPSHOTS,
    REPLICAS_TO_DROP,
    TRASH_BYTES,
    REPLICAS_TO_MOVE,
    SCRUBS_RUNNING,
    SCRUBS_OVERDUE,
    SCRUB_AGE,
    SCRUB_UNMENDED,
    SCHEDULE_FAILING,
    BACKUP_VERIFICATION_AGE,
    BACKUP_CORRUPT,
    MIRROR_LAG,
    MIRROR_INTERVAL,
    MIRROR_SPLIT,
    NODES,
    DISKS,
    POOL_CAPACITY,
    POOL_USED,
    POOL_PROVISIONED,
];

/// How a proposal ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Applied, with effect (or as a retry).
    Committed,
    /// Applied, and refused by the state machine.
    Refused,
    /// Another member leads.
    NotLeader,
    /// No majority answered in time; the outcome is unknown.
    NoMajority,
    /// Anything else.
    Failed,
}

/// A command on its way.
pub struct Proposal {
    began: Instant,
}

impl Proposal {
    /// It is proposed now.
    pub fn begin() -> Self {
        Self {
            began: Instant::now(),
        }
    }

    /// It ended.
    pub fn end(self, outcome: Outcome) {
        let name = match outcome {
            Outcome::Committed => "committed",
            Outcome::Refused => "refused",
            Outcome::NotLeader => "not_leader",
            Outcome::NoMajority => "no_majority",
            Outcome::Failed => "failed",
        };
        PROPOSALS.counter_of(&[name]).increment(1);
        if matches!(outcome, Outcome::Committed | Outcome::Refused) {
            PROPOSAL_SECONDS
                .histogram_of(&[])
                .record(self.began.elapsed());
        }
    }
}

/// Answers a call and counts it.
pub async fn count_call<T>(
    method: &'static str,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<Response<T>, Status> {
    let began = Instant::now();
    let answer = call.await;
    record_call(method, began, answer.as_ref().err());
    answer
}

/// Counts a completed call.
pub(crate) fn record_call(method: &'static str, began: Instant, error: Option<&Status>) {
    let code = error.map_or(Code::Ok, Status::code);
    RPCS.counter_of(&[method, code_name(code)]).increment(1);
    RPC_SECONDS.histogram_of(&[method]).record(began.elapsed());
}

/// The code as gRPC's documentation writes it.
pub(crate) fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_reference_is_complete() {
        let reference = include_str!("../../docs/reference/metrics.md");
        ashlar_platform::observe::check_reference(reference, "metadata-raft", super::ALL)
            .unwrap_or_else(|wrong| panic!("{wrong}"));
    }
}
