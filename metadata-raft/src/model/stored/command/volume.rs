//! Payloads of the commands that create and change volumes.

use std::collections::BTreeSet;

use ashlar_proto::ids::{ClientId, DiskId, Epoch, PoolId, ReplicaState, SnapshotId, VolumeId};
use ashlar_proto::limits::Limits;
use ashlar_proto::placement::Placement;
use serde::{Deserialize, Serialize};

use crate::model::cluster::Labels;
use crate::model::refusal::Refusal;
use crate::model::validate;
use crate::model::volume::{Replica, Source, Volume};

/// See [`super::Operation::CreateVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreateVolume {
    /// Identity of the new volume.
    pub volume: VolumeId,
    /// Its name.
    pub name: String,
    /// Its size, a multiple of 4096.
    pub size_bytes: u64,
    /// Its pool.
    pub pool: PoolId,
    /// Replicas per group.
    pub replicas: u8,
    /// Fewest in-sync replicas with which writes are acknowledged.
    pub min_replicas: u8,
    /// Disks of each group.
    pub groups: Vec<Vec<DiskId>>,
    /// Labels.
    pub labels: Labels,
    /// The leader's clock.
    pub created_unix_ms: u64,
}

/// See [`super::Operation::CloneVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CloneVolume {
    /// Identity of the new volume.
    pub volume: VolumeId,
    /// Its name.
    pub name: String,
    /// Its size, a multiple of 4096, not below the snapshot's.
    pub size_bytes: u64,
    /// Fewest in-sync replicas with which writes are acknowledged.
    pub min_replicas: u8,
    /// The snapshot; one that was taken for this clone is deleted with it.
    pub snapshot: SnapshotId,
    /// What the user named.
    pub source: Source,
    /// Labels.
    pub labels: Labels,
    /// The leader's clock.
    pub created_unix_ms: u64,
}

/// See `Operation::ModifyVolume`. What is `None` stays as it is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ModifyVolume {
    /// The volume.
    pub volume: VolumeId,
    /// New limits.
    pub limits: LimitsChange,
    /// The disks that each group is to have: those that it has and new ones, or some of those that it has.
    pub groups: Option<Vec<Vec<DiskId>>>,
    /// Fewest in-sync replicas with which writes are acknowledged. Where that is not said and the number of replicas changes it is the
    /// default of the new number.
    pub min_replicas: Option<u8>,
    /// Who has flushed everything, and holds its writes now.
    pub held: Option<(ClientId, Epoch)>,
}

impl ModifyVolume {
    /// Whether a copy in sync goes, of a volume that has something to lose.
    pub fn drops_good_copies(&self, volume: &Volume) -> bool {
        let Some(groups) = &self.groups else {
            return false;
        };
        let goes = |(group, r): (usize, &Replica)| {
            let stays = groups.get(group).is_none_or(|g| g.contains(&r.disk));
            r.state == ReplicaState::InSync && !stays
        };
        !volume.is_unmade() && volume.all_replicas().any(goes)
    }
}

/// Changes of limits; 0 takes one away.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct LimitsChange {
    /// Reads per second.
    pub read_iops: Option<u64>,
    /// Writes per second.
    pub write_iops: Option<u64>,
    /// Bytes read per second.
    pub read_bytes_per_second: Option<u64>,
    /// Bytes written per second.
    pub write_bytes_per_second: Option<u64>,
    /// For how long what is not used may be saved up.
    pub burst_seconds: Option<u32>,
}

impl LimitsChange {
    /// What becomes of limits.
    pub(in crate::model) fn of(&self, known: Limits) -> Limits {
        let limits = Limits {
            read_iops: self.read_iops.unwrap_or(known.read_iops),
            write_iops: self.write_iops.unwrap_or(known.write_iops),
            read_bytes_per_second: self
                .read_bytes_per_second
                .unwrap_or(known.read_bytes_per_second),
            write_bytes_per_second: self
                .write_bytes_per_second
                .unwrap_or(known.write_bytes_per_second),
            burst_seconds: self.burst_seconds.unwrap_or(known.burst_seconds),
        };
        limits.normal()
    }
}

/// What the names of labels begin with that the driver gives, and Kubernetes through it.
const OF_DRIVERS: &str = "csi.";

/// See `Operation::LabelVolume`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LabelVolume {
    /// The volume.
    pub volume: VolumeId,
    /// Names of labels that are taken away.
    pub remove: BTreeSet<String>,
    /// Labels that are given then, or get another value.
    pub set: Labels,
}

impl LabelVolume {
    /// Whether it may be asked for, whatever the volume.
    ///
    /// # Errors
    /// Why not.
    pub fn check(&self) -> Result<(), Refusal> {
        validate::labels("set", &self.set)?;
        let removed = self.remove.iter().map(|name| (name.clone(), String::new()));
        let removed: Labels = removed.collect();
        validate::labels("remove", &removed)?;
        let mut names = self.set.keys().chain(&self.remove);
        match names.find(|name| name.starts_with(OF_DRIVERS)) {
            None => Ok(()),
            Some(name) if name == Placement::LABEL => Err(Refusal::invalid(format!(
                "{name}: change this label with `ashlar volume set --placement`"
            ))),
            Some(name) => Err(Refusal::invalid(format!(
                "{name}: labels with the prefix {OF_DRIVERS} belong to the CSI driver and cannot \
                 be changed; choose another name"
            ))),
        }
    }
}
