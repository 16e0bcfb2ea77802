//! VolumeForks: a new claim that starts from a restore point (docs/internals/operator.md, RP5).
//!
//! Invariants:
//! - Claims are only created, so an existing one is never changed.
//! - The point and the new claim's uid are in the status, which users cannot write. The CSI driver
//!   provisions an annotated claim from there, or not at all.
//! - A fork succeeds only when the new volume names the point as its source.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use ashlar_kube::Cache;
use ashlar_kube::objects::{is_deleting, name_of, node_of, pod_is_ready, uid_of};
use ashlar_kube::unstable::{FORK_ANNOTATION, is_cordoned};
use ashlar_platform::input::size;
use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::labels;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::FAST;
use crate::context::{Context, age_seconds, annotation};
use crate::points::choice::{self, Chosen, Impossible, Wanted};
use crate::points::point::Shape;
use crate::requests::{Phase, Target, WAIT_SECONDS_MAX, get_volume, is_restored_by_velero};
use crate::resources::{ForkStatus, PointStatus, VolumeFork};
use crate::rounds::{Errors, repeat};
use crate::status;
use crate::volumes::volume_id;

/// The scheduler's signal to provision a claim of a class with `WaitForFirstConsumer`.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Pause between the checks of a claim that stays unbound.
const CHECK_PAUSE: Duration = Duration::from_secs(20);

pub async fn run(cx: &Context) {
    let forks = Cache::watch(cx.api.all::<VolumeFork>(), "", |_| (), None);
    let mut checked = Instant::now();
    repeat("forks", FAST, async || {
        forks.ready().await;
        let checks = checked.elapsed() >= CHECK_PAUSE;
        if checks {
            checked = Instant::now();
        }
        let (mut open, mut errors) = (forks.objects(), Errors::default());
        open.retain(|fork| !fork.status().request.is_finished());
        open.sort_by_key(|fork| fork.creation_timestamp());
        let points = Vec::from_iter(open.iter().filter_map(|f| f.status().request.point_id()));
        errors.note("all requests", cx.metadata.hold_points(points).await);
        let step = async |fork: &VolumeFork| advance(cx, fork, checks).await;
        errors.note_each(&open, step).await;
        errors.finish()
    })
    .await;
}

async fn advance(cx: &Context, cached: &VolumeFork, checks: bool) -> anyhow::Result<()> {
    let namespace = cached.namespace().unwrap_or_default();
    let forks = cx.api.within::<VolumeFork>(&namespace);
    let fork = forks.get(name_of(cached)).await?;
    let Some(fork) = fork.filter(|fork| fork.resource_version() == cached.resource_version())
    else {
        return Ok(());
    };
    let mut status = fork.status().into_owned();
    let new = Target::read(cx, &namespace, name_of(&fork)).await?;
    let phase = if status.new_claim_uid.is_some() {
        Box::pin(watch(cx, &fork, &new, checks)).await?
    } else if is_restored_by_velero(&fork) {
        let why = "it is a restored copy of an earlier request, so it creates no claim";
        Some(Phase::Failed(why.into()))
    } else if age_seconds(&fork) > WAIT_SECONDS_MAX {
        Some(Phase::late(&status.request))
    } else {
        let started = Box::pin(start(cx, &fork, new.claim, &mut status)).await;
        started.unwrap_or_else(|error| Some(Phase::of_error(&error)))
    };
    let Some(phase) = phase else {
        return Ok(());
    };
    status.request.enter(phase);
    status::write(&forks, &fork, &status).await?;
    status.request.announce(cx, &fork, name_of(&fork));
    Ok(())
}

