//! `ashlar disk`: disk management. The node's storage daemon adds and removes disks. The metadata
//! cluster refuses to deregister a disk that holds replicas.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_platform::input::labels::{Changes, Labels};
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::{daemon as daemon_pb, metadata as pb};
use ashlar_proto::unstable::device;
use clap::Subcommand;
use comfy_table::Cell;
use serde::Serialize;

use super::maintenance::{self, DrainArgs, Target};
use super::{Context, SelectorArgs};
use crate::client::{disk_state, find_disk, find_living_disk};
use crate::error::{CliError, Result};
use crate::output::{self, Column, cell, health};
use crate::size;

/// Subcommands of `ashlar disk`.
#[derive(Subcommand, Debug)]
pub enum DiskCommand {
    /// List disks
    List {
        /// List only the disks of this node (name or ID)
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        selector: SelectorArgs,
    },
    /// Add a block device or file to a node. A blank disk needs --format
    Add {
        /// Add the disk to this node (name or ID)
        #[arg(long)]
        node: String,
        /// Use the device or file at this path on the node
        path: String,
        /// Format the disk first; fails if it contains data
        #[arg(long)]
        format: bool,
        /// Create a file of this size, such as 100GiB (requires --format)
        #[arg(long, value_parser = size::argument, requires = "format")]
        size: Option<u64>,
        /// Set labels for pool selectors, separated by commas (repeatable)
        #[arg(long = "label", visible_alias = "labels", value_name = "NAME=VALUE", value_parser = Labels::parse)]
        labels: Vec<Labels>,
    },
    /// Change the disk labels that pool selectors match. Existing replicas stay in place
    Label {
        /// Select the disk by ID, unique ID prefix or suffix, path, or NODE:PATH
        disk: String,
        /// Set a label with NAME=VALUE, or remove it with NAME-. The label `media` (nvme, ssd or
        /// hdd) is detected unless set
        #[arg(required = true, value_parser = Changes::parse)]
        labels: Vec<Changes>,
    },
    /// Mark a disk unschedulable. Existing replicas stay in place
    Cordon {
        /// Select the disk by ID, unique ID prefix or suffix, path, or NODE:PATH
        disk: String,
    },
    /// Mark a disk schedulable again, ending a cordon or an evacuation
    Uncordon {
        /// Select the disk by ID, unique ID prefix or suffix, path, or NODE:PATH
        disk: String,
    },
    /// Move all replicas off a disk and keep it unschedulable until `uncordon`
    #[command(visible_alias = "drain")]
    Evacuate {
        /// Select the disk by ID, unique ID prefix or suffix, path, or NODE:PATH
        disk: String,
        #[command(flatten)]
        wait: DrainArgs,
    },
    /// Move all replicas to a new disk on the same node, or to other disks if failure domains
    /// require it
    Replace {
        /// Select the old disk by ID, unique ID prefix or suffix, path, or NODE:PATH
        disk: String,
        /// Use the device or file at this path as the new disk. It may be already added, formatted,
        /// or blank (with --format)
        path: String,
        /// Format the disk first; fails if it contains data
        #[arg(long)]
        format: bool,
        /// Create a file of this size, such as 100GiB (requires --format)
        #[arg(long, value_parser = size::argument, requires = "format")]
        size: Option<u64>,
        #[command(flatten)]
        wait: DrainArgs,
    },
    /// Remove a disk that holds no replicas. The disk is not wiped
    Remove {
        /// Select the disk by ID, unique ID prefix or suffix, path, or NODE:PATH
        disk: String,
    },
}

/// Time for a daemon to register a disk that was added.
const REGISTERED_WITHIN: Duration = Duration::from_secs(15);
/// After this time it is said what a command waits for.
const SILENT_MAX: Duration = Duration::from_secs(3);
/// A disk that is fuller than this is worth a warning.
const NEARLY_FULL_PERCENT: u64 = 85;

/// Whether a disk is worth a warning.
pub fn is_nearly_full(used_bytes: u64, capacity_bytes: u64) -> bool {
    used_bytes.saturating_mul(100) >= capacity_bytes.saturating_mul(NEARLY_FULL_PERCENT)
        && capacity_bytes > 0
}

