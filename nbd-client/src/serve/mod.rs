//! `nbd-client serve`: exports a fixed list of volumes until shutdown, or until all have stopped.

mod conflicts;
mod stats_socket;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::identity::Tls;
use ashlar_platform::observe::Observer;
use ashlar_proto::ids::{ClientId, NodeId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use tokio::task::JoinSet;
use tonic::Status;

use self::stats_socket::StatsSocket;
use crate::client::{
    Endpoint, Host, HostConfig, HostError, HostThreads, HostedVolume, Members, OpenSpec, Phase,
    find_snapshot, io_stats,
};

/// A volume to serve.
#[derive(Clone, Debug)]
pub struct VolumeSpec {
    /// Its name; with `snapshot` that of the snapshot.
    pub name: String,
    /// It is a snapshot, which is only read.
    pub snapshot: bool,
    /// Where.
    pub endpoint: Endpoint,
}

/// What to serve, and how.
#[derive(Clone)]
pub struct ServeConfig {
    /// `host:port` of metadata members, at least one.
    pub metadata: Vec<String>,
    /// Who this process is to servers; `None`: it speaks without TLS.
    pub tls: Option<Arc<Tls>>,
    /// Identity towards metadata and daemons. No other process has it, and it may open again what an earlier one with it left open.
    pub client: ClientId,
    /// The volumes.
    pub volumes: Vec<VolumeSpec>,
    /// Join the readers (R10) instead of holding the volume.
    pub read_only: bool,
    /// Take volumes over from their present holders.
    pub force: bool,
    /// See [`OpenSpec::trust_suspects`].
    pub trust_suspects: bool,
    /// Use the volumes together with other clients that do the same, and where those reach this one.
    pub share: Option<SocketAddr>,
    /// Reactor threads. More are started if one volume has more exports, counting its snapshots.
    pub threads: usize,
    /// Name of the storage daemon's node that this process runs on, for local reads.
    pub node: Option<String>,
    /// Where to serve statistics.
    pub stats_socket: Option<PathBuf>,
    /// Where storage daemons on this machine have a unix socket per disk.
    pub local_sockets: Option<PathBuf>,
    /// Where figures are shown, if anywhere.
    pub observer: Option<Arc<Observer>>,
    /// Time for an orderly end.
    pub close_timeout: Duration,
}

/// How serving ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Asked for; every volume was closed.
    Closed,
    /// Asked for, but these volumes were not closed in time: the next open has to reconcile them.
    TimedOut(Vec<String>),
    /// No volume is left: what became of the last one.
    NothingLeft(String),
    /// A reactor thread ended by itself; the volumes of the others were closed.
    Broken,
}

/// Why nothing can be served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// There is no host for the volumes.
    #[error(transparent)]
    Host(#[from] HostError),
    /// Metadata refused a question.
    #[error("{what}: {}", status.message())]
    Metadata {
        /// What was asked.
        what: String,
        /// The refusal; its message is part of this error's text, so it is no source.
        status: Box<Status>,
    },
    /// Metadata's answer makes no sense, or the exports conflict.
    #[error("{0}")]
    Malformed(String),
    /// The statistics socket cannot be listened on.
    #[error("cannot listen on the statistics socket {path}")]
    StatsSocket {
        /// Its path.
        path: PathBuf,
        /// Why.
        #[source]
        source: std::io::Error,
    },
}

/// Serves until `shutdown` ends or no volume is left.
///
/// # Errors
/// If it cannot begin.
pub async fn serve(
    config: ServeConfig,
    shutdown: impl Future<Output = ()>,
) -> Result<Outcome, ServeError> {
    tokio::pin!(shutdown);
    let client = config.client;
    let members = Members::new(&config.metadata, config.tls.clone()).map_err(HostError::from)?;
    let specs = tokio::select! {
        specs = find_volumes(&config, &members) => specs?,
        () = &mut shutdown => return Ok(Outcome::Closed),
    };
    let workers_min = conflicts::workers_needed(&specs).map_err(ServeError::Malformed)?;
    let (host, mut threads) = Host::start_with(
        members,
        HostConfig {
            metadata: config.metadata.clone(),
            tls: config.tls.clone(),
            client,
            threads: config.threads.min(specs.len()).max(workers_min),
            local_sockets: config.local_sockets.clone(),
            close_timeout: config.close_timeout,
        },
    )?;
    if let Some(observer) = &config.observer {
        crate::metrics::observe(observer, &host);
    }
    let _stats = match &config.stats_socket {
        Some(path) => Some(StatsSocket::open(path, host.clone()).map_err(|source| {
            ServeError::StatsSocket {
                path: path.clone(),
                source,
            }
        })?),
        None => None,
    };
    let (mut volumes, mut snapshots) = (Vec::with_capacity(specs.len()), BTreeSet::new());
    for spec in specs {
        let (name, snapshot) = (spec.name.clone(), spec.snapshot);
        let hosted = host.open(spec).await;
        snapshots.extend(snapshot.map(|_| hosted.index()));
        volumes.push((name, hosted));
    }
    let _reporting = io_stats::report_except(&host, client, snapshots);
    if let Some(observer) = &config.observer {
        let all: Vec<HostedVolume> = volumes.iter().map(|(_, v)| v.clone()).collect();
        observer.ready_when(move || {
            let open = |v: &HostedVolume| v.status().phase == Phase::Serving;
            match all.iter().all(open) {
                true => Ok(()),
                false => Err("not every volume is served".to_owned()),
            }
        });
    }
    let hosted = (&host, &mut threads);
    let outcome = run(hosted, &volumes, &mut shutdown, config.close_timeout).await;
    threads.join();
    Ok(outcome)
}

