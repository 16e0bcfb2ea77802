//! Backup planning: the choice of a base, and the segments to read.
//!
//! Invariant: a base is used only while its snapshot is in this cluster, so that the list of changed
//! blocks is exact (B6).

use std::collections::BTreeMap;

use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::backup_order::NUMBER_LABEL;
use nbd_client::extents::ExtentsError;
use uuid::Uuid;

use super::Backup;
use crate::cluster::Cluster;
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::manifest::{Geometry, Origin};
use crate::repository::segments::SegmentSet;
use crate::repository::writer::{Plan, Reading};
use crate::{Manifest, Repository, verify};

/// The backup from which unchanged segments are reused without reading them.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub enum Base {
    /// The volume's newest backup whose snapshot still exists.
    #[default]
    Auto,
    /// Read all allocated data.
    None,
    /// The backup with this id or id prefix.
    Backup(String),
}

pub(super) enum Planned {
    /// The repository already has a backup of the snapshot.
    Exists(Box<Manifest>),
    Upload(Box<Plan>),
}

pub(super) async fn plan(
    backup: &Backup<'_>,
    snapshot: &pb::Snapshot,
    view: &pb::SnapshotView,
) -> Result<Planned> {
    let (cluster, repository, options) = (backup.cluster, backup.repository, &backup.options);
    let is_auto = options.base == Base::Auto;
    let origin = origin(view.clone(), snapshot)?;
    crate::packed::archive::mark_archived(repository, origin.volume_id).await?;
    let losses = repository.losses().await?;
    let mut backups = repository.backups_of(origin.volume_id).await?;
    // Backups from before a loss may lack objects, which must be uploaded again (B3).
    backups.retain(|m| m.may_be_base(&losses));
    let is_same = |m: &&Manifest| m.origin.snapshot_id == origin.snapshot_id;
    if is_auto && let Some(same) = backups.iter().rfind(is_same) {
        match verify::check_complete(repository, same).await {
            Ok(()) => return Ok(Planned::Exists(Box::new(same.clone()))),
            Err(error) if error.is_damage() => {
                tracing::warn!("{error}; backing the snapshot up again")
            }
            Err(error) => return Err(error.into()),
        }
    }
    let base = choose_base(&options.base, cluster, snapshot, &origin, &backups).await?;
    let base = base.filter(|base| base.is_packed() == repository.is_packed());
    let geometry = geometry(repository, snapshot);
    geometry.check().map_err(|e| Failure::new(Kind::Usage, e))?;
    let (base, read) = match changed(cluster, origin.snapshot_id, base.as_ref(), geometry).await {
        // The base's snapshot was just deleted, or is no longer comparable (S10).
        Err(error)
            if base.is_some()
                && is_auto
                && matches!(error.kind, Kind::NotFound | Kind::Conflict) =>
        {
            tracing::warn!("{error}; falling back to a full backup");
            (
                None,
                changed(cluster, origin.snapshot_id, None, geometry).await?,
            )
        }
        read => (base, read?),
    };
    Ok(Planned::Upload(Box::new(Plan {
        origin,
        size_bytes: snapshot.size_bytes,
        base,
        read: Reading::Only(read),
        schedule: options.schedule.clone(),
        compression: options.compression,
    })))
}

pub(super) fn geometry(repository: &Repository, snapshot: &pb::Snapshot) -> Geometry {
    Geometry {
        size_bytes: snapshot.size_bytes,
        segment_bytes: repository.description().segment_bytes,
    }
}