/// A disk as it is shown.
#[derive(Serialize)]
pub struct DiskView {
    id: String,
    node: String,
    path: String,
    state: &'static str,
    service: &'static str,
    alive: bool,
    failed: bool,
    /// Its daemon serves it, but no other node reaches it on the data path.
    unreachable: bool,
    data_address: String,
    capacity_bytes: u64,
    used_bytes: u64,
    provisioned_bytes: u64,
    replicas: u32,
    incarnation: u64,
    labels: BTreeMap<String, String>,
}

/// Columns of [`DiskView::row`].
pub const HEADER: [Column; 10] = [
    Column::Left("node"),
    Column::Left("path"),
    Column::Left("state"),
    Column::Right("capacity"),
    Column::Right("used"),
    Column::Right("provisioned"),
    Column::Right("replicas"),
    Column::Left("labels"),
    Column::Left("address"),
    Column::Left("id"),
];

impl DiskView {
    /// From the message.
    pub fn new(disk: pb::Disk) -> Self {
        Self {
            id: output::id_text(&disk.disk_id),
            state: disk_state(&disk),
            service: maintenance::name(disk.service()),
            node: disk.node_name,
            path: disk.path,
            alive: disk.alive,
            failed: disk.failed,
            unreachable: disk.unreachable,
            data_address: disk.data_address,
            capacity_bytes: disk.capacity_bytes,
            used_bytes: disk.used_bytes,
            provisioned_bytes: disk.provisioned_bytes,
            replicas: disk.replica_count,
            incarnation: disk.incarnation,
            labels: disk.labels.into_iter().collect(),
        }
    }

    fn shown(&self) -> String {
        let mut shown = maintenance::with_state(self.state, self.service);
        if self.unreachable {
            shown.push_str(", unreachable");
        }
        if is_nearly_full(self.used_bytes, self.capacity_bytes) {
            shown.push_str(", nearly full");
        }
        shown
    }

    /// One row of the table.
    pub fn row(&self) -> Vec<Cell> {
        vec![
            cell(&self.node),
            cell(&self.path),
            health(self.shown(), self.alive && !self.failed),
            cell(size::format(self.capacity_bytes)),
            cell(size::format(self.used_bytes)),
            cell(size::format(self.provisioned_bytes)),
            cell(self.replicas),
            cell(output::labels(&self.labels)),
            cell(&self.data_address),
            cell(&self.id),
        ]
    }
}

/// Runs a command.
pub async fn run(command: &DiskCommand, context: &mut Context) -> Result<()> {
    match command {
        DiskCommand::List { node, selector } => list(node.as_deref(), selector, context).await,
        DiskCommand::Add {
            node,
            path,
            format,
            size,
            labels,
        } => {
            let request = daemon_pb::AddDiskRequest {
                path: path.clone(),
                format: *format,
                size_bytes: size.unwrap_or(0),
                labels: Labels::collect(labels),
                request_id: request_id(),
                keep_free_percent: 0,
                peers_with_file: 0,
                peers_without_file: 0,
            };
            add(node, request, context).await
        }
        DiskCommand::Remove { disk } => remove(disk, context).await,
        DiskCommand::Label { disk, labels } => label(disk, labels, context).await,
        DiskCommand::Cordon { disk } => {
            let disk = target(disk, context).await?;
            maintenance::change(context, &disk, pb::Service::Cordoned).await
        }
        DiskCommand::Uncordon { disk } => {
            let disk = target(disk, context).await?;
            maintenance::change(context, &disk, pb::Service::InUse).await
        }
        DiskCommand::Evacuate { disk, wait } => {
            let disk = target(disk, context).await?;
            maintenance::drain(context, &disk, Vec::new(), *wait).await
        }
        DiskCommand::Replace {
            disk,
            path,
            format,
            size,
            wait,
        } => {
            let disks = context.metadata.disks().await?;
            let old = find_disk(&disks, disk)?.clone();
            // A new one in the old one's place has its path.
            let served = disks
                .iter()
                .find(|d| d.node_id == old.node_id && d.path == *path && d.alive);
            let new = match served {
                Some(disk) => disk.disk_id.clone(),
                None => {
                    let mut labels = old.labels.clone();
                    // It describes the old disk, and would override what the daemon detects.
                    labels.remove(device::LABEL);
                    let request = daemon_pb::AddDiskRequest {
                        path: path.clone(),
                        format: *format,
                        size_bytes: size.unwrap_or(0),
                        labels,
                        request_id: request_id(),
                        keep_free_percent: 0,
                        peers_with_file: 0,
                        peers_without_file: 0,
                    };
                    let id = begin_to_serve(&old.node_id, request, context)
                        .await?
                        .1
                        .disk_id;
                    wait_registered(&id, context).await?;
                    id
                }
            };
            if new == old.disk_id {
                return Err(CliError::usage(format!(
                    "cannot replace {path} with itself; specify the path of the new disk"
                )));
            }
            maintenance::drain(context, &Target::disk(&old), new, *wait).await
        }
    }
}

