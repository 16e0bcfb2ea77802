//! `--replace-lost`: a member that lost its data joins under a new id, and removes its predecessors
//! (docs/internals/metadata.md, V4).
//!
//! Invariants:
//! - A successor's id is higher than that of every member at its address, so an id is not reused.
//! - The id is chosen only from a membership that a quorum has confirmed, and is stored as the name
//!   of a directory before it is used. No old file is changed.
//! - A predecessor is removed only after its successor votes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use ashlar_platform::grpc::{ConnectOptions, FailoverClient, RetryPolicy};
use ashlar_platform::identity::Tls;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use crate::startup::Membership;

/// The ids of member 3's successors are 103, 203 and so on.
const GENERATION: u64 = 100;
const PAUSE: Duration = Duration::from_secs(1);
/// Pause between checks of a member that has nothing to do.
const IDLE_PAUSE: Duration = Duration::from_secs(15);
const RETRY: RetryPolicy = RetryPolicy::with_deadline(Duration::from_secs(5));

/// The line of members at one address.
pub struct Succession {
    /// `--id`.
    first: u64,
    /// `--data`.
    data: PathBuf,
    address: String,
    others: Option<FailoverClient>,
}

impl Succession {
    pub fn new(
        first: &Membership,
        address: &str,
        peers: &[String],
        tls: Option<Arc<Tls>>,
    ) -> anyhow::Result<Self> {
        anyhow::ensure!(
            first.id < GENERATION,
            "--replace-lost needs an --id below {GENERATION}"
        );
        let others: Vec<String> = peers.iter().filter(|p| *p != address).cloned().collect();
        let connect = || FailoverClient::new(&others, tls, ConnectOptions::default());
        Ok(Self {
            first: first.id,
            data: first.data.components().collect(),
            address: address.to_owned(),
            others: (!others.is_empty()).then(connect).transpose()?,
        })
    }

    /// Whether there are other members to recover from.
    pub fn is_possible(&self) -> bool {
        self.others.is_some()
    }

    /// The highest id that has a directory here, and that directory.
    pub fn latest(&self) -> anyhow::Result<Option<(u64, PathBuf)>> {
        let mut entries = Vec::new();
        for place in self.places() {
            let listed = match std::fs::read_dir(place) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                listed => listed.and_then(Iterator::collect::<io::Result<Vec<_>>>),
            };
            entries.extend(listed.with_context(|| format!("cannot read {}", place.display()))?);
        }
        let prefix = self.prefix();
        let found = entries.iter().filter_map(|entry| {
            let name = entry.file_name();
            let id = name.to_str()?.strip_prefix(&prefix)?.parse::<u64>().ok()?;
            (id > GENERATION && id % GENERATION == self.first).then(|| (id, entry.path()))
        });
        Ok(found.max())
    }

    /// Where a successor's directory may be. The systemd unit can write only the second.
    fn places(&self) -> [&Path; 2] {
        [self.parent(), &self.data]
    }

    fn prefix(&self) -> String {
        format!("{}-", self.data.file_name().unwrap_or_default().display())
    }

    fn parent(&self) -> &Path {
        let parent = self.data.parent().filter(|p| !p.as_os_str().is_empty());
        parent.unwrap_or(Path::new("."))
    }

    /// Waits for a quorum of the others, and creates the directory of the next id.
    pub async fn begin(&self) -> anyhow::Result<()> {
        let cluster = loop {
            match self.confirmed().await {
                Ok(cluster) => break cluster,
                Err(status) => tracing::warn!(
                    cause = status.message(),
                    "this member has lost its data, and waits for a quorum of the others"
                ),
            }
            tokio::time::sleep(PAUSE).await;
        };
        let id = self.next_id(&cluster, self.latest()?.map_or(self.first, |(id, _)| id));
        let name = format!("{}{id}", self.prefix());
        let create = |place: &Path| {
            ashlar_platform::fs::create_private_dir(&place.join(&name))?;
            std::fs::File::open(place)?.sync_all()
        };
        let [beside, inside] = self.places();
        let created = match create(beside) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => create(inside),
            created => created,
        };
        created.with_context(|| format!("cannot create {name} in {}", beside.display()))?;
        tracing::warn!(
            id,
            "this member's data are lost or outdated; it joins under a new id"
        );
        Ok(())
    }

    fn next_id(&self, cluster: &pb::Cluster, latest: u64) -> u64 {
        let highest = self.here(cluster).fold(latest, u64::max);
        let mut id = (highest / GENERATION + 1) * GENERATION + self.first;
        while cluster.members.iter().any(|member| member.id == id) {
            id += GENERATION;
        }
        id
    }

    /// The ids of the members at this address.
    fn here(&self, cluster: &pb::Cluster) -> impl Iterator<Item = u64> {
        let members = cluster.members.iter();
        members.filter(|m| m.address == self.address).map(|m| m.id)
    }

    /// Whether member `id` has a successor. It is false if the others do not respond.
    pub async fn is_superseded(&self, id: u64) -> bool {
        let cluster = self.confirmed().await;
        cluster.is_ok_and(|cluster| self.here(&cluster).any(|other| other > id))
    }

    /// Removes the predecessors of member `id`. Returns if it has a successor itself, as when its
    /// node returns after the member has moved. `own` is the member's view of its cluster.
    pub async fn watch(&self, id: u64, own: impl Fn() -> (pb::Cluster, bool)) {
        loop {
            let (cluster, is_ready) = own();
            if is_ready {
                tokio::time::sleep(IDLE_PAUSE).await;
                continue;
            }
            if cluster.members.iter().any(|m| m.id == id && m.voter) {
                for old in self.here(&cluster).filter(|old| *old < id) {
                    self.remove(old).await;
                }
            }
            if self.is_superseded(id).await {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn remove(&self, id: u64) {
        let Some(others) = &self.others else { return };
        let request_id = &request_id();
        let removed = others.call(&RETRY, "remove a member", move |mut client| async move {
            let request_id = request_id.clone();
            client
                .remove_member(pb::RemoveMemberRequest { request_id, id })
                .await
        });
        match removed.await {
            Ok(_) => tracing::info!(id, "removed this member's predecessor"),
            Err(error) => tracing::warn!(id, %error, "cannot remove this member's predecessor yet"),
        }
    }

    /// The membership of a cluster that has a quorum.
    async fn confirmed(&self) -> Result<pb::Cluster, Status> {
        let others = self.others.as_ref();
        let others = others.ok_or_else(|| Status::unavailable("there are no other members"))?;
        let cluster = others.call(&RETRY, "read the membership", |mut client| async move {
            let mut request = tonic::Request::new(pb::GetClusterRequest {});
            metadata_raft::server::require_leader(&mut request);
            client.get_cluster(request).await
        });
        cluster
            .await
            .map_err(|error| Status::unavailable(error.to_string()))
    }
}
