//! Execution of the planner's steps.
//!
//! Invariants:
//! - Leadership is checked before each change.
//! - The volume is unpublished from all other nodes before a server pod is created.
//! - The Service is deleted last, so an interrupted teardown is found and resumed.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ashlar_kube::unstable::{KernelCheck, is_cordoned, taints};
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, Preconditions};
use serde_json::{Value, json};
use tonic::Code;

use super::placement::{self, Candidate};
use super::planner::Reason;
use super::record::{Record, name, pod_name};
use super::template::{self, Filling};
use super::{LABEL, Shares, other_use};
use crate::error::{Error, Result};
use crate::kubernetes::When as _;
use crate::kubernetes::objects::{
    has_ended, is_deleting, name_of, node_is_ready, node_of, pod_is_ready,
};
use crate::kubernetes::{ApiError, Tenure, delete_uid};
use crate::metrics::SHARE_SERVERS_BEGUN;
use crate::mounter::nfs::NFS_PORT;

/// Most nodes that are asked for before a share waits for the next turn.
const NODES_ASKED_MAX: usize = 8;
/// For so long a node that takes no pods is asked after all others: time for turns to ask a thousand.
const REFUSED_FOR: Duration = Duration::from_secs(60);

/// A share, as one look shows it.
#[derive(Clone, Debug)]
pub(super) struct Share {
    pub(super) volume: VolumeId,
    pub(super) service: Service,
    pub(super) record: Record,
    pub(super) pods: Vec<Pod>,
    pub(super) slice: Option<EndpointSlice>,
}

/// Nodes that have disks, none of which answers.
pub(super) fn silent_nodes(disks: &[pb::Disk]) -> HashSet<String> {
    let names = |alive: bool| disks.iter().filter(move |d| d.alive == alive);
    let alive: HashSet<&String> = names(true).map(|d| &d.node_name).collect();
    let silent = names(false).filter(|d| !alive.contains(&d.node_name));
    silent.map(|d| d.node_name.clone()).collect()
}

/// Now, for records.
pub(super) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX))
}

/// Nodes that took no pods when they were last asked, and when that was.
pub(super) type Refused = HashMap<String, Instant>;

/// What is known of the nodes, for all servers that are begun in one turn.
pub(super) struct Ground {
    /// Nodes with a volume client that is ready and can attach volumes.
    clients: HashSet<String>,
    /// Nodes by their disks that answer.
    disks: HashMap<Vec<u8>, String>,
    /// Servers on each node.
    servers: HashMap<String, usize>,
    /// Whether a node takes pods.
    takes: HashMap<String, Standing>,
    /// Most nodes are still to come.
    pub(super) is_too_early: bool,
    /// For the next turn.
    pub(super) refused: Refused,
}

/// A server that is to be begun.
#[derive(Debug)]
pub(super) struct Start {
    pub(super) share: Share,
    pub(super) reason: Reason,
    volume: pb::Volume,
    node: String,
}

impl Ground {
    /// Looks at it. `refused` is of earlier turns.
    pub(super) async fn survey(
        shares: &Shares,
        all: &[Share],
        mut refused: Refused,
    ) -> Result<Self> {
        refused.retain(|_, at| at.elapsed() < REFUSED_FOR);
        let inner = &shares.inner;
        let clients = inner.api.own::<Pod>();
        let clients = clients.with_labels(&inner.options.client_pods).await;
        let clients = clients.map_err(|e| e.when("list the nbd-client pods"))?;
        let is_ready = |p: &Pod| {
            let is_attachable = !matches!(KernelCheck::of(p), KernelCheck::Unsupported(_));
            !is_deleting(p) && pod_is_ready(p) && is_attachable
        };
        let disks = inner.metadata.disks().await?;
        let silent = silent_nodes(&disks);
        let nodes: HashSet<&String> = disks.iter().map(|d| &d.node_name).collect();
        let runs_for = inner.started.elapsed();
        let is_too_early = placement::is_too_early(runs_for, nodes.len(), silent.len());
        let clients = clients.into_iter().filter(is_ready);
        let clients = clients.map(|p| node_of(&p).to_owned());
        let mut servers = HashMap::new();
        for pod in all.iter().flat_map(|s| &s.pods).filter(|p| !has_ended(p)) {
            *servers.entry(node_of(pod).to_owned()).or_insert(0) += 1;
        }
        Ok(Self {
            clients: clients
                .filter(|n| !silent.contains(n))
                .collect::<HashSet<_>>(),
            disks: disks
                .into_iter()
                .filter(|d| d.alive)
                .map(|d| (d.disk_id, d.node_name))
                .collect(),
            servers,
            takes: HashMap::new(),
            is_too_early,
            refused,
        })
    }

