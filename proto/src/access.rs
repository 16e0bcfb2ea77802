//! Access control: certificate roles, and the roles that may call each RPC.
//!
//! Invariants:
//! - An RPC that is not in the table is denied. A test compares the table with the services.
//! - Services restrict a permitted call further: a storage daemon or volume client acts only for
//!   the node in its certificate, and a worker only on the snapshots and volumes of its jobs.

use std::fmt;
use std::str::FromStr;

/// What a certificate makes its owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// A member of the metadata cluster.
    Metadata,
    /// A storage daemon, or several.
    Node,
    /// A volume client (`nbd-client`), and the CSI driver beside it on the node.
    Client,
    /// The controller of the CSI driver: volumes, snapshots and publications, but neither nodes, disks nor members. It is
    /// reached by sidecars that take orders from every user who may make a claim, so it has less than an administrator.
    Controller,
    /// People, and what they run.
    Admin,
    /// A backup worker. It can create, read and delete only snapshots that have the
    /// [`BACKUP_SNAPSHOT_LABEL`], and write only volumes that await a requested restore.
    Backup,
    /// A mirror worker. It can read the points of mirrors, and create and write standby volumes.
    Mirror,
}

/// Label of a snapshot taken for a backup. Its value is the repository id.
pub const BACKUP_SNAPSHOT_LABEL: &str = "ashlar.io/backup-repository";

/// A word that names no role.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("unknown role {0:?}; use metadata, node, client, controller, admin, backup or mirror")]
pub struct UnknownRole(pub String);

impl Role {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::Metadata,
        Self::Node,
        Self::Client,
        Self::Controller,
        Self::Admin,
        Self::Backup,
        Self::Mirror,
    ];

    /// As in certificates and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Metadata => "metadata",
            Self::Node => "node",
            Self::Client => "client",
            Self::Controller => "controller",
            Self::Admin => "admin",
            Self::Backup => "backup",
            Self::Mirror => "mirror",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = UnknownRole;

    fn from_str(text: &str) -> Result<Self, UnknownRole> {
        let found = Self::ALL.into_iter().find(|role| role.name() == text);
        found.ok_or_else(|| UnknownRole(text.to_owned()))
    }
}

/// A procedure, and what is to be known of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Procedure {
    /// `package.Service/Method`.
    pub name: &'static str,
    /// Who may call it.
    pub roles: &'static [Role],
    /// Whether it changes what is kept: such calls are in the audit log.
    pub changes: bool,
}

const EVERYBODY: &[Role] = &Role::ALL;
/// May see the cluster's layout and all snapshots.
const OBSERVERS: &[Role] = &[
    Role::Metadata,
    Role::Node,
    Role::Client,
    Role::Controller,
    Role::Admin,
    Role::Backup,
];
const MEMBERS: &[Role] = &[Role::Metadata];
const NODES: &[Role] = &[Role::Node, Role::Metadata];
/// Includes members, whose certificate the CLI uses in metadata pods.
const ADMINS: &[Role] = &[Role::Admin, Role::Metadata];
const CONTROLLERS: &[Role] = &[Role::Controller, Role::Admin, Role::Metadata];
/// Whoever holds or reads volumes. Storage daemons hold those that nobody writes to; administrators restore and revert.
const HOLDERS: &[Role] = &[Role::Client, Role::Node, Role::Admin, Role::Metadata];
/// Includes the workers, which write restore targets and standby volumes.
const WRITERS: &[Role] = &[
    Role::Client,
    Role::Node,
    Role::Backup,
    Role::Mirror,
    Role::Admin,
    Role::Metadata,
];
/// A storage daemon's readiness is whether its replicas are in sync.
const LISTERS: &[Role] = &[Role::Controller, Role::Node, Role::Admin, Role::Metadata];
const USERS: &[Role] = &[Role::Client, Role::Admin, Role::Metadata];
/// Controllers only ask which blocks of a snapshot have data.
const READERS: &[Role] = &[
    Role::Client,
    Role::Controller,
    Role::Backup,
    Role::Mirror,
    Role::Admin,
    Role::Metadata,
];
const SNAPSHOTTERS: &[Role] = &[Role::Controller, Role::Backup, Role::Admin, Role::Metadata];
/// A member's local worker uses the member's certificate.
const BACKUP_WORKERS: &[Role] = &[Role::Backup, Role::Admin, Role::Metadata];
const MIRROR_WORKERS: &[Role] = &[Role::Mirror, Role::Admin, Role::Metadata];
const MIRROR_USERS: &[Role] = &[Role::Controller, Role::Mirror, Role::Admin, Role::Metadata];
const BLOCK_LISTERS: &[Role] = &[
    Role::Controller,
    Role::Backup,
    Role::Mirror,
    Role::Admin,
    Role::Metadata,
];
const MIRROR_PEERS: &[Role] = &[Role::Mirror];

