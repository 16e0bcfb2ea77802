//! Nodes that share a file system, as the containers of kind and k3d do.
//!
//! Invariants:
//! - Nodes with different kernels share nothing, whatever image they came from.
//! - Nodes with one kernel share a file system unless their daemons show otherwise. A wrong guess
//!   only makes files smaller.

use std::path::Path;
use std::time::Duration;

use ashlar_proto::rpc::{daemon, metadata as pb};
use k8s_openapi::api::core::v1::Node;

use crate::context::Context;

/// A daemon answers within five seconds, even with a hung disk.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);

/// The file system for a node's disk file, as far as it is known.
#[derive(Clone, Default)]
pub struct FileSystem {
    pub boot_id: Option<String>,
    device: Option<u64>,
}

impl FileSystem {
    /// The kubelet's knowledge, which is there before the node's daemon starts.
    pub fn of_node(node: &Node) -> Self {
        let info = node
            .status
            .as_ref()
            .and_then(|status| status.node_info.as_ref());
        let boot_id = info.map(|info| info.boot_id.replace('-', ""));
        Self {
            boot_id: boot_id.filter(|id| !id.is_empty()),
            device: None,
        }
    }

    /// The daemon's knowledge of where `file` would be. `None` if it is offline or too old.
    pub async fn of_daemon(cx: &Context, node: &pb::Node, file: &str) -> Option<Self> {
        let directory = Path::new(file).parent()?.display().to_string();
        let mut client = cx.metadata.daemon(node).ok()?;
        let call = client.get_status(daemon::GetStatusRequest { directory });
        let status = tokio::time::timeout(STATUS_TIMEOUT, call)
            .await
            .ok()?
            .ok()?;
        let id = status.into_inner().file_system?;
        Some(Self {
            boot_id: Some(id.boot_id),
            device: (id.device != 0).then_some(id.device),
        })
    }

    pub fn may_be(&self, other: &Self) -> bool {
        let kernels = self.boot_id.as_ref().zip(other.boot_id.as_ref());
        kernels.is_none_or(|(a, b)| a == b)
            && self.device.zip(other.device).is_none_or(|(a, b)| a == b)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_nodes_with_one_kernel_share_a_file_system() {
        let reported = |boot_id: &str, device| FileSystem {
            boot_id: Some(boot_id.to_owned()),
            device,
        };
        let starting = |id: &str| {
            let node = json!({ "status": { "nodeInfo": { "bootID": id } } });
            FileSystem::of_node(&from_value(node).unwrap())
        };
        let own = reported("aabb", Some(1));
        assert!(own.may_be(&reported("aabb", Some(1))));
        assert!(own.may_be(&reported("aabb", None)), "an overlay");
        assert!(own.may_be(&starting("aa-bb")));
        assert!(!own.may_be(&reported("aabb", Some(2))));
        assert!(!own.may_be(&reported("ccdd", Some(1))), "a cloned machine");
        assert!(!own.may_be(&starting("cc-dd")));
    }
}
