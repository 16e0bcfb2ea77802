//! gRPC clients of the CLI, for the metadata cluster and for storage daemons.
//!
//! Metadata requests fail over between members until the command's timeout. All attempts carry the
//! same request id, so a request is applied once.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::grpc::{self, CallError, ConnectOptions, FailoverClient, RetryPolicy};
use ashlar_platform::identity::Tls;
use ashlar_platform::unstable::{call_any_service, outlast_pauses};
use ashlar_proto::access::Role;
use ashlar_proto::rpc::daemon::storage_daemon_client::StorageDaemonClient;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use futures::future::LocalBoxFuture;
use serde::de::{DeserializeOwned, IgnoredAny};
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::error::{CliError, Context as _, Kind, Result};
use crate::quorum;

/// Longest time for a TCP connection to one endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest time for one try at one endpoint.
const TRY_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for one try even if the command's timeout has almost expired.
const TRY_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// Pause after every endpoint was tried once.
const ROUND_PAUSE: Duration = Duration::from_millis(150);
/// Volumes per page of a listing.
const PAGE_SIZE: u32 = 500;
/// Largest answer that is read.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A query that no view accepts.
const INVALID_QUERY: [(&str, &str); 1] = [("no-such-parameter", "1")];

/// A [`FailoverClient`] with the CLI's retry policy and error type.
#[derive(Debug)]
pub struct Metadata {
    client: FailoverClient,
    policy: RetryPolicy,
    timeout: Duration,
}

/// Opens a channel to `host:port` (or a full URI).
fn endpoint(address: &str) -> Result<Endpoint> {
    let uri = if address.contains("://") {
        address.to_owned()
    } else {
        format!("http://{address}")
    };
    let endpoint = Endpoint::from_shared(uri)
        .and_then(grpc::AuditUser::announce)
        .map_err(|e| CliError::usage(format!("invalid address {address:?}: {e}")))?;
    Ok(endpoint.connect_timeout(CONNECT_TIMEOUT).tcp_nodelay(true))
}

impl Metadata {
    /// A client of the members at `endpoints` (`host:port`). Connects at the first call; without an identity without TLS.
    pub fn new(endpoints: Vec<String>, timeout: Duration, tls: Option<Arc<Tls>>) -> Result<Self> {
        if endpoints.is_empty() {
            return Err(CliError::usage("no metadata address is configured").hint(
                "pass --metadata HOST:PORT,HOST:PORT,... (or set ASHLAR_METADATA), or start a \
                 local development cluster with `ashlar dev up`",
            ));
        }
        let options = ConnectOptions {
            connect_timeout: CONNECT_TIMEOUT,
            keepalive: None,
            response_bytes_max: MESSAGE_BYTES_MAX,
        };
        let client = FailoverClient::new(&endpoints, tls, options)
            .map_err(|error| CliError::usage(error.to_string()))?;
        outlast_pauses(&client);
        let policy = RetryPolicy {
            attempt_timeout: TRY_TIMEOUT,
            attempt_timeout_min: Some(TRY_TIMEOUT_MIN),
            backoff_min: ROUND_PAUSE,
            backoff_max: ROUND_PAUSE,
            ..RetryPolicy::with_deadline(timeout)
        };
        Ok(Self {
            client,
            policy,
            timeout,
        })
    }

    /// The member addresses, as `host:port`.
    pub fn addresses(&self) -> Vec<String> {
        let plain = |e: &String| e.strip_prefix("http://").unwrap_or(e).to_owned();
        self.client.addresses().iter().map(plain).collect()
    }

    /// The same connections and retry policy, for the backup library.
    pub fn for_backup(&self) -> ashlar_backup::Cluster {
        ashlar_backup::Cluster::new(self.client.clone(), self.policy)
    }

    /// The command's `--timeout`.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The command's TLS identity, if any.
    pub fn tls(&self) -> Option<&Arc<Tls>> {
        self.client.tls()
    }

    /// Connects to a storage daemon's administration.
    pub async fn daemon(&self, address: &str) -> Result<StorageDaemonClient<Channel>> {
        let endpoint = endpoint(address)?.timeout(TRY_TIMEOUT);
        self.connect_daemon(address, &endpoint).await
    }