/// Chooses the point and creates the claim. Returns `None` if another release may serve the source.
async fn start(
    cx: &Context,
    fork: &VolumeFork,
    existing: Option<PersistentVolumeClaim>,
    status: &mut ForkStatus,
) -> anyhow::Result<Option<Phase>> {
    let (namespace, spec) = (fork.namespace().unwrap_or_default(), &fork.spec);
    // An operator may have ended between the claim and the status.
    let is_own = |claim| annotation(claim, FORK_ANNOTATION) == Some(uid_of(fork));
    ensure!(
        existing.as_ref().is_none_or(is_own),
        Impossible(format!(
            "a claim named {} exists; give the request another name, which the new claim gets",
            name_of(fork)
        ))
    );
    let wanted = Wanted::parse(fork, spec.point.as_deref(), spec.time.as_deref())?;
    let source = Target::read(cx, &namespace, &spec.claim_name).await?;
    let volume = match source.volume.as_ref().map(|pv| volume_id(cx, pv)) {
        Some(Some(id)) => Some(get_volume(cx, id).await?),
        Some(None) => return Ok(None),
        None => None,
    };
    let volume = volume.as_ref().zip(source.volume.as_ref());
    let chosen = choice::choose(cx, fork, &spec.claim_name, volume, wanted).await?;
    let class = class(cx, fork, &chosen.shape)?;
    let is_late = class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer");
    // The source's placement may come from its VolumeAttributesClass, which the fork gets too.
    let is_placed = matches!(parameter(&class, "placement"), Some("local" | "pinned"))
        || class.allowed_topologies.is_some()
        || (chosen.shape.is_placed && chosen.shape.attributes_class.is_some());
    let claim = match existing {
        Some(claim) => claim,
        None => {
            let node = any_node(cx).filter(|_| is_late && !is_placed);
            let claims = cx.api.within::<PersistentVolumeClaim>(&namespace);
            let created = claims.create(&new_claim(fork, &chosen, &class, node)).await;
            created.context("cannot create the claim")?
        }
    };
    status.request.point = Some(chosen.status);
    status.new_claim_uid = claim.uid();
    status.waits_for_pod = is_late.then_some(is_placed);
    Ok(Some(waiting(status, &claim)))
}

fn parameter<'a>(class: &'a StorageClass, key: &str) -> Option<&'a str> {
    Some(class.parameters.as_ref()?.get(key)?.trim())
}

fn class(cx: &Context, fork: &VolumeFork, shape: &Shape) -> anyhow::Result<Arc<StorageClass>> {
    let name = fork
        .spec
        .storage_class_name
        .as_ref()
        .or(shape.class.as_ref());
    let name = name.context("the point records no StorageClass; set storageClassName")?;
    let mut classes = cx.classes.objects().into_iter();
    let Some(class) = classes.find(|c| name_of(&**c) == name) else {
        bail!("the StorageClass {name} does not exist; create it, or set storageClassName");
    };
    let unfit = |why: &str| {
        Impossible(format!(
            "the StorageClass {name} {why}; set storageClassName"
        ))
    };
    // Any other provisioner would give the claim an empty volume.
    let driver = &cx.config.driver_name;
    ensure!(
        class.provisioner == *driver,
        unfit(&format!("is not of {driver}"))
    );
    let encrypts = parameter(&class, "encryption").is_some_and(|word| word != "none");
    ensure!(
        encrypts == shape.is_encrypted,
        unfit("has another encryption than the point")
    );
    Ok(class)
}

fn new_claim(
    fork: &VolumeFork,
    chosen: &Chosen,
    class: &StorageClass,
    node: Option<String>,
) -> Value {
    let mut annotations = json!({ FORK_ANNOTATION: uid_of(fork) });
    if let Some(node) = node {
        annotations[SELECTED_NODE] = json!(node);
    }
    let shape = &chosen.shape;
    let modes = shape.access_modes.as_deref().unwrap_or("ReadWriteOnce");
    json!({
        "metadata": { "name": name_of(fork), "annotations": annotations },
        "spec": {
            "storageClassName": name_of(class),
            "volumeAttributesClassName": shape.attributes_class,
            "accessModes": Vec::from_iter(modes.split('+')),
            "volumeMode": shape.volume_mode,
            "resources": { "requests": { "storage": size::quantity(chosen.size_bytes) } },
        },
    })
}

