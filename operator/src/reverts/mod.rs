//! VolumeReverts: a Job reverts a claim to its snapshot, or restores a backup into it.
//!
//! Invariants:
//! - A request reaches only the claims, snapshots and backups that its namespace owns.
//! - It runs at most once, and only soon after its creation. A forgotten one cannot overwrite a
//!   claim when its pod stops weeks later.
//! - It carries its own uid before it runs. A copy from a backup has another uid, and never runs.
//! - It is in its claim's history before it runs. The same manifest never runs on that claim again.
//! - Only the newest request of a claim starts, so no earlier one reports data that is about to go.

mod history;

use std::sync::Arc;

use anyhow::Context as _;
use ashlar_kube::objects::{name_of, uid_of};
use ashlar_kube::{ApiError, Cache, delete_uid};
use ashlar_platform::grpc::AuditUser;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use kube::api::PropagationPolicy;
use serde_json::json;

use crate::FAST;
use crate::context::{COMPONENT, Context, age_seconds, annotation, label};
use crate::points::choice::{self, Impossible, Wanted};
use crate::requests::{Phase, Target, WAIT_SECONDS_MAX, get_volume, is_restored_by_velero};
use crate::resources::{
    PointStatus, PointType, RequestPhase, VolumeRevert, VolumeSnapshot, VolumeSnapshotContent,
};
use crate::rounds::{Errors, repeat};
use crate::status;
use crate::volumes::volume_id;

/// On a Job: the volume that it overwrites.
const VOLUME: &str = "ashlar.io/volume";
/// On a Job: the id of its snapshot or backup.
const SOURCE: &str = "ashlar.io/source";
/// On a request: its resource version when an operator first saw it. Creation times have only
/// seconds, and a clock may be wrong.
const ORDER: &str = "ashlar.io/request-order";
/// On a request: its uid when an operator first saw it.
const FIRST_UID: &str = "ashlar.io/request-uid";
const COPY: &str = "it is a restored copy of an earlier request, so the claim is unchanged; to \
                    overwrite the claim, create a request with another name and no labels or annotations";
/// On a finished request: its uid, once it is in its claim's history.
const RECORDED_UID: &str = "ashlar.io/recorded-uid";
const REPEAT: &str = "the claim has already had a request of this name and source, so it is \
                      unchanged; to overwrite it again, create a request with another name";
/// In a snapshot handle of the CSI driver.
const BACKUP_PREFIX: &str = "backup-";

pub fn job_has(job: &Job, condition: &str) -> bool {
    let mut conditions = job
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    conditions.any(|c| c.type_ == condition && c.status == "True")
}

fn has_ended(job: &Job) -> bool {
    job_has(job, "Complete") || job_has(job, "Failed")
}

fn job_name(cx: &Context, request: &VolumeRevert) -> String {
    let suffix = uid_of(request).rsplit('-').next().unwrap_or_default();
    format!("{}-revert-{suffix}", cx.config.name)
}

pub async fn run(cx: &Context) {
    let requests = Cache::watch(cx.api.all::<VolumeRevert>(), "", |_| (), None);
    let jobs = Cache::watch(cx.api.own::<Job>(), &job_selector(cx), |_| (), None);
    repeat("reverts", FAST, async || {
        requests.ready().await;
        let (mut all, mut errors) = (requests.objects(), Errors::default());
        all.sort_by_cached_key(|r| (order(r), r.creation_timestamp(), r.name_any()));
        errors.note_each(&all, async |r| mark(cx, r).await).await;
        let mut open = all.clone();
        open.retain(|request| !is_finished(request));
        let mut points = Vec::from_iter(open.iter().filter_map(|r| r.status().point_id()));
        // A request that names a VolumeSnapshot has no point.
        let unfinished = jobs.objects().into_iter().filter(|job| !has_ended(job));
        points.extend(unfinished.filter_map(|job| job.labels().get(SOURCE).cloned()));
        errors.note("all requests", cx.metadata.hold_points(points).await);
        let is_obsolete = |job: &Arc<Job>| {
            has_ended(job) && open.iter().all(|r| job_name(cx, r) != name_of(&**job))
        };
        for job in jobs.objects().into_iter().filter(is_obsolete) {
            let mut params = delete_uid(&*job);
            params.propagation_policy = Some(PropagationPolicy::Background);
            cx.api.own::<Job>().delete(name_of(&*job), &params).await?;
        }
        open.retain(|request| is_marked(request));
        let step = async |r: &VolumeRevert| advance(cx, r, successor(&all, r)).await;
        errors.note_each(&open, step).await;
        errors.finish()
    })
    .await;
}