const fn reads(name: &'static str, roles: &'static [Role]) -> Procedure {
    Procedure {
        name,
        roles,
        changes: false,
    }
}

const fn changes(name: &'static str, roles: &'static [Role]) -> Procedure {
    Procedure {
        name,
        roles,
        changes: true,
    }
}

/// Every procedure that is served over the network.
pub const PROCEDURES: &[Procedure] = &[
    reads("ashlar.metadata.v1.Metadata/GetCluster", EVERYBODY),
    changes("ashlar.metadata.v1.Metadata/AddMember", ADMINS),
    changes("ashlar.metadata.v1.Metadata/RemoveMember", ADMINS),
    changes("ashlar.metadata.v1.Metadata/RegisterNode", HOLDERS),
    changes("ashlar.metadata.v1.Metadata/RemoveNode", ADMINS),
    changes("ashlar.metadata.v1.Metadata/RegisterDisk", NODES),
    reads("ashlar.metadata.v1.Metadata/Heartbeat", NODES),
    reads("ashlar.metadata.v1.Metadata/ListNodes", OBSERVERS),
    reads("ashlar.metadata.v1.Metadata/ListDisks", OBSERVERS),
    changes("ashlar.metadata.v1.Metadata/RemoveDisk", ADMINS),
    changes("ashlar.metadata.v1.Metadata/SetService", ADMINS),
    reads("ashlar.metadata.v1.Metadata/GetRepairs", ADMINS),
    changes("ashlar.metadata.v1.Metadata/CreatePool", ADMINS),
    changes("ashlar.metadata.v1.Metadata/UpdatePool", ADMINS),
    changes("ashlar.metadata.v1.Metadata/DeletePool", ADMINS),
    reads("ashlar.metadata.v1.Metadata/ListPools", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/CreateVolume", CONTROLLERS),
    reads("ashlar.metadata.v1.Metadata/GetVolume", EVERYBODY),
    reads("ashlar.metadata.v1.Metadata/ListVolumes", LISTERS),
    changes("ashlar.metadata.v1.Metadata/ResizeVolume", MIRROR_USERS),
    changes("ashlar.metadata.v1.Metadata/ModifyVolume", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/MigrateVolume", ADMINS),
    changes("ashlar.metadata.v1.Metadata/DeleteVolume", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/OpenVolume", WRITERS),
    changes("ashlar.metadata.v1.Metadata/CloseVolume", WRITERS),
    reads("ashlar.metadata.v1.Metadata/KeepShared", HOLDERS),
    changes("ashlar.metadata.v1.Metadata/HandOver", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/ChangeReplicas", WRITERS),
    changes("ashlar.metadata.v1.Metadata/PublishVolume", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/UnpublishVolume", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/SetVolumeFormat", USERS),
    changes("ashlar.metadata.v1.Metadata/RebuildReplica", ADMINS),
    changes("ashlar.metadata.v1.Metadata/MoveReplica", ADMINS),
    changes("ashlar.metadata.v1.Metadata/PromoteReplica", ADMINS),
    changes("ashlar.metadata.v1.Metadata/FlattenVolume", ADMINS),
    changes("ashlar.metadata.v1.Metadata/BeginRevert", ADMINS),
    changes("ashlar.metadata.v1.Metadata/EndRevert", BACKUP_WORKERS),
    changes("ashlar.metadata.v1.Metadata/CreateSnapshots", SNAPSHOTTERS),
    reads("ashlar.metadata.v1.Metadata/GetSnapshot", OBSERVERS),
    reads("ashlar.metadata.v1.Metadata/ListSnapshots", SNAPSHOTTERS),
    reads("ashlar.metadata.v1.Metadata/ViewSnapshot", READERS),
    changes("ashlar.metadata.v1.Metadata/DeleteSnapshots", SNAPSHOTTERS),
    changes("ashlar.metadata.v1.Metadata/CreateSchedule", ADMINS),
    reads("ashlar.metadata.v1.Metadata/ListSchedules", ADMINS),
    changes("ashlar.metadata.v1.Metadata/PauseSchedule", ADMINS),
    changes("ashlar.metadata.v1.Metadata/DeleteSchedule", ADMINS),
    reads("ashlar.metadata.v1.Metadata/RenewTicket", WRITERS),
    reads("ashlar.metadata.v1.Metadata/GetTicketPolicy", ADMINS),
    changes("ashlar.metadata.v1.Metadata/SetTicketPolicy", ADMINS),
    changes("ashlar.metadata.v1.Metadata/RotateTicketKey", ADMINS),
    reads("ashlar.metadata.v1.Metadata/ReadState", ADMINS),
    changes("ashlar.metadata.v1.Metadata/RestoreState", ADMINS),
    reads("ashlar.metadata.v1.Metadata/ReportHeld", WRITERS),
    // Routine bookkeeping of every attached volume, so it stays out of the audit log.
    reads("ashlar.metadata.v1.Metadata/RaiseFloor", WRITERS),
    changes("ashlar.metadata.v1.Metadata/StartScrubs", ADMINS),
    changes("ashlar.metadata.v1.Metadata/StopScrubs", ADMINS),
    reads("ashlar.metadata.v1.Metadata/ListScrubs", ADMINS),
    reads("ashlar.metadata.v1.Metadata/ReportScrub", WRITERS),
    reads("ashlar.metadata.v1.Metadata/SaveScrub", WRITERS),
    reads("ashlar.metadata.v1.Metadata/ReportActivity", WRITERS),
    reads("ashlar.metadata.v1.Metadata/GetView", ADMINS),
    reads("ashlar.metadata.v1.Metadata/WatchVolumes", WRITERS),
    // New ones come last: kept inputs of fuzzing name procedures by their place.
    changes("ashlar.metadata.v1.Metadata/DetachVolume", ADMINS),
    changes("ashlar.metadata.v1.Metadata/SetVolumeLabels", ADMINS),
    changes("ashlar.metadata.v1.Metadata/UpdateSchedule", ADMINS),
    // Routine like a heartbeat. The snapshots of a run are audited.
    reads("ashlar.metadata.v1.Metadata/PollBackupRuns", BACKUP_WORKERS),
    changes("ashlar.metadata.v1.Metadata/SetTrashRetention", ADMINS),
    reads("ashlar.metadata.v1.Metadata/ListTrash", ADMINS),
    changes("ashlar.metadata.v1.Metadata/RestoreVolume", ADMINS),
    changes("ashlar.metadata.v1.Metadata/PurgeVolume", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/RequestBackup", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/EnableMirror", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/DisableMirror", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/PromoteMirror", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/DemoteMirror", CONTROLLERS),
    changes("ashlar.metadata.v1.Metadata/ResyncMirror", CONTROLLERS),
    reads("ashlar.metadata.v1.Metadata/ListMirrors", MIRROR_USERS),
    changes("ashlar.metadata.v1.Metadata/AdoptMirror", MIRROR_WORKERS),
    // Routine in every interval, so it stays out of the audit log.
    reads("ashlar.metadata.v1.Metadata/AdvanceMirror", MIRROR_WORKERS),
    reads("ashlar.metadata.v1.Metadata/ReportMirrors", MIRROR_WORKERS),
    changes("ashlar.metadata.v1.Metadata/SetDeparture", ADMINS),
    reads("ashlar.metadata.v1.Metadata/ListDepartures", ADMINS),
    reads("ashlar.metadata.v1.Metadata/ReportPods", ADMINS),
    reads("ashlar.metadata.v1.Metadata/PollFreezes", USERS),
    reads("ashlar.metadata.v1.BackupKeyRecord/Merge", MEMBERS),
    changes("ashlar.control.v1.Upgrade/Finalize", ADMINS),
    changes("ashlar.control.v1.Locks/AcquireLock", BACKUP_WORKERS),
    reads("ashlar.control.v1.Locks/RenewLock", BACKUP_WORKERS),
    changes("ashlar.control.v1.Locks/DiscardLocked", ADMINS),
    reads("ashlar.control.v1.Disks/ReportDisks", NODES),
    reads("ashlar.control.v1.Shares/ReportUnservedShares", CONTROLLERS),
    changes("ashlar.control.v1.Schedules/CreateSchedule", ADMINS),
    changes("ashlar.control.v1.Schedules/UpdateSchedule", ADMINS),
    changes("ashlar.control.v1.Schedules/ModifyVolume", CONTROLLERS),
    reads("ashlar.control.v1.Schedules/ListRetentions", BACKUP_WORKERS),
    reads("ashlar.control.v1.Schedules/HoldPoints", CONTROLLERS),
    changes("ashlar.control.v1.Schedules/CancelRun", ADMINS),
    reads("ashlar.raft.v1.Raft/AppendEntries", MEMBERS),
    reads("ashlar.raft.v1.Raft/Vote", MEMBERS),
    reads("ashlar.raft.v1.Raft/TransferLeader", MEMBERS),
    reads("ashlar.raft.v1.Raft/InstallSnapshot", MEMBERS),
    reads("ashlar.raft.v1.Raft/Propose", MEMBERS),
    reads("ashlar.raft.v1.Raft/Probe", MEMBERS),
    reads("ashlar.daemon.v1.StorageDaemon/GetStatus", ADMINS),
    changes("ashlar.daemon.v1.StorageDaemon/AddDisk", ADMINS),
    changes("ashlar.daemon.v1.StorageDaemon/RemoveDisk", ADMINS),
    changes("ashlar.daemon.v1.StorageDaemon/SetDiskLabels", ADMINS),
    reads("ashlar.daemon.v1.StorageDaemon/ListReplicas", ADMINS),
    changes("ashlar.daemon.v1.StorageDaemon/DropReplica", ADMINS),
    reads("ashlar.daemon.v1.StorageDaemon/ListBlocks", BLOCK_LISTERS),
    reads("ashlar.daemon.v1.StorageDaemon/CountSpace", ADMINS),
    changes("ashlar.daemon.v1.StorageDaemon/FenceReplicas", ADMINS),
    reads("ashlar.share.v1.Share/GetStatus", CONTROLLERS),
    changes("ashlar.share.v1.Share/Freeze", CONTROLLERS),
    changes("ashlar.share.v1.Share/Thaw", CONTROLLERS),
    changes("ashlar.share.v1.Share/Grow", CONTROLLERS),
    reads("ashlar.mirror.v1.MirrorLink/List", MIRROR_PEERS),
    reads("ashlar.mirror.v1.MirrorLink/Describe", MIRROR_PEERS),
    reads("ashlar.mirror.v1.MirrorLink/Read", MIRROR_PEERS),
    reads("grpc.health.v1.Health/Check", EVERYBODY),
    reads("grpc.health.v1.Health/Watch", EVERYBODY),
];

/// The procedure of a name, `package.Service/Method`; `None`: nobody may call it.
pub fn procedure(name: &str) -> Option<&'static Procedure> {
    PROCEDURES.iter().find(|p| p.name == name)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeMap;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    /// `node.proto` is served on a unix socket only, to root.
    const LOCAL: &str = "ashlar.node.v1";

    /// Every procedure of the .proto files, and whether its request has a request id, as that of every mutation must have.
    fn described() -> BTreeMap<String, bool> {
        let bytes = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
        let files = FileDescriptorSet::decode(bytes.as_slice()).unwrap().file;
        let mut found = BTreeMap::new();
        for file in files.iter().filter(|f| f.package() != LOCAL) {
            for service in &file.service {
                for method in &service.method {
                    let name = format!("{}.{}/{}", file.package(), service.name(), method.name());
                    let request = method.input_type().rsplit('.').next().unwrap();
                    let message = file.message_type.iter().find(|m| m.name() == request);
                    let fields = &message.unwrap().field;
                    found.insert(name, fields.iter().any(|f| f.name() == "request_id"));
                }
            }
        }
        assert!(found.len() > 50, "only {} procedures", found.len());
        found
    }

    #[test]
    fn the_table_has_every_procedure_once_and_knows_what_changes_something() {
        let described = described();
        for (name, has_request_id) in &described {
            let listed: Vec<_> = PROCEDURES.iter().filter(|p| p.name == name).collect();
            let [one] = listed.as_slice() else {
                panic!(
                    "{name} is {} times in the table: say who may call it",
                    listed.len()
                );
            };
            let with_ids = [".Metadata/", ".StorageDaemon/", "ashlar.control."];
            if with_ids.iter().any(|part| name.contains(part)) {
                assert_eq!(
                    one.changes, *has_request_id,
                    "{name}: does it change something?"
                );
            }
        }
        for procedure in PROCEDURES {
            let known = described.contains_key(procedure.name);
            assert!(
                known || procedure.name.starts_with("grpc.health.v1."),
                "{} is gone",
                procedure.name
            );
        }
    }

    #[test]
    fn only_members_speak_raft_and_clients_do_not_administrate() {
        for procedure in PROCEDURES {
            let (name, roles) = (procedure.name, procedure.roles);
            if name.starts_with("ashlar.raft.") {
                assert_eq!(roles, MEMBERS, "{name}");
            }
            let administrates = [
                "Pool",
                "Member",
                "Schedule",
                "Disk",
                "DeleteVolume",
                "PromoteReplica",
                "Finalize",
            ];
            if procedure.changes && administrates.iter().any(|a| name.contains(a)) {
                assert!(!roles.contains(&Role::Client), "{name}");
            }
        }
    }

    #[test]
    fn workers_change_only_what_their_jobs_need() {
        let changed_by = |role| {
            let permitted = PROCEDURES
                .iter()
                .filter(|p| p.changes && p.roles.contains(&role));
            let methods: Vec<_> = permitted
                .filter_map(|p| p.name.rsplit('/').next())
                .collect();
            methods.join(" ")
        };
        assert_eq!(
            changed_by(Role::Backup),
            "OpenVolume CloseVolume ChangeReplicas EndRevert CreateSnapshots DeleteSnapshots \
             AcquireLock"
        );
        assert_eq!(
            changed_by(Role::Mirror),
            "ResizeVolume OpenVolume CloseVolume ChangeReplicas AdoptMirror"
        );
    }

    #[test]
    fn roles_are_read_as_they_are_written() {
        for role in Role::ALL {
            assert_eq!(role.to_string().parse(), Ok(role));
        }
        assert!("king".parse::<Role>().is_err());
    }
}