async fn target(text: &str, context: &mut Context) -> Result<Target> {
    let disks = context.metadata.disks().await?;
    Ok(Target::disk(find_disk(&disks, text)?))
}

/// A disk was added: its daemon registers it at once.
async fn wait_registered(id: &[u8], context: &mut Context) -> Result<()> {
    let deadline = Instant::now() + REGISTERED_WITHIN;
    loop {
        let disks = context.metadata.disks().await?;
        if disks.iter().any(|d| d.disk_id == id && d.alive) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(CliError::unavailable(format!(
                "added disk {}, but its storage daemon did not register it in time",
                output::id_text(id)
            ))
            .hint("check the storage daemon's log, then repeat the command"));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn list(node: Option<&str>, selector: &SelectorArgs, context: &mut Context) -> Result<()> {
    let mut disks = context.metadata.disks().await?;
    disks.retain(|disk| selector.matches(&disk.labels));
    if let Some(name) = node {
        let node = context.metadata.node(name).await?;
        disks.retain(|d| d.node_id == node.node_id);
    }
    let disks: Vec<DiskView> = disks.into_iter().map(DiskView::new).collect();
    context.output.list(&disks, &HEADER, DiskView::row)
}

#[derive(Serialize)]
struct AddedView {
    id: String,
    node: String,
    path: String,
    capacity_bytes: u64,
}

/// Waits until a disk is open, and says why if that takes long.
async fn opened<T>(adding: impl Future<Output = T>) -> T {
    tokio::pin!(adding);
    tokio::select! {
        answer = &mut adding => return answer,
        () = tokio::time::sleep(SILENT_MAX) => {
            eprintln!("waiting for the disk to open, which reads 8 GiB per TiB stored");
        }
    }
    adding.await
}

/// Lets a node's daemon serve a disk. One that was removed before is used again: it is wanted.
async fn begin_to_serve(
    node: &[u8],
    request: daemon_pb::AddDiskRequest,
    context: &mut Context,
) -> Result<(pb::Node, daemon_pb::DiskInfo)> {
    let node = context.metadata.node(&output::id_text(node)).await?;
    let known = context.metadata.disks().await?;
    let cluster = context.metadata.cluster().await?.cluster_id;
    let mut daemon = context.metadata.patient_daemon(&node.admin_address).await?;
    let doing = format!("add disk {} on {}", request.path, node.name);
    let info = opened(daemon.add_disk(request))
        .await
        .map_err(|status| {
            let error = CliError::from_status(&doing, &status);
            match status.code() {
                tonic::Code::FailedPrecondition => error.hint(
                    "a blank disk needs --format; a disk with other data must be wiped first",
                ),
                tonic::Code::AlreadyExists => {
                    error.hint("list the existing disks with `ashlar disk list`")
                }
                _ => error,
            }
        })?
        .into_inner();
    // What is said of a disk that the cluster has stays, as of one that was drained and comes from another node. A cluster without identity waits to
    // be recovered, and has removed none.
    let is_known = known.iter().any(|d| d.disk_id == info.disk_id);
    if !is_known && !output::id_text(&cluster).is_empty() {
        let target = Target {
            part: pb::set_service_request::Part::DiskId(info.disk_id.clone()),
            text: format!("disk {}", output::id_text(&info.disk_id)),
        };
        let in_use = pb::Service::InUse;
        maintenance::set(&mut context.metadata, &target, in_use, Vec::new()).await?;
    }
    Ok((node, info))
}

async fn add(node: &str, request: daemon_pb::AddDiskRequest, context: &mut Context) -> Result<()> {
    let node = context.metadata.node(node).await?;
    let (node, info) = begin_to_serve(&node.node_id, request, context).await?;
    let view = AddedView {
        id: output::id_text(&info.disk_id),
        node: node.name,
        path: info.path,
        capacity_bytes: info.capacity_bytes,
    };
    let sentence = format!(
        "added disk {} ({} on {}) with {} of usable capacity",
        view.id,
        view.path,
        view.node,
        size::format(view.capacity_bytes)
    );
    context.output.done(&view, &sentence)
}

#[derive(Serialize)]
struct LabelledView {
    id: String,
    node: String,
    path: String,
    labels: BTreeMap<String, String>,
}

async fn label(text: &str, changes: &[Changes], context: &mut Context) -> Result<()> {
    let disks = context.metadata.disks().await?;
    // Its daemon keeps them.
    let disk = find_living_disk(&disks, text)?;
    let node = context
        .metadata
        .node(&output::id_text(&disk.node_id))
        .await?;
    let mut daemon = context.metadata.daemon(&node.admin_address).await?;
    let (set, remove) = Changes::collect(changes);
    let request = daemon_pb::SetDiskLabelsRequest {
        disk_id: disk.disk_id.clone(),
        request_id: request_id(),
        set,
        remove,
    };
    let id = output::id_text(&disk.disk_id);
    let labelled = daemon.set_disk_labels(request).await;
    let info = labelled
        .map_err(|status| CliError::from_status(&format!("label disk {id}"), &status))?
        .into_inner();
    let view = LabelledView {
        id,
        node: node.name,
        path: info.path,
        labels: info.labels.into_iter().collect(),
    };
    let sentence = format!(
        "labels of disk {} ({} on {}): {}",
        view.id,
        view.path,
        view.node,
        output::labels(&view.labels)
    );
    context.output.done(&view, &sentence)
}

#[derive(Serialize)]
struct RemovedView {
    id: String,
    node: String,
    path: String,
    /// The node's daemon was told to stop serving it; false when the node is silent, or its daemon could not open the disk.
    daemon_told: bool,
}

async fn remove(text: &str, context: &mut Context) -> Result<()> {
    let disks = context.metadata.disks().await?;
    let disk = find_disk(&disks, text)?;
    let id = output::id_text(&disk.disk_id);
    if disk.replica_count > 0 {
        return Err(CliError::conflict(format!(
            "cannot remove disk {id}: it holds {} replica(s)",
            disk.replica_count
        ))
        .hint(format!(
            "evacuate it first: `ashlar disk evacuate {id} --wait`"
        )));
    }
    // The daemon first: else its next heartbeat would register the disk again.
    let nodes = context.metadata.nodes().await?;
    let node = nodes.iter().find(|n| n.node_id == disk.node_id);
    let mut daemon_told = false;
    if let Some(node) = node.filter(|n| n.alive) {
        let mut daemon = context.metadata.patient_daemon(&node.admin_address).await?;
        let request = daemon_pb::RemoveDiskRequest {
            disk_id: disk.disk_id.clone(),
            request_id: request_id(),
        };
        match daemon.remove_disk(request).await {
            Ok(_) => daemon_told = true,
            // An earlier attempt may have got this far.
            Err(status) if status.code() == tonic::Code::NotFound => {}
            Err(status) => {
                return Err(CliError::from_status(&format!("remove disk {id}"), &status));
            }
        }
    }
    let request = pb::RemoveDiskRequest {
        request_id: request_id(),
        disk_id: disk.disk_id.clone(),
    };
    context
        .metadata
        .call(&format!("remove disk {id}"), request, async |mut c, q| {
            c.remove_disk(q).await
        })
        .await
        .map_err(|e| {
            e.hint(format!(
                "to add the disk back: `ashlar disk add --node {} {}`",
                disk.node_name, disk.path
            ))
        })?;
    let view = RemovedView {
        id,
        node: disk.node_name.clone(),
        path: disk.path.clone(),
        daemon_told,
    };
    let mut sentence = format!("removed disk {} ({} on {})", view.id, view.path, view.node);
    if !view.daemon_told {
        sentence.push_str(&format!(
            "; its storage daemon was not notified: if the disk comes back online, it is listed \
             again but stays unschedulable until `ashlar disk uncordon {}`",
            view.id
        ));
    }
    context.output.done(&view, &sentence)
}
