//! What Helm cannot do for the release: upgrade its CRDs, and recover from a refused uninstall or
//! rollback.

use std::io::Write as _;

use anyhow::Context as _;
use ashlar_kube::delete_uid;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::context::{Context, annotation};
use crate::reverts::job_has;

pub const CRDS: [&str; 6] = [
    include_str!("../../charts/ashlar/crds/storagenodes.yaml"),
    include_str!("../../charts/ashlar/crds/storagepools.yaml"),
    include_str!("../../charts/ashlar/crds/storagevolumes.yaml"),
    include_str!("../../charts/ashlar/crds/volumereverts.yaml"),
    include_str!("../../charts/ashlar/crds/volumeforks.yaml"),
    include_str!("../../charts/ashlar/crds/restorepoints.yaml"),
];
/// Raise it in a CRD with every change. Releases share the CRDs, and the newest one's win.
const REVISION: &str = "ashlar.io/revision";

/// Creates the CRDs that are missing, and updates older ones.
pub async fn install_crds(cx: &Context) -> anyhow::Result<()> {
    let definitions = cx.api.all::<CustomResourceDefinition>();
    for text in CRDS {
        let wanted: Value = serde_saphyr::from_str(text)?;
        let name = wanted["metadata"]["name"].as_str().unwrap_or_default();
        let number = |text: Option<&str>| text.and_then(|text| text.parse::<u32>().ok());
        let present = definitions.get(name).await?;
        let present = present.and_then(|crd| number(annotation(&crd, REVISION)));
        if present < number(wanted["metadata"]["annotations"][REVISION].as_str()) {
            definitions.apply(name, "ashlar-operator", &wanted).await?;
            tracing::info!(name, "installed a CRD");
        }
    }
    Ok(())
}

/// Helm leaves a release in a state that blocks upgrades if one of these two hooks refuses.
pub async fn undo_refusals(cx: &Context) -> anyhow::Result<()> {
    undo_refused_rollback(cx).await?;
    undo_refused_uninstall(cx).await
}

/// The Job of one of the chart's hooks, if it has failed.
async fn failed_hook(cx: &Context, event: &str) -> anyhow::Result<Option<Job>> {
    let name = format!("{}-{event}", cx.config.name);
    let job = cx.api.own::<Job>().get(&name).await?;
    Ok(job.filter(|job| job_has(job, "Failed")))
}

/// Helm's records of the revisions with this status.
async fn revisions(cx: &Context, status: &str) -> anyhow::Result<Vec<Secret>> {
    let selector = format!("owner=helm,name={},status={status}", cx.config.release);
    Ok(cx.api.own::<Secret>().with_labels(&selector).await?)
}

/// Helm adds a `pending-rollback` revision before its pre-rollback hook. Nothing of it was applied,
/// so it is deleted: marked as failed, its manifest would mislead the next rollback or uninstall.
async fn undo_refused_rollback(cx: &Context) -> anyhow::Result<()> {
    let Some(hook) = failed_hook(cx, "pre-rollback").await? else {
        return Ok(());
    };
    let mut pending = revisions(cx, "pending-rollback").await?;
    // A later revision is of a rollback that has not replaced the hook yet, or runs without it.
    pending.retain(|secret| secret.metadata.creation_timestamp <= hook.metadata.creation_timestamp);
    pending.sort_by_key(|secret| secret.labels().get("version")?.parse::<u32>().ok());
    let Some((refused, earlier)) = pending.split_last() else {
        return Ok(());
    };
    let secrets = cx.api.own::<Secret>();
    // These may have been applied by a rollback that was killed.
    for secret in earlier {
        let patch = status_patch(decode(secret)?, "failed", "Rollback interrupted")?;
        secrets.patch(secret, patch).await?;
    }
    let name = refused.name_any();
    secrets.delete(&name, &delete_uid(refused)).await?;
    tracing::info!(name, "the rollback was refused; deleted its Helm revision");
    Ok(())
}

