//! The volumes of the metadata members (docs/internals/operator.md, "Members").
//!
//! A move only gives a member an empty volume on another node. The member then joins under a new id
//! and removes its old one by itself (`--replace-lost`).
//!
//! Invariants:
//! - Every change follows a fresh read, and a move also a read that a quorum has confirmed.
//! - The annotation on the old volume is the point of no return. The rest follows from it.
//! - No directory on a node is ever deleted.

pub mod plan;
pub mod survey;

use std::sync::Arc;

use anyhow::Context as _;
use ashlar_kube::delete_uid;
use ashlar_kube::events::EventType;
use ashlar_kube::objects::{is_deleting, name_of, node_is_ready, node_of, uid_of};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::json;

use self::plan::Step;
use self::survey::{RETIRED, Seat, Survey, claim_reference, is_retired};
use crate::context::{COMPONENT, Context, age_seconds, annotation, label};

const VOLUME_COMPONENT: &str = "metadata-volume";
const HOSTNAME: &str = "kubernetes.io/hostname";

/// A step that needs no planning.
enum Chore {
    DeleteClaim(Arc<PersistentVolumeClaim>),
    Evict(Arc<Pod>),
    /// Its node does not respond. The new id makes a survivor harmless.
    ForceDelete(Arc<Pod>),
    /// A new claim gets the volume of the one that went with its namespace.
    Rebind(Arc<PersistentVolume>),
    DeleteVolume(Arc<PersistentVolume>),
}

pub async fn round(cx: &Context) -> anyhow::Result<()> {
    let cached = Survey::cached(cx);
    if chore(&cached).is_none() && cached.layout(cx).next_step().is_none() {
        return Ok(());
    }
    let survey = Survey::fresh(cx).await?;
    if let Some(chore) = chore(&survey) {
        return do_chore(cx, chore).await;
    }
    let seat = |ordinal: usize| &survey.seats[ordinal - 1];
    match survey.layout(cx).next_step() {
        None => Ok(()),
        Some(Step::Provide { ordinal, node }) => provide(cx, &survey, seat(ordinal), &node).await,
        Some(Step::Move { ordinal, node, why }) => {
            begin_move(cx, &survey, seat(ordinal), &node, why).await
        }
        Some(Step::Reschedule { ordinal }) => reschedule(cx, seat(ordinal)).await,
    }
}

fn chore(survey: &Survey) -> Option<Chore> {
    survey
        .seats
        .iter()
        .find_map(|seat| finish_move(survey, seat).or_else(|| tidy_volumes(seat)))
}

fn finish_move(survey: &Survey, seat: &Seat) -> Option<Chore> {
    seat.bound().filter(|volume| is_retired(volume))?;
    let claim = seat.claim.clone()?;
    if !is_deleting(&*claim) {
        return Some(Chore::DeleteClaim(claim));
    }
    // A pod keeps its claim from being deleted only once it is scheduled.
    let pod = seat.pod.clone().filter(|pod| !node_of(pod).is_empty())?;
    match survey.node(node_of(&pod)).is_some_and(node_is_ready) {
        true => (!is_deleting(&*pod)).then_some(Chore::Evict(pod)),
        false => Some(Chore::ForceDelete(pod)),
    }
}

fn tidy_volumes(seat: &Seat) -> Option<Chore> {
    let holder =
        |volume: &PersistentVolume| claim_reference(volume).and_then(|claim| claim.uid.clone());
    if seat.is_unbound() && seat.needs_directory {
        let claim = seat.claim.as_deref().map(uid_of);
        let newest = seat
            .waiting()
            .min_by_key(|volume| age_seconds(&***volume))?;
        let is_released = holder(newest).is_some_and(|uid| Some(uid.as_str()) != claim);
        return is_released.then(|| Chore::Rebind(newest.clone()));
    }
    // Old volumes, and a new one of a move that did not begin. The chart's own volumes stay.
    let current = seat.bound().filter(|volume| !is_retired(volume))?;
    let mut others = seat
        .volumes
        .iter()
        .filter(|volume| uid_of(&***volume) != uid_of(&**current));
    let unused =
        others.find(|v| label(&***v, COMPONENT) == Some(VOLUME_COMPONENT) && !is_deleting(&***v));
    unused.cloned().map(Chore::DeleteVolume)
}

