//! Authorization: whether a caller may act for the node or client in its request.
//!
//! Invariants:
//! - A daemon or client acts only for the node in its certificate, unless that is valid for any
//!   node.
//! - A disk changes nodes only if its node no longer serves it and the new node presents the disk's
//!   secret. Disk ids are public.
//! - A client gets the data of a volume or its snapshots only where the volume is published or
//!   attached. A daemon gets only volumes of which it has replicas.
//! - Revocable access is checked against a state that a quorum has confirmed.

use ashlar_platform::grpc::Standing;
use ashlar_platform::identity::Identity;
use ashlar_proto::access::Role;
use ashlar_proto::ids::{ClientId, DiskId, NodeId, SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use super::origin::Origin;
use super::request_scope::{Actor, Scope};
use super::worker_roles;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::leader::liveness::View;
use crate::leader::sharers::sharers;
use crate::model::{AttachMode, State, Volume, attacher_id};

/// Rejects a request that acts for another node or client.
pub(crate) async fn check_actor(
    cx: &Context,
    origin: &Origin,
    scope: &Scope<'_>,
) -> Result<(), Fault> {
    let identity = match &origin.caller.standing {
        Standing::Unchecked => return Ok(()),
        Standing::Refused(why) => return Err(Status::unauthenticated(&**why).into()),
        Standing::Known(identity) => identity,
    };
    if worker_roles::is_worker(identity.role) {
        return worker_roles::check(cx, identity.role, scope).await;
    }
    if matches!(identity.role, Role::Admin | Role::Metadata) || matches!(scope.actor, Actor::Any) {
        return Ok(());
    }
    let wants_data = matches!(scope.actor, Actor::Opener { .. } | Actor::Reader { .. });
    if !wants_data && authorize(cx, identity, &scope.actor).is_ok() {
        return Ok(());
    }
    // A new leader may not yet have applied a grant or a revocation.
    cx.consensus.linearize().await?;
    Ok(authorize(cx, identity, &scope.actor)?)
}

fn authorize(cx: &Context, identity: &Identity, actor: &Actor<'_>) -> Result<(), Status> {
    match *actor {
        Actor::DiskOwner {
            node,
            disk,
            has_it,
            opens,
        } => {
            is_node(&cx.consensus.state(), identity, node)?;
            // A node that has the disk may query its owner.
            if opens && has_it {
                return Ok(());
            }
            cx.with_view(|_, view| may_serve(view, node, disk, has_it))
        }
        ref other => may_act(&cx.consensus.state(), identity, other),
    }
}

/// Checks that a node may register a disk. The handler rejects a missing id.
fn may_serve(
    view: &View<'_>,
    node: &[u8],
    disk: Option<DiskId>,
    has_it: bool,
) -> Result<(), Status> {
    let Some(disk) = disk else {
        return Ok(());
    };
    let why = match view.state.disk(disk).map(|known| known.node) {
        Some(known) if known.0 == node => return Ok(()),
        Some(known) if view.is_served(disk) => format!(
            "disk_id: disk {disk} is served by another node ({known}); if the disk was moved, \
             stop that node's storage daemon or remove the disk from it"
        ),
        _ if has_it => return Ok(()),
        _ => format!(
            "secret: this node did not prove that it has disk {disk} with the secret in the \
             disk's first blocks; upgrade its storage daemon, or return the disk to its previous \
             node"
        ),
    };
    Err(Status::permission_denied(why))
}

fn may_act(state: &State, identity: &Identity, actor: &Actor<'_>) -> Result<(), Status> {
    match *actor {
        Actor::Any | Actor::Viewer { .. } | Actor::DiskOwner { .. } => Ok(()),
        Actor::Registering { name, node } => {
            let known = NodeId::from_slice(node).and_then(|id| state.node(id));
            let foreign = known.map(|n| n.name.as_str()).filter(|n| !identity.is(n));
            match foreign.or((!identity.is(name)).then_some(name)) {
                Some(other) if identity.is(name) => Err(Status::permission_denied(format!(
                    "{}. Its data directory has the node id of {other}. If this machine is a \
                     clone: stop the daemon, delete its data directory, and run `storage-daemon \
                     format --force` on each copied disk",
                    wrong_node(identity, other).message()
                ))),
                Some(other) => Err(wrong_node(identity, other)),
                None => Ok(()),
            }
        }
        Actor::Node(node) => is_node(state, identity, node),
        Actor::Opener { node, volume, mode } => {
            may_open_there(state, identity, node, mode)?;
            let volume = find(state, volume);
            match identity.role {
                Role::Client => check_has_access(state, identity, volume),
                _ => check_stores_replica(state, identity, node, volume),
            }
        }
        Actor::Reader { snapshot, ticket } => match identity.role {
            Role::Client => check_has_access(state, identity, of_snapshot(state, snapshot)),
            // Other roles may list changed blocks, but not read them.
            _ if ticket => Err(Status::permission_denied(format!(
                "client_key: {identity} may not get a ticket to read a snapshot; use a client or \
                 admin certificate"
            ))),
            _ => Ok(()),
        },
        Actor::Holder { volume, client } => {
            match (find(state, volume), ClientId::from_slice(client)) {
                (Some(volume), Some(client)) => {
                    let users = state.attachments(volume).map(|a| (a.client, a.node));
                    let users = users.chain(sharers(state, volume));
                    let mut all = users.filter(|(id, _)| *id == client);
                    all.try_for_each(|(_, node)| match node.is_nil() && !identity.is_any() {
                        true => Err(wrong_node(identity, "- (none)")),
                        false => is_node(state, identity, &node.to_vec()),
                    })
                }
                // The handler rejects the request, or it is a retry of a completed one.
                _ => Ok(()),
            }
        }
        Actor::Holders { volumes, client } => volumes.iter().try_for_each(|told| {
            let volume = &told.volume_id;
            may_act(state, identity, &Actor::Holder { volume, client })
        }),
        Actor::Writer { volume } => check_may_write(state, identity, find(state, volume)),
    }
}

/// Checks that the caller may open volumes for this node in this mode.
fn may_open_there(
    state: &State,
    identity: &Identity,
    node: &[u8],
    mode: i32,
) -> Result<(), Status> {
    if identity.role == Role::Node && mode != pb::AttachMode::Care as i32 {
        return Err(Status::permission_denied(format!(
            "{identity} may only attach volumes for maintenance; use a client certificate \
             (`ashlar certs issue client NAME`)"
        )));
    }
    let nobody = NodeId::from_slice(node).is_none_or(|id| id.is_nil());
    if nobody && identity.is_any() {
        return Ok(());
    }
    if nobody {
        return Err(Status::permission_denied(format!(
            "node_id: {identity} may open volumes only for its own node, which is not specified \
             or not registered (`ashlar node list`); start the client with --node {}",
            identity.name
        )));
    }
    is_node(state, identity, node)
}

fn find<'a>(state: &'a State, volume: &[u8]) -> Option<&'a Volume> {
    Some(&**state.volume(VolumeId::from_slice(volume)?)?)
}

