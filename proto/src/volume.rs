//! A volume as its client sees it: the plain value behind `rpc::metadata::Volume`, for the engines,
//! which know no generated code.

use std::collections::BTreeMap;

use crate::descriptor::{Parent, ReplicaDescriptor, VolumeDescriptor};
use crate::floor::Floor;
use crate::ids::{
    ChunkIndex, ClientId, DiskId, Epoch, GroupIndex, Incarnation, NodeId, ReplicaState,
    SnapshotNumber, VolumeId,
};
use crate::layers::LayerList;
use crate::limits::Limits;
use crate::rpc::metadata as pb;
use crate::scrub::ScrubCheckpoint;
use crate::ticket::PublicKey;

/// The `silent_ms` of an exclusion that claims the disk to be gone for good. The leader applies it
/// only if it has given the disk up too (R1).
pub const SILENT_FOR_GOOD: u32 = u32::MAX;

/// A replica as Raft knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaView {
    /// The disk that holds it.
    pub disk: DiskId,
    /// Its state.
    pub state: ReplicaState,
    /// The store's incarnation when the replica was last known good; 0 for a new replica.
    pub incarnation: Incarnation,
    /// Epoch e of R7 while rebuilding, else 0.
    pub rebuild_epoch: Epoch,
    /// It may be linked to the parent's replica on its disk (docs/internals/snapshots.md, C3).
    pub inherits: bool,
}

/// Where a disk is reached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskEndpoint {
    /// The disk.
    pub disk: DiskId,
    /// Its node.
    pub node: NodeId,
    /// `host:port` of the data protocol.
    pub address: String,
    /// Whether metadata believes it alive.
    pub alive: bool,
    /// Of its node; empty: not known.
    pub zone: String,
}

/// A volume, its configuration and where its disks are.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeView {
    /// The volume.
    pub volume: VolumeId,
    /// Its name.
    pub name: String,
    /// Its size in bytes, a multiple of 4096.
    pub size_bytes: u64,
    /// Fewest in-sync replicas with which writes are acknowledged.
    pub min_replicas: u8,
    /// Replica groups; chunk `c` belongs to group `c mod groups.len()`. Never empty.
    pub groups: Vec<Vec<ReplicaView>>,
    /// Epoch of this configuration.
    pub epoch: Epoch,
    /// The client that holds the volume.
    pub holder: Option<ClientId>,
    /// Clients that only read it (R10); none while there is a holder.
    pub readers: Vec<ClientId>,
    /// A storage daemon that holds it beside its readers, or for a client that is away, to care for it.
    pub carer: Option<ClientId>,
    /// A client that was set aside and may come back (R11), and the epoch that it was granted.
    pub absent: Option<(ClientId, Epoch)>,
    /// The epoch that was granted to who holds it now, whatever for; 0: nobody does.
    pub granted: Epoch,
    /// A holder made the replicas and recorded their incarnations: data may exist.
    pub opened_once: bool,
    /// Number that new writes carry, once what came before it is drained
    /// (docs/internals/snapshots.md, S2).
    pub snapshot: SnapshotNumber,
    /// That number is reserved and not yet settled: a holder reports that it holds.
    pub snapshot_pending: bool,
    /// Which snapshots are live.
    pub layers: LayerList,
    /// Where blocks come from that the volume never wrote (C1).
    pub parent: Option<Parent>,
    /// Number of the scrub that the holder is to carry out (R8); 0: none.
    pub scrub: u64,
    /// Where that scrub resumes; `None`: none is running, or the cluster records no checkpoints.
    pub scrub_checkpoint: Option<ScrubCheckpoint>,
    /// What its users may ask for per second.
    pub limits: Limits,
    /// Clients that use it together; `None`: it is not shared.
    pub sharing: Option<Sharing>,
    /// What its replicas are known to have stored (R12); `None`: the cluster records no floors.
    pub floor: Option<Floor>,
    /// The same for the parent's replicas, until a clone's own replicas exist.
    pub link_floor: Option<Floor>,
    /// Disks with a replica that was rebuilt since the last complete scrub.
    pub rebuilt: Vec<DiskId>,
    /// Grows with every change.
    pub revision: u64,
    /// Where the disks of the volume are reached.
    pub disks: BTreeMap<DiskId, DiskEndpoint>,
    /// Of the client that the view is for; empty: not known.
    pub zone: String,
}