async fn do_chore(cx: &Context, chore: Chore) -> anyhow::Result<()> {
    let (pods, volumes) = (cx.api.own::<Pod>(), cx.api.all::<PersistentVolume>());
    match chore {
        Chore::DeleteClaim(claim) => {
            let claims = cx.api.own::<PersistentVolumeClaim>();
            claims
                .delete(name_of(&*claim), &delete_uid(&*claim))
                .await?;
        }
        Chore::Evict(pod) => pods.evict(&pod).await?,
        Chore::ForceDelete(pod) => {
            pods.delete(name_of(&*pod), &delete_uid(&*pod).grace_period(0))
                .await?
        }
        Chore::Rebind(volume) => {
            let claim = json!({ "uid": null, "resourceVersion": null });
            volumes
                .patch(&volume, json!({ "spec": { "claimRef": claim } }))
                .await?;
            tracing::info!(
                volume = name_of(&*volume),
                "gave a member its released volume again"
            );
        }
        Chore::DeleteVolume(volume) => {
            volumes
                .delete(name_of(&*volume), &delete_uid(&*volume))
                .await?
        }
    }
    Ok(())
}

/// Creates a volume that is reserved for the member's claim. It binds whatever class that has.
async fn provide(cx: &Context, survey: &Survey, seat: &Seat, node: &str) -> anyhow::Result<()> {
    let hostname = survey
        .node(node)
        .and_then(|node| label(node, HOSTNAME))
        .unwrap_or(node);
    let claim = seat.claim.as_ref().and_then(|claim| claim.spec.as_ref());
    let size = claim.and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let on_node = json!({ "matchExpressions": [{ "key": HOSTNAME, "operator": "In", "values": [hostname] }] });
    let volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "generateName": format!("{}-metadata-{}-", cx.config.name, seat.ordinal),
            "labels": cx.labels(VOLUME_COMPONENT),
            "annotations": crate::pruning::annotations(),
        },
        "spec": {
            "capacity": size.context("the member's claim requests no size")?,
            "accessModes": ["ReadWriteOnce"],
            "persistentVolumeReclaimPolicy": "Retain",
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": cx.api.namespace(),
                "name": seat.claim_name,
            },
            "hostPath": {
                "path": format!("{}/member-{}", cx.config.members.path, seat.ordinal),
                "type": "DirectoryOrCreate",
            },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [on_node] } },
        },
    });
    cx.api.all::<PersistentVolume>().create(&volume).await?;
    tracing::info!(
        member = seat.ordinal,
        node,
        "created a directory volume for a metadata member"
    );
    Ok(())
}

async fn begin_move(
    cx: &Context,
    survey: &Survey,
    seat: &Seat,
    node: &str,
    why: &str,
) -> anyhow::Result<()> {
    let old = seat.bound().context("the member has no volume")?;
    cx.metadata.pools().await?;
    if seat.needs_directory || (!cx.config.members.has_class && is_default_class_ours(cx).await?) {
        provide(cx, survey, seat, node).await?;
    }
    let retire = json!({ "metadata": { "annotations": { RETIRED: "true" } } });
    cx.api.all::<PersistentVolume>().patch(old, retire).await?;
    let note = format!(
        "Moving metadata member {} to another node, because {why}",
        seat.ordinal
    );
    tracing::info!("{note}");
    let pod = seat.pod_reference(cx.api.namespace());
    cx.events.send(pod, EventType::Normal, "MemberMoving", note);
    Ok(())
}

/// A new claim of the default class would then keep the metadata on Ashlar itself.
async fn is_default_class_ours(cx: &Context) -> anyhow::Result<bool> {
    let classes = cx.api.all::<StorageClass>().with_labels("").await?;
    let is_default = |class: &StorageClass| {
        annotation(class, "storageclass.kubernetes.io/is-default-class") == Some("true")
    };
    Ok(classes
        .iter()
        .any(|class| class.provisioner == cx.config.driver_name && is_default(class)))
}

/// The scheduler may choose the same node again, so a pod is left alone while it is young.
async fn reschedule(cx: &Context, seat: &Seat) -> anyhow::Result<()> {
    let is_old = |pod: &&Pod| age_seconds(*pod) >= cx.config.members.replace_after_seconds;
    if let Some(pod) = seat.pod.as_deref().filter(is_old) {
        cx.api.own::<Pod>().evict(pod).await?;
    }
    Ok(())
}