fn of_snapshot<'a>(state: &'a State, snapshot: &[u8]) -> Option<&'a Volume> {
    let snapshot = state.snapshots().get(SnapshotId::from_slice(snapshot)?)?;
    Some(&**state.volume(snapshot.volume)?)
}

/// Checks that the volume is published or attached to the caller's node. The handler rejects a
/// missing volume.
fn check_has_access(
    state: &State,
    identity: &Identity,
    volume: Option<&Volume>,
) -> Result<(), Status> {
    let Some(volume) = volume else {
        return Ok(());
    };
    let mut published = volume.publications.keys();
    // A maintenance attachment does not count.
    let users = state.users(volume).map(|a| a.node);
    let mut users = users.chain(sharers(state, volume).map(|(_, node)| node));
    if published.any(|node| identity.is(node))
        || users.any(|node| is_node(state, identity, &node.to_vec()).is_ok())
    {
        return Ok(());
    }
    let node = match identity.is_any() {
        true => "NODE",
        false => identity.name.as_str(),
    };
    Err(Status::permission_denied(format!(
        "{identity} has no access to volume {}: it is neither published to its node nor attached \
         there; publish it (`ashlar volume publish {} --node {node}`), or use an admin \
         certificate",
        volume.name, volume.name
    )))
}

/// Checks write access. Marking a format as unfinished makes the next node reformat the volume.
fn check_may_write(
    state: &State,
    identity: &Identity,
    volume: Option<&Volume>,
) -> Result<(), Status> {
    check_has_access(state, identity, volume)?;
    let Some(volume) = volume else {
        return Ok(());
    };
    let mut rights = volume.publications.iter();
    let may = rights.any(|(node, mode)| *mode != AttachMode::ReadOnly && identity.is(node));
    let writer = state.writer(volume).map(|w| w.node).into_iter();
    let mut writers = writer.chain(sharers(state, volume).map(|(_, node)| node));
    if may || writers.any(|node| is_node(state, identity, &node.to_vec()).is_ok()) {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "{identity} has read-only access to volume {}",
        volume.name
    )))
}

