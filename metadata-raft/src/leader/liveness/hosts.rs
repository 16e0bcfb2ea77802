//! Reports of storage daemons about their hosts: the I/O back end, the certificate, and the state of
//! disk files.
//!
//! Invariant: a report on a disk file counts only from the disk's own node, and only while that
//! node is alive. The next heartbeat replaces it.

use std::collections::BTreeMap;

use ashlar_proto::ids::{DiskId, NodeId};
use ashlar_proto::rpc::metadata as pb;

use super::View;

/// Characters that are kept of a reported text.
const TEXT_MAX: usize = 512;

/// The last report of one node.
#[derive(Default, Debug)]
pub(crate) struct Host {
    pub io_backend: String,
    pub io_backend_reason: String,
    pub certificate: Option<pb::CertificateValidity>,
    files: BTreeMap<DiskId, pb::DiskFileStatus>,
}

impl Host {
    /// The report in a heartbeat of the node that has the disks `registered`.
    pub fn of(request: &pb::HeartbeatRequest, registered: impl Iterator<Item = DiskId>) -> Self {
        let bounded = |text: &str| text.chars().take(TEXT_MAX).collect::<String>();
        let files = registered.filter_map(|disk| {
            let mut file = request
                .disk_files
                .iter()
                .find(|f| f.disk_id == disk.0)?
                .clone();
            file.restore_error = bounded(&file.restore_error);
            Some((disk, file))
        });
        Self {
            io_backend: bounded(&request.io_backend),
            io_backend_reason: bounded(&request.io_backend_reason),
            certificate: request.certificate,
            files: files.collect(),
        }
    }
}

impl View<'_> {
    pub(crate) fn host(&self, node: NodeId) -> Option<&Host> {
        self.liveness.hosts.get(&node)
    }

    /// The state of a disk's file. `None` for a device.
    pub(crate) fn disk_file(&self, disk: DiskId) -> Option<&pb::DiskFileStatus> {
        let node = self.state.disk(disk)?.node;
        let file = self.host(node)?.files.get(&disk)?;
        self.liveness.node_alive(self.now, node).then_some(file)
    }

    /// Whether the disk's data may end with its daemon's process.
    pub(crate) fn is_file_missing(&self, disk: DiskId) -> bool {
        self.disk_file(disk).is_some_and(|file| file.missing)
    }
}
