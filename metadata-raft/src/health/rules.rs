//! Health rules: the conditions that the leader detects, and what each means for the cluster.
//!
//! Invariant: each rule is an alert of charts/ashlar/rules.yaml with the same name, severity and
//! waiting time. A test compares them.

use std::time::Duration;

use super::{certificates, members};
use crate::dashboard::view::ClusterHealth::{self, Degraded, Impaired, Ok};

/// A kind of condition.
#[derive(PartialEq, Eq, Debug)]
pub struct Rule {
    /// The name of its alert and of its runbook.
    pub name: &'static str,
    pub severity: &'static str,
    /// How long the condition must last before its alert fires. Its impact counts at once.
    pub wait: Duration,
    /// The health of a cluster with this condition. `Ok` makes the rule an advisory.
    pub impact: ClusterHealth,
    pub summary: &'static str,
    /// The sentence of an event. `{}` stands for its object.
    pub event: &'static str,
    /// The operator's next step.
    pub action: &'static str,
}

pub const NO_QUORUM: Rule = Rule {
    name: "AshlarNoMetadataLeader",
    severity: "critical",
    wait: Duration::from_secs(60),
    impact: Impaired,
    summary: "The metadata leader has lost its quorum",
    event: "the metadata cluster has no leader with a quorum",
    action: "Start the missing metadata members, or restore the network between them.",
};

pub const UNAVAILABLE: Rule = Rule {
    name: "AshlarVolumeUnavailable",
    severity: "critical",
    wait: Duration::from_secs(60),
    impact: Impaired,
    summary: "Volumes have no in-sync replica on a live disk",
    event: "volume {} has no in-sync replica on a live disk",
    action: "Bring back a disk or node that `ashlar volume explain VOLUME` names.",
};

pub const ROLLED_BACK: Rule = Rule {
    name: "AshlarReplicaRolledBack",
    severity: "critical",
    wait: Duration::from_secs(60),
    impact: Degraded,
    summary: "Replicas are corrupt or were rolled back, and are not read",
    event: "a replica of {} is corrupt or was rolled back",
    action: "Wait for the rebuild. If no other replica is left, see `ashlar replica promote`.",
};

pub const WAITS: Rule = Rule {
    name: "AshlarVolumeWaits",
    severity: "critical",
    wait: Duration::from_secs(60),
    impact: Impaired,
    summary: "Volumes have too few replicas in sync: their writes wait",
    event: "writes to {} wait for in-sync replicas",
    action: "Bring back the disks that `ashlar volume explain VOLUME` names.",
};

pub const STALLED: Rule = Rule {
    name: "AshlarVolumeStalled",
    severity: "critical",
    wait: Duration::from_secs(30),
    impact: Impaired,
    summary: "Volumes complete no requests, or do not finish opening",
    event: "volume {} completes no requests, or does not finish opening",
    action: "Check `ashlar volume explain VOLUME` and the log of the volume's nbd-client.",
};

pub const NO_SLOTS: Rule = Rule {
    name: "AshlarVolumeNoReplicaSlots",
    severity: "critical",
    wait: Duration::from_secs(60),
    impact: Impaired,
    summary: "Volumes cannot be written, because their disks have no free replica slot",
    event: "the disks of {} have no free replica slot",
    action: "Move their replicas with `ashlar replica move VOLUME DISK`, add disks, or delete \
             unused volumes.",
};

pub const ERRORS: Rule = Rule {
    name: "AshlarVolumeErrors",
    severity: "critical",
    wait: Duration::ZERO,
    impact: Degraded,
    summary: "Requests to volumes fail",
    event: "requests to {} fail",
    action: "Check for full disks with `ashlar disk list`, then the log of the volume's \
             nbd-client.",
};

pub const UNMENDED: Rule = Rule {
    name: "AshlarUnmendedBlocks",
    severity: "critical",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "Scrubs found blocks that no replica has intact",
    event: "volume {} has blocks that no replica has intact",
    action: "See `ashlar scrub status VOLUME`. Rewrite the blocks, or restore a snapshot or \
             backup.",
};

