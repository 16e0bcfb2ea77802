//! StorageVolumes, health events of claims, and the pods that the dashboard shows.
//!
//! Invariants:
//! - A status has no statistics or times that run, so an idle cluster causes no writes.
//! - An event follows the write of a changed health, so a restart repeats none.
//! - A status does not stay `ok` while the metadata cluster is unavailable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_kube::events::EventType;
use ashlar_kube::objects::{has_ended, name_of};
use ashlar_kube::{Cache, delete_uid};
use ashlar_platform::input::size;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::core::v1::{
    ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec,
};
use kube::ResourceExt as _;
use serde_json::json;

use crate::context::Context;
use crate::members::survey::claim_reference;
use crate::resources::{API_VERSION, ReplicaStatus, StorageVolume, VolumeStatus, is_object_name};
use crate::rounds::{Errors, repeat};
use crate::status::{self, Condition};
use crate::{SLOW, UNKNOWN_AFTER, claims};

/// Pause between reports of the pods.
const PODS_PAUSE: Duration = Duration::from_secs(15);

/// The driver's PersistentVolumes, by volume id.
pub type Persistent = BTreeMap<Vec<u8>, Arc<PersistentVolume>>;

/// Of several with one handle, the oldest bound one counts, so that a copy takes no volume's record.
pub fn persistent_volumes(cx: &Context) -> Persistent {
    let mut volumes = cx.volumes.objects();
    volumes.sort_by(|a, b| precedence(a).cmp(&precedence(b)));
    let keyed = |volume: Arc<PersistentVolume>| Some((volume_id(cx, &volume)?.to_vec(), volume));
    // Later entries replace earlier ones.
    volumes.into_iter().rev().filter_map(keyed).collect()
}

fn precedence(volume: &PersistentVolume) -> impl Ord {
    let metadata = &volume.metadata;
    (
        !is_bound(volume),
        &metadata.creation_timestamp,
        &metadata.name,
    )
}

fn is_bound(volume: &PersistentVolume) -> bool {
    let status = volume.status.as_ref();
    status.is_some_and(|status| status.phase.as_deref() == Some("Bound"))
}

/// `None` for a PersistentVolume of another driver.
pub fn volume_id(cx: &Context, volume: &PersistentVolume) -> Option<VolumeId> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    csi.volume_handle
        .parse()
        .ok()
        .filter(|_| csi.driver == cx.config.driver_name)
}

pub fn bound_claim<'a>(persistent: &'a Persistent, id: &[u8]) -> Option<&'a ObjectReference> {
    let volume = persistent.get(id)?;
    claim_reference(volume).filter(|_| is_bound(volume))
}

pub fn claim_text(claim: &ObjectReference) -> Option<String> {
    Some(format!(
        "{}/{}",
        claim.namespace.as_ref()?,
        claim.name.as_ref()?
    ))
}

pub async fn run(cx: &Context) {
    let selector = cx.config.selector();
    let resources = Cache::watch(cx.api.own::<StorageVolume>(), &selector, |_| (), None);
    let pods = Cache::watch(cx.api.all::<Pod>(), "", keep_claims, None);
    let claims = Cache::watch(cx.api.all(), "", claims::trim, None);
    let mut responded = Instant::now();
    let statuses = repeat("volumes", SLOW, async || {
        resources.ready().await;
        let listed =
            async { anyhow::Ok((cx.metadata.volumes().await?, cx.metadata.disks().await?)) };
        match listed.await {
            Ok((volumes, disks)) => {
                responded = Instant::now();
                publish(
                    cx,
                    &resources.objects(),
                    &claims.objects(),
                    &pods.objects(),
                    &volumes,
                    &disks,
                )
                .await
            }
            Err(error) if responded.elapsed() < UNKNOWN_AFTER => Err(error),
            Err(error) => disclaim(cx, &resources.objects()).await.and(Err(error)),
        }
    });
    let reports = repeat("pods", PODS_PAUSE, async || {
        pods.ready().await;
        report_pods(cx, &pods.objects()).await
    });
    tokio::join!(statuses, reports);
}

