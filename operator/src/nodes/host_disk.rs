//! Disk files for clusters without spare disks (docs/internals/operator.md, "Disk files").
//!
//! Invariants:
//! - Unless the values insist, a cluster that was set up with labels or disks of its own gets none.
//! - Only a node without any disk gets one, and no device is ever formatted.
//! - Nodes with one kernel get and grow their files in turn, so that each sees the space that is left.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use ashlar_kube::objects::name_of;
use ashlar_platform::input::size::Convention;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::{daemon, metadata as pb};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use super::file_system::FileSystem;
use crate::config::HostDisk;
use crate::context::{Context, annotation, label};
use crate::scheduling::accepts;

/// The default storage group selects nodes by it.
pub const STORAGE_LABEL: &str = "ashlar.io/storage";
/// On a Node that the operator has labeled.
const CHOSEN: &str = "ashlar.io/host-disk";
/// Nodes whose daemons are asked at a time.
const CONCURRENT_MAX: usize = 8;
/// Pause between the rounds in which files grow.
pub const GROWTH_PAUSE: Duration = Duration::from_secs(60);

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

fn is_to_be_labeled(settings: &HostDisk, node: &Node) -> bool {
    let is_undecided = label(node, STORAGE_LABEL).is_none() && annotation(node, CHOSEN).is_none();
    is_undecided && accepts(node, &settings.placement)
}

/// A node that has a disk file, or will get one.
struct Host<'a> {
    name: &'a str,
    /// Its storage daemon, if that runs.
    daemon: Option<&'a pb::Node>,
    file_system: FileSystem,
    has_file: bool,
    /// Whether its daemon is asked in this round to create or to grow its file.
    is_due: bool,
}

/// Labels new nodes and gives them their files. Returns why that failed, by node. With
/// `grows`, existing files take the space that the rule gives them now.
pub async fn round(
    cx: &Context,
    settings: &HostDisk,
    grows: bool,
) -> anyhow::Result<BTreeMap<String, String>> {
    let (nodes, disks) = (cx.nodes.objects(), cx.metadata.disks().await?);
    if !is_in_use(settings, &nodes, &disks) {
        return Ok(BTreeMap::new());
    }
    for node in &nodes {
        if is_to_be_labeled(settings, node) {
            let metadata =
                json!({ "labels": { STORAGE_LABEL: "true" }, "annotations": { CHOSEN: "true" } });
            cx.api
                .all::<Node>()
                .patch(node, json!({ "metadata": metadata }))
                .await?;
            tracing::info!(node = name_of(&**node), "made a node a storage node");
        }
    }
    let daemons = cx.metadata.nodes().await?;
    let hosts = nodes
        .iter()
        .filter_map(|node| host(settings, node, &daemons, &disks));
    let mut hosts: Vec<_> = hosts.collect();
    for host in hosts.iter_mut().filter(|_| grows) {
        host.is_due |= host.has_file && host.daemon.is_some();
    }
    let due = hosts.iter().filter(|host| host.is_due);
    let due: Vec<_> = due.map(|host| host.file_system.clone()).collect();
    hosts.retain(|host| due.iter().any(|other| other.may_be(&host.file_system)));
    let lookups = futures::stream::iter(&mut hosts).map(async |host| {
        if let Some(daemon) = host.daemon
            && let Some(found) = FileSystem::of_daemon(cx, daemon, &settings.path).await
        {
            host.file_system = found;
        }
    });
    lookups.buffer_unordered(CONCURRENT_MAX).count().await;
    let mut kernels = BTreeMap::<_, Vec<_>>::new();
    for host in hosts.iter().filter(|host| host.is_due) {
        kernels
            .entry(&host.file_system.boot_id)
            .or_default()
            .push(host);
    }
    let attempts =
        futures::stream::iter(kernels.values()).map(|due| add_files(cx, settings, due, &hosts));
    let problems = attempts.buffer_unordered(CONCURRENT_MAX).concat().await;
    Ok(problems.into_iter().collect())
}

fn host<'a>(
    settings: &HostDisk,
    node: &'a Node,
    daemons: &'a [pb::Node],
    disks: &[pb::Disk],
) -> Option<Host<'a>> {
    let name = name_of(node);
    let daemon = daemons
        .iter()
        .find(|d| d.name == name && d.alive && !d.admin_address.is_empty());
    let own = || disks.iter().filter(|disk| disk.node_name == name);
    let has_label = label(node, STORAGE_LABEL) == Some("true");
    // A node pool's template may bring the label. A node with devices of its own keeps to them.
    let is_chosen = settings.always
        || annotation(node, CHOSEN).is_some()
        || (has_label && own().all(|disk| disk.path == settings.path));
    let is_due = is_chosen && daemon.is_some() && !own().any(|disk| disk.alive);
    let has_file = own().any(|disk| disk.path == settings.path);
    let is_labeled = is_chosen && has_label;
    let is_expected = (is_labeled || is_to_be_labeled(settings, node)) && own().next().is_none();
    (is_due || has_file || is_expected).then(|| Host {
        name,
        daemon,
        file_system: FileSystem::of_node(node),
        has_file,
        is_due,
    })
}

/// Gives the nodes `due` their files, one after another. Returns the failures by node.
async fn add_files(
    cx: &Context,
    settings: &HostDisk,
    due: &[&Host<'_>],
    all: &[Host<'_>],
) -> Vec<(String, String)> {
    let (mut created, mut problems) = (Vec::new(), Vec::new());
    for host in due {
        let Some(daemon) = host.daemon else { continue };
        let mut peers = Peers::default();
        let sharing = all
            .iter()
            .filter(|peer| peer.file_system.may_be(&host.file_system));
        for peer in sharing.filter(|peer| peer.name != host.name) {
            match peer.has_file || created.contains(&peer.name) {
                true => peers.with_file += 1,
                false => peers.without_file += 1,
            }
        }
        match add_file(cx, settings, daemon, peers).await {
            Ok(()) => created.push(host.name),
            Err(error) => {
                let problem = format!("cannot create its disk file: {error:#}");
                problems.push((host.name.to_owned(), problem));
            }
        }
    }
    problems
}

/// The other nodes on a node's file system.
#[derive(Clone, Copy, Default)]
struct Peers {
    with_file: u32,
    without_file: u32,
}

async fn add_file(
    cx: &Context,
    settings: &HostDisk,
    node: &pb::Node,
    peers: Peers,
) -> anyhow::Result<()> {
    let explain = |status: tonic::Status| anyhow!("{}", status.message());
    let mut client = cx.metadata.daemon(node)?;
    let status = client
        .get_status(daemon::GetStatusRequest::default())
        .await
        .map_err(explain)?;
    let served = status.into_inner().disks;
    let has_file = (served.iter()).any(|disk| disk.path == settings.path && !disk.failed);
    if !served.is_empty() && !has_file {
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
        peers_with_file: peers.with_file,
        peers_without_file: peers.without_file,
        request_id: request_id(),
        ..Default::default()
    };
    let added = client.add_disk(request).await;
    if has_file {
        // The daemon logs a growth, and its failure. One of an earlier release refuses.
        return Ok(());
    }
    let disk = added.map_err(explain)?.into_inner();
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