pub const DISK_FAILED: Rule = Rule {
    name: "AshlarDiskFailed",
    severity: "critical",
    wait: Duration::from_secs(60),
    impact: Degraded,
    summary: "Disks failed",
    event: "disk {} has failed",
    action: "Replace the disks. Their replicas move to other disks automatically.",
};

pub const FILE_MISSING: Rule = Rule {
    name: "AshlarDiskFileMissing",
    severity: "critical",
    wait: Duration::ZERO,
    impact: Degraded,
    summary: "Disk files were deleted, renamed or replaced while in use",
    event: "disk file {} was deleted, renamed or replaced",
    action: "Do not restart their storage daemons or nodes. Each daemon restores its file, which \
             needs free space for a copy of the data.",
};

pub const HOST_FULL: Rule = Rule {
    name: "AshlarHostFileSystemFull",
    severity: "critical",
    wait: Duration::from_secs(60),
    impact: Degraded,
    summary: "Disk files cannot be written, because the file system below them is full",
    event: "the file system below disk {} is full",
    action: "Free space on those nodes, but keep the disk files. The disks return within about a \
             minute.",
};

pub const POOL_FULL: Rule = Rule {
    name: "AshlarPoolFull",
    severity: "critical",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "Pools have no space for a new volume, and writes fail once a disk is full",
    event: "pool {} is full",
    action: "Add disks, delete volumes or snapshots, or run fstrim in the volumes.",
};

pub const MEMBER_DOWN: Rule = Rule {
    name: "AshlarMetadataMemberDown",
    severity: "warning",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "Metadata members do not respond to the leader",
    event: "{} does not respond to the leader",
    action: "Start them. If one is gone for good, add a new member and run `ashlar cluster \
             remove-member ID`.",
};

pub const NODE_SILENT: Rule = Rule {
    name: "AshlarNodeSilent",
    severity: "warning",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "Storage nodes send no heartbeats",
    event: "node {} sends no heartbeats",
    action: "Start the node or its storage daemon, and check its network and its log.",
};

pub const DISK_DOWN: Rule = Rule {
    name: "AshlarDiskDown",
    severity: "warning",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "Disks of running nodes are hung or missing",
    event: "disk {} is down",
    action: "Check the kernel log and the storage daemon's log on the node.",
};

pub const DISK_UNREACHABLE: Rule = Rule {
    name: "AshlarDiskUnreachable",
    severity: "warning",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "No other node reaches these disks on the data path",
    event: "no other node reaches disk {}",
    action: "Check the firewall, MTU, certificate and data address of their nodes. The disks take \
             no replicas, and theirs are replaced like those of an offline disk.",
};

pub const PATH_BROKEN: Rule = Rule {
    name: "AshlarDataPathBroken",
    severity: "warning",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "Nodes or clients cannot reach disks that are online",
    event: "{}",
    action: "Check the firewalls, routes, MTU and certificates between them.",
};

pub const UNKNOWN_REPLICAS: Rule = Rule {
    name: "AshlarUnknownReplicas",
    severity: "warning",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "Disks hold replicas that the metadata does not know; they are kept",
    event: "the metadata does not know the replica of {}",
    action: "If volumes are missing, run `ashlar metadata recover --from-disks`. Otherwise see \
             `ashlar replica unknown`.",
};

pub const DEGRADED: Rule = Rule {
    name: "AshlarReplicaDegraded",
    severity: "warning",
    wait: Duration::from_secs(15 * 60),
    impact: Degraded,
    summary: "Volumes lack replicas",
    event: "volume {} lacks replicas",
    action: "Follow the rebuilds with `ashlar cluster repairs`, or see what one waits for with \
             `ashlar volume explain VOLUME`.",
};

pub const STUCK: Rule = Rule {
    name: "AshlarStuckAttachment",
    severity: "warning",
    wait: Duration::from_secs(10 * 60),
    impact: Degraded,
    summary: "Volumes are attached to clients or nodes that are unreachable",
    event: "the client of {} is unreachable",
    action: "Bring the client back. If it is gone for good, run `ashlar volume detach VOLUME`.",
};

pub const PUBLISH_REFUSED: Rule = Rule {
    name: "AshlarPublishRefused",
    severity: "warning",
    wait: Duration::from_secs(5 * 60),
    impact: Degraded,
    summary: "Nodes keep requesting volumes that cannot be published to them",
    event: "volume {} cannot be published",
    action: "See the cause with `ashlar volume explain VOLUME`.",
};

