//! Generated gRPC clients, servers and messages. One module per package.
#![expect(
    clippy::all,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    missing_docs,
    reason = "generated code; the .proto files are the documentation"
)]

/// `ashlar.metadata.v1`: cluster, nodes, disks, pools, volumes, attachments, watch.
pub mod metadata {
    tonic::include_proto!("ashlar.metadata.v1");

    // Generated code of other packages imports these messages by their package path.
    pub(super) use super::metadata as v1;
}

/// `ashlar.daemon.v1`: administration of a storage daemon.
pub mod daemon {
    tonic::include_proto!("ashlar.daemon.v1");
}

/// `ashlar.mirror.v1`: the link between the mirror workers of two clusters.
pub mod mirror {
    pub use self::v1::*;

    mod v1 {
        tonic::include_proto!("ashlar.mirror.v1");
    }
}

/// `ashlar.node.v1`: attaching volumes on a node (`nbd-client`'s local service).
pub mod node {
    tonic::include_proto!("ashlar.node.v1");
}

/// `ashlar.raft.v1`: transport between metadata members.
pub mod raft {
    tonic::include_proto!("ashlar.raft.v1");
}

/// `ashlar.share.v1`: the server of a shared file system.
pub mod share {
    tonic::include_proto!("ashlar.share.v1");
}

impl metadata::VolumeStatus {
    /// The name in JSON, metrics and text. Released programs know no state beyond `waiting`, which
    /// therefore includes an unavailable volume.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Ok => "ok",
            Self::Degraded => "degraded",
            Self::Waiting | Self::Unavailable => "waiting",
        }
    }
}

// The released type has these traits, which prost does not derive for a message with a map.
impl Eq for metadata::BackupInfo {}

impl std::hash::Hash for metadata::BackupInfo {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.backup_id.hash(state);
    }
}