/// A daemon may attach a volume for maintenance only if it already stores replicas of it.
fn check_stores_replica(
    state: &State,
    identity: &Identity,
    node: &[u8],
    volume: Option<&Volume>,
) -> Result<(), Status> {
    let Some(volume) = volume else {
        return Ok(());
    };
    let disks = volume.disks().into_iter().filter_map(|d| state.disk(d));
    match disks.map(|disk| disk.node).any(|n| n.0 == node) {
        true => Ok(()),
        false => Err(Status::permission_denied(format!(
            "{identity} may not attach volume {}: its disks have no replica of it",
            volume.name
        ))),
    }
}

/// Checks that the certificate is for this node. An unregistered id matches only if it derives from
/// the certificate's name.
fn is_node(state: &State, identity: &Identity, node: &[u8]) -> Result<(), Status> {
    let node = NodeId::from_slice(node);
    if identity.is_any() || node == Some(attacher_id(&identity.name)) {
        return Ok(());
    }
    match node.and_then(|id| state.node(id)) {
        Some(node) if identity.is(&node.name) => Ok(()),
        Some(node) => Err(wrong_node(identity, &node.name)),
        None => Err(Status::not_found(
            "node_id: no such node is registered; register it first",
        )),
    }
}

fn wrong_node(identity: &Identity, other: &str) -> Status {
    Status::permission_denied(format!(
        "{identity} may not act for node {other}: its certificate is for {} only",
        identity.name
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::leader::liveness::tests::registered;
    use crate::leader::liveness::{DiskReport, Liveness};

    #[test]
    fn a_disk_goes_to_who_has_it_and_only_when_nobody_serves_it() {
        let (own, other) = (NodeId([1; 16]), NodeId([3; 16]));
        let (disk, new, now) = (DiskId([2; 16]), DiskId([4; 16]), Instant::now());
        let state = registered(own, disk);
        let mut liveness = Liveness::default();
        let refusal = |liveness: &Liveness, node: NodeId, disk, has_it| {
            let state = &state;
            let view = View {
                state,
                liveness,
                now,
            };
            let refused = may_serve(&view, &node.0, Some(disk), has_it).err();
            refused.map(|status| status.message().to_owned())
        };
        // Its node restarts, perhaps with an older release.
        assert_eq!(refusal(&liveness, own, disk, false), None);
        for known in [disk, new] {
            let thief = refusal(&liveness, other, known, false).unwrap();
            assert!(thief.contains("did not prove that it has"), "{thief}");
            assert_eq!(
                refusal(&liveness, other, known, true),
                None,
                "moved, or new"
            );
        }
        let told = std::iter::once((disk, DiskReport::default()));
        liveness.hear(now, own, told);
        let copy = refusal(&liveness, other, disk, true).unwrap();
        assert!(copy.contains("served by another node"), "{copy}");
        assert_eq!(refusal(&liveness, own, disk, false), None);
    }
}