/// Clients that use a volume together (docs/internals/multi-attach.md, W1).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sharing {
    /// All of them, the holder included.
    pub sharers: Vec<SharerView>,
    /// Who is to hold the volume next (W7).
    pub next: Option<ClientId>,
}

/// One of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SharerView {
    /// The client.
    pub client: ClientId,
    /// What it proves itself with.
    pub key: PublicKey,
    /// Where it is reached while it holds the volume.
    pub address: String,
    /// Its listing.
    pub since: u64,
}

impl Sharing {
    /// What is known of a client.
    pub fn of_client(&self, client: ClientId) -> Option<&SharerView> {
        self.sharers.iter().find(|s| s.client == client)
    }

    fn of(message: &pb::Sharing) -> Result<Self, MalformedVolume> {
        let sharer = |s: &pb::Sharer| {
            Some(SharerView {
                client: ClientId::from_slice(&s.client_id)?,
                key: PublicKey::from_slice(&s.client_key)?,
                address: s.address.clone(),
                since: s.since,
            })
        };
        let sharers: Option<Vec<_>> = message.sharers.iter().map(sharer).collect();
        Ok(Self {
            sharers: sharers.ok_or(MalformedVolume("sharing.sharers"))?,
            next: ClientId::from_slice(&message.next_holder_id),
        })
    }
}