    /// The same for orders that take as long as a disk does: to open one, 8 GiB are read for each TiB that it holds. They are waited for
    /// while the daemon lives.
    pub async fn patient_daemon(&self, address: &str) -> Result<StorageDaemonClient<Channel>> {
        let endpoint = endpoint(address)?
            .http2_keep_alive_interval(TRY_TIMEOUT)
            .keep_alive_timeout(TRY_TIMEOUT);
        self.connect_daemon(address, &endpoint).await
    }

    async fn connect_daemon(
        &self,
        address: &str,
        endpoint: &Endpoint,
    ) -> Result<StorageDaemonClient<Channel>> {
        let channel = grpc::connect(endpoint, self.tls(), Role::Node)
            .await
            .map_err(|e| {
                let why = grpc::failure_text(&e);
                CliError::unavailable(format!(
                    "the storage daemon at {address} is unreachable: {why}"
                ))
                .hint(
                    "check that it is running (`ashlar node list`; in a development cluster \
                     `ashlar dev status`)",
                )
            })?;
        Ok(StorageDaemonClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Sends a request with failover. `operation` prefixes errors, as in "create the pool".
    pub async fn call<Q, A, F>(&mut self, operation: &str, request: Q, send: F) -> Result<A>
    where
        Q: Clone,
        F: AsyncFn(MetadataClient<Channel>, Q) -> std::result::Result<Response<A>, Status>,
    {
        let call = self.client.unary(&self.policy, operation, request, send);
        match call.await {
            Ok(response) => Ok(response),
            Err(error) => Err(self.error(operation, error).await),
        }
    }

    /// Like [`Self::call`], for any service of the members: `send` gets a member's channel.
    pub async fn call_any_service<A, F>(
        &mut self,
        operation: &str,
        send: impl FnMut(Channel) -> F,
    ) -> Result<A>
    where
        F: Future<Output = std::result::Result<Response<A>, Status>>,
    {
        match call_any_service(&self.client, &self.policy, operation, send).await {
            Ok(response) => Ok(response),
            Err(error) => Err(self.error(operation, error).await),
        }
    }

    /// Makes the next call start at the next member.
    pub fn pass_over(&mut self) {
        self.client.fail_over(self.client.preferred_index());
    }

    /// Boxed, so that the diagnosis is not part of every call's future.
    fn error<'a>(&'a self, operation: &'a str, error: CallError) -> LocalBoxFuture<'a, CliError> {
        Box::pin(async move {
            let (member, last) = match error {
                CallError::Rejected(status) => return CliError::from_status(operation, &status),
                CallError::Exhausted { member, last } => (member, last),
            };
            // A member without a leader holds a request for longer than an attempt lasts.
            let reports = quorum::members(&self.addresses(), self.tls()).await;
            // Only transport errors have a source.
            let cause = quorum::cause(&reports).unwrap_or_else(|| match last.source() {
                Some(source) => format!("{member}: {}", grpc::failure_text(source)),
                None => last.message().to_owned(),
            });
            self.unavailable(operation, &cause)
        })
    }

    fn unavailable(&self, operation: &str, cause: &str) -> CliError {
        CliError::unavailable(format!(
            "cannot {operation}: the metadata cluster ({}) is unavailable: {cause}",
            self.client.addresses().join(",")
        ))
        .hint(
            "a quorum (majority) of metadata members must be running and connected; attached \
             volumes keep working meanwhile. In a development cluster: `ashlar dev status`, \
             `ashlar dev up`",
        )
    }

    /// Every volume, over all pages.
    pub async fn volumes(&mut self) -> Result<Vec<pb::Volume>> {
        let mut volumes = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = pb::ListVolumesRequest {
                page_token: page_token.clone(),
                page_size: PAGE_SIZE,
            };
            let page = self
                .call("list the volumes", request, async |mut c, q| {
                    c.list_volumes(q).await
                })
                .await?;
            let empty = page.volumes.is_empty();
            volumes.extend(page.volumes);
            if page.next_page_token.is_empty() || empty {
                return Ok(volumes);
            }
            page_token = page.next_page_token;
        }
    }

    /// Like [`Self::volumes`], but gives a new leader a moment to judge their health.
    pub(crate) async fn judged_volumes(&mut self) -> Result<Vec<pb::Volume>> {
        let mut volumes = self.volumes().await?;
        for _ in 0..VERDICT_POLLS {
            if !volumes.iter().any(awaits_verdict) {
                break;
            }
            tokio::time::sleep(VERDICT_PAUSE).await;
            volumes = self.volumes().await?;
        }
        Ok(volumes)
    }

    /// Like [`Self::volume`], but gives a new leader a moment to judge its health.
    pub(crate) async fn judged_volume(&mut self, name: &str) -> Result<pb::Volume> {
        let mut volume = self.volume(name).await?;
        for _ in 0..VERDICT_POLLS {
            if !awaits_verdict(&volume) {
                break;
            }
            tokio::time::sleep(VERDICT_PAUSE).await;
            volume = self.volume(name).await?;
        }
        Ok(volume)
    }

    /// A volume by its name or id.
    pub async fn volume(&mut self, name: &str) -> Result<pb::Volume> {
        let request = match uuid::Uuid::parse_str(name) {
            Ok(id) => pb::GetVolumeRequest {
                name: String::new(),
                volume_id: id.into_bytes().to_vec(),
            },
            Err(_) => pb::GetVolumeRequest {
                name: name.to_owned(),
                volume_id: Vec::new(),
            },
        };
        self.call(
            &format!("find the volume {name:?}"),
            request,
            async |mut c, q| c.get_volume(q).await,
        )
        .await
        .map_err(|e| with_list_hint(e, "volume"))
    }

    /// The snapshots that a request names, over all pages.
    pub async fn snapshots(
        &mut self,
        mut request: pb::ListSnapshotsRequest,
    ) -> Result<Vec<pb::Snapshot>> {
        let mut snapshots = Vec::new();
        request.page_size = PAGE_SIZE;
        loop {
            let page = self
                .call("list the snapshots", request.clone(), async |mut c, q| {
                    c.list_snapshots(q).await
                })
                .await?;
            let empty = page.snapshots.is_empty();
            snapshots.extend(page.snapshots);
            if page.next_page_token.is_empty() || empty {
                return Ok(snapshots);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// A snapshot by its name or id.
    pub async fn snapshot(&mut self, name: &str) -> Result<pb::Snapshot> {
        let request = match uuid::Uuid::parse_str(name) {
            Ok(id) => pb::GetSnapshotRequest {
                name: String::new(),
                snapshot_id: id.into_bytes().to_vec(),
            },
            Err(_) => pb::GetSnapshotRequest {
                name: name.to_owned(),
                snapshot_id: Vec::new(),
            },
        };
        self.call(
            &format!("find the snapshot {name:?}"),
            request,
            async |mut c, q| c.get_snapshot(q).await,
        )
        .await
        .map_err(|e| with_list_hint(e, "snapshot"))
    }

    /// Every node.
    pub async fn nodes(&mut self) -> Result<Vec<pb::Node>> {
        let request = pb::ListNodesRequest {};
        let mut nodes = self
            .call("list the nodes", request, async |mut c, q| {
                c.list_nodes(q).await
            })
            .await?
            .nodes;
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(nodes)
    }

    /// A node by its name or id.
    pub async fn node(&mut self, name: &str) -> Result<pb::Node> {
        let id = uuid::Uuid::parse_str(name)
            .map(|u| u.into_bytes().to_vec())
            .ok();
        let nodes = self.nodes().await?;
        nodes
            .into_iter()
            .find(|n| n.name == name || Some(&n.node_id) == id.as_ref())
            .ok_or_else(|| {
                with_list_hint(
                    CliError::not_found(format!("no node is named {name:?}")),
                    "node",
                )
            })
    }

    /// Every disk, by node and path.
    pub async fn disks(&mut self) -> Result<Vec<pb::Disk>> {
        let request = pb::ListDisksRequest {
            node_id: Vec::new(),
        };
        let mut disks = self
            .call("list the disks", request, async |mut c, q| {
                c.list_disks(q).await
            })
            .await?
            .disks;
        disks.sort_by(|a, b| (&a.node_name, &a.path).cmp(&(&b.node_name, &b.path)));
        Ok(disks)
    }

    /// Every pool, by name.
    pub async fn pools(&mut self, name: &str) -> Result<Vec<pb::Pool>> {
        let request = pb::ListPoolsRequest {
            name: name.to_owned(),
        };
        let mut pools = self
            .call("list the pools", request, async |mut c, q| {
                c.list_pools(q).await
            })
            .await?
            .pools;
        pools.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(pools)
    }

    /// A pool by its name.
    pub async fn pool(&mut self, name: &str) -> Result<pb::Pool> {
        let pools = self.pools(name).await?;
        pools.into_iter().find(|p| p.name == name).ok_or_else(|| {
            with_list_hint(
                CliError::not_found(format!("no pool is named {name:?}")),
                "pool",
            )
        })
    }

    /// A view that this release has (docs/operations/dashboard.md). It is a conflict if the leader lacks it.
    pub async fn view<T: DeserializeOwned>(
        &mut self,
        name: &str,
        query: &[(&str, &str)],
    ) -> Result<T> {
        let error = match self.any_view(name, query).await {
            Err(error) if error.kind == Kind::NotFound => error,
            result => return result,
        };
        // A missing view and a missing volume have one code, but only a view can reject a query.
        let probe = Box::pin(self.any_view::<IgnoredAny>(name, &INVALID_QUERY)).await;
        if !probe.is_err_and(|error| error.kind == Kind::NotFound) {
            return Err(error);
        }
        Err(CliError::conflict(format!(
            "cannot show the cluster's {name}: the metadata leader runs an older release"
        ))
        .hint("finish the upgrade; `ashlar cluster status` shows each member's release"))
    }

    /// A view by a name that may be wrong.
    pub(crate) async fn any_view<T: DeserializeOwned>(
        &mut self,
        name: &str,
        query: &[(&str, &str)],
    ) -> Result<T> {
        let request = view_request(name, query);
        let answer = self
            .call("query the cluster", request, async |mut c, q| {
                c.get_view(q).await
            })
            .await?;
        let view = serde_json::from_slice(&answer.json);
        view.context(|| format!("decode the leader's response for {name}"))
    }

    /// The cluster and its members.
    pub async fn cluster(&mut self) -> Result<pb::Cluster> {
        self.call(
            "get the cluster status",
            pb::GetClusterRequest {},
            async |mut c, q| c.get_cluster(q).await,
        )
        .await
    }
}

/// The request for a view of version 1.
pub fn view_request(name: &str, query: &[(&str, &str)]) -> pb::GetViewRequest {
    let mut text = url::form_urlencoded::Serializer::new(String::new());
    text.extend_pairs(query);
    pb::GetViewRequest {
        path: format!("v1/{name}"),
        query: text.finish(),
    }
}

/// A new leader has heard every live node after 2.5 s.
const VERDICT_POLLS: u32 = 6;
const VERDICT_PAUSE: Duration = Duration::from_millis(500);

fn awaits_verdict(volume: &pb::Volume) -> bool {
    crate::volume_state::status(volume) == pb::VolumeStatus::Unknown
}

/// "Not found" says how to see what there is.
fn with_list_hint(error: CliError, noun: &str) -> CliError {
    if error.kind == Kind::NotFound && error.hint.is_none() {
        return error.hint(format!(
            "run `ashlar {noun} list` to see the existing {noun}s"
        ));
    }
    error
}

/// How a disk fares, in a word.
pub fn disk_state(disk: &pb::Disk) -> &'static str {
    match (disk.failed, disk.alive) {
        (true, _) => "failed",
        (false, true) => "alive",
        (false, false) => "silent",
    }
}

/// Finds a disk by id, by a part of the id that only one has (start or end), by path or `node:path`.
pub fn find_disk<'a>(disks: &'a [pb::Disk], text: &str) -> Result<&'a pb::Disk> {
    the_only_one(&matching_disks(disks, text), text)
}

/// The same for what only a disk that lives can do: where one took the place of others, which are still listed, it is meant.
pub fn find_living_disk<'a>(disks: &'a [pb::Disk], text: &str) -> Result<&'a pb::Disk> {
    let matching = matching_disks(disks, text);
    let places = matching.iter().map(|d| (&d.node_name, &d.path));
    let places: BTreeSet<_> = places.collect();
    let mut living = matching.iter().copied().filter(|d| d.alive);
    match (living.next(), living.next()) {
        (Some(one), None) if places.len() == 1 => Ok(one),
        _ => the_only_one(&matching, text),
    }
}