    /// Finds a node for a share's next server. `None`: there is none now, or the volume is gone or somebody else's.
    pub(super) async fn prepare(
        &mut self,
        shares: &Shares,
        share: &Share,
        reason: Reason,
    ) -> Result<Option<Start>> {
        let Some(volume) = shares.inner.metadata.volume(share.volume).await? else {
            return Ok(None);
        };
        if share.record.generation == 0 && other_use(&volume).is_some() {
            // Who wishes to share it is told by `Shares::publish`.
            return Ok(None);
        }
        let Some(node) = self.choose(shares, share, &volume).await? else {
            return Ok(None);
        };
        *self.servers.entry(node.clone()).or_insert(0) += 1;
        Ok(Some(Start {
            share: share.clone(),
            reason,
            volume,
            node,
        }))
    }

    /// A schedulable node, else a tainted one, else a cordoned one that uses the share. Its clients
    /// could not even unmount without a server, and its drain would never end.
    async fn choose(
        &mut self,
        shares: &Shares,
        share: &Share,
        volume: &pb::Volume,
    ) -> Result<Option<String>> {
        let nodes = self.order(share, volume);
        for node in nodes.iter().take(NODES_ASKED_MAX) {
            if self.standing(shares, node).await? != Standing::Schedulable {
                continue;
            }
            // Servers have failed on every schedulable node, so the tainted ones take their turns.
            let failed = share.record.avoided(unix_ms());
            let has_failed = share.record.failed.contains_key(node) && failed.contains_key(node);
            let older = nodes
                .iter()
                .filter(|n| has_failed && failed.get(*n) < failed.get(node));
            for other in older.take(NODES_ASKED_MAX) {
                if self.standing(shares, other).await? == Standing::Tainted {
                    return Ok(Some(other.clone()));
                }
            }
            return Ok(Some(node.clone()));
        }
        if nodes.iter().all(|node| self.refused.contains_key(node)) {
            let (users, others): (Vec<_>, Vec<_>) =
                (nodes.iter()).partition(|node| share.record.users.contains_key(*node));
            let fallbacks = [
                (&users, Standing::Tainted),
                (&others, Standing::Tainted),
                (&users, Standing::Cordoned),
            ];
            for (nodes, wanted) in fallbacks {
                for node in nodes.iter().take(NODES_ASKED_MAX) {
                    if self.standing(shares, node).await? == wanted {
                        return Ok(Some((*node).clone()));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Nodes for a share's next server, best first.
    fn order(&self, share: &Share, volume: &pb::Volume) -> Vec<String> {
        let replicas = volume.groups.iter().flat_map(|g| &g.replicas);
        let in_sync = replicas.filter(|r| r.state() == pb::ReplicaState::InSync);
        let near: HashSet<&String> = in_sync.filter_map(|r| self.disks.get(&r.disk_id)).collect();
        let open = share.pods.iter().filter(|p| !has_ended(p));
        let taken: HashSet<&str> = open.map(node_of).collect();
        let free = self.clients.iter().filter(|n| !taken.contains(n.as_str()));
        let candidates = free.map(|node| Candidate {
            node: node.clone(),
            replica: near.contains(node),
            user: share.record.users.contains_key(node),
            servers: self.servers.get(node).copied().unwrap_or(0),
            refused: self.refused.get(node).copied(),
        });
        placement::order(candidates.collect(), &share.record.avoided(unix_ms()))
    }

    async fn standing(&mut self, shares: &Shares, node: &str) -> Result<Standing> {
        if let Some(takes) = self.takes.get(node) {
            return Ok(*takes);
        }
        let found = shares.inner.api.all::<Node>().get(node).await;
        let found = found.map_err(|e| e.when(format!("read node {node}")))?;
        let is_tainted = |n: &Node| taints(n).any(|taint| taint.effect != "PreferNoSchedule");
        let takes = match found.filter(node_is_ready) {
            None => Standing::Down,
            Some(node) if is_cordoned(&node) => Standing::Cordoned,
            Some(node) if is_tainted(&node) => Standing::Tainted,
            Some(_) => Standing::Schedulable,
        };
        self.takes.insert(node.to_owned(), takes);
        if takes == Standing::Schedulable {
            self.refused.remove(node);
        } else {
            self.refused.insert(node.to_owned(), Instant::now());
        }
        Ok(takes)
    }
}

/// Whether a node can run a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Standing {
    Schedulable,
    Tainted,
    Cordoned,
    Down,
}

impl Shares {
    /// Begins a server: written down, then the volume is its node's alone, then its pod is made.
    pub(super) async fn start(&self, tenure: &Tenure, start: Start) -> Result<()> {
        let Start {
            share,
            reason,
            volume,
            node,
        } = start;
        let record = share.record.next(&node, unix_ms());
        tenure.check()?;
        let doing = || {
            format!(
                "start NFS server {} of volume {}",
                record.generation, share.volume
            )
        };
        self.write(&share.service, &record)
            .await
            .map_err(|e| e.when(doing()))?;
        let inner = &self.inner;
        let others = volume.publications.iter().map(|p| &p.node_name);
        for other in others.filter(|n| **n != node) {
            tenure.check()?;
            inner.metadata.unpublish(share.volume, other).await?;
        }
        if let Some(holder) = &volume.holder
            && volume.publications.is_empty()
            && share.record.generation > 0
        {
            self.put_out(tenure, share.volume, holder).await?;
        }
        tenure.check()?;
        let mode = pb::AttachMode::Exclusive;
        inner.metadata.publish(share.volume, &node, mode).await?;
        let filling = Filling {
            name: pod_name(share.volume, record.generation),
            label: (LABEL, inner.driver_name.clone()),
            owner: owner(&share.service),
            node: node.clone(),
            arguments: vec![
                format!("--volume={}", share.volume),
                format!("--generation={}", record.generation),
                format!("--server={}", record.server),
                format!("--fs-type={}", record.fs_type),
            ],
            secret: record.secret.clone(),
        };
        let pod = template::pod(&inner.options.pod, filling).await?;
        tenure.check()?;
        let made = inner.api.own::<Pod>().create(&pod).await;
        made.map_err(|e| e.when(doing()))?;
        SHARE_SERVERS_BEGUN
            .counter_of(&[reason.name()])
            .increment(1);
        tracing::info!(
            volume = %share.volume,
            generation = record.generation,
            node,
            reason = reason.name(),
            "NFS server pod created"
        );
        Ok(())
    }

    /// Takes a volume from who opened it while it was published to nobody, as anybody may: a step was cut off between two servers, and the older one
    /// came up late. Only a right can be taken back, so its node gets one first.
    async fn put_out(
        &self,
        tenure: &Tenure,
        volume: VolumeId,
        holder: &pb::Attachment,
    ) -> Result<()> {
        let metadata = &self.inner.metadata;
        let nodes = metadata.nodes().await?;
        let Some(there) = nodes.iter().find(|n| n.node_id == holder.node_id) else {
            return Ok(());
        };
        tenure.check()?;
        let mode = pb::AttachMode::Exclusive;
        metadata.publish(volume, &there.name, mode).await?;
        metadata.unpublish(volume, &there.name).await
    }

    /// Leads a share's clients to a server.
    pub(super) async fn lead(&self, tenure: &Tenure, share: Share, to: IpAddr) -> Result<()> {
        let name = name(share.volume);
        let endpoints = json!([{
            "addresses": [to],
            "conditions": { "ready": true },
            "nodeName": share.record.node,
        }]);
        tenure.check()?;
        let slices = self.inner.api.own::<EndpointSlice>();
        let led = match &share.slice {
            Some(slice) => slices.patch(slice, json!({ "endpoints": endpoints })).await,
            None => {
                let slice = json!({
                    "apiVersion": "discovery.k8s.io/v1",
                    "kind": "EndpointSlice",
                    "metadata": {
                        "name": name,
                        "labels": {
                            LABEL: self.inner.driver_name,
                            "kubernetes.io/service-name": name,
                            "endpointslice.kubernetes.io/managed-by": self.inner.driver_name,
                        },
                        "ownerReferences": [owner(&share.service)],
                    },
                    "addressType": if to.is_ipv4() { "IPv4" } else { "IPv6" },
                    "endpoints": endpoints,
                    "ports": [{ "name": "nfs", "port": NFS_PORT, "protocol": "TCP" }],
                });
                slices.create(&slice).await
            }
        };
        led.map_err(|e| e.when(format!("update the endpoint of volume {}", share.volume)))?;
        let generation = share.record.generation;
        tracing::info!(volume = %share.volume, generation, address = %to, "endpoint switched to the NFS server");
        Ok(())
    }

    /// Deletes a server's pod; by force: without waiting for its kubelet.
    pub(super) async fn remove(&self, tenure: &Tenure, pod: &Pod, by_force: bool) -> Result<()> {
        let mut options = delete_uid(pod);
        options.grace_period_seconds = by_force.then_some(0);
        tenure.check()?;
        let name = name_of(pod);
        match self.inner.api.own::<Pod>().delete(name, &options).await {
            // Another one of this name is not meant.
            Ok(()) | Err(ApiError::Conflict) => {
                tracing::info!(pod = name, by_force, "NFS server pod deleted");
                Ok(())
            }
            Err(error) => Err(error.when(format!("delete pod {name}"))),
        }
    }

    /// Removes what is left of a share that nobody uses.
    pub(super) async fn end(&self, tenure: &Tenure, share: Share) -> Result<()> {
        let doing = || format!("remove the NFS export of volume {}", share.volume);
        if share.record.generation > 0 {
            tenure.check()?;
            // From whatever node: a step that was cut off may have left another one than the record's.
            match self.inner.metadata.unpublish(share.volume, "").await {
                Err(error) if error.code() != Code::NotFound => return Err(error),
                _ => {}
            }
        }
        for pod in &share.pods {
            self.remove(tenure, pod, true).await?;
        }
        tenure.check()?;
        let api = &self.inner.api;
        let name = name(share.volume);
        // Not left to Kubernetes: a share that begins anew would find it, and lose it.
        api.own::<EndpointSlice>()
            .delete(&name, &DeleteParams::default())
            .await
            .map_err(|e| e.when(doing()))?;
        let meta = &share.service.metadata;
        let same = DeleteParams::default().preconditions(Preconditions {
            uid: meta.uid.clone(),
            resource_version: meta.resource_version.clone(),
        });
        tenure.check()?;
        match api.own::<Service>().delete(&name, &same).await {
            Ok(()) => {
                tracing::info!(volume = %share.volume, "unused NFS export removed")
            }
            // It has a new one.
            Err(ApiError::Conflict) => {}
            Err(error) => return Err(error.when(doing())),
        }
        Ok(())
    }
}

/// An owner reference: the object goes with the Service. Without a controller a pod counts as one that nobody would make again, and `kubectl drain`
/// refuses the whole node.
fn owner(service: &Service) -> Value {
    let meta = &service.metadata;
    json!({ "apiVersion": "v1", "kind": "Service", "name": meta.name, "uid": meta.uid, "controller": true })
}

/// A step that found nothing to do, or was overtaken, is no failure.
pub(super) fn is_passing(error: &Error) -> bool {
    matches!(error.code(), Code::Aborted | Code::Unavailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_s_pod_has_a_controller_so_that_its_node_can_be_drained() {
        assert_eq!(owner(&Service::default())["controller"], true);
    }
}
