//! Restore of a backup to a new volume.
//!
//! Invariants:
//! - The metadata cluster blocks all other use of the volume from its creation until it is written,
//!   flushed and closed, even if this process dies.
//! - Repeating a restore takes over the unfinished volume once its owner is gone, and writes all of
//!   it again.
//! - Label-based schedules select the new volume as they did the original.
//! - A failed or cancelled restore deletes its volume, unless another process has taken it over.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use ashlar_platform::random::request_id;
use ashlar_platform::unstable::ProcessMutant;
use ashlar_proto::ids::{ClientId, SnapshotId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::affinity;
use ashlar_proto::unstable::backup_order;
use ashlar_proto::unstable::settings::{self, RESTORED_FROM};
use nbd_client::block_io::{BlockHost, BlockIo};
use nbd_client::client::Ended;

use crate::cluster::{Cluster, wait_open};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::lock::{Claim, Lock};
use crate::mirror::apply::zero;
use crate::repository::now_unix_ms;
use crate::repository::reader::{self, Contents};
use crate::{BackupError, Manifest, Progress, Repository, Silent};

const UNFINISHED: &str =
    "the volume is unusable: repeat the command, or see `ashlar volume explain` for its deletion";

const SELECT_BY_ID: &str = "run `ashlar backup list`, and select a backup by its id";

/// Labels that tie the original volume to its claim, and are not restored.
const CLAIM_LABELS: [&str; 7] = [
    affinity::PINNED_NODE,
    affinity::SET,
    affinity::INSTANCE,
    ashlar_proto::backup_request::SOURCE_LABEL,
    "csi.ashlar.io/name",
    "csi.storage.k8s.io/pv/name",
    "csi.storage.k8s.io/pvc/name",
];

/// The volume to create.
#[derive(Debug)]
pub struct NewVolume {
    /// Its name.
    pub name: String,
    /// Defaults to the original pool, or else the cluster's only pool.
    pub pool: Option<String>,
    /// Defaults to the pool's replica count.
    pub replicas: Option<u32>,
    /// Defaults to the original size, which is also the minimum.
    pub size_bytes: Option<u64>,
    /// Added to the original labels, replacing those of the same name.
    pub labels: Vec<(String, String)>,
}

/// Finds the backup with the newest data of a volume, which is given by name or id.
///
/// # Errors
/// If there is none, or the answer is in doubt: several volumes had the name, an unreadable
/// backup could be newer, or only a wrong clock could decide (B11).
pub async fn latest(repository: &Repository, volume: &str) -> Result<Manifest> {
    let (mut backups, unreadable) = repository.backups().await?;
    if let Some(error) = unreadable.first() {
        let message = format!("cannot determine the latest backup of {volume:?}: {error}");
        return Err(Failure::new(Kind::Conflict, message).hint(SELECT_BY_ID));
    }
    backups.retain(|m| m.origin.volume_name == volume || m.origin.volume_id.to_string() == volume);
    let ids: BTreeSet<String> = backups
        .iter()
        .map(|m| m.origin.volume_id.to_string())
        .collect();
    if ids.len() > 1 {
        let ids = Vec::from_iter(ids).join(", ");
        let message = format!("several volumes were named {volume:?}: {ids}");
        return Err(Failure::new(Kind::Usage, message).hint("select the volume by its id"));
    }
    if ProcessMutant::LatestByClock.is_active() {
        backups.sort_by_key(|m| m.origin.snapshot_unix_ms);
        backups.drain(..backups.len().saturating_sub(1));
    }
    let points = Vec::from_iter(backups.iter().map(Manifest::point));
    let newest = backup_order::latest(&points, now_unix_ms()).map_err(|candidates| {
        let ids = Vec::from_iter(candidates.iter().map(|at| points[*at].id.to_string()));
        let message = format!(
            "cannot determine the latest backup of {volume:?}, because a clock was wrong; it is one \
             of {}",
            ids.join(", ")
        );
        Failure::new(Kind::Conflict, message).hint(SELECT_BY_ID)
    })?;
    newest.map(|at| backups.swap_remove(at)).ok_or_else(|| {
        let message = format!("the repository has no backup of volume {volume:?}");
        Failure::new(Kind::NotFound, message).hint(SELECT_BY_ID)
    })
}

/// Restores a backup, and returns the new volume.
///
/// # Errors
/// If the volume cannot be created or written, the backup is unreadable, or `cancel` completes.
pub async fn restore(
    cluster: &Cluster,
    repository: &Repository,
    manifest: &Manifest,
    new: &NewVolume,
    progress: &dyn Progress,
    cancel: impl Future<Output = ()>,
) -> Result<pb::Volume> {
    restore_contents(
        cluster,
        &Contents::new(repository, manifest, progress),
        new,
        cancel,
    )
    .await
}

/// The same as [`restore`], which allows a salvage.
///
/// # Errors
/// As [`restore`].
pub async fn restore_contents(
    cluster: &Cluster,
    contents: &Contents<'_>,
    new: &NewVolume,
    cancel: impl Future<Output = ()>,
) -> Result<pb::Volume> {
    let create = create_volume(new, cluster, contents.manifest);
    let write = async |target: &BlockIo| Ok(contents.write(target).await?);
    fill(cluster, create, write, UNFINISHED, cancel).await
}

/// Creates a volume in the restoring state, writes it, and releases it for use. `write` must flush.
/// `unfinished` is the hint for a volume that remains incomplete.
pub(crate) async fn fill(
    cluster: &Cluster,
    create: impl Future<Output = Result<pb::Volume>>,
    write: impl AsyncFnOnce(&BlockIo) -> Result<()>,
    unfinished: &'static str,
    cancel: impl Future<Output = ()>,
) -> Result<pb::Volume> {
    let client = ClientId::generate();
    // First, so that a client that cannot start leaves no volume behind.
    let host = cluster.block_host(client)?;
    let volume = create.await?;
    let lock = Lock::acquire(cluster, client, &volume, &SnapshotId::NIL.0, Claim::Fill).await;
    let lock =
        lock.map_err(|error| error.context(&format!("cannot fill volume {}", volume.name)))?;
    match write_volume(host, &lock, write, cancel).await {
        (Ok(()), Ended::Closed { epoch }) => {
            let finished = lock.end(epoch).await;
            finished.map_err(|error| error.hint(unfinished))
        }
        (Err(error), Ended::Closed { epoch }) => {
            let message = match lock.discard(epoch).await {
                Ok(()) => format!("{error}; the new volume was deleted"),
                Err(e) => format!("{error}; the new volume is incomplete and must be deleted: {e}"),
            };
            Err(Failure { message, ..error })
        }
        // Another process may have taken the volume over, or completed it.
        (written, ended) => {
            let cause = written
                .as_ref()
                .err()
                .map_or("cannot close the volume", |e| &e.message);
            Err(Failure::new(Kind::Other, format!("{cause}: {ended}")).hint(unfinished))
        }
    }
}

/// Opens, writes and closes a volume in the restoring state.
async fn write_volume(
    host: BlockHost,
    lock: &Lock<'_>,
    write: impl AsyncFnOnce(&BlockIo) -> Result<()>,
    cancel: impl Future<Output = ()>,
) -> (Result<()>, Ended) {
    let (volume, target) = (&lock.volume, lock.open(host).await);
    let writing = async {
        wait_open(&target, &volume.name).await?;
        let overwrite = async {
            // `write` skips holes, where other contents or another backup's attempt would remain.
            if volume.opened_once || volume.parent.is_some() {
                let zeroed = zero(&target, 0, volume.size_bytes).await;
                let doing = "zero the volume".into();
                zeroed.map_err(|source| BackupError::Volume { doing, source })?;
            }
            write(&target).await
        };
        tokio::select! {
            result = overwrite => result,
            () = cancel => Err(Failure::new(Kind::Other, "the transfer was interrupted")),
        }
    };
    let written = writing.await;
    (written, target.close().await)
}

/// Restores a backup to a volume that the caller created in the restoring state, unless that is
/// complete. The volume stays after a failure.
pub(crate) async fn restore_into(
    cluster: &Cluster,
    repository: &Repository,
    manifest: &Manifest,
    volume: &pb::Volume,
) -> Result<()> {
    if !is_restoring(volume) {
        return Ok(());
    }
    let client = ClientId::generate();
    let write =
        async |target: &BlockIo| Ok(reader::restore(repository, manifest, target, &Silent).await?);
    let host = cluster.block_host(client)?;
    let lock = Lock::acquire(cluster, client, volume, &SnapshotId::NIL.0, Claim::Fill).await?;
    let (written, ended) = write_volume(host, &lock, write, std::future::pending()).await;
    written?;
    match ended {
        Ended::Closed { epoch } => lock.end(epoch).await.map(drop),
        ended => Err(Failure::new(
            Kind::Other,
            format!("cannot close the volume: {ended}"),
        )),
    }
}

fn is_restoring(volume: &pb::Volume) -> bool {
    let reverting = volume.reverting.as_ref();
    reverting.is_some_and(|to| to.snapshot_id == SnapshotId::NIL.0)
}

/// Creates `new` in the restoring state, with the size, pool and labels resolved by the caller.
pub(crate) async fn create_restoring(
    cluster: &Cluster,
    new: &NewVolume,
    size_bytes: u64,
    pool: String,
    labels: HashMap<String, String>,
) -> Result<pb::Volume> {
    let request = pb::CreateVolumeRequest {
        request_id: request_id(),
        name: new.name.clone(),
        size_bytes,
        pool,
        replicas: new.replicas.unwrap_or(0),
        labels,
        restore: true,
        ..pb::CreateVolumeRequest::default()
    };
    let operation = format!("create the volume {:?}", new.name);
    let created = cluster.call(&operation, request, async |mut c, q| {
        c.create_volume(q).await
    });
    created.await
}

async fn create_volume(
    new: &NewVolume,
    cluster: &Cluster,
    manifest: &Manifest,
) -> Result<pb::Volume> {
    let size_bytes = new.size_bytes.unwrap_or(manifest.size_bytes);
    if size_bytes < manifest.size_bytes {
        return Err(Failure::new(
            Kind::Usage,
            format!(
                "the new volume cannot be smaller than the original ({} bytes)",
                manifest.size_bytes
            ),
        ));
    }
    let mut labels = labels(&manifest.origin.labels, &new.labels)?;
    labels.insert(RESTORED_FROM.to_owned(), manifest.backup_id.to_string());
    let pool = pool(new, cluster, manifest).await?;
    let volume = create_restoring(cluster, new, size_bytes, pool, labels).await?;
    if !is_restoring(&volume) {
        return Err(Failure::new(
            Kind::Conflict,
            format!(
                "volume {:?} already exists: this backup was restored to it",
                new.name
            ),
        )
        .hint("choose another name"));
    }
    Ok(volume)
}

/// The labels of the new volume. The leader cannot tell the `wanted` ones from those of the backup,
/// whose settings may be invalid, so they are checked here.
pub(crate) fn labels(
    old: &BTreeMap<String, String>,
    wanted: &[(String, String)],
) -> Result<HashMap<String, String>> {
    settings::check(wanted.iter().map(|(label, value)| (label, value)))
        .map_err(|error| Failure::new(Kind::Usage, format!("cannot create the volume: {error}")))?;
    let mut labels: HashMap<_, _> = old.clone().into_iter().collect();
    labels.retain(|name, _| !CLAIM_LABELS.contains(&name.as_str()));
    labels.remove(backup_order::NUMBER_LABEL);
    labels.extend(wanted.iter().cloned());
    Ok(labels)
}

async fn pool(new: &NewVolume, cluster: &Cluster, manifest: &Manifest) -> Result<String> {
    if let Some(pool) = &new.pool {
        return Ok(pool.clone());
    }
    let request = pb::ListPoolsRequest::default();
    let pools = cluster.call("list the pools", request, async |mut c, q| {
        c.list_pools(q).await
    });
    let pools = pools.await?.pools;
    let same = pools.iter().find(|p| p.name == manifest.origin.pool);
    match (same, pools.as_slice()) {
        (Some(pool), _) => Ok(pool.name.clone()),
        (None, [only]) => Ok(only.name.clone()),
        (None, _) => Err(Failure::new(
            Kind::Usage,
            format!(
                "the original pool {:?} does not exist in this cluster",
                manifest.origin.pool
            ),
        )
        .hint("choose one with --pool (`ashlar pool list`)")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_volume_has_the_labels_of_the_old_one_but_not_its_claim() {
        let pair = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let kept = [
            ("csi.storage.k8s.io/pvc/namespace", "shop"),
            ("csi.ashlar.io/blockSize", "4096"),
            ("csi.ashlar.io/encryption", "luks2"),
        ];
        let gone = CLAIM_LABELS.map(|name| (name, "pvc-1"));
        let old = kept.into_iter().chain(gone).chain([("team", "a")]);
        let old: BTreeMap<_, _> = old.map(pair).collect();
        let wanted = [("team", "b"), ("copy", "yes")].map(pair);
        let expected = kept.map(pair).into_iter().chain(wanted.clone());
        let expected: HashMap<_, _> = expected.collect();
        assert_eq!(labels(&old, &wanted).ok(), Some(expected));
    }

    #[test]
    fn an_invalid_setting_is_restored_but_cannot_be_requested() {
        let invalid = [(settings::WEIGHT.label.to_owned(), "high".to_owned())];
        let restored = labels(&invalid.clone().into(), &[]);
        assert_eq!(restored.ok(), Some(invalid.clone().into()));
        let requested = labels(&BTreeMap::new(), &invalid);
        assert!(requested.is_err_and(|error| error.message.contains("1 to 1000")));
    }
}
