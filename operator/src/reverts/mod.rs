//! VolumeReverts: a Job reverts a claim to its snapshot, or restores a backup into it.
//!
//! Invariants:
//! - A request reaches only the claims, snapshots and backups of its own namespace.
//! - It runs at most once, and only soon after its creation. A forgotten one cannot overwrite a
//!   claim when its pod stops weeks later.
//! - It carries its own uid before it runs. A copy from a backup has another uid, and never runs.
//! - It is in its claim's history before it runs. The same manifest never runs on that claim again.

mod history;

use std::sync::Arc;

use anyhow::Context as _;
use ashlar_kube::objects::{name_of, uid_of};
use ashlar_kube::{ApiError, Cache, delete_uid};
use ashlar_platform::os::random::request_id;
use ashlar_proto::ids::{SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use kube::api::PropagationPolicy;
use serde_json::json;

use self::history::Target;
use crate::FAST;
use crate::context::{COMPONENT, Context, age_seconds, annotation, label};
use crate::resources::{
    RevertPhase, RevertStatus, VolumeRevert, VolumeSnapshot, VolumeSnapshotContent,
};
use crate::rounds::{Errors, repeat};
use crate::status::{self, Condition};
use crate::volumes::volume_id;

/// The time for which a request waits for its claim to become unused.
const WAIT_SECONDS_MAX: i64 = 600;
/// On a Job: the volume that it overwrites.
const VOLUME: &str = "ashlar.io/volume";
/// On a request: its uid when an operator first saw it.
const FIRST_UID: &str = "ashlar.io/request-uid";
/// Velero's label on restored objects. It also shows copies that were saved without [`FIRST_UID`].
const RESTORED_BY_VELERO: &str = "velero.io/restore-name";
const COPY: &str = "it is a restored copy of an earlier request, so the claim is unchanged; to \
                    overwrite the claim, create a request with another name and no labels or annotations";
/// On a finished request: its uid, once it is in its claim's history.
const RECORDED_UID: &str = "ashlar.io/recorded-uid";
const REPEAT: &str = "the claim has already had a request of this name and source, so it is \
                      unchanged; to overwrite it again, create a request with another name";
/// In a snapshot handle of the CSI driver.
const BACKUP_PREFIX: &str = "backup-";

/// A phase, and why.
enum Phase {
    Pending(String),
    Running,
    Succeeded,
    Failed(String),
}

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
        let (mut open, mut errors) = (requests.objects(), Errors::default());
        for request in &open {
            errors.note(name_of(&**request), mark(cx, request).await);
        }
        open.retain(|request| !is_finished(request));
        open.sort_by_key(|request| request.creation_timestamp());
        let is_obsolete = |job: &Arc<Job>| {
            has_ended(job) && open.iter().all(|r| job_name(cx, r) != name_of(&**job))
        };
        for job in jobs.objects().into_iter().filter(is_obsolete) {
            let mut params = delete_uid(&*job);
            params.propagation_policy = Some(PropagationPolicy::Background);
            cx.api.own::<Job>().delete(name_of(&*job), &params).await?;
        }
        for request in open.iter().filter(|request| is_marked(request)) {
            errors.note(name_of(&**request), advance(cx, request).await);
        }
        errors.finish()
    })
    .await;
}

fn is_marked(request: &VolumeRevert) -> bool {
    annotation(request, FIRST_UID).is_some()
}

fn is_finished(request: &VolumeRevert) -> bool {
    matches!(
        request.status().phase,
        Some(RevertPhase::Succeeded | RevertPhase::Failed)
    )
}

/// Also records the requests that never started, and those that an earlier release ran.
async fn mark(cx: &Context, request: &VolumeRevert) -> anyhow::Result<()> {
    let key = if !is_marked(request) {
        FIRST_UID
    } else if is_finished(request) && annotation(request, RECORDED_UID) != Some(uid_of(request)) {
        Target::read(cx, request).await?.record(cx, request).await?;
        RECORDED_UID
    } else {
        return Ok(());
    };
    let namespace = request.namespace().unwrap_or_default();
    let change = json!({ "metadata": { "annotations": { key: uid_of(request) } } });
    let requests = cx.api.within::<VolumeRevert>(&namespace);
    requests.patch(request, change).await?;
    Ok(())
}

fn is_copy(request: &VolumeRevert) -> bool {
    annotation(request, FIRST_UID) != Some(uid_of(request))
        || label(request, RESTORED_BY_VELERO).is_some()
}

fn job_selector(cx: &Context) -> String {
    format!("{},{COMPONENT}=revert", cx.config.selector())
}

