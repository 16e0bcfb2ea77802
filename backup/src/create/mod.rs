//! Backup of a cluster's volumes and snapshots, followed by retention.
//!
//! Invariants:
//! - Volumes of one request are backed up as of one point in time. A failed volume does not stop
//!   the others.
//! - A backup is not committed if a forced promotion (L1) happened since its snapshot (B6).

pub(crate) mod plan;
pub(crate) mod snapshots;
mod source;

use std::time::{Duration, Instant};

use ashlar_proto::ids::{ClientId, SnapshotId};
use ashlar_proto::rpc::metadata as pb;
use nbd_client::block_io::BlockIo;
use nbd_client::client::{Ended, Endpoint, OpenSpec};

pub use self::plan::Base;
use self::plan::Planned;
use self::source::SnapshotSource;
use crate::cluster::{Cluster, wait_open};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::writer::{self, Plan};
use crate::retention::Kept;
use crate::{BackupError, Compression, Manifest, Progress, Repository, retention};

/// How long a fully uploaded backup waits for the metadata cluster before it fails.
const METADATA_OUTAGE_MAX: Duration = Duration::from_secs(600);

/// What to back up.
#[derive(Debug)]
pub enum Subject {
    /// An existing snapshot.
    Snapshot(Box<pb::Snapshot>),
    /// Volumes, by id. Their new snapshots are kept as the bases of the next backups.
    Volumes(Vec<Vec<u8>>),
}

/// How to back it up.
#[derive(Default, Debug)]
pub struct Options {
    /// The base of an incremental backup.
    pub base: Base,
    /// Compression of new objects.
    pub compression: Compression,
    /// The schedule name to record in the manifests.
    pub schedule: Option<String>,
    /// The number of `schedule`'s backups to keep per volume. `None` keeps all.
    pub keep: Option<u32>,
}

/// A complete backup.
#[derive(Debug)]
pub struct Created {
    /// Its manifest.
    pub manifest: Manifest,
    /// Whether the repository already had a backup of the snapshot.
    pub existed: bool,
}

/// The outcome of a request, which may have succeeded in part.
#[derive(Debug)]
pub struct Report {
    /// The backups that succeeded.
    pub created: Vec<Created>,
    /// The failures of the other volumes, and of retention.
    pub result: Result<()>,
}

/// A backup request.
pub struct Backup<'a> {
    /// The source.
    pub cluster: &'a Cluster,
    /// The destination.
    pub repository: &'a Repository,
    /// Its settings.
    pub options: Options,
    /// Restarts for each volume.
    pub progress: &'a dyn Progress,
}

impl Backup<'_> {
    /// Backs up `subject`, one volume at a time.
    ///
    /// # Errors
    /// If the snapshots cannot be taken. Later failures are in the report.
    pub async fn run(&self, subject: Subject) -> Result<Report> {
        self.run_part(subject, false).await
    }

    /// Like [`Self::run`]. With `lacks_volumes`, the backups record that their group is incomplete.
    pub(crate) async fn run_part(&self, subject: Subject, lacks_volumes: bool) -> Result<Report> {
        let mut failures = Vec::new();
        let (cluster, repository) = (self.cluster, self.repository);
        let owns_snapshots = matches!(subject, Subject::Volumes(_));
        let snapshots = match subject {
            Subject::Snapshot(snapshot) => vec![*snapshot],
            Subject::Volumes(volumes) => {
                let id = repository.description().repository_id;
                let group_size = volumes.len() + usize::from(lacks_volumes);
                let is_scheduled = self.options.schedule.is_some();
                let taken =
                    snapshots::take(cluster, &volumes, group_size, id, is_scheduled).await?;
                failures.extend(taken.left_out);
                taken.snapshots
            }
        };
        // Fetch all views first, to detect a promotion while earlier volumes are being uploaded.
        let mut views = Vec::with_capacity(snapshots.len());
        for snapshot in &snapshots {
            views.push(view(cluster, snapshot).await);
        }
        let mut created = Vec::new();
        for (snapshot, view) in snapshots.iter().zip(views) {
            let result = async { Box::pin(self.back_up(snapshot, view?)).await }.await;
            if owns_snapshots {
                self.delete_unneeded_snapshots(snapshot, &result).await;
            }
            match result {
                Ok(backup) => created.push(backup),
                Err(failure) if snapshots.len() == 1 => failures.push(failure),
                Err(failure) => {
                    failures.push(failure.context(&format!("volume {}", snapshot.volume_name)))
                }
            }
        }
        if owns_snapshots
            && !created.is_empty()
            && let Err(error) = snapshots::delete_orphaned(cluster, repository, &snapshots[0]).await
        {
            tracing::warn!("cannot delete the snapshots of deleted volumes: {error}");
        }
        // Otherwise a schedule collects only after a backup, for which the garbage leaves no room.
        if self.options.schedule.is_some()
            && failures.iter().any(Failure::is_full_repository)
            && let Err(error) = Box::pin(retention::reclaim_space(repository)).await
        {
            tracing::warn!("cannot free space in the full repository: {error}");
        }
        if let (Some(schedule), Some(keep)) = (&self.options.schedule, self.options.keep) {
            let kept = Kept::newest(keep);
            failures.extend(expire(repository, &created, schedule, &kept).await.err());
        }
        let failure = failures.into_iter().reduce(|all, next| Failure {
            message: format!("{all}; {next}"),
            ..all
        });
        Ok(Report {
            created,
            result: failure.map_or(Ok(()), Err),
        })
    }

    async fn back_up(&self, snapshot: &pb::Snapshot, view: pb::SnapshotView) -> Result<Created> {
        let (manifest, existed) = match plan::plan(self, snapshot, &view).await? {
            Planned::Exists(manifest) => (*manifest, true),
            Planned::Upload(plan) => (self.upload(snapshot, &view, *plan).await?, false),
        };
        Ok(Created { manifest, existed })
    }

    async fn upload(
        &self,
        snapshot: &pb::Snapshot,
        before: &pb::SnapshotView,
        plan: Plan,
    ) -> Result<Manifest> {
        let (cluster, repository, progress) = (self.cluster, self.repository, self.progress);
        // A volume that was never attached has no replicas to open.
        let is_empty = plan.reads_nothing(plan::geometry(repository, snapshot))
            && plan
                .base
                .iter()
                .flat_map(|base| &base.pages)
                .all(String::is_empty);
        let source = SnapshotSource {
            cluster,
            snapshot,
            promotions: promotions(before),
            io: if is_empty {
                None
            } else {
                Some(open(cluster, snapshot).await?)
            },
            base: plan
                .base
                .as_ref()
                .map(|base| SnapshotId(base.origin.snapshot_id.into_bytes())),
            changes: Default::default(),
        };
        let result = writer::backup(repository, &source, plan, progress).await;
        if let Some(io) = source.io {
            close(io, snapshot).await;
        }
        Ok(result?)
    }

    /// Deletes the previous base after a success, and the new snapshot after a failure.
    async fn delete_unneeded_snapshots(&self, snapshot: &pb::Snapshot, result: &Result<Created>) {
        let deleted = match result {
            Ok(backup) => {
                let volume = backup.manifest.origin.volume_id;
                snapshots::delete_older(self.cluster, self.repository, snapshot, volume).await
            }
            Err(_) => snapshots::delete(self.cluster, vec![snapshot.snapshot_id.clone()]).await,
        };
        if let Err(error) = deleted {
            tracing::warn!("an unneeded snapshot remains: {error}");
        }
    }
}