/// Waits for the end of all volumes, and brings it about when `shutdown` ends, or a thread.
async fn run(
    (host, threads): (&Host, &mut HostThreads),
    volumes: &[(String, HostedVolume)],
    shutdown: &mut (impl Future<Output = ()> + Unpin),
    close_timeout: Duration,
) -> Outcome {
    let mut ends = JoinSet::new();
    for (name, volume) in volumes.iter().cloned() {
        ends.spawn(async move { (name, volume.ended().await) });
    }
    let mut last = String::new();
    let broken = loop {
        tokio::select! {
            end = ends.join_next() => match end {
                Some(Ok((name, ended))) => last = format!("volume {name:?}: {ended}"),
                Some(Err(_)) => {}
                None => {
                    // The workers have nothing left to do and end.
                    host.shut_down().await;
                    return Outcome::NothingLeft(last);
                }
            },
            () = threads.broken() => break true,
            () = &mut *shutdown => break false,
        }
    };
    tracing::info!(volumes = ends.len(), "shutting down");
    host.shut_down().await;
    let all = async { while ends.join_next().await.is_some() {} };
    let in_time = tokio::time::timeout(close_timeout, all).await.is_ok();
    if broken {
        return Outcome::Broken;
    }
    if in_time {
        return Outcome::Closed;
    }
    let open = volumes
        .iter()
        .filter(|(_, v)| !matches!(v.status().phase, Phase::Ended(_)));
    Outcome::TimedOut(open.map(|(name, _)| name.clone()).collect())
}

/// Looks the volumes up by name.
async fn find_volumes(
    config: &ServeConfig,
    members: &Members,
) -> Result<Vec<OpenSpec>, ServeError> {
    let node = find_node(config.node.as_deref(), members).await?;
    let mut specs = Vec::with_capacity(config.volumes.len());
    for spec in &config.volumes {
        if spec.snapshot {
            specs.push(OpenSpec {
                node,
                ..snapshot_spec(spec, members).await?
            });
            continue;
        }
        let question = pb::GetVolumeRequest {
            name: spec.name.clone(),
            volume_id: Vec::new(),
        };
        let ask = |mut c: pb::metadata_client::MetadataClient<_>| {
            let question = question.clone();
            async move { c.get_volume(question).await }
        };
        let found = members
            .ask("GetVolume", ask)
            .await
            .map_err(|status| ServeError::Metadata {
                what: format!("volume {:?}", spec.name),
                status: Box::new(status),
            })?;
        let volume = VolumeId::from_slice(&found.volume_id)
            .ok_or_else(|| ServeError::Malformed(format!("volume {:?} has no id", spec.name)))?;
        specs.push(OpenSpec {
            read_only: config.read_only,
            force: config.force,
            trust_suspects: config.trust_suspects,
            share: config.share,
            node,
            first_open: !found.opened_once,
            ..OpenSpec::new(volume, spec.name.clone(), spec.endpoint.clone())
        });
    }
    Ok(specs)
}

/// Looks a snapshot up by name or id.
async fn snapshot_spec(spec: &VolumeSpec, members: &Members) -> Result<OpenSpec, ServeError> {
    let what = || format!("snapshot {:?}", spec.name);
    let view = find_snapshot(members, &spec.name)
        .await
        .map_err(|status| ServeError::Metadata {
            what: what(),
            status: Box::new(status),
        })?;
    OpenSpec::of_snapshot(&view, spec.endpoint.clone())
        .map_err(|why| ServeError::Malformed(format!("{}: {why}", what())))
}

/// The id of the node that this process runs on; NIL if it is not told or not known.
async fn find_node(name: Option<&str>, members: &Members) -> Result<NodeId, ServeError> {
    let Some(name) = name else {
        return Ok(NodeId::NIL);
    };
    let nodes = members
        .ask("ListNodes", |mut c| async move {
            c.list_nodes(pb::ListNodesRequest {}).await
        })
        .await
        .map_err(|status| ServeError::Metadata {
            what: "cannot list nodes".into(),
            status: Box::new(status),
        })?;
    let found = nodes.nodes.iter().find(|n| n.name == name);
    if found.is_none() {
        tracing::warn!(
            node = name,
            "node is not registered; reads will not prefer local replicas"
        );
    }
    Ok(found
        .and_then(|n| NodeId::from_slice(&n.node_id))
        .unwrap_or(NodeId::NIL))
}

#[cfg(test)]
mod tests;
