//! Keeps Argo CD from pruning the operator's objects. They have the release's label
//! `app.kubernetes.io/instance`, by which it tracks an application, but are in no manifest.

use ashlar_kube::{Object, Objects};
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};

use crate::SLOW;
use crate::context::{Context, annotation};
use crate::resources::{StorageNode, StoragePool, StorageVolume};
use crate::rounds::repeat;

const SYNC_OPTIONS: &str = "argocd.argoproj.io/sync-options";

/// The annotations of an object that has no owner.
pub fn annotations() -> Value {
    json!({ SYNC_OPTIONS: "Prune=false", "argocd.argoproj.io/compare-options": "IgnoreExtraneous" })
}

/// Annotates the objects that an earlier release has created.
pub async fn run(cx: &Context) {
    let mut is_done = false;
    repeat("pruning", SLOW, async || {
        if !is_done {
            protect(cx, cx.api.all::<PersistentVolume>()).await?;
            protect(cx, cx.api.own::<StorageNode>()).await?;
            protect(cx, cx.api.own::<StoragePool>()).await?;
            protect(cx, cx.api.own::<StorageVolume>()).await?;
            is_done = true;
        }
        Ok(())
    })
    .await;
}

async fn protect<K: Object>(cx: &Context, api: Objects<K>) -> anyhow::Result<()> {
    let own = format!(
        "{},app.kubernetes.io/managed-by=ashlar-operator",
        cx.config.selector()
    );
    for object in api.with_labels(&own).await? {
        if annotation(&object, SYNC_OPTIONS).is_none() {
            let change = json!({ "metadata": { "annotations": annotations() } });
            api.patch(&object, change).await?;
        }
    }
    Ok(())
}