fn is_marked(request: &VolumeRevert) -> bool {
    annotation(request, FIRST_UID).is_some()
}

/// `None` if an earlier release saw the request first.
fn order(request: &VolumeRevert) -> Option<u128> {
    let version = match is_marked(request) {
        true => annotation(request, ORDER),
        false => request.metadata.resource_version.as_deref(),
    };
    version?.parse().ok()
}

fn is_finished(request: &VolumeRevert) -> bool {
    request.status().is_finished()
}

async fn target(cx: &Context, request: &VolumeRevert) -> anyhow::Result<Target> {
    let namespace = request.namespace().unwrap_or_default();
    Target::read(cx, &namespace, &request.spec.claim_name).await
}

/// Also records the requests that never started, and those that an earlier release ran.
async fn mark(cx: &Context, request: &VolumeRevert) -> anyhow::Result<()> {
    let annotations = if !is_marked(request) {
        json!({ FIRST_UID: uid_of(request), ORDER: request.resource_version() })
    } else if is_finished(request) && annotation(request, RECORDED_UID) != Some(uid_of(request)) {
        target(cx, request).await?.record(cx, request).await?;
        json!({ RECORDED_UID: uid_of(request) })
    } else {
        return Ok(());
    };
    let namespace = request.namespace().unwrap_or_default();
    let change = json!({ "metadata": { "annotations": annotations } });
    let requests = cx.api.within::<VolumeRevert>(&namespace);
    requests.patch(request, change).await?;
    Ok(())
}

fn is_copy(request: &VolumeRevert) -> bool {
    // The label also shows copies that were saved without the annotation.
    annotation(request, FIRST_UID) != Some(uid_of(request)) || is_restored_by_velero(request)
}

fn job_selector(cx: &Context) -> String {
    format!("{},{COMPONENT}=revert", cx.config.selector())
}

/// The newest later request of the same claim that has run, or still may. `all` is oldest first.
fn successor<'a>(all: &'a [Arc<VolumeRevert>], request: &VolumeRevert) -> Option<&'a VolumeRevert> {
    let later = all.iter().rev().map(|other| &**other);
    let mut later = later.take_while(|other| uid_of(*other) != uid_of(request));
    later.find(|other| {
        other.metadata.namespace == request.metadata.namespace
            && other.spec.claim_name == request.spec.claim_name
            && other.status().phase != Some(RequestPhase::Failed)
            && !(is_marked(other) && is_copy(other))
    })
}

/// The phase of a request that has a successor.
fn give_way(successor: &VolumeRevert) -> Phase {
    let name = name_of(successor);
    match successor.status().phase {
        Some(RequestPhase::Running | RequestPhase::Succeeded) if is_marked(successor) => {
            Phase::Failed(format!("the newer request {name} has replaced it"))
        }
        _ => Phase::Pending(format!(
            "the newer request {name} replaces it, unless that fails or is deleted"
        )),
    }
}