pub const PINNED_NODE_GONE: Rule = Rule {
    name: "AshlarPinnedNodeGone",
    severity: "warning",
    wait: Duration::from_secs(15 * 60),
    impact: Degraded,
    summary: "Volumes are pinned to a node that was deleted, so their pods cannot start",
    event: "volume {} is pinned to a deleted node",
    action: "Bring the node back under its name, delete the claim and its volume, or recreate the \
             PersistentVolume without its node affinity.",
};

pub const SHARE_UNSERVED: Rule = Rule {
    name: "AshlarShareUnserved",
    severity: "critical",
    wait: Duration::from_secs(60),
    impact: Impaired,
    summary: "RWX file systems in use have no NFS server",
    event: "the RWX file system of {} has no NFS server",
    action: "See the cause with `ashlar volume explain VOLUME`.",
};

pub const COLOCATED: Rule = Rule {
    name: "AshlarVolumesColocated",
    severity: "warning",
    wait: Duration::from_secs(15 * 60),
    impact: Ok,
    summary: "Volumes that should be in different failure domains share one",
    event: "volume {} shares a failure domain with another of its set",
    action: "They move apart once another domain has space. For pinned or local volumes, give the \
             pods an anti-affinity.",
};

pub const LOCKED: Rule = Rule {
    name: "AshlarVolumeLocked",
    severity: "critical",
    wait: Duration::from_secs(5 * 60),
    impact: Impaired,
    summary: "Volumes are locked by an interrupted revert, restore or import",
    event: "volume {} is locked by an interrupted revert, restore or import",
    action: "`ashlar volume explain VOLUME` says whether the cluster rolls it back. Otherwise repeat \
             the interrupted command.",
};

pub const NOT_SERVED: Rule = Rule {
    name: "AshlarDiskNotServed",
    severity: "warning",
    wait: Duration::from_secs(15 * 60),
    impact: Ok,
    summary: "Storage daemons do not serve some of their disks",
    event: "a disk is not served on {}",
    action: "Correct each reason, or take the disk out of the daemon's configuration.",
};

pub const MIRROR_SPLIT: Rule = Rule {
    name: "AshlarMirrorSplitBrain",
    severity: "critical",
    wait: Duration::ZERO,
    impact: Degraded,
    summary: "Mirrored volumes were written in both clusters, and are no longer replicated",
    event: "mirror {} was written in both clusters",
    action: "Demote and resync the mirror in the cluster whose changes are to be discarded.",
};

pub const MIRROR_LAG: Rule = Rule {
    name: "AshlarMirrorLag",
    severity: "warning",
    wait: Duration::from_secs(300),
    impact: Degraded,
    summary: "The standby of a mirror has no recent point",
    event: "the standby of mirror {} has no recent point",
    action: "See the cause with `ashlar mirror status NAME` in both clusters.",
};

pub const SCHEDULE: Rule = Rule {
    name: "AshlarScheduleFailed",
    severity: "warning",
    wait: Duration::ZERO,
    impact: Degraded,
    summary: "Scheduled snapshots or backups were not made",
    event: "schedule {} has missed a run",
    action: "See the cause with `ashlar schedule show NAME`, unless it was not created. The next successful run clears this condition.",
};

pub const BACKUP_CORRUPT: Rule = Rule {
    name: "AshlarBackupCorrupt",
    severity: "warning",
    wait: Duration::ZERO,
    impact: Degraded,
    summary: "A schedule keeps backups that cannot be restored in full",
    event: "schedule {} keeps a corrupt backup",
    action: "See which with `ashlar schedule show NAME`, and check the object store.",
};

pub const NO_ZONES: Rule = Rule {
    name: "AshlarPoolZonesMissing",
    severity: "warning",
    wait: Duration::from_secs(15 * 60),
    impact: Degraded,
    summary: "Pools spread replicas by zone, but have disks on nodes without a zone",
    event: "node {} has no zone",
    action: "Give each node the label topology.kubernetes.io/zone, and restart its storage daemon.",
};

