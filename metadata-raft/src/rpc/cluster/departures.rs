//! The RPCs of the Kubernetes operator: SetDeparture, ListDepartures and ReportPods.

use std::collections::BTreeSet;
use std::time::Instant;

use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::health::departure::obstacle;
use crate::model::{Command, Departure, Operation, RequestKey, validate};
use crate::rpc::convert;

pub(crate) async fn set_departure(
    cx: &Context,
    request: pb::SetDepartureRequest,
) -> Result<pb::NodeDeparture, Fault> {
    let key = convert::request_key(&request.request_id)?;
    let name = request.node_name;
    validate::name("node_name", &name)?;
    let wanted = match pb::Departure::try_from(request.departure) {
        Ok(pb::Departure::None) => None,
        Ok(pb::Departure::Cordoned) => Some(Departure::Cordoned),
        Ok(pb::Departure::Draining) => Some(Departure::Draining),
        Ok(pb::Departure::Approved) => Some(Departure::Approved),
        Ok(pb::Departure::Deleted) => Some(Departure::Deleted),
        Err(_) => return Err(Status::invalid_argument("departure: unknown value").into()),
    };
    cx.consensus.linearize().await?;
    let (current, next, waits_for, approved) = cx.with_view(|state, view| {
        let current = state.departures().get(&name).copied();
        let (next, waits_for) = match (state.node_by_name(&name), wanted) {
            (None, _) => (None, None),
            // Nothing can stop a drain that has passed its guard.
            (_, Some(Departure::Draining)) if current == Some(Departure::Approved) => {
                (current, None)
            }
            (Some(node), Some(Departure::Draining)) => match obstacle(view, node.id) {
                None => (Some(Departure::Approved), None),
                why => (wanted, why),
            },
            _ => (wanted, None),
        };
        (current, next, waits_for, state.approved_nodes())
    });
    if next != current {
        record(cx, key, &name, next, approved).await?;
    }
    let departure = match (next, wanted) {
        // A node that is not registered has no replicas.
        (None, Some(Departure::Draining | Departure::Approved)) => pb::Departure::Approved,
        (next, _) => next.map_or(pb::Departure::None, message),
    };
    Ok(pb::NodeDeparture {
        node_name: name,
        departure: departure.into(),
        waits_for: waits_for.unwrap_or_default(),
    })
}

async fn record(
    cx: &Context,
    request: RequestKey,
    node: &str,
    departure: Option<Departure>,
    approved: BTreeSet<String>,
) -> Result<(), Fault> {
    let operation = Operation::SetDeparture {
        node: node.to_owned(),
        departure,
        approved,
    };
    cx.consensus.propose(Command { request, operation }).await?;
    tracing::info!(node, ?departure, "recorded a node's departure");
    cx.leader.hints.relocate.notify_one();
    Ok(())
}

pub(crate) async fn list_departures(
    cx: &Context,
    _: pb::ListDeparturesRequest,
) -> Result<pb::ListDeparturesResponse, Fault> {
    cx.consensus.linearize().await?;
    let state = cx.consensus.state();
    let departures = state.departures().iter();
    let departures = departures.map(|(name, departure)| pb::NodeDeparture {
        node_name: name.clone(),
        departure: message(*departure).into(),
        waits_for: String::new(),
    });
    Ok(pb::ListDeparturesResponse {
        departures: departures.collect(),
    })
}

fn message(departure: Departure) -> pb::Departure {
    match departure {
        Departure::Cordoned => pb::Departure::Cordoned,
        Departure::Draining => pb::Departure::Draining,
        Departure::Approved => pb::Departure::Approved,
        Departure::Deleted => pb::Departure::Deleted,
    }
}

pub(crate) async fn report_pods(
    cx: &Context,
    request: pb::ReportPodsRequest,
) -> Result<pb::ReportPodsResponse, Fault> {
    if !cx.consensus.is_leader() {
        return Err(Fault::NotLeader);
    }
    let volumes = request.volumes.into_iter();
    let pods = volumes.map(|one| Ok((convert::volume_id(&one.volume_id)?, one.pods)));
    let pods = pods.collect::<Result<_, Status>>()?;
    cx.leader.pods.replace(Instant::now(), pods);
    Ok(pb::ReportPodsResponse {})
}