fn matching_disks<'a>(disks: &'a [pb::Disk], text: &str) -> Vec<&'a pb::Disk> {
    /// Shortest part of an id that is taken for one.
    const PART_LEN_MIN: usize = 4;
    let wanted = text.to_ascii_lowercase();
    disks
        .iter()
        .filter(|d| {
            let id = crate::output::id_text(&d.disk_id);
            let by_part =
                wanted.len() >= PART_LEN_MIN && (id.starts_with(&wanted) || id.ends_with(&wanted));
            id == wanted
                || by_part
                || d.path == text
                || format!("{}:{}", d.node_name, d.path) == text
        })
        .collect()
}

fn the_only_one<'a>(matching: &[&'a pb::Disk], text: &str) -> Result<&'a pb::Disk> {
    /// Disks that are named in a message.
    const LISTED_MAX: usize = 8;
    match matching {
        [one] => Ok(one),
        [] => Err(with_list_hint(
            CliError::not_found(format!("no disk matches {text:?}")),
            "disk",
        )),
        several => {
            let name = |d: &&pb::Disk| {
                let (id, state) = (crate::output::id_text(&d.disk_id), disk_state(d));
                format!("{id} ({} on {}, {state})", d.path, d.node_name)
            };
            let listed: Vec<String> = several.iter().take(LISTED_MAX).map(name).collect();
            let message = format!(
                "{} disks match {text:?}: {}",
                several.len(),
                listed.join(", ")
            );
            Err(CliError::usage(message).hint("specify the full disk id (`ashlar disk list`)"))
        }
    }
}

