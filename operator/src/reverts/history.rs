//! The requests that a claim has had, so that a recreated manifest does not run again.
//!
//! The claim's copy of the history survives a restore to a new volume. The PersistentVolume's copy
//! survives the replacement of the claim.

use ashlar_kube::Object;
use ashlar_kube::objects::{name_of, uid_of};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::context::{Context, annotation, stable_hash};
use crate::requests::Target;
use crate::resources::VolumeRevert;

/// Entries `KEY=UID`, separated by commas, oldest first.
const HISTORY: &str = "ashlar.io/reverts";
const ENTRIES_MAX: usize = 256;

impl Target {
    /// Whether another request of the same name and source has started or ended.
    pub fn has_had(&self, request: &VolumeRevert) -> bool {
        let key = key(request);
        let on_claim = self.claim.iter().flat_map(entries);
        on_claim
            .chain(self.volume.iter().flat_map(entries))
            .any(|(other, uid)| other == key && uid != uid_of(request))
    }

    pub async fn record(&self, cx: &Context, request: &VolumeRevert) -> anyhow::Result<()> {
        if let Some(volume) = &self.volume
            && let Some(change) = addition(volume, request)
        {
            cx.api.all().patch(volume, change).await?;
        }
        if let Some(claim) = &self.claim
            && let Some(change) = addition(claim, request)
        {
            let namespace = claim.namespace().unwrap_or_default();
            cx.api.within(&namespace).patch(claim, change).await?;
        }
        Ok(())
    }
}

fn key(request: &VolumeRevert) -> String {
    let spec = &request.spec;
    let sources = [
        &spec.volume_snapshot_name,
        &spec.backup_id,
        &spec.point,
        &spec.time,
    ];
    let source = sources
        .into_iter()
        .flatten()
        .next()
        .map_or("", String::as_str);
    stable_hash(&format!("{}/{source}", name_of(request)))
}

fn entries<K: Object>(object: &K) -> Vec<(&str, &str)> {
    let all = annotation(object, HISTORY).unwrap_or_default().split(',');
    all.filter_map(|entry| entry.split_once('=')).collect()
}

/// The patch that adds a request. A generated name does not recur, so it displaces no entry.
fn addition(object: &impl Object, request: &VolumeRevert) -> Option<Value> {
    let key = key(request);
    let mut entries = entries(object);
    if request.metadata.generate_name.is_some() || entries.iter().any(|(other, _)| *other == key) {
        return None;
    }
    entries.push((&key, uid_of(request)));
    let kept = entries
        .iter()
        .skip(entries.len().saturating_sub(ENTRIES_MAX));
    let kept: Vec<_> = kept.map(|(key, uid)| format!("{key}={uid}")).collect();
    Some(json!({ "metadata": { "annotations": { HISTORY: kept.join(",") } } }))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use k8s_openapi::api::core::v1::PersistentVolumeClaim;
    use serde_json::from_value;

    use super::*;

    fn request(number: usize, source: &str, uid: &str) -> VolumeRevert {
        let spec = json!({ "claimName": "data", "volumeSnapshotName": source });
        let metadata = json!({ "name": number.to_string(), "uid": uid });
        from_value(json!({ "metadata": metadata, "spec": spec })).unwrap()
    }

    #[test]
    fn either_object_remembers_the_latest_requests() {
        let mut claim = PersistentVolumeClaim::default();
        for number in 0..=ENTRIES_MAX {
            let change = addition(&claim, &request(number, "monday", "old"));
            claim = from_value(change.unwrap()).unwrap();
        }
        assert_eq!(addition(&claim, &request(1, "monday", "new")), None);
        let volume = from_value(json!({ "metadata": claim.metadata })).unwrap();
        for (claim, volume) in [(Some(claim), None), (None, Some(volume))] {
            let target = Target { claim, volume };
            assert!(target.has_had(&request(1, "monday", "new")));
            assert!(!target.has_had(&request(1, "monday", "old")));
            assert!(!target.has_had(&request(1, "tuesday", "new")));
            assert!(!target.has_had(&request(0, "monday", "new")));
        }
    }
}
