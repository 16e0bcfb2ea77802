//! Start-up choices of a member whose command line is shared by all members, as in a StatefulSet:
//! its id, its directory, and whether it bootstraps the cluster or joins it.
//!
//! Invariant: a member that lost its directory does not bootstrap a second cluster. Admission asks
//! the other initial members; [`Membership::check_later_members`] asks those that joined later,
//! which are the only witnesses in a cluster that began with one member.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use ashlar_platform::grpc;
use ashlar_platform::identity::Tls;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use tokio::time::{Instant, timeout};

/// Time for the later members to respond. They do not exist yet in a new cluster; on a node that
/// has just booted they may be unreachable for some seconds.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Parses `OLD=NEW`.
pub fn parse_new_id(text: &str) -> anyhow::Result<(u64, u64)> {
    let ids = text.split_once('=');
    let (old, new) = ids.ok_or_else(|| anyhow!("{text} is not of the form OLD=NEW"))?;
    let id = |text: &str| text.parse::<u64>().context("the id is not a number");
    Ok((id(old)?, id(new)?))
}

/// A member's place in its cluster.
#[derive(Clone)]
pub struct Membership {
    pub id: u64,
    pub data: PathBuf,
    pub bootstrap: BTreeMap<u64, String>,
    pub join: Vec<String>,
}

impl Membership {
    /// Applies `--new-id` and `--peers`. `address` is this member's own.
    pub fn resolve(mut self, new_ids: &[(u64, u64)], peers: &[String], address: &str) -> Self {
        if let Some(&(_, new)) = new_ids.iter().find(|(old, _)| *old == self.id) {
            self.id = new;
            // Without a trailing slash, so that the new directory is a sibling of the old one.
            self.data = self.data.components().collect();
            self.data.as_mut_os_string().push(format!("-{new}"));
        }
        if !peers.is_empty() && !self.bootstrap.contains_key(&self.id) {
            self.bootstrap.clear();
            self.join = peers.to_vec();
            // A request to itself would wait a minute for a leader that it cannot know yet.
            self.join.sort_by_key(|peer| peer == address);
        }
        self
    }

    /// Fails if this is an initial member without data and a later member knows a cluster in use.
    /// Must run before anything is written to the directory.
    pub async fn check_later_members(
        &self,
        peers: &[String],
        tls: Option<&Arc<Tls>>,
    ) -> anyhow::Result<()> {
        let is_later = |peer: &&String| !self.bootstrap.values().any(|first| first == *peer);
        let mut pending: Vec<&String> = peers.iter().filter(is_later).collect();
        if self.bootstrap.is_empty() || pending.is_empty() || self.has_data()? {
            return Ok(());
        }
        tracing::info!("no data yet; asking the later members whether the cluster exists");
        let deadline = Instant::now() + WITNESS_TIMEOUT;
        while !pending.is_empty() && Instant::now() < deadline {
            let peer = pending.remove(0);
            match timeout(REQUEST_TIMEOUT, has_pools(peer, tls)).await {
                Ok(Ok(in_use)) => ensure!(
                    !in_use,
                    "member {id} has no data, but {peer} belongs to a cluster that is in use. The \
                     member has forgotten its votes and must not start under this id. Restore {}, \
                     or let it join as a new member with --new-id {id}=NEW",
                    self.data.display(),
                    id = self.id,
                ),
                _ => {
                    pending.push(peer);
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
        Ok(())
    }

    pub fn has_data(&self) -> anyhow::Result<bool> {
        match std::fs::read_dir(&self.data) {
            Ok(mut entries) => Ok(entries.next().is_some()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error).context(format!("cannot read {}", self.data.display())),
        }
    }
}

/// The first pool is created only after every member has taken part, so a pool proves that this
/// member had data.
async fn has_pools(peer: &str, tls: Option<&Arc<Tls>>) -> anyhow::Result<bool> {
    let channel = grpc::member_channel(peer, tls, REQUEST_TIMEOUT, REQUEST_TIMEOUT)?;
    let mut client = MetadataClient::new(channel);
    let cluster = client.get_cluster(pb::GetClusterRequest {}).await?;
    if cluster.into_inner().is_new {
        return Ok(false);
    }
    let pools = client.list_pools(pb::ListPoolsRequest::default()).await?;
    Ok(!pools.into_inner().pools.is_empty())
}