/// Helm marks a release `uninstalling` before its pre-delete hook, and leaves it so if the hook
/// refuses. Nothing was deleted, but upgrades fail from then on.
async fn undo_refused_uninstall(cx: &Context) -> anyhow::Result<()> {
    // Helm deletes the failed hook before it marks the release for another attempt.
    let has_refused = async || anyhow::Ok(failed_hook(cx, "pre-delete").await?.is_some());
    if !has_refused().await? {
        return Ok(());
    }
    for secret in revisions(cx, "uninstalling").await? {
        let release = decode(&secret)?;
        let status = earlier_status(&release, !revisions(cx, "deployed").await?.is_empty());
        let patch = status_patch(release, status, "Uninstall refused: volumes exist")?;
        if has_refused().await? {
            cx.api.own::<Secret>().patch(&secret, patch).await?;
            tracing::info!(
                status,
                "the uninstall was refused; restored the status of the Helm release"
            );
        }
    }
    Ok(())
}

/// The status that a revision had before the uninstall.
///
/// Helm has overwritten the status. But a failed upgrade leaves an earlier revision `deployed`.
fn earlier_status(release: &Value, has_deployed: bool) -> &'static str {
    let has_failed = |hook: &Value| {
        let (phase, event) = (&hook["last_run"]["phase"], &hook["events"][0]);
        // An install that timed out under `--wait` has not run its hook.
        (phase == "Failed" && event != "pre-delete")
            || (phase != "Succeeded" && event == "post-install")
    };
    let mut hooks = release["hooks"].as_array().into_iter().flatten();
    match has_deployed || hooks.any(has_failed) {
        true => "failed",
        false => "deployed",
    }
}

/// Helm's record of a revision is JSON, compressed with gzip and encoded in base64.
fn decode(secret: &Secret) -> anyhow::Result<Value> {
    let record = secret.data.as_ref().and_then(|data| data.get("release"));
    let compressed = STANDARD.decode(&record.context("Helm's Secret has no release")?.0)?;
    Ok(serde_json::from_reader(GzDecoder::new(
        compressed.as_slice(),
    ))?)
}

/// The patch that gives the Secret of `release` another status.
fn status_patch(mut release: Value, status: &str, description: &str) -> anyhow::Result<Value> {
    let info = release.get_mut("info").and_then(Value::as_object_mut);
    let info = info.context("Helm's record of the release has an unknown form")?;
    info.insert("status".into(), status.into());
    info.insert("description".into(), description.into());
    info.remove("deleted");
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(release.to_string().as_bytes())?;
    let record = STANDARD.encode(encoder.finish()?);
    Ok(json!({
        "metadata": { "labels": { "status": status } },
        "data": { "release": STANDARD.encode(record) },
    }))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn every_crd_is_valid_yaml_with_a_revision() {
        for text in CRDS {
            let crd: Value = serde_saphyr::from_str(text).unwrap();
            let crd: CustomResourceDefinition = serde_json::from_value(crd).unwrap();
            annotation(&crd, REVISION).unwrap().parse::<u32>().unwrap();
        }
    }

    #[test]
    fn a_record_of_another_form_is_left_alone() {
        for record in ["not base64".to_owned(), STANDARD.encode("{}")] {
            let secret = json!({ "data": { "release": STANDARD.encode(record) } });
            assert!(decode(&serde_json::from_value(secret).unwrap()).is_err());
        }
        assert!(status_patch(json!({}), "failed", "").is_err());
    }

    #[test]
    fn a_failed_revision_stays_failed() {
        let status = |event: &str, phase: &str, has_deployed| {
            let hook = json!({ "events": [event], "last_run": { "phase": phase } });
            earlier_status(&json!({ "hooks": [hook] }), has_deployed)
        };
        assert_eq!(status("pre-delete", "Failed", false), "deployed");
        assert_eq!(status("pre-delete", "Failed", true), "failed");
        assert_eq!(status("post-install", "Succeeded", false), "deployed");
        assert_eq!(status("post-install", "Failed", false), "failed");
        assert_eq!(status("post-install", "", false), "failed");
    }
}