async fn advance(
    cx: &Context,
    cached: &VolumeRevert,
    successor: Option<&VolumeRevert>,
) -> anyhow::Result<()> {
    let namespace = cached.namespace().unwrap_or_default();
    let requests = cx.api.within::<VolumeRevert>(&namespace);
    let request = requests.get(name_of(cached)).await?;
    let Some(request) =
        request.filter(|request| request.resource_version() == cached.resource_version())
    else {
        return Ok(());
    };
    let target = target(cx, &request).await?;
    let volume = target
        .volume
        .as_ref()
        .and_then(|volume| volume_id(cx, volume));
    // Another release of Ashlar may serve it.
    let is_foreign = target.volume.is_some() && volume.is_none();
    let mut new = request.status().into_owned();
    let is_late = age_seconds(&request) > WAIT_SECONDS_MAX;
    let phase = match (
        cx.api.own::<Job>().get(&job_name(cx, &request)).await?,
        volume,
    ) {
        (Some(job), _) => outcome(cx, &job).await?,
        _ if is_copy(&request) => Phase::Failed(COPY.into()),
        _ if target.has_had(&request) => Phase::Failed(REPEAT.into()),
        _ if is_foreign && !(is_late && request.status.is_none()) => return Ok(()),
        _ if new.phase == Some(RequestPhase::Running) => {
            Phase::Failed("its Job was deleted".into())
        }
        _ if is_late => Phase::late(&new),
        _ if let Some(successor) = successor => give_way(successor),
        (None, None) => Phase::Pending("the claim does not exist or is not bound".into()),
        (None, Some(volume)) => {
            let started = Box::pin(start(cx, &request, &target, volume, &mut new.point)).await;
            started.unwrap_or_else(|error| Phase::of_error(&error))
        }
    };
    new.enter(phase);
    status::write(&requests, &request, &new).await?;
    new.announce(cx, &request, &request.spec.claim_name);
    Ok(())
}

async fn outcome(cx: &Context, job: &Job) -> anyhow::Result<Phase> {
    if !job_has(job, "Failed") {
        return Ok(if has_ended(job) {
            Phase::Succeeded
        } else {
            Phase::Running(String::new())
        });
    }
    let selector = format!("batch.kubernetes.io/job-name={}", name_of(job));
    let pods = cx.api.own::<Pod>().with_labels(&selector).await?;
    let last = pods.into_iter().max_by_key(Pod::creation_timestamp);
    let words = || {
        last?
            .status?
            .container_statuses?
            .pop()?
            .state?
            .terminated?
            .message
    };
    let log = words().unwrap_or_else(|| "its Job failed".into());
    Ok(Phase::Failed(failure_text(&log)))
}

/// The error in the log of `ashlar`. Its hint names commands that only an administrator can run.
fn failure_text(log: &str) -> String {
    let lines = || log.lines().rev();
    let error = lines().find_map(|line| line.strip_prefix("error: "));
    match (error, lines().find_map(|line| line.strip_prefix("hint: "))) {
        (Some(error), Some(hint)) => format!("{error} (for an administrator: {hint})"),
        (error, _) => error.unwrap_or(log.trim()).to_owned(),
    }
}

async fn start(
    cx: &Context,
    request: &VolumeRevert,
    target: &Target,
    id: VolumeId,
    point: &mut Option<PointStatus>,
) -> anyhow::Result<Phase> {
    let volume = get_volume(cx, id).await?;
    let (type_, source) = match (&request.spec.volume_snapshot_name, &*point) {
        (Some(name), _) => source_of_snapshot(cx, request, name).await?,
        (None, Some(point)) => (point.type_, point.id.clone()),
        // The choice is stored before anything runs, so that it cannot change while pods stop.
        (None, None) => {
            *point = Some(choose(cx, request, target, &volume).await?);
            return Ok(Phase::Pending("the restore point is chosen".into()));
        }
    };
    cx.metadata.hold_points(vec![source.clone()]).await?;
    let mut arguments = arguments(cx, id, type_, &source)?;
    if request.spec.no_undo == Some(true) {
        arguments.push("--no-undo".into());
    }
    if let Some(user) = volume.publications.first() {
        return Ok(Phase::Pending(format!(
            "the claim is in use on node {}; stop its pods",
            user.node_name
        )));
    }
    let (jobs, id) = (cx.api.own::<Job>(), id.to_string());
    let others = jobs.with_labels(&job_selector(cx)).await?;
    if others
        .iter()
        .any(|job| label(job, VOLUME) == Some(&id) && !has_ended(job))
    {
        return Ok(Phase::Pending(
            "another request is overwriting the claim".into(),
        ));
    }
    let mut job = cx.config.revert_job.clone();
    job["metadata"] = json!({
        "name": job_name(cx, request),
        "labels": cx.labels("revert"),
        "ownerReferences": cx.owner_references().await?,
    });
    job["metadata"]["labels"][VOLUME] = json!(id);
    job["metadata"]["labels"][SOURCE] = json!(source);
    let pod = &mut job["spec"]["template"]["spec"];
    // A revert to a snapshot must not wait for the repository's NFS server.
    if arguments.first().is_none_or(|command| command != "backup") {
        for list in ["/volumes", "/containers/0/volumeMounts"] {
            if let Some(list) = pod.pointer_mut(list).and_then(|list| list.as_array_mut()) {
                list.retain(|item| item["name"] != "repository");
            }
        }
    }
    pod["containers"][0]["args"] = json!(arguments);
    if let Some(variables) = pod["containers"][0]["env"].as_array_mut() {
        let namespace = request.namespace().unwrap_or_default();
        let user = format!("VolumeRevert/{namespace}/{}", name_of(request));
        variables.push(json!({ "name": AuditUser::VARIABLE, "value": user }));
    }
    target
        .record(cx, request)
        .await
        .context("cannot record the request on its claim")?;
    match jobs.create(&job).await {
        Ok(_) | Err(ApiError::Exists) => Ok(Phase::Running(String::new())),
        Err(error) => Err(error.into()),
    }
}