async fn publish(
    cx: &Context,
    resources: &[Arc<StorageVolume>],
    claims: &[Arc<PersistentVolumeClaim>],
    pods: &[Arc<Pod>],
    volumes: &[pb::Volume],
    disks: &[pb::Disk],
) -> anyhow::Result<()> {
    let mut resources: BTreeMap<_, _> = resources.iter().map(|r| (name_of(&**r), &**r)).collect();
    let claims: BTreeMap<_, _> = claims.iter().map(|c| (&c.metadata.uid, c)).collect();
    let disks: BTreeMap<_, _> = disks
        .iter()
        .map(|disk| (disk.disk_id.as_slice(), disk))
        .collect();
    let (persistent, mut errors) = (persistent_volumes(cx), Errors::default());
    let (users, namespaces) = (by_claim(pods), cx.namespaces_by_name());
    for volume in volumes {
        let id = VolumeId::from_slice(&volume.volume_id)
            .unwrap_or_default()
            .to_string();
        let name = if is_object_name(&volume.name) {
            &volume.name
        } else {
            &id
        };
        let (resource, health) = (
            resources.remove(name.as_str()),
            volume.health.clone().unwrap_or_default(),
        );
        let claim = bound_claim(&persistent, &volume.volume_id);
        let user = claim.and_then(|claim| users.get(&claim_text(claim)?)?.values().next());
        let namespace = claim.and_then(|claim| namespaces.get(claim.namespace.as_ref()?));
        let object = claim.and_then(|claim| claims.get(&claim.uid));
        if let Some((claim, namespace)) = object.zip(namespace) {
            let bound = &persistent[&volume.volume_id];
            let recorded = claims::record(cx, volume, bound, claim, namespace, user.copied());
            errors.note(name, recorded.await.map_err(Into::into));
        } else if let Some(unbound) = persistent.get(&volume.volume_id) {
            let recorded = claims::record_kept(cx, volume, unbound);
            errors.note(name, recorded.await.map_err(Into::into));
        }
        // A new leader has its verdict within seconds.
        if health.status() == pb::VolumeStatus::Unknown {
            continue;
        }
        let status = VolumeStatus {
            id: id.clone(),
            claim: claim.and_then(claim_text),
            pool: volume.pool.clone(),
            size: size::format(volume.size_bytes),
            replica_count: volume.replicas,
            attached_to: volume
                .publications
                .iter()
                .map(|p| p.node_name.clone())
                .collect(),
            replicas: replicas(volume, &disks),
            ..VolumeStatus::default()
        };
        errors.note(
            name,
            write(cx, name, resource, status, &health, claim).await,
        );
    }
    for (name, gone) in resources {
        let deleted = cx
            .api
            .own::<StorageVolume>()
            .delete(name, &delete_uid(gone))
            .await;
        errors.note(name, deleted.map_err(Into::into));
    }
    errors.finish()
}

/// One entry per disk, with the worst state of its groups.
fn replicas(volume: &pb::Volume, disks: &BTreeMap<&[u8], &pb::Disk>) -> Vec<ReplicaStatus> {
    let mut worst = BTreeMap::new();
    for replica in volume.groups.iter().flat_map(|group| &group.replicas) {
        let state = worst
            .entry(replica.disk_id.as_slice())
            .or_insert(replica.state());
        *state = replica.state().min(*state);
    }
    let entry = |(id, state)| {
        let disk = disks.get(id)?;
        let state = match state {
            _ if !disk.alive => "Offline",
            pb::ReplicaState::Stale => "Stale",
            pb::ReplicaState::Rebuilding => "Rebuilding",
            pb::ReplicaState::InSync => "InSync",
        };
        Some(ReplicaStatus {
            node: disk.node_name.clone(),
            path: disk.path.clone(),
            state: state.to_owned(),
        })
    };
    worst.into_iter().filter_map(entry).collect()
}

async fn disclaim(cx: &Context, resources: &[Arc<StorageVolume>]) -> anyhow::Result<()> {
    let (persistent, mut errors) = (persistent_volumes(cx), Errors::default());
    let reason = "the metadata cluster is unavailable".to_owned();
    let unknown = pb::VolumeHealth {
        reason,
        ..Default::default()
    };
    for resource in resources {
        let (name, status) = (name_of(&**resource), resource.status().into_owned());
        let id: Option<VolumeId> = status.id.parse().ok();
        let claim = id.and_then(|id| bound_claim(&persistent, &id.0));
        errors.note(
            name,
            write(cx, name, Some(resource), status, &unknown, claim).await,
        );
    }
    errors.finish()
}

