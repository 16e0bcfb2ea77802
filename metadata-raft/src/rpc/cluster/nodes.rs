//! Node RPCs: register, list and remove. Also admits the daemon instance that acts for a node.

use std::fmt::Display;
use std::time::Instant;

use ashlar_platform::level;
use ashlar_proto::identity_conflict::IdentityConflict;
use ashlar_proto::ids::NodeId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::DaemonInstance;
use tonic::Status;

use super::drain;
use crate::consensus::fault::{Fault, unexpected};
use crate::context::Context;
use crate::leader::liveness::View;
use crate::leader::liveness::node_identity::Admitted;
use crate::model::{
    Answer, Command, Feature, Node, Operation, Part, RequestKey, attacher_id, validate,
};
use crate::rpc::convert::{self, attacher};
use crate::workflows::node_removal::forget_node;

/// Longest instance key.
const KEY_BYTES_MAX: usize = 64;

pub(crate) async fn register_node(
    cx: &Context,
    request: pb::RegisterNodeRequest,
) -> Result<pb::Node, Fault> {
    if request.node_id.is_empty() {
        return register_attacher(cx, request).await;
    }
    check_level(
        cx,
        &storage_daemon_of(&request.name),
        request.speaks_level,
        &request.release,
    )?;
    let node = Node {
        id: convert::id("node_id", &request.node_id, NodeId::from_slice)?,
        name: request.name,
        labels: convert::labels(request.labels),
        admin_address: request.admin_address,
    };
    let request = convert::request_key(&request.request_id)?;
    cx.consensus.linearize().await?;
    check_registration(cx, &node)?;
    let same = cx.consensus.state().node(node.id) == Some(&node);
    let node = if same {
        node
    } else if let Some(old) = predecessor(cx, &node)? {
        let node = propose_node(cx, request, Operation::ReplaceNode { old, node }).await?;
        tracing::warn!(name = node.name, %old, new = %node.id, "a reinstalled node took over its name; replicas on disks that it no longer has will be rebuilt");
        cx.leader.liveness().forget_node(old);
        node
    } else {
        propose_node(cx, request, Operation::RegisterNode(node)).await?
    };
    cx.leader
        .liveness()
        .hear(Instant::now(), node.id, std::iter::empty());
    Ok(cx.with_view(|_, view| node_message(&node, view)))
}

/// The node with disks whose name a new node takes over. Fails while that node may be running.
fn predecessor(cx: &Context, new: &Node) -> Result<Option<NodeId>, Fault> {
    let state = cx.consensus.state();
    let may_replace = state.supports(Feature::NodeReplacement) && state.node(new.id).is_none();
    let old = state.node_by_name(&new.name);
    let Some(old) = old.filter(|old| may_replace && state.has_disks(old.id)) else {
        return Ok(None);
    };
    let mut liveness = cx.leader.liveness();
    let silence = liveness.age(Instant::now(), old.id).unwrap_or_default();
    let wait = liveness.owners.claim_name(old.id, new.id, silence);
    if wait.is_zero() {
        return Ok(Some(old.id));
    }
    Err(Status::already_exists(format!(
        "name: {} is the name of node {} at {}, which may still be running. This daemon takes \
         over the name if that node stays offline for {} s more; if both machines are to run, \
         start this one under another name",
        new.name,
        old.id,
        old.admin_address,
        wait.as_secs().max(1)
    ))
    .into())
}

/// Rejects a peer that does not support the cluster's feature level.
pub(crate) fn check_level(
    cx: &Context,
    who: &str,
    speaks: u32,
    release: &str,
) -> Result<(), Fault> {
    let state = cx.consensus.state();
    let (needed, since) = state.level();
    if speaks.max(level::FIRST) >= needed {
        return Ok(());
    }
    let release = if release.is_empty() { "?" } else { release };
    let message = format!(
        "{who} (release {release}) is too old: the cluster is at feature level {needed} since \
         release {since}; start release {since} or a newer one there"
    );
    Err(Status::failed_precondition(message).into())
}

/// Registers a node that attaches volumes. This shows that the node is online, but not that a
/// storage daemon runs there.
async fn register_attacher(
    cx: &Context,
    request: pb::RegisterNodeRequest,
) -> Result<pb::Node, Fault> {
    let key = convert::request_key(&request.request_id)?;
    let attacher = attacher(request);
    cx.consensus.linearize().await?;
    let node = {
        let state = cx.consensus.state();
        state
            .knows_attacher(&attacher)
            .then(|| state.attacher_node(&attacher))
    };
    let node = match node {
        Some(node) => node,
        None => propose_node(cx, key, Operation::RegisterAttacher(attacher)).await?,
    };
    {
        let (mut liveness, now) = (cx.leader.liveness(), Instant::now());
        liveness.hear_attacher(now, node.id);
        if node.id == attacher_id(&node.name) {
            liveness.hear(now, node.id, std::iter::empty());
        }
    }
    Ok(cx.with_view(|_, view| node_message(&node, view)))
}

