//! The kubectl commands for settings that Kubernetes owns. They are shown, and never run.

use std::collections::BTreeMap;

use ashlar_platform::input::size::{self, Convention, quantity};
use ashlar_proto::class_schedule::{BACKUP_LABEL, SNAPSHOT_LABEL};
use serde_json::{Value, json};
use tonic::Status;

use super::forms::{Values, command_line};
use crate::dashboard::view::Schedule;

/// Fields of forms, and their parameters in a VolumeAttributesClass.
const PARAMETERS: [(&str, &str); 7] = [
    ("replicas", "replicas"),
    ("min-replicas", "minReplicas"),
    ("read-iops", "readIops"),
    ("write-iops", "writeIops"),
    ("read-bandwidth", "readBandwidth"),
    ("write-bandwidth", "writeBandwidth"),
    ("weight", "weight"),
];

/// Expands a claim.
pub(super) fn expand(claim: &str, size: &str) -> Result<String, Status> {
    let storage = quantity(size::parse(size).map_err(Status::invalid_argument)?);
    let spec = json!({ "resources": { "requests": { "storage": storage } } });
    Ok(patch(claim, &spec))
}

/// Creates a VolumeAttributesClass, and gives it to a claim. A class is immutable, so it is named
/// after its parameters.
pub(super) fn modify(claim: &str, values: &Values) -> Result<String, Status> {
    let mut parameters = BTreeMap::new();
    for (field, parameter) in PARAMETERS {
        let value = match values.get(field) {
            None => continue,
            // The CLI and Kubernetes disagree about units such as `M`.
            Some(rate) if field.ends_with("bandwidth") && rate != "none" => quantity(
                Convention::Binary
                    .rate(rate)
                    .map_err(Status::invalid_argument)?
                    .bytes,
            ),
            Some(value) => value.clone(),
        };
        parameters.insert(parameter, value);
    }
    if parameters.is_empty() {
        return Err(Status::invalid_argument("at least one limit is required"));
    }
    let parameters = json!(parameters);
    let name = format!(
        "ashlar-{:08x}",
        crc32c::crc32c(parameters.to_string().as_bytes())
    );
    let class = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "VolumeAttributesClass",
        "metadata": { "name": name },
        "driverName": "csi.ashlar.io",
        "parameters": parameters,
    });
    Ok(format!(
        "{} | kubectl apply -f -\n{}",
        command_line("printf", &["%s", &class.to_string()]),
        patch(claim, &json!({ "volumeAttributesClassName": name }))
    ))
}

/// Deletes a claim, unless a new one with another volume has its name.
pub(super) fn delete_claim(claim: &str, volume_id: &str) -> String {
    let (namespace, name) = claim.split_once('/').unwrap_or_default();
    let on_claim = |verb| command_line("kubectl", &["-n", namespace, verb, "pvc", name]);
    format!(
        "kubectl get pv \"$({} -o jsonpath='{{.spec.volumeName}}')\" \
         -o jsonpath='{{.spec.csi.volumeHandle}}' | {} &&\n{}",
        on_claim("get"),
        command_line("grep -q", &[volume_id]),
        on_claim("delete")
    )
}

/// Prints the VolumeSnapshot of a snapshot, or of the backup that was made from it.
pub(super) fn find_volume_snapshot(snapshot_id: &str) -> String {
    format!(
        "kubectl get volumesnapshotcontent -o custom-columns=\
         NAMESPACE:.spec.volumeSnapshotRef.namespace,NAME:.spec.volumeSnapshotRef.name,\
         HANDLE:.status.snapshotHandle | {}",
        command_line("grep", &[snapshot_id])
    )
}

/// A note on how to give a volume a claim.
pub(super) fn bind(volume: &str, claim: &str) -> String {
    let command = command_line("kubectl ashlar volume pv", &[volume, "--claim", claim]);
    format!("Pods need a claim for it. Afterwards, run `{command} | kubectl apply -f -`.")
}

/// Lists the schedules of StorageClasses, if `schedule` is one of them.
pub(super) fn class_schedules(schedule: &Schedule) -> Option<String> {
    let labels = [(BACKUP_LABEL, "backup"), (SNAPSHOT_LABEL, "snapshot")];
    let (_, kind) = labels
        .iter()
        .find(|(label, _)| schedule.labels.contains_key(*label))?;
    schedule.name.starts_with("class-").then(|| {
        format!(
            "kubectl get storageclass -o custom-columns=NAME:.metadata.name,\
             CRON:.parameters.{kind}Schedule,KEEP:.parameters.{kind}Keep"
        )
    })
}

fn patch(claim: &str, spec: &Value) -> String {
    let (namespace, name) = claim.split_once('/').unwrap_or_default();
    let patch = json!({ "spec": spec }).to_string();
    command_line(
        "kubectl",
        &[
            "-n",
            namespace,
            "patch",
            "pvc",
            name,
            "--type=merge",
            "-p",
            &patch,
        ],
    )
}
