//! RestorePoints: the snapshots and backups of each claim, in the claim's namespace.
//!
//! Invariants:
//! - A status has no time that runs, so an idle cluster causes no writes.
//! - A volume's snapshots are read again only when its list of layers has changed.
//! - A list keeps its backups while the repository cannot be read, also across a restart.

mod catalog;
pub mod choice;
mod fetch;
pub mod owner;
pub mod point;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ashlar_kube::objects::{is_deleting, name_of};
use ashlar_kube::{Cache, delete_uid};
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;
use kube::ResourceExt as _;
use serde_json::json;

use self::catalog::{Catalog, Listing};
use self::owner::Viewer;
use self::point::Snapshot;
use crate::context::Context;
use crate::resources::{API_VERSION, PointStatus, PointType, PointsStatus, RestorePoints};
use crate::rounds::{Errors, repeat};
use crate::status;
use crate::volumes::{bound_claim, claim_text, persistent_volumes};

const PAUSE: Duration = Duration::from_secs(10);
/// An object lists its newest points up to this number. Requests reach all.
const LISTED_MAX: usize = 500;

/// The snapshots of each bound volume, and the layers that it had before they were read.
type Known = BTreeMap<Vec<u8>, (Option<pb::LayerList>, Vec<Snapshot>)>;

pub async fn run(cx: &Context) {
    let selector = cx.config.selector();
    let objects = Cache::watch(cx.api.all::<RestorePoints>(), &selector, |_| (), None);
    let (catalog, mut known) = (Catalog::new(cx), Known::new());
    let mut last_run = None;
    let lists = repeat("restore-points", PAUSE, async || {
        objects.ready().await;
        let run = fetch::last_backup_run(cx).await?;
        if std::mem::replace(&mut last_run, run) < run {
            catalog.expect_changes();
        }
        round(cx, &objects, &catalog, &mut known).await
    });
    tokio::join!(lists, catalog.run(cx));
}

async fn round(
    cx: &Context,
    objects: &Cache<RestorePoints>,
    catalog: &Catalog,
    known: &mut Known,
) -> anyhow::Result<()> {
    let (volumes, persistent) = (cx.metadata.volumes().await?, persistent_volumes(cx));
    let claim_of = |id: &[u8]| claim_text(bound_claim(&persistent, id)?);
    let bound = (volumes.iter()).filter_map(|v| Some((claim_of(&v.volume_id)?, v)));
    let bound: BTreeMap<_, _> = bound.collect();
    let bases = backup_bases(known);
    known.retain(|id, _| claim_of(id).is_some());
    for volume in bound.values() {
        let old = known.get(&volume.volume_id);
        if old.is_none_or(|(layers, _)| *layers != volume.layers) {
            let snapshots = fetch::snapshots(cx, &volume.volume_id).await?;
            known.insert(volume.volume_id.clone(), (volume.layers.clone(), snapshots));
        }
    }
    if bases != backup_bases(known) {
        catalog.expect_changes();
    }

    let key = |o: &RestorePoints| format!("{}/{}", o.namespace().unwrap_or_default(), name_of(o));
    let objects = objects.objects().into_iter().map(|o| (key(&o), o));
    let objects: BTreeMap<String, Arc<RestorePoints>> = objects.collect();
    let (listing, namespaces) = (catalog.listing(), cx.namespaces_by_name());
    let backed_up = listing.backups.iter().flat_map(|all| all.keys());
    let claims: BTreeSet<_> = (bound.keys().chain(objects.keys()).chain(backed_up)).collect();
    let mut errors = Errors::default();
    for claim in claims {
        let (namespace, name) = claim.split_once('/').unwrap_or_default();
        let Some(found) = namespaces.get(namespace).filter(|n| !is_deleting(&***n)) else {
            continue;
        };
        let volume = bound.get(claim).copied();
        let viewer = Viewer {
            namespace: found,
            volume: volume.map(|volume| (volume, &*persistent[&volume.volume_id])),
        };
        let snapshots = volume.map_or(&[][..], |volume| &known[&volume.volume_id].1);
        let object = objects.get(claim).map(|object| &**object);
        let before = object.map(RestorePoints::status).unwrap_or_default();
        let status = list(&viewer, claim, snapshots, &listing, &before);
        let status = Some(status).filter(|status| volume.is_some() || status.backups > 0);
        errors.note(claim, write(cx, namespace, name, object, status).await);
    }
    errors.finish()
}

/// A backup begins by adding one of these snapshots, and ends by deleting its predecessor's.
fn backup_bases(known: &Known) -> BTreeSet<SnapshotId> {
    let all = known.values().flat_map(|(_, snapshots)| snapshots);
    (all.filter(|s| s.is_for_backup).map(|s| s.point.id)).collect()
}

fn list(
    viewer: &Viewer<'_>,
    claim: &str,
    snapshots: &[Snapshot],
    listing: &Listing,
    before: &PointsStatus,
) -> PointsStatus {
    let owned = (snapshots.iter()).filter(|s| !s.is_for_backup && viewer.owns_snapshot(s));
    let mut points: Vec<_> = owned.map(|s| s.point.status(false)).collect();
    let snapshots = points.len();
    let is_backup = |point: &&PointStatus| point.type_ == PointType::Backup;
    let backups = match &listing.backups {
        Some(all) => {
            let owned = (all.get(claim).into_iter().flatten()).filter(|b| viewer.owns_backup(b));
            points.extend(owned.map(|b| b.point.status(!viewer.is_bound_to(b.point.volume))));
            points.len() - snapshots
        }
        None => {
            points.extend(before.points.iter().filter(is_backup).cloned());
            before.backups
        }
    };
    points.sort_by_cached_key(|point| Reverse((point.time.clone(), point.id.clone())));
    // The backups of an earlier volume do not protect the current one.
    let protects = |p: &&PointStatus| viewer.volume.is_none() || p.earlier_volume.is_none();
    let time = |point: &PointStatus| point.time.clone();
    let last_backup = points.iter().filter(is_backup).find(protects).map(time);
    let last_snapshot = points.iter().find(|point| !is_backup(point)).map(time);
    points.truncate(LISTED_MAX);
    let conditions = match &listing.condition {
        Some(condition) => status::conditions(&before.conditions, std::slice::from_ref(condition)),
        None => before.conditions.clone(),
    };
    PointsStatus {
        bound: viewer.volume.is_some(),
        snapshots,
        backups,
        last_snapshot,
        last_backup,
        points,
        conditions,
    }
}

/// Creates, updates or, without a status, deletes an object.
async fn write(
    cx: &Context,
    namespace: &str,
    name: &str,
    object: Option<&RestorePoints>,
    status: Option<PointsStatus>,
) -> anyhow::Result<()> {
    let objects = || cx.api.within::<RestorePoints>(namespace);
    match (object, status) {
        (None, None) => {}
        (Some(object), None) => objects().delete(name, &delete_uid(object)).await?,
        (Some(object), Some(status)) if *object.status() == status => {}
        (Some(object), Some(status)) => {
            let patch = json!({ "status": status });
            objects().patch(object, patch).await?;
        }
        (None, Some(status)) => {
            let metadata = cx.unowned_metadata(name, "restore-points");
            let new = json!({ "apiVersion": API_VERSION, "kind": "RestorePoints", "metadata": metadata, "status": status });
            objects().create(&new).await?;
        }
    }
    Ok(())
}