/// A message lacks a field or has one out of range.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed volume from metadata: {0}")]
pub struct MalformedVolume(pub &'static str);

/// The epoch that was current when a client came on the list of a volume's readers; `None`: it is not there. Whoever may write ends all listings.
pub fn listing(volume: &pb::Volume, client: ClientId) -> Option<Epoch> {
    let mut readers = volume.readers.iter();
    let own = readers.find(|reader| reader.client_id == client.0)?;
    Some(Epoch(own.epoch))
}

impl VolumeView {
    /// Whether a client holds the volume, whatever for.
    pub fn is_held_by(&self, client: ClientId) -> bool {
        [self.holder, self.carer].contains(&Some(client))
    }

    /// Whether metadata name a client as one that has the volume.
    pub fn lists(&self, client: ClientId) -> bool {
        self.is_held_by(client) || self.readers.contains(&client)
    }

    /// The group of a chunk.
    pub fn group_of(&self, chunk: ChunkIndex) -> GroupIndex {
        GroupIndex(chunk.0 % self.groups.len() as u32)
    }

    /// What the replicas are to remember of this configuration.
    pub fn descriptor(&self) -> VolumeDescriptor {
        VolumeDescriptor {
            volume: self.volume,
            epoch: self.epoch,
            size_bytes: self.size_bytes,
            min_replicas: self.min_replicas,
            snapshot: self.snapshot,
            layers: self.layers.clone(),
            parent: self.parent,
            groups: self
                .groups
                .iter()
                .map(|g| {
                    g.iter()
                        .map(|r| ReplicaDescriptor {
                            disk: r.disk,
                            state: r.state,
                            inherits: r.inherits,
                        })
                        .collect()
                })
                .collect(),
            name: self.name.clone(),
        }
    }

    /// Builds the view from messages.
    pub fn from_messages(
        volume: &pb::Volume,
        disks: &[pb::DiskEndpoint],
    ) -> Result<Self, MalformedVolume> {
        let bad = MalformedVolume;
        let mut groups = Vec::with_capacity(volume.groups.len());
        for group in &volume.groups {
            let mut replicas = Vec::with_capacity(group.replicas.len());
            for r in &group.replicas {
                replicas.push(ReplicaView {
                    disk: DiskId::from_slice(&r.disk_id).ok_or(bad("replica.disk_id"))?,
                    state: u8::try_from(r.state)
                        .ok()
                        .and_then(ReplicaState::from_u8)
                        .ok_or(bad("replica.state"))?,
                    incarnation: Incarnation(r.incarnation),
                    rebuild_epoch: Epoch(r.rebuild_epoch),
                    inherits: r.inherits,
                });
            }
            groups.push(replicas);
        }
        if groups.is_empty() {
            return Err(bad("groups"));
        }
        if !volume
            .size_bytes
            .is_multiple_of(crate::ids::BLOCK_SIZE as u64)
        {
            return Err(bad("size_bytes"));
        }
        let mut endpoints = BTreeMap::new();
        for d in disks {
            let disk = DiskId::from_slice(&d.disk_id).ok_or(bad("disk.disk_id"))?;
            let node = NodeId::from_slice(&d.node_id).unwrap_or_default();
            endpoints.insert(
                disk,
                DiskEndpoint {
                    disk,
                    node,
                    address: d.data_address.clone(),
                    alive: d.alive,
                    zone: d.zone.clone(),
                },
            );
        }
        let layers = volume.layers.as_ref().map(LayerList::from);
        let layers = layers.unwrap_or_default();
        layers.check().map_err(|e| bad(e.0))?;
        let parent = volume.parent.as_ref().map(|p| {
            let id = VolumeId::from_slice(&p.volume_id).unwrap_or(VolumeId::NIL);
            Parent::of(id, SnapshotNumber(p.snapshot_number)).ok_or(bad("parent"))
        });
        let parent = parent.transpose()?;
        let floor = |message: &Option<pb::Floor>| {
            let read = |m| Floor::from_message(m).ok_or(bad("floor"));
            message.as_ref().map(read).transpose()
        };
        let client = |has: Option<&pb::Attachment>| ClientId::from_slice(&has?.client_id);
        let (holder, absent) = match volume.holder_absent {
            true => (None, volume.holder.as_ref()),
            false => (volume.holder.as_ref(), None),
        };
        let granted = holder.or(volume.carer.as_ref());
        Ok(Self {
            volume: VolumeId::from_slice(&volume.volume_id).ok_or(bad("volume_id"))?,
            name: volume.name.clone(),
            size_bytes: volume.size_bytes,
            min_replicas: u8::try_from(volume.min_replicas)
                .map_err(|_| bad("min_replicas"))?
                .max(1),
            groups,
            epoch: Epoch(volume.epoch),
            holder: client(holder),
            readers: volume
                .readers
                .iter()
                .filter_map(|r| ClientId::from_slice(&r.client_id))
                .collect(),
            carer: client(volume.carer.as_ref()),
            absent: client(absent).zip(absent.map(|a| Epoch(a.epoch))),
            granted: Epoch(granted.map_or(0, |a| a.epoch)),
            opened_once: volume.opened_once,
            snapshot: SnapshotNumber(volume.snapshot_number),
            snapshot_pending: volume.snapshot_pending,
            layers,
            parent: parent.flatten(),
            scrub: volume.scrub_number,
            scrub_checkpoint: volume.scrub_checkpoint.map(Into::into),
            limits: volume.limits.as_ref().map(Limits::from).unwrap_or_default(),
            sharing: volume.sharing.as_ref().map(Sharing::of).transpose()?,
            floor: floor(&volume.floor)?,
            link_floor: floor(&volume.link_floor)?,
            rebuilt: (volume.rebuilt_disk_ids.iter())
                .map(|id| DiskId::from_slice(id).ok_or(bad("rebuilt_disk_ids")))
                .collect::<Result<_, _>>()?,
            revision: volume.revision,
            disks: endpoints,
            zone: String::new(),
        })
    }
}

impl From<&pb::LayerList> for LayerList {
    fn from(message: &pb::LayerList) -> Self {
        Self {
            revision: message.revision,
            settled: SnapshotNumber(message.settled),
            live: message.live.iter().copied().map(SnapshotNumber).collect(),
        }
    }
}

impl From<&LayerList> for pb::LayerList {
    fn from(list: &LayerList) -> Self {
        Self {
            revision: list.revision,
            settled: list.settled.0,
            live: list.live.iter().map(|n| n.0).collect(),
        }
    }
}