async fn advance(cx: &Context, cached: &VolumeRevert) -> anyhow::Result<()> {
    let namespace = cached.namespace().unwrap_or_default();
    let requests = cx.api.within::<VolumeRevert>(&namespace);
    let request = requests.get(name_of(cached)).await?;
    let Some(request) =
        request.filter(|request| request.resource_version() == cached.resource_version())
    else {
        return Ok(());
    };
    let target = Target::read(cx, &request).await?;
    let volume = target
        .volume
        .as_ref()
        .and_then(|volume| volume_id(cx, volume));
    // Another release of Ashlar may serve it.
    let is_foreign = target.volume.is_some() && volume.is_none();
    let before = request.status();
    let is_late = age_seconds(&request) > WAIT_SECONDS_MAX;
    let phase = match (
        cx.api.own::<Job>().get(&job_name(cx, &request)).await?,
        volume,
    ) {
        (Some(job), _) => outcome(cx, &job).await?,
        _ if is_copy(&request) => Phase::Failed(COPY.into()),
        _ if target.has_had(&request) => Phase::Failed(REPEAT.into()),
        _ if is_foreign && !(is_late && request.status.is_none()) => return Ok(()),
        _ if before.phase == Some(RevertPhase::Running) => {
            Phase::Failed("its Job was deleted".into())
        }
        _ if is_late => {
            let cause = before
                .message
                .as_deref()
                .unwrap_or("no operator served its claim");
            Phase::Failed(format!(
                "it could not start within {WAIT_SECONDS_MAX} s: {cause}"
            ))
        }
        (None, None) => Phase::Pending("the claim does not exist or is not bound".into()),
        (None, Some(volume)) => {
            let started = start(cx, &request, &target, volume).await;
            started.unwrap_or_else(|error| Phase::Pending(format!("{error:#}")))
        }
    };
    let (phase, reason, message) = match phase {
        Phase::Pending(why) => (RevertPhase::Pending, "Pending", why),
        Phase::Running => (RevertPhase::Running, "Running", String::new()),
        Phase::Succeeded => (RevertPhase::Succeeded, "Succeeded", String::new()),
        Phase::Failed(why) => (RevertPhase::Failed, "Failed", why),
    };
    let condition = Condition::new(
        "Complete",
        phase == RevertPhase::Succeeded,
        reason,
        &message,
    );
    let new = RevertStatus {
        phase: Some(phase),
        message: Some(message),
        conditions: status::conditions(&before.conditions, &[condition]),
    };
    status::write(&requests, &request, &new).await.map(drop)
}

async fn outcome(cx: &Context, job: &Job) -> anyhow::Result<Phase> {
    if !job_has(job, "Failed") {
        return Ok(if has_ended(job) {
            Phase::Succeeded
        } else {
            Phase::Running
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
    Ok(Phase::Failed(
        words()
            .unwrap_or_else(|| "its Job failed".into())
            .trim()
            .to_owned(),
    ))
}

async fn start(
    cx: &Context,
    request: &VolumeRevert,
    target: &Target,
    id: VolumeId,
) -> anyhow::Result<Phase> {
    let mut arguments = match arguments(cx, request, id).await? {
        Ok(arguments) => arguments,
        Err(phase) => return Ok(phase),
    };
    if request.spec.no_undo == Some(true) {
        arguments.push("--no-undo".into());
    }
    let lookup = pb::GetVolumeRequest {
        name: String::new(),
        volume_id: id.to_vec(),
    };
    let volume = cx
        .metadata
        .call("find the volume", lookup, async |mut c, q| {
            c.get_volume(q).await
        })
        .await?;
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
    target
        .record(cx, request)
        .await
        .context("cannot record the request on its claim")?;
    match jobs.create(&job).await {
        Ok(_) | Err(ApiError::Exists) => Ok(Phase::Running),
        Err(error) => Err(error.into()),
    }
}

/// The arguments of `ashlar`, or the phase of a request that cannot start.
async fn arguments(
    cx: &Context,
    request: &VolumeRevert,
    volume: VolumeId,
) -> anyhow::Result<Result<Vec<String>, Phase>> {
    let (namespace, spec) = (request.namespace().unwrap_or_default(), &request.spec);
    let handle = match &spec.volume_snapshot_name {
        Some(name) => snapshot_handle(cx, &namespace, name).await?,
        None => format!(
            "{BACKUP_PREFIX}{}",
            spec.backup_id.as_deref().unwrap_or_default()
        ),
    };
    let backup = handle.strip_prefix(BACKUP_PREFIX);
    let Ok(source) = backup.unwrap_or(&handle).parse::<SnapshotId>() else {
        return Ok(Err(Phase::Failed(
            "the source is not a snapshot or backup of Ashlar".into(),
        )));
    };
    let words = |words: &[&str]| {
        words
            .iter()
            .map(|word| (*word).to_owned())
            .collect::<Vec<_>>()
    };
    if backup.is_none() {
        return Ok(Ok(words(&[
            "snapshot",
            "revert",
            &volume.to_string(),
            &source.to_string(),
            "--yes",
        ])));
    }
    let Some(options) = &cx.config.restore_arguments else {
        return Ok(Err(Phase::Failed(
            "the chart value backups.repository is not set".into(),
        )));
    };
    let Some(found) = find_backup(cx, source).await? else {
        return Ok(Err(Phase::Pending(
            "waiting for a backup worker to find the backup".into(),
        )));
    };
    let is_permitted = |info: &&pb::BackupInfo| {
        spec.volume_snapshot_name.is_some()
            || info.volume_id == volume.0
            || info
                .claim
                .split_once('/')
                .is_some_and(|(owner, _)| owner == namespace)
    };
    let id = found
        .iter()
        .rfind(is_permitted)
        .and_then(|info| SnapshotId::from_slice(&info.backup_id));
    let Some(id) = id else {
        return Ok(Err(Phase::Failed(
            "the default repository has no such backup of this namespace".into(),
        )));
    };
    let command = words(&[
        "backup",
        "restore",
        &id.to_string(),
        "--into",
        &volume.to_string(),
        "--yes",
    ]);
    Ok(Ok([command, options.clone()].concat()))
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

/// `None` until a worker has looked.
async fn find_backup(cx: &Context, id: SnapshotId) -> anyhow::Result<Option<Vec<pb::BackupInfo>>> {
    let find = pb::BackupRequest {
        action: pb::BackupAction::Find.into(),
        id: id.to_vec(),
        ..Default::default()
    };
    let request = pb::RequestBackupRequest {
        request_id: request_id(),
        request: Some(find),
    };
    let response = cx
        .metadata
        .call("find the backup", request, async |mut c, q| {
            c.request_backup(q).await
        });
    match response.await?.result {
        None => Ok(None),
        Some(result) if result.outcome() == pb::BackupRunOutcome::Done => Ok(Some(result.backups)),
        Some(result) => anyhow::bail!("cannot find the backup: {}", result.message),
    }
}