async fn choose(
    cx: &Context,
    request: &VolumeRevert,
    target: &Target,
    volume: &pb::Volume,
) -> anyhow::Result<PointStatus> {
    let spec = &request.spec;
    let wanted = match &spec.backup_id {
        Some(id) => Wanted::Backup(choice::parse_id(id)?),
        None => Wanted::parse(request, spec.point.as_deref(), spec.time.as_deref())?,
    };
    let volume = Some(volume).zip(target.volume.as_ref());
    let chosen = choice::choose(cx, request, &spec.claim_name, volume, wanted).await?;
    Ok(chosen.status)
}

/// The snapshot or the backup that a VolumeSnapshot stands for.
async fn source_of_snapshot(
    cx: &Context,
    request: &VolumeRevert,
    name: &str,
) -> anyhow::Result<(PointType, String)> {
    let handle = snapshot_handle(cx, &request.namespace().unwrap_or_default(), name).await?;
    let Some(backup) = handle.strip_prefix(BACKUP_PREFIX) else {
        return Ok((PointType::Snapshot, choice::parse_id(&handle)?.to_string()));
    };
    let search = choice::search(cx, request)?;
    let found = search.find(choice::parse_id(backup)?).await?;
    let absent = Impossible("the default repository has no such backup".into());
    Ok((PointType::Backup, found.ok_or(absent)?.point.id.to_string()))
}

/// The arguments of `ashlar`.
fn arguments(
    cx: &Context,
    volume: VolumeId,
    type_: PointType,
    source: &str,
) -> Result<Vec<String>, Impossible> {
    let volume = &volume.to_string();
    if type_ == PointType::Snapshot {
        let command = ["snapshot", "revert", volume, source, "--yes"];
        return Ok(command.map(str::to_owned).to_vec());
    }
    let command = ["backup", "restore", source, "--into", volume, "--yes"];
    let options = choice::restore_arguments(cx)?;
    Ok([&command.map(str::to_owned), options].concat())
}

/// The CSI handle of a VolumeSnapshot that is ready, and bound in both directions.
async fn snapshot_handle(cx: &Context, namespace: &str, name: &str) -> anyhow::Result<String> {
    let snapshot = cx.api.within::<VolumeSnapshot>(namespace).get(name).await?;
    let snapshot = snapshot.with_context(|| format!("the VolumeSnapshot {name} does not exist"))?;
    let not_ready = || format!("the VolumeSnapshot {name} is not ready");
    let status = snapshot.status();
    let content = status.bound_volume_snapshot_content_name.as_deref();
    let content = content
        .filter(|_| status.ready_to_use)
        .with_context(not_ready)?;
    let content = cx.api.all::<VolumeSnapshotContent>().get(content).await?;
    let content = content.filter(|content| content.spec.volume_snapshot_ref.uid == snapshot.uid());
    let handle = content.and_then(|content| content.status?.snapshot_handle);
    handle.with_context(not_ready)
}
