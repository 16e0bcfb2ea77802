//! The Heartbeat RPC: records a storage daemon's report, and responds with its orders.

use std::collections::BTreeSet;
use std::time::Instant;

use ashlar_platform::level;
use ashlar_proto::ids::{ClientId, DiskId, NodeId, ReplicaState, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::settings::WEIGHT;
use ashlar_proto::weight::Weight;

use super::nodes::{check_level, claim_node, storage_daemon_of};
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::leader::liveness::View;
use crate::leader::liveness::data_paths::{self, Probe};
use crate::leader::liveness::hosts::Host;
use crate::leader::liveness::node_identity::is_registered;
use crate::leader::liveness::replica_gc::{Answers, answer_number, garbage, volume_bytes};
use crate::leader::liveness::{DiskReport, layers};
use crate::leader::ticket_issuer::trust;
use crate::model::{Command, Operation, RequestKey, State};
use crate::planner::evict;
use crate::rpc::convert;
use crate::workflows::scrub::{requested_scrubs, scrub_corrupt, scrub_rolled_back};

/// Nodes above which heartbeats are sent less often.
const MANY_NODES: usize = 200;

const HEARTBEAT_MS: u32 = 500;

const HEARTBEAT_MANY_MS: u32 = 900;

/// Only the message size limits a heartbeat. Rejecting a large one would take the node and all of
/// its disks offline.
pub(crate) async fn heartbeat(
    cx: &Context,
    request: pb::HeartbeatRequest,
) -> Result<pb::HeartbeatResponse, Fault> {
    let role = cx.consensus.role();
    // A leader without a quorum may have a successor, which must get the heartbeats.
    let term = role.leading_term.filter(|_| role.in_touch);
    let term = term.ok_or(Fault::NotLeader)?;
    let node = convert::id("node_id", &request.node_id, NodeId::from_slice)?;
    let speaks = request.speaks_level.max(level::FIRST);
    check_level(cx, &storage_daemon_of(&node), speaks, &request.release)?;
    let instance = request.instance.as_ref();
    if request.claim_only {
        // A new leader may not have applied the node's registration yet.
        cx.consensus.linearize().await?;
        claim_node(cx, node, instance)?;
        return Ok(pb::HeartbeatResponse::default());
    }
    claim_node(cx, node, instance)?;
    if !request.accepts_backup_role {
        cx.leader.backup_runs().note_older_daemon(Instant::now());
    }
    cx.leader
        .liveness()
        .hear_level(node, speaks, &request.release);
    let (feature_level, feature_level_release) = {
        let state = cx.consensus.state();
        let (level, release) = state.level();
        (level, release.to_owned())
    };
    let answers = Answers {
        heard: request.answer,
        next: answer_number(term, cx.leader.liveness().count_answer()),
    };
    let care = cx
        .leader
        .maintenance
        .orders_for(&cx.consensus.state(), node);
    let mut response = pb::HeartbeatResponse {
        number: answers.next,
        feature_level,
        feature_level_release,
        known: true,
        drop: Vec::new(),
        interval_ms: HEARTBEAT_MS,
        set_layers: Vec::new(),
        flatten: Vec::new(),
        care,
        tickets: None,
        sought_clients: cx.leader.client_search.sought(),
        probe: None,
        weights: Vec::new(),
        awaited_disks: Vec::new(),
    };
    let mut gone = Vec::new();
    let mut rolled_back = BTreeSet::new();
    let mut corrupt = BTreeSet::new();
    let mut cut = false;
    let mut reports = Vec::new();
    {
        let state = cx.consensus.state();
        let record = state.node(node);
        response.known = record.is_some_and(|n| instance.is_none_or(|i| is_registered(n, i)));
        if record.is_some() {
            let mut liveness = cx.leader.liveness();
            liveness.owners.count_heartbeat(node, instance.is_some());
            let host = Host::of(&request, state.disks_of(node));
            liveness.hosts.insert(node, host);
        }
        // A cluster that awaits recovery lacks the lost cluster's keys, whose tickets are still in
        // use.
        let is_named = !state.cluster().is_nil();
        response.tickets = is_named.then(|| trust(&state));
        if state.nodes().count() > MANY_NODES {
            response.interval_ms = HEARTBEAT_MANY_MS;
        }
        if let Some(own) = &request.own_disks {
            let own = own.disk_ids.iter().filter_map(|id| DiskId::from_slice(id));
            let own: BTreeSet<DiskId> = own.collect();
            cx.leader.liveness().hear_own(&own, state.disks_of(node));
        }
        for status in &request.disks {
            let id = convert::id("disk_id", &status.disk_id, DiskId::from_slice)?;
            // A failed disk may report nothing else, and registering again would not help it.
            let registered = state.disk(id).is_some_and(|d| {
                let is_same = d.incarnation.0 == status.incarnation
                    && d.capacity_bytes == status.capacity_bytes;
                d.node == node && (is_same || status.failed)
            });
            response.known &= registered || status.failed;
            if registered {
                cx.leader
                    .liveness()
                    .hear_hung(Instant::now(), id, status.hung);
                cx.leader.io_stats.hear_disk(Instant::now(), id, status);
                let volumes = volume_bytes(status);
                let report = DiskReport {
                    settled_bytes: volumes.iter().map(|(_, bytes)| bytes).sum(),
                    used_bytes: status.used_bytes,
                    failed: status.failed,
                    rebuilds: !status.rebuilds.is_empty(),
                    replicas_max: status.replicas_max,
                    volumes,
                };
                reports.push((id, report));
            }
            if registered && status.failed {
                let view = View {
                    state: &state,
                    liveness: &cx.leader.liveness(),
                    now: Instant::now(),
                };
                if is_awaited(&view, id) {
                    response.awaited_disks.push(id.to_vec());
                }
            }
            if registered && !status.failed {
                let mut liveness = cx.leader.liveness();
                let (remains, drop) = (liveness.remains_mut(id), &mut response.drop);
                garbage(&state, id, status, answers, remains, drop, &mut gone);
                liveness.rollbacks.hear(&state, id, status);
                liveness.unknown_replicas.hear(&state, id, &status.volumes);
                let found = liveness.rollbacks.on(&state, id).into_iter();
                rolled_back.extend(found.filter(|v| state.running_scrub(*v) == 0));
                corrupt.extend(requested_scrubs(&state, id, &status.scrub_volumes));
                response.weights.push(weights(&state, status));
                let disk = liveness.layers_mut(id);
                cut |= disk.hear(&state, status, id, &mut response);
            }
        }
    }
    let known = response.known || !reports.is_empty();
    if known {
        let mut liveness = cx.leader.liveness();
        liveness.hear(Instant::now(), node, reports.into_iter());
        liveness.tickets.hear(node, &request);
        let found = request.connected_clients.iter().take(evict::ROUND_MAX);
        for client in found.filter_map(|id| ClientId::from_slice(id)) {
            liveness.hear_client(Instant::now(), client);
        }
    }
    if known {
        response.probe = exchange_probes(cx, node, request.probes.as_ref());
    }
    if !response.flatten.is_empty() {
        cx.with_view(|_, view| {
            response
                .flatten
                .retain(|order| layers::may_flatten(view, order))
        });
    }
    if cut {
        cx.leader.snapshots.gc_hint().notify_one();
    }
    scrub_rolled_back(cx, rolled_back).await;
    scrub_corrupt(cx, corrupt).await;
    if !gone.is_empty() {
        let command = Command {
            request: RequestKey::generate(),
            operation: Operation::ForgetGarbage(gone),
        };
        cx.consensus.propose(command).await?;
    }
    Ok(response)
}

/// Whether a failed disk has a replica in a group that is below `min_replicas` without it.
fn is_awaited(view: &View<'_>, disk: DiskId) -> bool {
    let mut volumes = view
        .state
        .volumes_on(disk)
        .filter_map(|id| view.state.volume(id));
    volumes.any(|volume| {
        volume.groups.iter().any(|group| {
            let in_sync = group.iter().filter(|r| r.state == ReplicaState::InSync);
            let online = in_sync
                .filter(|r| r.disk != disk && view.is_served(r.disk))
                .count();
            online < usize::from(volume.min_replicas) && group.iter().any(|r| r.disk == disk)
        })
    })
}

/// The weights that a disk's scheduler needs.
fn weights(state: &State, status: &pb::DiskStatus) -> pb::DiskWeights {
    let volumes = status.volumes.iter().filter_map(|id| {
        let volume = state.volume(VolumeId::from_slice(id)?)?;
        let weight = WEIGHT.of(&volume.labels);
        (weight != Weight::DEFAULT).then(|| pb::VolumeWeight {
            volume_id: id.clone(),
            weight: weight.get(),
        })
    });
    pb::DiskWeights {
        disk_id: status.disk_id.clone(),
        volumes: volumes.collect(),
    }
}

/// Records a daemon's probe results, and returns what it is to probe next.
fn exchange_probes(
    cx: &Context,
    node: NodeId,
    report: Option<&pb::ProbeReport>,
) -> Option<pb::ProbeOrders> {
    {
        let state = cx.consensus.state();
        let (mut liveness, now) = (cx.leader.liveness(), Instant::now());
        match report {
            Some(report) => liveness.hear_probes(now, node, Probe::all_of(report)),
            None => liveness.data_paths.forget(node),
        }
        if liveness.data_paths.is_due(now) {
            liveness.judge_data_paths(&state, now);
        }
    }
    report.and_then(|_| cx.with_view(|_, view| data_paths::orders(view, node)))
}
