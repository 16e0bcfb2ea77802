//! The ReportActivity RPC: clients' I/O statistics, which also show that the clients are alive.

use std::time::{Duration, Instant};

use ashlar_proto::ids::{ClientId, NodeId, VolumeId};
use ashlar_proto::rpc::metadata as pb;

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::leader::io_stats::is_attached;
use crate::leader::liveness::client_trouble;
use crate::model::State;
use crate::rpc::convert;

/// Volumes in one report.
const VOLUMES_MAX: usize = 65_536;

pub(crate) async fn report_activity(
    cx: &Context,
    request: pb::ReportActivityRequest,
) -> Result<pb::ReportActivityResponse, Fault> {
    if !cx.consensus.is_leader() {
        return Err(Fault::NotLeader);
    }
    let client = convert::id("client_id", &request.client_id, ClientId::from_slice)?;
    if request.volumes.len() > VOLUMES_MAX {
        return Err(tonic::Status::invalid_argument("volumes: too many in one report").into());
    }
    let now = Instant::now();
    let period = Duration::from_millis(request.period_ms.max(1).into());
    let state = cx.consensus.state();
    let had = request.volumes.iter().filter_map(|reported| {
        let volume = state.volume(VolumeId::from_slice(&reported.volume_id)?)?;
        is_attached(&state, volume, client).then_some((volume.id, reported))
    });
    let had: Vec<_> = had.collect();
    let mut is_troubled = false;
    {
        let mut liveness = cx.leader.liveness();
        for (volume, report) in &had {
            is_troubled |= liveness.client_trouble.hear(now, client, *volume, report);
        }
        liveness
            .client_levels
            .hear(now, client, request.speaks_level);
        let volumes = had.iter().filter_map(|(id, _)| state.volume(*id));
        let attachment = volumes
            .flat_map(|v| state.users(v))
            .find(|a| a.client == client);
        let certificates = &mut liveness.client_certificates;
        certificates.hear(now, client, attachment, request.certificate);
        if !had.is_empty() {
            liveness.hear_client(now, client);
        }
        // A node without disks sends no heartbeats: these reports show that it is alive.
        let mut reported = request.volumes.iter();
        if let Some(node) = reported.find_map(|v| client_node(&state, &v.volume_id, client)) {
            liveness.hear_attacher(now, node);
        }
    }
    let interval_ms = cx.leader.io_stats.hear_client(now, client, period, &had);
    let interval_ms = match is_troubled {
        true => interval_ms.min(client_trouble::REPORT_MS),
        false => interval_ms,
    };
    Ok(pb::ReportActivityResponse { interval_ms })
}

/// The node on which a client uses a volume, as its primary, a secondary or read-only.
fn client_node(state: &State, volume: &[u8], client: ClientId) -> Option<NodeId> {
    let volume = state.volume(VolumeId::from_slice(volume)?)?;
    let sharers = state.sharing(volume.id).into_iter();
    let sharers = sharers.flat_map(|s| &s.sharers).map(|s| (s.client, s.node));
    let users = state.users(volume).map(|a| (a.client, a.node));
    let (_, node) = users.chain(sharers).find(|(user, _)| *user == client)?;
    Some(node)
}