/// Applies retention to the volumes of `created`, and collects the garbage. A failed volume does not
/// stop the others.
pub(crate) async fn expire(
    repository: &Repository,
    created: &[Created],
    schedule: &str,
    kept: &Kept,
) -> Result<()> {
    let (mut result, mut has_garbage) = (Ok(()), false);
    for Created { manifest, .. } in created {
        match retention::delete_expired(repository, manifest, schedule, kept).await {
            Ok(has_deleted) => has_garbage |= has_deleted,
            Err(error) => {
                let id = manifest.backup_id;
                let context = format!("backup {id} is complete, but retention failed");
                result = result.and(Err(Failure::from(error).context(&context)));
            }
        }
    }
    // Once for all volumes, because it reads every manifest and page of the repository.
    if has_garbage && let Err(error) = retention::reclaim_space(repository).await {
        let context = "the backups are complete, but garbage collection failed";
        result = result.and(Err(Failure::from(error).context(context)));
    }
    result
}

/// Opens a snapshot for reading.
pub(crate) async fn open(cluster: &Cluster, snapshot: &pb::Snapshot) -> Result<BlockIo> {
    let name = &snapshot.name;
    let spec = OpenSpec::of_snapshot(&view(cluster, snapshot).await?, Endpoint::Given)
        .map_err(|e| Failure::new(Kind::Other, format!("cannot open {name:?}: {e}")))?;
    let source = cluster.block_host(ClientId::generate())?.open(spec).await;
    let size = wait_open(&source, name).await?;
    if size != snapshot.size_bytes {
        let message = format!("{name:?} opened with the wrong size {size}: report this bug");
        return Err(Failure::new(Kind::Other, message));
    }
    Ok(source)
}

/// Closes a snapshot. It was only read, so a failure does not affect the copy.
pub(crate) async fn close(source: BlockIo, snapshot: &pb::Snapshot) {
    match source.close().await {
        Ended::Closed { .. } => {}
        ended => tracing::warn!("cannot close snapshot {:?}: {ended}", snapshot.name),
    }
}

/// The current state of a snapshot and its volume.
pub(crate) async fn view(cluster: &Cluster, snapshot: &pb::Snapshot) -> Result<pb::SnapshotView> {
    let request = pb::ViewSnapshotRequest {
        snapshot_id: snapshot.snapshot_id.clone(),
        follows_splits: true,
        ..pb::ViewSnapshotRequest::default()
    };
    let operation = format!("read the snapshot {:?}", snapshot.name);
    cluster
        .call(&operation, request, async |mut c, q| {
            c.view_snapshot(q).await
        })
        .await
}

/// The forced promotions of a snapshot's volume.
pub(crate) fn promotions(view: &pb::SnapshotView) -> &[pb::Promotion] {
    let volume = view.volume.as_ref();
    volume.map_or(&[], |v| v.promotions.as_slice())
}

/// Fails after a forced promotion since `before`: blocked reads resume on the stale replica.
pub(crate) async fn check_no_promotion(
    cluster: &Cluster,
    snapshot: &pb::Snapshot,
    before: &[pb::Promotion],
) -> std::result::Result<(), BackupError> {
    let began = Instant::now();
    let now = loop {
        match view(cluster, snapshot).await {
            Err(e) if e.kind == Kind::Unavailable && began.elapsed() < METADATA_OUTAGE_MAX => {}
            answer => break answer,
        }
    };
    let now = now.map_err(|e| BackupError::Volume {
        doing: "check for a forced promotion".into(),
        source: std::io::Error::other(e.message),
    })?;
    if promotions(&now) == before {
        return Ok(());
    }
    Err(BackupError::Mismatch(format!(
        "a stale replica of volume {:?} was force-promoted while snapshot {:?} was being read; run the command again",
        snapshot.volume_name, snapshot.name
    )))
}
