//! Large probes between members (docs/internals/health.md, H9). They find a path that drops
//! full-size packets, and carry the last overview of the cluster to every member.
//!
//! Invariant: they have connections of their own, because a lost packet blocks its connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_proto::rpc::raft::raft_client::RaftClient;
use ashlar_proto::rpc::{metadata, raft as pb};
use futures::future::join_all;
use tonic::transport::Channel;

use crate::context::Context;
use crate::raft::network::channel;
use crate::raft::types::MemberId;

/// More than a jumbo frame holds.
const PADDING_BYTES: usize = 9216;

/// The pauses between rounds: while all probes succeed, and otherwise.
const PERIOD: Duration = Duration::from_secs(8);
const RETRY_PERIOD: Duration = Duration::from_secs(1);

const TIMEOUT: Duration = Duration::from_secs(2);

/// A probe that fails sooner was refused, and not lost.
const LOST_AFTER: Duration = Duration::from_millis(900);

/// Lost probes in a row after which a path is lossy. They outlast a round of small probes, so a
/// member that stops altogether is not reported.
const LOSSES_MIN: u32 = 4;

/// The path to one member.
#[derive(Default)]
struct Path {
    /// With its address. A failure discards it.
    channel: Option<(String, Channel)>,
    losses: u32,
}

/// Runs for the life of the member.
pub(super) async fn run(cx: Arc<Context>) {
    let mut paths = BTreeMap::<MemberId, Path>::new();
    let (vitals, began) = (cx.consensus.vitals(), Instant::now());
    loop {
        let (cluster, reached) = (cx.consensus.cluster(), vitals.report().reached);
        let members = cluster.members.iter().filter(|m| reached.contains(&m.id));
        let probes = members.map(|member| {
            let mut path = paths.remove(&member.id).unwrap_or_default();
            let (cx, cluster) = (&cx, &cluster);
            async move {
                path.probe(cx, cluster, member).await;
                (member.id, path)
            }
        });
        let probed = join_all(probes.collect::<Vec<_>>()).await;
        paths = probed.into_iter().collect();
        vitals.publish(|report| {
            let lossy = paths.iter().filter(|(_, path)| path.losses >= LOSSES_MIN);
            let lossy = lossy.map(|(id, _)| *id);
            report.lossy = lossy.filter(|id| report.reached.contains(id)).collect();
        });
        // Older leaders make no overview.
        let awaits_overview = vitals.overview().is_none() && began.elapsed() < PERIOD;
        let is_calm = !awaits_overview && paths.values().all(|path| path.losses == 0);
        tokio::time::sleep(if is_calm { PERIOD } else { RETRY_PERIOD }).await;
    }
}

impl Path {
    async fn probe(
        &mut self,
        cx: &Context,
        cluster: &metadata::Cluster,
        member: &metadata::Member,
    ) {
        #[cfg(test)]
        if (cx.consensus.vitals().faults.lock().unwrap().lossy).contains(&member.id) {
            self.losses += 1;
            return;
        }
        let known = self.channel.take().filter(|(to, _)| *to == member.address);
        let connect = || channel(&member.address, cx.peers.tls()).ok();
        let Some(channel) = known.map(|(_, channel)| channel).or_else(connect) else {
            return;
        };
        let request = pb::ProbeRequest {
            cluster_id: cluster.cluster_id.clone(),
            member: member.id,
            padding: vec![0; PADDING_BYTES],
        };
        let (mut client, began) = (RaftClient::new(channel.clone()), Instant::now());
        match tokio::time::timeout(TIMEOUT, client.probe(request)).await {
            Ok(Ok(response)) => {
                (self.channel, self.losses) = (Some((member.address.clone(), channel)), 0);
                if let Some(overview) = response.into_inner().overview {
                    cx.consensus.vitals().hear_overview(overview);
                }
            }
            _ if began.elapsed() >= LOST_AFTER => self.losses = self.losses.saturating_add(1),
            _ => self.losses = 0,
        }
    }
}
