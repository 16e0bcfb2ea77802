//! VolumeForks: a new claim that starts from a restore point (docs/internals/operator.md, RP5).
//!
//! Invariants:
//! - Claims are only created, so an existing one is never changed.
//! - The point and the new claim's uid are in the status, which users cannot write. The CSI driver
//!   provisions an annotated claim from there, or not at all.
//! - A fork succeeds only when the new volume names the point as its source.

use anyhow::{Context as _, bail, ensure};
use ashlar_kube::Cache;
use ashlar_kube::objects::{is_deleting, name_of, node_of, pod_is_ready, uid_of};
use ashlar_kube::unstable::{FORK_ANNOTATION, is_cordoned};
use ashlar_platform::input::size;
use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::ids::SnapshotId;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::FAST;
use crate::context::{Context, age_seconds, annotation};
use crate::points::choice::{self, Chosen, Impossible, Wanted};
use crate::requests::{Phase, Target, WAIT_SECONDS_MAX, get_volume, is_restored_by_velero};
use crate::resources::{ForkStatus, VolumeFork};
use crate::rounds::{Errors, repeat};
use crate::status;
use crate::volumes::volume_id;

/// The scheduler's signal to provision a claim of a class with `WaitForFirstConsumer`.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

pub async fn run(cx: &Context) {
    let forks = Cache::watch(cx.api.all::<VolumeFork>(), "", |_| (), None);
    repeat("forks", FAST, async || {
        forks.ready().await;
        let (mut open, mut errors) = (forks.objects(), Errors::default());
        open.retain(|fork| !fork.status().request.is_finished());
        open.sort_by_key(|fork| fork.creation_timestamp());
        for fork in &open {
            errors.note(name_of(&**fork), Box::pin(advance(cx, fork)).await);
        }
        errors.finish()
    })
    .await;
}

async fn advance(cx: &Context, cached: &VolumeFork) -> anyhow::Result<()> {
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
        watch(cx, &new, &status).await?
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
    status::write(&forks, &fork, &status).await.map(drop)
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
    let is_own = |claim| annotation(claim, FORK_ANNOTATION) == Some(name_of(fork));
    ensure!(
        existing.as_ref().is_none_or(is_own),
        Impossible(format!(
            "a claim named {} exists; give the request the name of the new claim",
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
    let claim = match existing {
        Some(claim) => claim,
        None => {
            let claims = cx.api.within::<PersistentVolumeClaim>(&namespace);
            let created = claims.create(&new_claim(cx, fork, &chosen)?).await;
            created.context("cannot create the claim")?
        }
    };
    status.request.point = Some(chosen.status);
    status.new_claim_uid = claim.uid();
    Ok(Some(waiting(cx, &claim)))
}

fn new_claim(cx: &Context, fork: &VolumeFork, chosen: &Chosen) -> anyhow::Result<Value> {
    let (shape, named) = (&chosen.shape, fork.spec.storage_class_name.as_ref());
    let name = named.or(shape.class.as_ref());
    let name = name.context("the point records no StorageClass; set storageClassName")?;
    let mut classes = cx.classes.objects().into_iter();
    let Some(class) = classes.find(|c| name_of(&**c) == name) else {
        bail!("the StorageClass {name} does not exist; create it, or set storageClassName");
    };
    // Any other provisioner would give the claim an empty volume.
    ensure!(
        class.provisioner == cx.config.driver_name,
        Impossible(format!(
            "the StorageClass {name} is not of {}; set storageClassName",
            cx.config.driver_name
        ))
    );
    let mut annotations = json!({ FORK_ANNOTATION: name_of(fork) });
    if let Some(node) = any_node(cx, &class).filter(|_| !shape.is_placed) {
        annotations[SELECTED_NODE] = json!(node);
    }
    let modes = shape.access_modes.as_deref().unwrap_or("ReadWriteOnce");
    Ok(json!({
        "metadata": { "name": name_of(fork), "annotations": annotations },
        "spec": {
            "storageClassName": name,
            "volumeAttributesClassName": shape.attributes_class,
            "accessModes": Vec::from_iter(modes.split('+')),
            "volumeMode": shape.volume_mode,
            "resources": { "requests": { "storage": size::quantity(chosen.size_bytes) } },
        },
    }))
}

fn waits_for_pod(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// A node for a class that waits for a pod, but whose volumes serve every node alike. Retention
/// could delete the point before a pod comes.
fn any_node(cx: &Context, class: &StorageClass) -> Option<String> {
    let placement = class.parameters.as_ref().and_then(|p| p.get("placement"));
    let is_placed = placement.is_some_and(|word| word == "local" || word == "pinned");
    if !waits_for_pod(class) || is_placed || class.allowed_topologies.is_some() {
        return None;
    }
    let (mut plugins, mut nodes) = (cx.pods_of("csi-node"), cx.nodes.objects());
    plugins.retain(|pod| pod_is_ready(pod));
    nodes.retain(|n| !is_cordoned(n) && plugins.iter().any(|p| node_of(p) == name_of(&**n)));
    nodes.first().map(|node| node.name_any())
}

fn waiting(cx: &Context, claim: &PersistentVolumeClaim) -> Phase {
    let name = (claim.spec.as_ref()).and_then(|spec| spec.storage_class_name.as_deref());
    let mut classes = cx.classes.objects().into_iter();
    let is_late = classes.any(|c| Some(name_of(&*c)) == name && waits_for_pod(&c));
    Phase::Running(
        match is_late && annotation(claim, SELECTED_NODE).is_none() {
            true => "the new claim waits for its first pod".into(),
            false => format!(
                "the new claim is not bound yet; `kubectl describe pvc {}` shows any error",
                name_of(claim)
            ),
        },
    )
}

/// The phase of a fork whose claim was created. `None` if another release may serve that claim.
async fn watch(cx: &Context, new: &Target, status: &ForkStatus) -> anyhow::Result<Option<Phase>> {
    let is_own = |c: &&PersistentVolumeClaim| Some(uid_of(*c)) == status.new_claim_uid.as_deref();
    let Some(claim) = (new.claim.as_ref().filter(is_own)).filter(|c| !is_deleting(*c)) else {
        return Ok(Some(Phase::Failed("the new claim was deleted".into())));
    };
    let Some(persistent) = &new.volume else {
        return Ok(Some(waiting(cx, claim)));
    };
    let Some(id) = volume_id(cx, persistent) else {
        return Ok(None);
    };
    let volume = get_volume(cx, id).await?;
    let snapshot = SnapshotId::from_slice(&volume.source_snapshot_id).map(|id| id.to_string());
    let source = snapshot.as_ref().or(volume.labels.get(SOURCE_LABEL));
    // A backup tool must not restore a claim that waits for this request.
    if annotation(claim, FORK_ANNOTATION).is_some() {
        let change = json!({ "metadata": { "annotations": { FORK_ANNOTATION: null } } });
        let claims = cx.api.within(&claim.namespace().unwrap_or_default());
        claims.patch(claim, change).await?;
    }
    let point = status.request.point.as_ref().map(|point| &point.id);
    Ok(Some(match source == point {
        true => Phase::Succeeded,
        false => Phase::Failed(
            "the new claim does not have the point's data, because Kubernetes bound it to an \
             existing volume or the CSI controller is older; delete the claim, and try again"
                .into(),
        ),
    }))
}
