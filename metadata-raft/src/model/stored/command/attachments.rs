//! Payloads of the commands that attach volumes.

use ashlar_proto::ids::{ClientId, Epoch, NodeId, VolumeId};
use ashlar_proto::ticket::PublicKey;
use serde::{Deserialize, Serialize};

use crate::model::cluster::Labels;

/// See [`super::Operation::RegisterAttacher`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attacher {
    /// The node's name.
    pub name: String,
    /// Labels to add to the node's.
    pub labels: Labels,
    /// `host:port`, or empty.
    pub address: String,
}

/// See [`super::Operation::OpenVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OpenVolume {
    /// The volume.
    pub volume: VolumeId,
    /// The client that will hold it.
    pub client: ClientId,
    /// Its node, or NIL.
    pub node: NodeId,
    /// For people.
    pub client_name: String,
    /// Take over from another holder.
    pub force: bool,
}

/// See `Operation::ShareVolume`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShareVolume {
    /// Who, and which volume. By force it is taken from clients that do not share it.
    pub open: OpenVolume,
    /// What the client proves itself with.
    pub key: PublicKey,
    /// Where it is reached.
    pub address: String,
    /// 0: it joins; else its listing.
    pub since: u64,
    /// The holder that is gone, by all that is known.
    pub take_from: Option<ClientId>,
}

/// See `Operation::LeaveSharing`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaveSharing {
    /// The volume.
    pub volume: VolumeId,
    /// Who leaves.
    pub sharer: ClientId,
    /// Who says so: the same, or the holder, which misses it.
    pub client: ClientId,
    /// The current epoch, if it is the holder.
    pub epoch: Epoch,
}