fn origin(view: pb::SnapshotView, snapshot: &pb::Snapshot) -> Result<Origin> {
    let volume = view.volume.unwrap_or_default();
    let id = |bytes: &[u8], what: &str| {
        Uuid::from_slice(bytes).map_err(|_| {
            Failure::new(
                Kind::Other,
                format!("the leader sent an invalid {what} id: report this bug"),
            )
        })
    };
    let mut labels: BTreeMap<_, _> = volume.labels.into_iter().collect();
    let snapshot_id = id(&snapshot.snapshot_id, "snapshot")?;
    let number = format!("{snapshot_id}:{}:{}", snapshot.number, volume.epoch >> 32);
    labels.insert(NUMBER_LABEL.to_owned(), number);
    Ok(Origin {
        cluster_id: id(&view.cluster_id, "cluster")?,
        volume_id: id(&snapshot.volume_id, "volume")?,
        volume_name: snapshot.volume_name.clone(),
        pool: volume.pool,
        replicas: volume.replicas,
        snapshot_id,
        snapshot_name: snapshot.name.clone(),
        snapshot_unix_ms: snapshot.created_unix_ms,
        labels,
    })
}

async fn choose_base(
    wanted: &Base,
    cluster: &Cluster,
    snapshot: &pb::Snapshot,
    origin: &Origin,
    backups: &[Manifest],
) -> Result<Option<Manifest>> {
    if *wanted == Base::None {
        return Ok(None);
    }
    let live: BTreeMap<Uuid, u32> = cluster
        .snapshots(Some(origin.volume_id))
        .await?
        .iter()
        .filter(|s| s.state() == pb::SnapshotState::Ready && s.number < snapshot.number)
        .filter_map(|s| Some((Uuid::from_slice(&s.snapshot_id).ok()?, s.number)))
        .collect();
    let number = |m: &Manifest| {
        let same_volume = m.origin.volume_id == origin.volume_id
            && m.origin.cluster_id == origin.cluster_id
            && m.size_bytes <= snapshot.size_bytes;
        same_volume
            .then(|| live.get(&m.origin.snapshot_id).copied())
            .flatten()
    };
    let Base::Backup(prefix) = wanted else {
        let usable = backups.iter().filter(|m| number(m).is_some());
        let newest = usable.max_by_key(|m| (number(m), m.finished_unix_ms));
        return Ok(newest.cloned());
    };
    let mut named = backups.iter().filter(|m| {
        m.backup_id
            .to_string()
            .starts_with(&prefix.to_ascii_lowercase())
    });
    match (named.next(), named.next()) {
        (Some(base), None) if number(base).is_some() => Ok(Some(base.clone())),
        (Some(base), None) => {
            let message = format!(
                "backup {} cannot be the base: the volume has no older snapshot {} in this cluster",
                base.backup_id, base.origin.snapshot_name
            );
            let hint = "omit --base: even a full backup uploads only new data";
            Err(Failure::new(Kind::Conflict, message).hint(hint))
        }
        (Some(_), Some(_)) => Err(Failure::new(
            Kind::Usage,
            format!("several backups match {prefix:?}"),
        )),
        (None, _) => {
            let message =
                format!("the volume has no backup {prefix:?}, or objects were lost since");
            let hint = "run `ashlar backup list` to see the existing backups";
            Err(Failure::new(Kind::NotFound, message).hint(hint))
        }
    }
}

/// The segments that hold data, or changed since the base.
pub(crate) async fn changed(
    cluster: &Cluster,
    snapshot: Uuid,
    base: Option<&Manifest>,
    geometry: Geometry,
) -> Result<SegmentSet> {
    let lists = cluster.block_lists()?;
    let id = |id: Uuid| SnapshotId(id.into_bytes());
    let base = base.map(|m| id(m.origin.snapshot_id));
    let mut extents = lists
        .changed(id(snapshot), base, 0)
        .await
        .map_err(listing_failure)?;
    let mut set = SegmentSet::none(geometry);
    while let Some(extent) = extents.next().await.map_err(listing_failure)? {
        // Without a base, holes need no reading.
        if extent.data || base.is_some() {
            set.add(extent.offset, extent.length);
        }
    }
    Ok(set)
}

pub(crate) fn listing_failure(e: ExtentsError) -> Failure {
    let kind = match &e {
        ExtentsError::NotFound(_) => Kind::NotFound,
        ExtentsError::Unavailable(_) => Kind::Unavailable,
        ExtentsError::NotComparable(_) => Kind::Conflict,
        _ => Kind::Other,
    };
    Failure::new(kind, format!("cannot list the snapshot's blocks: {e}"))
}