/// A node in place of a pod's, for a volume that serves every node alike. Retention could delete
/// the point before a pod comes.
fn any_node(cx: &Context) -> Option<String> {
    let (mut plugins, mut nodes) = (cx.pods_of("csi-node"), cx.nodes.objects());
    plugins.retain(|pod| pod_is_ready(pod));
    nodes.retain(|n| !is_cordoned(n) && plugins.iter().any(|p| node_of(p) == name_of(&**n)));
    nodes.first().map(|node| node.name_any())
}

fn waiting(status: &ForkStatus, claim: &PersistentVolumeClaim) -> Phase {
    let is_unscheduled = annotation(claim, SELECTED_NODE).is_none();
    Phase::Running(match status.waits_for_pod == Some(true) && is_unscheduled {
        true => "the new claim waits for its first pod".into(),
        false => format!(
            "the new claim is not bound yet; `kubectl describe pvc {}` shows any error",
            name_of(claim)
        ),
    })
}

/// The id of the snapshot or the backup that a volume was created from.
fn source(volume: &pb::Volume) -> Option<String> {
    let snapshot = SnapshotId::from_slice(&volume.source_snapshot_id).map(|id| id.to_string());
    snapshot.or_else(|| volume.labels.get(SOURCE_LABEL).cloned())
}

/// Whether the point was deleted before the claim got a volume from it.
async fn is_too_late(cx: &Context, fork: &VolumeFork, point: &PointStatus) -> anyhow::Result<bool> {
    if choice::exists(cx, fork, point).await? {
        return Ok(false);
    }
    let claim = format!("{}/{}", fork.namespace().unwrap_or_default(), name_of(fork));
    let is_own = |volume: &pb::Volume| {
        source(volume).as_ref() == Some(&point.id)
            && labels::claim(|key| volume.labels.get(key)).as_ref() == Some(&claim)
    };
    Ok(!cx.metadata.volumes().await?.iter().any(is_own))
}

/// The phase of a fork whose claim was created. `None` if another release may serve that claim.
async fn watch(
    cx: &Context,
    fork: &VolumeFork,
    new: &Target,
    checks: bool,
) -> anyhow::Result<Option<Phase>> {
    let status = fork.status();
    let point = status.request.point.as_ref().context("it has no point")?;
    let is_own = |c: &&PersistentVolumeClaim| Some(uid_of(*c)) == status.new_claim_uid.as_deref();
    let Some(claim) = (new.claim.as_ref().filter(is_own)).filter(|c| !is_deleting(*c)) else {
        return Ok(Some(Phase::Failed("the new claim was deleted".into())));
    };
    let claims = cx.api.within(&claim.namespace().unwrap_or_default());
    let annotate =
        |key: &str, value: Option<String>| json!({ "metadata": { "annotations": { key: value } } });
    let Some(persistent) = &new.volume else {
        // The provisioner reports a repository that cannot be read.
        if checks && is_too_late(cx, fork, point).await.unwrap_or(false) {
            let why = "its restore point was deleted first; delete the new claim, and try again";
            return Ok(Some(Phase::Failed(why.into())));
        }
        // The provisioner gives the node back if the pool is full.
        let needs_node =
            status.waits_for_pod == Some(false) && annotation(claim, SELECTED_NODE).is_none();
        if let Some(node) = any_node(cx).filter(|_| checks && needs_node) {
            claims
                .patch(claim, annotate(SELECTED_NODE, Some(node)))
                .await?;
        }
        return Ok(Some(waiting(&status, claim)));
    };
    let Some(id) = volume_id(cx, persistent) else {
        return Ok(None);
    };
    let volume = get_volume(cx, id).await?;
    // A backup tool must not restore a claim that waits for this request.
    if annotation(claim, FORK_ANNOTATION).is_some() {
        claims.patch(claim, annotate(FORK_ANNOTATION, None)).await?;
    }
    Ok(Some(match source(&volume).as_ref() == Some(&point.id) {
        true => Phase::Succeeded,
        false => Phase::Failed(
            "the new claim does not have the point's data, because Kubernetes bound it to an \
             existing volume or the CSI controller is older; delete the claim, and try again"
                .into(),
        ),
    }))
}