async fn propose_node(
    cx: &Context,
    request: RequestKey,
    operation: Operation,
) -> Result<Node, Fault> {
    match cx.consensus.propose(Command { request, operation }).await? {
        Answer::Node(node) => Ok(node),
        other => Err(unexpected(&other)),
    }
}

pub(crate) async fn remove_node(
    cx: &Context,
    request: pb::RemoveNodeRequest,
) -> Result<pb::RemoveNodeResponse, Fault> {
    let node = convert::id("node_id", &request.node_id, NodeId::from_slice)?;
    let request = convert::request_key(&request.request_id)?;
    forget_node(cx, request, node).await?;
    Ok(pb::RemoveNodeResponse {})
}

pub(crate) async fn list_nodes(
    cx: &Context,
    _: pb::ListNodesRequest,
) -> Result<pb::ListNodesResponse, Fault> {
    cx.consensus.linearize().await?;
    Ok(cx.with_view(|state, view| pb::ListNodesResponse {
        nodes: state.nodes().map(|n| node_message(n, view)).collect(),
    }))
}

pub(crate) fn storage_daemon_of(node: &dyn Display) -> String {
    format!("node {node}: its storage daemon")
}

fn node_message(node: &Node, view: &View<'_>) -> pb::Node {
    let age = view.liveness.age(view.now, node.id);
    let silence = view.liveness.absence(view.now, node.id).unwrap_or_default();
    let (speaks_level, release) = view.liveness.speaks(node.id).cloned().unwrap_or_default();
    let host = view.host(node.id);
    pb::Node {
        io_backend: host.map(|h| h.io_backend.clone()).unwrap_or_default(),
        io_backend_reason: host
            .map(|h| h.io_backend_reason.clone())
            .unwrap_or_default(),
        silence_ms: u64::try_from(silence.as_millis()).unwrap_or(u64::MAX),
        speaks_level,
        release,
        node_id: node.id.to_vec(),
        name: node.name.clone(),
        labels: node.labels.clone().into_iter().collect(),
        admin_address: node.admin_address.clone(),
        alive: view.liveness.node_alive(view.now, node.id),
        last_heartbeat_age_ms: age.map_or(u64::MAX, |a| {
            u64::try_from(a.as_millis()).unwrap_or(u64::MAX)
        }),
        service: drain::message(view.state.service(Part::Node(node.id))).into(),
    }
}

/// Admits a daemon to act for a node, or refuses it. An older daemon names no instance and is
/// admitted, and so is any daemon of a node that is not registered.
pub(crate) fn claim_node(
    cx: &Context,
    node: NodeId,
    instance: Option<&DaemonInstance>,
) -> Result<(), Fault> {
    let Some(instance) = instance else {
        return Ok(());
    };
    if instance.key.len() > KEY_BYTES_MAX {
        let why = format!("instance: the key has more than {KEY_BYTES_MAX} bytes");
        return Err(Status::invalid_argument(why).into());
    }
    validate::name("name", &instance.name)?;
    validate::text("admin_address", &instance.admin_address)?;
    // A leader without quorum refuses heartbeats, so that the owner's silence proves nothing.
    let role = cx.consensus.role();
    if role.leading_term.is_none() || !role.in_touch {
        return Err(Fault::NotLeader);
    }
    let state = cx.consensus.state();
    let Some(node) = state.node(node) else {
        return Ok(());
    };
    let (mut liveness, now) = (cx.leader.liveness(), Instant::now());
    let silence = liveness.age(now, node.id).unwrap_or_default();
    match liveness.owners.claim(now, node, instance, silence) {
        Ok(Admitted::Owner) => {}
        // Ends the silence, so that a second claimant cannot follow at once.
        Ok(Admitted::NewOwner) => liveness.hear(now, node.id, std::iter::empty()),
        Err(conflict) => return Err(refusal(conflict, node)),
    }
    Ok(())
}

/// Refuses a registration by another daemon than the one that has claimed the node.
pub(crate) fn check_registration(cx: &Context, wanted: &Node) -> Result<(), Fault> {
    cx.with_view(|state, view| {
        let silence = view.liveness.age(view.now, wanted.id).unwrap_or_default();
        match state.node(wanted.id) {
            Some(node) if view.liveness.owners.is_displaced_by(wanted, silence) => {
                Err(refusal(IdentityConflict::Pending, node))
            }
            _ => Ok(()),
        }
    })
}

fn refusal(conflict: IdentityConflict, node: &Node) -> Fault {
    let (id, name, address) = (node.id, &node.name, &node.admin_address);
    let message = match conflict {
        IdentityConflict::Pending => format!(
            "node id {id} belongs to the storage daemon of {name} at {address}, which may still \
             be running; waiting for its heartbeats to stop"
        ),
        IdentityConflict::Confirmed => format!(
            "node id {id} is in use by the running storage daemon of {name} at {address}: one of \
             the two machines is a clone of the other"
        ),
    };
    conflict.status(message).into()
}
