//! Disk files for clusters without spare disks (docs/internals/operator.md, "Disk files").
//!
//! Invariants:
//! - Unless the values insist, a cluster that was set up with labels or disks of its own gets none.
//! - Only a node without any disk gets one, and no device is ever formatted.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::anyhow;
use ashlar_kube::objects::name_of;
use ashlar_platform::input::size::Convention;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::{daemon, metadata as pb};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::config::HostDisk;
use crate::context::{Context, annotation, label};
use crate::scheduling::accepts;

/// The default storage group selects nodes by it.
pub const STORAGE_LABEL: &str = "ashlar.io/storage";
/// On a Node that the operator has labeled.
const CHOSEN: &str = "ashlar.io/host-disk";
/// Nodes whose daemons are asked at a time.
const CONCURRENT_MAX: usize = 8;

fn is_in_use(settings: &HostDisk, nodes: &[Arc<Node>], disks: &[pb::Disk]) -> bool {
    let is_new = disks.is_empty()
        && nodes
            .iter()
            .all(|node| label(&**node, STORAGE_LABEL) != Some("true"));
    settings.always
        || is_new
        || nodes
            .iter()
            .any(|node| annotation(&**node, CHOSEN).is_some())
        || disks.iter().any(|disk| disk.path == settings.path)
}

/// Labels new nodes and gives them their files. Returns why that failed, by node.
pub async fn round(cx: &Context, settings: &HostDisk) -> anyhow::Result<BTreeMap<String, String>> {
    use futures::StreamExt as _;

    let (nodes, disks) = (cx.nodes.objects(), cx.metadata.disks().await?);
    if !is_in_use(settings, &nodes, &disks) {
        return Ok(BTreeMap::new());
    }
    for node in &nodes {
        let is_undecided =
            label(&**node, STORAGE_LABEL).is_none() && annotation(&**node, CHOSEN).is_none();
        if is_undecided && accepts(node, &settings.placement) {
            let metadata =
                json!({ "labels": { STORAGE_LABEL: "true" }, "annotations": { CHOSEN: "true" } });
            cx.api
                .all::<Node>()
                .patch(node, json!({ "metadata": metadata }))
                .await?;
            tracing::info!(node = name_of(&**node), "made a node a storage node");
        }
    }
    let is_chosen = |name: &str| {
        let node = nodes.iter().find(|node| name_of(&***node) == name);
        node.is_some_and(|node| settings.always || annotation(&**node, CHOSEN).is_some())
    };
    let mut bare = cx.metadata.nodes().await?;
    bare.retain(|node| node.alive && !node.admin_address.is_empty() && is_chosen(&node.name));
    bare.retain(|node| {
        !disks
            .iter()
            .any(|disk| disk.node_id == node.node_id && disk.alive)
    });
    let attempts = futures::stream::iter(bare).map(async |node| {
        let error = add_file(cx, settings, &node).await.err()?;
        Some((node.name, format!("cannot create its disk file: {error:#}")))
    });
    Ok(attempts
        .buffer_unordered(CONCURRENT_MAX)
        .filter_map(std::future::ready)
        .collect()
        .await)
}

async fn add_file(cx: &Context, settings: &HostDisk, node: &pb::Node) -> anyhow::Result<()> {
    let explain = |status: tonic::Status| anyhow!("{}", status.message());
    let mut client = cx.metadata.daemon(node)?;
    let status = client
        .get_status(daemon::GetStatusRequest {})
        .await
        .map_err(explain)?;
    if !status.into_inner().disks.is_empty() {
        return Ok(());
    }
    let request = daemon::AddDiskRequest {
        path: settings.path.clone(),
        format: true,
        size_bytes: Convention::Kubernetes
            .size(&settings.max_size)
            .map_err(|why| anyhow!(why))?
            .bytes,
        keep_free_percent: settings.keep_free_percent,
        request_id: request_id(),
        ..Default::default()
    };
    let disk = client
        .add_disk(request)
        .await
        .map_err(explain)?
        .into_inner();
    tracing::info!(
        node = node.name,
        bytes = disk.capacity_bytes,
        "created a disk file"
    );
    Ok(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn an_existing_cluster_gets_no_files() {
        let settings = HostDisk {
            always: false,
            path: "/file".to_owned(),
            max_size: String::new(),
            keep_free_percent: 25,
            placement: Default::default(),
        };
        let in_use = |metadata: Value, paths: &[&str]| {
            let node = Arc::new(from_value(json!({ "metadata": metadata })).unwrap());
            let disk = |path: &&str| pb::Disk {
                path: (*path).to_owned(),
                ..Default::default()
            };
            is_in_use(
                &settings,
                &[node],
                &paths.iter().map(disk).collect::<Vec<_>>(),
            )
        };
        let labeled = json!({ "labels": { STORAGE_LABEL: "true" } });
        assert!(in_use(json!({}), &[]));
        assert!(!in_use(labeled.clone(), &[]));
        assert!(!in_use(json!({}), &["/dev/sdb"]));
        assert!(in_use(labeled, &["/dev/sdb", "/file"]));
    }
}
