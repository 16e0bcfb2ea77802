//! Disk RPCs: register, list and remove.

use std::time::Instant;

use ashlar_proto::ids::{DiskId, Incarnation, NodeId};
use ashlar_proto::rpc::metadata as pb;

use super::disk_ownership::DiskClaim;
use super::drain;
use super::nodes::claim_node;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::leader::liveness::{DiskReport, View};
use crate::model::{Command, Disk, Operation, State};
use crate::planner::{DiskView as _, placement};
use crate::rpc::convert;

pub(crate) async fn register_disk(
    cx: &Context,
    request: pb::RegisterDiskRequest,
) -> Result<pb::Disk, Fault> {
    let disk = Disk {
        id: convert::id("disk_id", &request.disk_id, DiskId::from_slice)?,
        node: convert::id("node_id", &request.node_id, NodeId::from_slice)?,
        path: request.path,
        data_address: request.data_address,
        capacity_bytes: request.capacity_bytes,
        incarnation: Incarnation(request.incarnation),
        labels: convert::labels(request.labels),
    };
    let comes = DiskClaim {
        disk: &disk,
        generation: request.generation,
        opens: request.opens,
    };
    let instance = request.instance;
    let (request, opens) = (convert::request_key(&request.request_id)?, request.opens);
    cx.consensus.linearize().await?;
    claim_node(cx, disk.node, instance.as_ref())?;
    if let Some(operation) = cx.with_view(|_, view| comes.judge(view))? {
        cx.consensus.propose(Command { request, operation }).await?;
        cx.leader.liveness().give(disk.id);
    }
    if opens {
        return Ok(cx.with_view(|state, view| match state.disk(disk.id) {
            Some(known) => disk_message(state, known, view),
            None => pb::Disk::default(),
        }));
    }
    let report = DiskReport::default();
    cx.leader.liveness().hear(
        Instant::now(),
        disk.node,
        std::iter::once((disk.id, report)),
    );
    cx.leader.hints.rebuild.notify_one();
    Ok(cx.with_view(|state, view| disk_message(state, &disk, view)))
}

pub(crate) async fn list_disks(
    cx: &Context,
    request: pb::ListDisksRequest,
) -> Result<pb::ListDisksResponse, Fault> {
    let node = if request.node_id.is_empty() {
        None
    } else {
        Some(convert::id(
            "node_id",
            &request.node_id,
            NodeId::from_slice,
        )?)
    };
    cx.consensus.linearize().await?;
    Ok(cx.with_view(|state, view| pb::ListDisksResponse {
        disks: state
            .disks()
            .filter(|d| node.is_none_or(|n| n == d.node))
            .map(|d| disk_message(state, d, view))
            .collect(),
    }))
}

pub(crate) async fn remove_disk(
    cx: &Context,
    request: pb::RemoveDiskRequest,
) -> Result<pb::RemoveDiskResponse, Fault> {
    let disk = convert::id("disk_id", &request.disk_id, DiskId::from_slice)?;
    let request = convert::request_key(&request.request_id)?;
    cx.consensus
        .propose(Command {
            request,
            operation: Operation::RemoveDisk(disk),
        })
        .await?;
    cx.leader.liveness().forget(disk);
    Ok(pb::RemoveDiskResponse {})
}

fn disk_message(state: &State, disk: &Disk, view: &View<'_>) -> pb::Disk {
    let report = view.liveness.disk(disk.id);
    let usage = state.disk_use(disk.id);
    pb::Disk {
        disk_id: disk.id.to_vec(),
        node_id: disk.node.to_vec(),
        node_name: state
            .node(disk.node)
            .map(|n| n.name.clone())
            .unwrap_or_default(),
        path: disk.path.clone(),
        data_address: disk.data_address.clone(),
        capacity_bytes: disk.capacity_bytes,
        used_bytes: report.used_bytes,
        incarnation: disk.incarnation.0,
        labels: disk.labels.clone().into_iter().collect(),
        alive: view.alive(disk.id),
        failed: report.failed,
        file_missing: view.is_file_missing(disk.id),
        unreachable: view.unreachable_for(disk.id).is_some(),
        replica_count: usage.replicas,
        provisioned_bytes: usage.provisioned_bytes,
        service: drain::message(state.disk_service(disk.id)).into(),
        takes_replicas: placement::takes_replicas(state, view, disk),
        generation: state.generation(disk.id),
    }
}
