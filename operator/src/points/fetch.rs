//! Reads the snapshots of a volume, and the backups in the default repository.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use ashlar_platform::os::random::request_id;
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;

use super::point::{Backup, Snapshot};
use crate::context::Context;

/// The pause between the polls of a search doubles between these.
const FIRST_POLL_PAUSE: Duration = Duration::from_millis(250);
const POLL_PAUSE_MAX: Duration = Duration::from_secs(4);

pub async fn snapshots(cx: &Context, volume_id: &[u8]) -> anyhow::Result<Vec<Snapshot>> {
    let (mut all, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = pb::ListSnapshotsRequest {
            volume_id: volume_id.to_vec(),
            page_token,
            ..Default::default()
        };
        let page = (cx.metadata).call("list the snapshots", request, async |mut c, q| {
            c.list_snapshots(q).await
        });
        let page = page.await?;
        all.extend(page.snapshots.iter().filter_map(Snapshot::new));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(all);
        }
    }
}

pub async fn has_snapshot(cx: &Context, id: SnapshotId) -> anyhow::Result<bool> {
    let request = pb::GetSnapshotRequest {
        name: String::new(),
        snapshot_id: id.to_vec(),
    };
    let found = (cx.metadata).call("find the snapshot", request, async |mut c, q| {
        c.get_snapshot(q).await
    });
    match found.await {
        Err(refused) if refused.status.code() == tonic::Code::NotFound => Ok(false),
        found => Ok(found?.state() == pb::SnapshotState::Ready),
    }
}

/// When a scheduled backup last ended.
pub async fn last_backup_run(cx: &Context) -> anyhow::Result<Option<u64>> {
    let request = pb::ListSchedulesRequest::default();
    let listed = (cx.metadata).call("list the schedules", request, async |mut c, q| {
        c.list_schedules(q).await
    });
    let schedules = listed.await?.schedules.into_iter();
    let runs = schedules.filter_map(|s| s.last.filter(|_| !s.backup_url.is_empty()));
    Ok(runs.map(|run| run.ended_unix_ms).max())
}

/// A search of the default repository by a backup worker (J9).
pub struct Search<'a> {
    pub cx: &'a Context,
    /// Repeating a search with the same id continues it.
    pub id: SnapshotId,
    /// How long to wait for each response.
    pub patience: Duration,
}

pub struct History {
    pub backups: Vec<Backup>,
    /// Whether some manifest, which may be of any claim, cannot be read.
    pub is_incomplete: bool,
}

impl Search<'_> {
    /// The backups of `NAMESPACE/NAME`, or of all claims if it is empty.
    pub async fn history(&self, claim: &str) -> anyhow::Result<History> {
        let cluster = self.cluster_id().await?;
        let (mut backups, mut after_backup_id) = (Vec::new(), Vec::new());
        loop {
            let request = pb::BackupRequest {
                action: pb::BackupAction::History.into(),
                id: self.id.to_vec(),
                volume_id: Vec::new(),
                query: Some(pb::BackupHistoryQuery {
                    claim: claim.to_owned(),
                    after_backup_id,
                    ..Default::default()
                }),
            };
            let page = self.submit(request).await?.history;
            let page = page.context("the repository was not read; upgrade the backup workers")?;
            backups.extend(page.backups.iter().filter_map(|b| Backup::new(b, &cluster)));
            match page.backups.last().filter(|_| page.has_more) {
                Some(last) => after_backup_id = last.backup_id.clone(),
                None => {
                    return Ok(History {
                        backups,
                        is_incomplete: !page.unreadable.is_empty(),
                    });
                }
            }
        }
    }

    /// The backup that has this id or was made from this snapshot. It lacks its volume's labels.
    pub async fn find(&self, id: SnapshotId) -> anyhow::Result<Option<Backup>> {
        let request = pb::BackupRequest {
            action: pb::BackupAction::Find.into(),
            id: id.to_vec(),
            ..Default::default()
        };
        let found = self.submit(request).await?.backups.pop();
        // Without its labels, nothing but its volume may show whose it is.
        Ok(found.and_then(|info| {
            let backup = Backup::new(&info, &[])?;
            Some(Backup {
                is_of_this_cluster: false,
                ..backup
            })
        }))
    }

    async fn cluster_id(&self) -> anyhow::Result<Vec<u8>> {
        let request = pb::GetClusterRequest {};
        let cluster = (self.cx.metadata).call("get the cluster id", request, async |mut c, q| {
            c.get_cluster(q).await
        });
        Ok(cluster.await?.cluster_id)
    }

    async fn submit(&self, request: pb::BackupRequest) -> anyhow::Result<pb::BackupRunResult> {
        let (began, mut pause) = (Instant::now(), FIRST_POLL_PAUSE);
        loop {
            let poll = pb::RequestBackupRequest {
                request_id: request_id(),
                request: Some(request.clone()),
            };
            let response = (self.cx.metadata).call("read the backups", poll, async |mut c, q| {
                c.request_backup(q).await
            });
            if let Some(result) = response.await?.result {
                let is_done = result.outcome() == pb::BackupRunOutcome::Done;
                anyhow::ensure!(is_done, "cannot read the backups: {}", result.message);
                return Ok(result);
            }
            anyhow::ensure!(
                began.elapsed() < self.patience,
                "waiting for a backup worker to read the repository"
            );
            tokio::time::sleep(pause).await;
            pause = POLL_PAUSE_MAX.min(pause * 2);
        }
    }
}