pub const ZONES_UNUSED: Rule = Rule {
    name: "AshlarZonesUnused",
    severity: "warning",
    wait: Duration::from_secs(15 * 60),
    impact: Ok,
    summary: "Volumes are in fewer zones than their pool has",
    event: "volume {} is in fewer zones than its pool has",
    action: "Choose with `ashlar pool update POOL --spread-zones true|false`. If it is on, add space in the other zones.",
};

pub const UNPLACED: Rule = Rule {
    name: "AshlarReplicaUnplaced",
    severity: "warning",
    wait: Duration::from_secs(15 * 60),
    impact: Ok,
    summary: "Replicas must move off their disks, but no other disk is eligible",
    event: "no disk can take a replica that must move: {}",
    action: "See the reason with `ashlar cluster repairs`. Add or uncordon disks.",
};

pub const DISK_FULL: Rule = Rule {
    name: "AshlarDiskNearlyFull",
    severity: "warning",
    wait: Duration::from_secs(15 * 60),
    impact: Ok,
    summary: "Disks are nearly full",
    event: "disk {} is nearly full",
    action: "Add disks, delete volumes or snapshots, or run fstrim in the volumes.",
};

pub const FILE_IN_MEMORY: Rule = Rule {
    name: "AshlarDiskFileInMemory",
    severity: "warning",
    wait: Duration::from_secs(15 * 60),
    impact: Ok,
    summary: "Disk files are on tmpfs, and a reboot erases them",
    event: "disk file {} is on tmpfs",
    action: "Move their replicas to persistent storage with `ashlar disk replace`.",
};

pub const FILE_COPY_ON_WRITE: Rule = Rule {
    name: "AshlarDiskFileCopyOnWrite",
    severity: "warning",
    wait: Duration::from_secs(15 * 60),
    impact: Ok,
    summary: "Disk files are copy-on-write, and can take more space than their size",
    event: "disk file {} is copy-on-write",
    action: "Use `ashlar disk replace`: on btrfs with a new file, and elsewhere with a device.",
};

pub const SLOW: Rule = Rule {
    name: "AshlarHighLatency",
    severity: "warning",
    wait: Duration::from_secs(10 * 60),
    impact: Ok,
    summary: "Requests to volumes are slow",
    event: "requests to {} are slow",
    action: "Look for a slow or busy disk with `ashlar top`.",
};

pub const BAD_BLOCKS: Rule = Rule {
    name: "AshlarBadBlocks",
    severity: "warning",
    wait: Duration::ZERO,
    impact: Ok,
    summary: "Disks returned bad blocks",
    event: "disk {} returned bad blocks",
    action: "The blocks are repaired from other replicas. Replace a disk that does it again.",
};

/// All rules, the most urgent first.
pub const ALL: &[&Rule] = &[
    &NO_QUORUM,
    &FILE_MISSING,
    &HOST_FULL,
    &certificates::EXPIRED,
    &UNAVAILABLE,
    &ROLLED_BACK,
    &WAITS,
    &STALLED,
    &NO_SLOTS,
    &LOCKED,
    &SHARE_UNSERVED,
    &ERRORS,
    &UNMENDED,
    &DISK_FAILED,
    &POOL_FULL,
    &MIRROR_SPLIT,
    &members::DISK_STALLED,
    &members::DISK_FULL,
    &MEMBER_DOWN,
    &members::RECOVERING,
    &members::PARTITION,
    &members::CLOCK_SKEW,
    &NODE_SILENT,
    &DISK_DOWN,
    &NOT_SERVED,
    &DISK_UNREACHABLE,
    &PATH_BROKEN,
    &UNKNOWN_REPLICAS,
    &DEGRADED,
    &STUCK,
    &PUBLISH_REFUSED,
    &PINNED_NODE_GONE,
    &SCHEDULE,
    &BACKUP_CORRUPT,
    &MIRROR_LAG,
    &NO_ZONES,
    &UNPLACED,
    &COLOCATED,
    &ZONES_UNUSED,
    &DISK_FULL,
    &FILE_IN_MEMORY,
    &FILE_COPY_ON_WRITE,
    &SLOW,
    &members::DISK_SLOW,
    &BAD_BLOCKS,
    &certificates::EXPIRES,
];