/// The metadata addresses of the development cluster in `directory`, and its administrator's certificate, if it has one.
pub fn dev_cluster(directory: &Path) -> Option<(Vec<String>, Option<PathBuf>)> {
    let state = crate::dev::state::State::load(directory).ok().flatten()?;
    let admin = state
        .spec
        .tls
        .then(|| crate::dev::state::admin_tls(directory));
    Some((state.spec.member_addresses(), admin))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::error::Kind;

    fn disk(last: u8, node: &str, path: &str) -> pb::Disk {
        let mut id = vec![1u8; 16];
        id[15] = last;
        pb::Disk {
            disk_id: id,
            node_name: node.into(),
            path: path.into(),
            ..Default::default()
        }
    }

    #[test]
    fn disks_are_found_by_id_part_path_and_node() {
        let disks = [
            disk(0xa1, "n1", "/d"),
            disk(0xa2, "n2", "/d"),
            disk(0xb3, "n3", "/e"),
        ];
        let id = crate::output::id_text(&disks[2].disk_id);
        assert_eq!(find_disk(&disks, &id).unwrap().path, "/e");
        assert_eq!(find_disk(&disks, "01a2").unwrap().node_name, "n2");
        assert_eq!(find_disk(&disks, "/e").unwrap().node_name, "n3");
        assert_eq!(find_disk(&disks, "n2:/d").unwrap().node_name, "n2");
        assert_eq!(find_disk(&disks, "/d").unwrap_err().kind, Kind::Usage);
        assert_eq!(
            find_disk(&disks, "/nothing").unwrap_err().kind,
            Kind::NotFound
        );
        assert_eq!(find_disk(&disks, "0101").unwrap_err().kind, Kind::Usage);
    }

    #[test]
    fn of_two_disks_at_one_place_each_is_named_and_the_living_one_meant_where_only_it_will_do() {
        let mut disks = [
            disk(0xa1, "n1", "/d"),
            disk(0xa2, "n1", "/d"),
            disk(0xa3, "n2", "/d"),
        ];
        (disks[0].failed, disks[1].alive) = (true, true);
        let refused = find_disk(&disks, "n1:/d").unwrap_err();
        assert_eq!(refused.kind, Kind::Usage);
        for (disk, state) in disks[..2].iter().zip(["failed", "alive"]) {
            let id = crate::output::id_text(&disk.disk_id);
            let named = format!("{id} (/d on n1, {state})");
            assert!(refused.message.contains(&named), "{}", refused.message);
            assert_eq!(find_disk(&disks, &id), Ok(disk));
        }
        assert_eq!(find_living_disk(&disks, "n1:/d"), Ok(&disks[1]));
        // Of two nodes nobody knows which is meant, though only one of the disks lives.
        assert!(find_living_disk(&disks, "/d").is_err());
        assert_eq!(find_living_disk(&disks, "01a1"), Ok(&disks[0]));
    }
}
