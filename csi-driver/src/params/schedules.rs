//! The schedule parameters of a StorageClass or a VolumeAttributesClass, which become volume labels
//! (docs/internals/backup.md, J10). The metadata cluster validates the cron expression.
//!
//! Invariant: the parameters of one schedule replace it as a whole.

use std::collections::HashMap;

use ashlar_proto::class_schedule::{BACKUP_LABEL, SNAPSHOT_LABEL};
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::claims::claim;
use ashlar_proto::unstable::retention::{ClassRule, KeepFor};

use crate::error::{Error, Result};

/// The parameters with the times, the number and the ages to keep, and their label.
const KINDS: [([&str; 3], &str); 2] = [
    (
        ["backupSchedule", "backupKeep", "backupKeepFor"],
        BACKUP_LABEL,
    ),
    (
        ["snapshotSchedule", "snapshotKeep", "snapshotKeepFor"],
        SNAPSHOT_LABEL,
    ),
];
const NAMESPACE: &str = "csi.storage.k8s.io/pvc/namespace";
/// Without ages.
const DEFAULT_KEEP: u32 = 7;

/// For messages.
pub const ACCEPTED: &str = "backupSchedule and snapshotSchedule (cron, or none), backupKeep and \
     snapshotKeep (a number), backupKeepFor and snapshotKeepFor (such as hourly=2d,daily=30d)";

/// Whether a parameter is one of these.
pub fn is_key(key: &str) -> bool {
    KINDS.iter().any(|(keys, _)| keys.contains(&key))
}

/// The labels for the parameters of a StorageClass.
pub fn labels(parameters: &HashMap<String, String>) -> Result<Vec<(String, String)>> {
    let mut labels = parse("parameters", parameters, namespace(parameters))?;
    labels.retain(|(_, value)| !value.is_empty());
    Ok(labels)
}

/// The labels that a VolumeAttributesClass replaces. An empty value removes one.
pub(crate) fn overrides(
    mutable: &HashMap<String, String>,
    namespace: &str,
) -> Result<Vec<(String, String)>> {
    parse("mutable_parameters", mutable, namespace)
}

/// The [`overrides`] that a volume does not have yet.
pub(crate) fn changes(
    mutable: &HashMap<String, String>,
    volume: &pb::Volume,
) -> Result<HashMap<String, String>> {
    let id = VolumeId::from_slice(&volume.volume_id).unwrap_or_default();
    let claim = claim(id, |name| volume.labels.get(name)).unwrap_or_default();
    let bound = claim.split_once('/').map(|(namespace, _)| namespace);
    let mut labels = overrides(mutable, bound.unwrap_or(namespace(&volume.labels)))?;
    labels.retain(|(label, value)| volume.labels.get(label).map_or("", String::as_str) != value);
    Ok(labels.into_iter().collect())
}

/// The claim's namespace, from the parameters or the labels of its volume.
pub(crate) fn namespace(map: &HashMap<String, String>) -> &str {
    map.get(NAMESPACE).map_or("", String::as_str)
}

fn parse(
    field: &str,
    parameters: &HashMap<String, String>,
    namespace: &str,
) -> Result<Vec<(String, String)>> {
    let invalid = |key: &str, why: String| Error::invalid(format!("{field}[{key}]"), why);
    let get = |key: &str| parameters.get(key).map(|text| text.trim());
    let mut labels = Vec::new();
    for ([times, count, ages], label) in KINDS {
        let Some(cron) = get(times).filter(|cron| *cron != "none") else {
            if let Some(key) = [count, ages].into_iter().find(|key| get(key).is_some()) {
                return Err(invalid(key, format!("needs cron times in {times}")));
            }
            labels.extend(get(times).map(|_| (label.to_owned(), String::new())));
            continue;
        };
        let keep_for = get(ages).unwrap_or("none").parse::<KeepFor>();
        let keep_for = keep_for.map_err(|why| invalid(ages, why))?;
        let keep = match get(count) {
            Some(text) => {
                (text.parse()).map_err(|_| invalid(count, "must be a whole number".to_owned()))?
            }
            None if keep_for.is_none() => DEFAULT_KEEP,
            None => 1,
        };
        let rule = ClassRule {
            cron,
            keep,
            keep_for,
            namespace,
        };
        labels.push((label.to_owned(), rule.to_string()));
    }
    Ok(labels)
}