/// Adds the health to a status and writes it, with an event if the health has changed.
async fn write(
    cx: &Context,
    name: &str,
    resource: Option<&StorageVolume>,
    mut status: VolumeStatus,
    health: &pb::VolumeHealth,
    claim: Option<&ObjectReference>,
) -> anyhow::Result<()> {
    let (word, holds, reason) = match health.status() {
        pb::VolumeStatus::Ok => ("ok", Some(true), "VolumeHealthy"),
        pb::VolumeStatus::Degraded => ("degraded", Some(false), "VolumeDegraded"),
        pb::VolumeStatus::Waiting => ("waiting", Some(false), "VolumeWaiting"),
        pb::VolumeStatus::Unavailable => ("unavailable", Some(false), "VolumeUnavailable"),
        pb::VolumeStatus::Unknown => ("unknown", None, "VolumeHealthUnknown"),
    };
    let before = resource.map(StorageVolume::status).unwrap_or_default();
    let condition = Condition {
        type_: "Healthy",
        holds,
        reason,
        message: health.reason.clone(),
    };
    status.health = Some(word.to_owned());
    status.conditions = status::conditions(&before.conditions, &[condition]);
    let resources = cx.api.own::<StorageVolume>();
    match (resource, status::difference(&json!(before), &json!(status))) {
        (_, None) => return Ok(()),
        (Some(resource), Some(patch)) => {
            resources
                .patch(resource, json!({ "status": patch }))
                .await?
        }
        (None, _) => {
            let metadata = cx.unowned_metadata(name, "volume");
            let new = json!({ "apiVersion": API_VERSION, "kind": "StorageVolume", "metadata": metadata, "status": status });
            resources.create(&new).await?
        }
    };
    // A claim that is bound to a volume that is not healthy learns of it too.
    let told = before
        .health
        .as_deref()
        .filter(|_| before.claim == status.claim);
    if let Some(claim) = claim.filter(|_| told.unwrap_or("ok") != word) {
        let (type_, note) = match holds {
            Some(true) => (
                EventType::Normal,
                "All replicas of the volume are in sync again".to_owned(),
            ),
            _ => (
                EventType::Warning,
                format!("The volume is {word}: {}", health.reason),
            ),
        };
        cx.events.send(claim.clone(), type_, reason, note);
    }
    Ok(())
}

/// Reduces a pod to its name and its claims, because the cache holds all pods of the cluster.
fn keep_claims(pod: &mut Pod) {
    let mut volumes = pod
        .spec
        .take()
        .and_then(|spec| spec.volumes)
        .unwrap_or_default();
    let is_running = !has_ended(pod);
    volumes
        .retain(|v| is_running && (v.persistent_volume_claim.is_some() || v.ephemeral.is_some()));
    pod.spec = Some(PodSpec {
        volumes: Some(volumes),
        ..PodSpec::default()
    });
    (pod.status, pod.metadata.labels, pod.metadata.annotations) = (None, None, None);
}

/// The pods that use each claim. Both are keyed by `NAMESPACE/NAME`.
fn by_claim(pods: &[Arc<Pod>]) -> BTreeMap<String, BTreeMap<String, &Pod>> {
    let mut by_claim = BTreeMap::<String, BTreeMap<String, &Pod>>::new();
    for pod in pods {
        let (namespace, name) = (pod.namespace().unwrap_or_default(), name_of(&**pod));
        for volume in pod.spec.iter().flat_map(|spec| &spec.volumes).flatten() {
            let claim = volume
                .persistent_volume_claim
                .as_ref()
                .map(|c| c.claim_name.clone());
            let claim = claim.unwrap_or_else(|| format!("{name}-{}", volume.name));
            by_claim
                .entry(format!("{namespace}/{claim}"))
                .or_default()
                .insert(format!("{namespace}/{name}"), pod);
        }
    }
    by_claim
}

async fn report_pods(cx: &Context, pods: &[Arc<Pod>]) -> anyhow::Result<()> {
    let mut by_claim = by_claim(pods);
    let persistent = persistent_volumes(cx);
    let used = persistent.keys().filter_map(|id| {
        let pods = by_claim.remove(&claim_text(bound_claim(&persistent, id)?)?)?;
        Some(pb::VolumePods {
            volume_id: id.clone(),
            pods: pods.into_keys().collect(),
        })
    });
    let request = pb::ReportPodsRequest {
        volumes: used.collect(),
    };
    cx.metadata
        .call("report the pods", request, async |mut c, q| {
            c.report_pods(q).await
        })
        .await?;
    Ok(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_oldest_bound_persistent_volume_comes_first() {
        let volume = |name: &str, year: u32, phase: &str| -> PersistentVolume {
            let created = format!("{year}-01-01T00:00:00Z");
            let metadata = json!({ "name": name, "creationTimestamp": created });
            let volume = json!({ "metadata": metadata, "status": { "phase": phase } });
            serde_json::from_value(volume).unwrap()
        };
        let original = volume("original", 2021, "Bound");
        for other in [
            volume("copy", 2022, "Bound"),
            volume("left", 2020, "Released"),
        ] {
            assert!(precedence(&original) < precedence(&other));
        }
    }
}
