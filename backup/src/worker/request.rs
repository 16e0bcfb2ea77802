//! Requested actions on the default repository (J9). Each can be repeated.

use std::cmp::Reverse;

use ashlar_proto::backup_request::{MARKER, SOURCE_LABEL};
use ashlar_proto::ids::VolumeId;
use ashlar_proto::labels::CLAIM_REQUEST;
use ashlar_proto::rpc::metadata::{self as pb, BackupAction};
use uuid::Uuid;

use super::history::Catalog;
use super::task::Found;
use crate::create::{Backup, Options, Subject};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::manifest::parse_object_name;
use crate::repository::writer;
use crate::{BackupError, Cluster, Manifest, Repository, Silent, restore, retention};

const LISTED_MAX: usize = 500;

pub(super) async fn execute(
    cluster: &Cluster,
    repository: Repository,
    catalog: &Catalog,
    request: pb::BackupRequest,
) -> Result<Found> {
    let id = Uuid::from_slice(&request.id).unwrap_or_default();
    let backups = match request.action() {
        BackupAction::Create => create(cluster, &repository, id).await?,
        BackupAction::Find => Vec::from_iter(find(&repository, id).await?.pop()),
        BackupAction::Restore => {
            Box::pin(restore(cluster, &repository, id, &request.volume_id)).await?;
            Vec::new()
        }
        BackupAction::Delete => {
            delete(&repository, id).await?;
            Vec::new()
        }
        BackupAction::List => {
            let (mut backups, _) = repository.backups().await?;
            backups.sort_by_key(|m| Reverse(m.origin.snapshot_unix_ms));
            backups.truncate(LISTED_MAX);
            backups
        }
        BackupAction::History => {
            let query = request.query.unwrap_or_default();
            return Ok(Found {
                history: Some(Box::pin(catalog.query(&repository, &query)).await?),
                ..Found::default()
            });
        }
        BackupAction::Unspecified => {
            return Err(Failure::new(
                Kind::Usage,
                "unknown action; upgrade the backup worker",
            ));
        }
    };
    Ok(Found {
        backups: backups.iter().map(info).collect(),
        ..Found::default()
    })
}

async fn create(cluster: &Cluster, repository: &Repository, id: Uuid) -> Result<Vec<Manifest>> {
    let request = pb::GetSnapshotRequest {
        name: String::new(),
        snapshot_id: id.into(),
    };
    let snapshot = cluster.call("find the snapshot", request, async |mut c, q| {
        c.get_snapshot(q).await
    });
    let subject = Subject::Snapshot(Box::new(snapshot.await?));
    let options = Options {
        schedule: Some(MARKER.to_owned()),
        ..Options::default()
    };
    let report = Backup {
        cluster,
        repository,
        options,
        progress: &Silent,
    }
    .run(subject)
    .await?;
    report.result?;
    Ok(report.created.into_iter().map(|c| c.manifest).collect())
}

/// The backups that have this id or were made from this snapshot, oldest first.
async fn find(repository: &Repository, id: Uuid) -> Result<Vec<Manifest>> {
    // A backup id is in the name, which spares reading all manifests.
    let mut names = repository.manifest_names().await?.into_iter();
    let is_named = |name: &String| parse_object_name(name).is_some_and(|(_, backup)| backup == id);
    if let Some(name) = names.find(is_named) {
        return match repository.manifest(&name).await {
            Err(BackupError::Missing(_)) => Ok(Vec::new()),
            manifest => Ok(vec![manifest?]),
        };
    }
    let (mut backups, unreadable) = repository.backups().await?;
    backups.retain(|m| m.backup_id == id || m.origin.snapshot_id == id);
    match unreadable.into_iter().next() {
        Some(error) if backups.is_empty() => {
            Err(Failure::from(error).context("the backup may be an unreadable one"))
        }
        _ => Ok(backups),
    }
}

async fn restore(
    cluster: &Cluster,
    repository: &Repository,
    id: Uuid,
    volume_id: &[u8],
) -> Result<()> {
    let volume = cluster.volume(volume_id).await?;
    if volume.labels.get(SOURCE_LABEL) != Some(&id.to_string()) {
        return Err(Failure::new(
            Kind::Conflict,
            format!("volume {} was not created for backup {id}", volume.name),
        ));
    }
    let manifest = find(repository, id).await?.pop();
    let manifest = manifest.ok_or_else(|| BackupError::NoBackup(id.to_string()))?;
    restore::restore_into(cluster, repository, &manifest, &volume).await
}

async fn delete(repository: &Repository, id: Uuid) -> Result<()> {
    let mut backups = find(repository, id).await?;
    backups.retain(|m| m.schedule.as_deref() == Some(MARKER));
    for manifest in &backups {
        writer::delete(repository, &manifest.object_name()).await?;
    }
    if !backups.is_empty()
        && let Err(error) = retention::reclaim_space(repository).await
    {
        tracing::warn!("backup {id} is deleted, but garbage collection failed: {error}");
    }
    Ok(())
}

pub(super) fn info(manifest: &Manifest) -> pb::BackupInfo {
    let origin = &manifest.origin;
    let label = |name: &str| origin.labels.get(name);
    let request = label(CLAIM_REQUEST).map(|bytes| (CLAIM_REQUEST.to_owned(), bytes.clone()));
    pb::BackupInfo {
        backup_id: manifest.backup_id.into(),
        snapshot_id: origin.snapshot_id.into(),
        volume_id: origin.volume_id.into(),
        volume_name: origin.volume_name.clone(),
        size_bytes: manifest.size_bytes,
        snapshot_unix_ms: origin.snapshot_unix_ms,
        schedule: manifest.schedule.clone().unwrap_or_default(),
        claim: ashlar_proto::unstable::claims::claim(
            VolumeId(origin.volume_id.into_bytes()),
            label,
        )
        .unwrap_or_default(),
        encrypted_volume: label("csi.ashlar.io/encryption").is_some(),
        cluster_id: origin.cluster_id.into(),
        labels: request.into_iter().collect(),
        ..Default::default()
    }
}
