//! The execution of a plan: each claim comes from a temporary VolumeSnapshot of its backup.
//!
//! Invariants:
//! - Claims are only created, never applied, so an existing one is not overwritten (P8).
//! - A claim is created first and loses its annotations last, so it is the record to resume from.
//! - A temporary VolumeSnapshotContent has the policy `Retain`, so no backup is deleted with it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ashlar_cli::unstable::error::{CliError, Result};
use ashlar_platform::input::size;
use ashlar_proto::labels::{
    CLAIM_ANNOTATION_PREFIX, CLAIM_LABEL_PREFIX, CLAIM_REQUEST, requested_bytes,
};
use ashlar_proto::unstable::affinity::{INSTANCE, PINNED_NODE};
use k8s_openapi::api::core::v1::{
    Event, Namespace, Node, PersistentVolumeClaim, PersistentVolumeClaimSpec,
    TopologySelectorLabelRequirement, TopologySelectorTerm, TypedLocalObjectReference,
    VolumeResourceRequirements,
};
use k8s_openapi::api::storage::v1::{CSINode, StorageClass};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Options;
use super::plan::{BACKUP_ANNOTATION, Item, Plan, UNTIL_ANNOTATION};
use crate::cluster::Cluster;
use crate::dialog::say;
use crate::objects::{annotation, is_bound, name, namespace, parameter, source_name};

/// The scheduler's signal to provision a claim of a class with `WaitForFirstConsumer`.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Helm adopts only objects that name the namespace of its release.
const HELM_NAMESPACE: &str = "meta.helm.sh/release-namespace";
/// With these, Argo CD would prune a copy as a stray object of the original's application.
const TRACKING_LABELS: [&str; 2] = ["app.kubernetes.io/instance", "argocd.argoproj.io/instance"];
const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Pause between reports on the claims that are not bound yet.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// The claims of a plan, each with its object.
type Claims<'a> = Vec<(&'a Item, PersistentVolumeClaim)>;

/// An item of `ashlar volume list`.
#[derive(Deserialize)]
struct Volume {
    name: String,
    /// Of all replicas.
    used_bytes: Option<u64>,
    replicas: u64,
}

pub fn run(cluster: &Cluster<'_>, options: &Options, plan: &Plan) -> Result<()> {
    let new = plan.items.iter().filter(|item| !item.is_resumed);
    let new: Vec<_> = new.map(|item| claim(item, plan)).collect();
    create_namespaces(cluster, &new)?;
    cluster.send(&["create"], &new)?;
    let mut pending = claims(cluster, plan)?;
    pending.retain(|(_, claim)| !is_bound(claim));
    cluster.send(&["apply"], &snapshots(options, &pending))?;

    let bound = wait(cluster, options, plan)?;
    let delete = ["delete", "--ignore-not-found", "--wait=false"];
    cluster.send(&delete, &snapshots(options, &bound))?;
    let removals = [BACKUP_ANNOTATION, UNTIL_ANNOTATION].map(|key| format!("{key}-"));
    let bound: Vec<_> = bound.into_iter().map(|(_, claim)| claim).collect();
    cluster.send(&["annotate", &removals[0], &removals[1]], &bound)?;
    say(&format!("Restored {} claims.", bound.len()))
}

fn claim(item: &Item, plan: &Plan) -> PersistentVolumeClaim {
    let (namespace, name) = item.target.split_once('/').unwrap_or_default();
    let backup = &item.backup;
    let mut labels = backup.recorded(CLAIM_LABEL_PREFIX);
    let mut annotations = backup.recorded(CLAIM_ANNOTATION_PREFIX);
    if item.target != backup.claim {
        labels.retain(|key, _| !TRACKING_LABELS.contains(&key.as_str()));
        if let Some(owner) = annotations.get_mut(HELM_NAMESPACE) {
            namespace.clone_into(owner);
        }
    }
    annotations.insert(BACKUP_ANNOTATION.to_owned(), backup.id.clone());
    annotations.insert(UNTIL_ANNOTATION.to_owned(), plan.until_unix_ms.to_string());
    let request = size::quantity(requested_bytes(
        backup.labels.get(CLAIM_REQUEST),
        backup.size_bytes,
    ));
    // A new name, because the objects of an earlier restore may still await their finalizers.
    let snapshot = format!("ashlar-restore-{}", uuid::Uuid::now_v7());
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            namespace: Some(namespace.to_owned()),
            name: Some(name.to_owned()),
            labels: Some(labels),
            annotations: Some(annotations),
            ..Default::default()
        },
        spec: Some(PersistentVolumeClaimSpec {
            storage_class_name: Some(item.class.clone()),
            volume_attributes_class_name: item.attributes_class.clone(),
            access_modes: Some(item.access_modes.clone()),
            volume_mode: Some(item.volume_mode.clone()),
            resources: Some(VolumeResourceRequirements {
                requests: Some([("storage".to_owned(), Quantity(request))].into()),
                limits: None,
            }),
            data_source: Some(TypedLocalObjectReference {
                api_group: Some(SNAPSHOT_GROUP.to_owned()),
                kind: "VolumeSnapshot".to_owned(),
                name: snapshot,
            }),
            ..Default::default()
        }),
        status: None,
    }
}

/// The VolumeSnapshots that claims name as their sources, and their contents. They are custom
/// resources, for which `k8s-openapi` has no types.
fn snapshots(options: &Options, claims: &Claims<'_>) -> Vec<Value> {
    let version = format!("{SNAPSHOT_GROUP}/v1");
    let labels = json!({ "app.kubernetes.io/managed-by": "kubectl-ashlar" });
    let mut objects = Vec::new();
    for (item, claim) in claims {
        let (namespace, name) = (namespace(claim), source_name(claim));
        objects.push(json!({
            "apiVersion": version,
            "kind": "VolumeSnapshotContent",
            "metadata": { "name": name, "labels": labels },
            "spec": {
                "driver": options.driver,
                "deletionPolicy": "Retain",
                "source": { "snapshotHandle": format!("backup-{}", item.backup.id) },
                "volumeSnapshotRef": { "namespace": namespace, "name": name },
            },
        }));
        objects.push(json!({
            "apiVersion": version,
            "kind": "VolumeSnapshot",
            "metadata": { "namespace": namespace, "name": name, "labels": labels },
            "spec": { "source": { "volumeSnapshotContentName": name } },
        }));
    }
    objects
}

fn create_namespaces(cluster: &Cluster<'_>, claims: &[PersistentVolumeClaim]) -> Result<()> {
    let existing = cluster.names("namespaces")?;
    let wanted: BTreeSet<_> = claims.iter().map(|c| namespace(c).to_owned()).collect();
    let missing = wanted.difference(&existing).map(|name| {
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(name.clone());
        namespace
    });
    cluster.send(&["create"], &Vec::from_iter(missing))
}

fn claims<'a>(cluster: &Cluster<'_>, plan: &'a Plan) -> Result<Claims<'a>> {
    let mut all = cluster.claims()?;
    let find = |item: &'a Item| {
        let is_ours = |claim: &PersistentVolumeClaim| {
            annotation(claim, BACKUP_ANNOTATION) == Some(&item.backup.id)
                && source_name(claim).is_some_and(|name| name.starts_with("ashlar-restore-"))
        };
        let claim = all.remove(&item.target).filter(is_ours);
        let gone = format!("claim {} was deleted or replaced meanwhile", item.target);
        Ok((item, claim.ok_or(CliError::conflict(gone))?))
    };
    plan.items.iter().map(find).collect()
}

/// Waits until all claims are bound, and returns them.
fn wait<'a>(cluster: &Cluster<'_>, options: &Options, plan: &'a Plan) -> Result<Claims<'a>> {
    let (began, mut reported) = (Instant::now(), Instant::now());
    let (mut done, mut turn) = (BTreeSet::new(), 0);
    loop {
        let all = claims(cluster, plan)?.into_iter();
        let (bound, pending): (Claims<'a>, Claims<'a>) = all.partition(|(_, c)| is_bound(c));
        for (item, _) in &bound {
            if done.insert(item.target.clone()) {
                let (count, total) = (done.len(), plan.items.len());
                say(&format!("{}: restored ({count} of {total})", item.target))?;
            }
        }
        if pending.is_empty() {
            return Ok(bound);
        }
        select_nodes(cluster, options, plan, &pending, &mut turn)?;
        let is_late = began.elapsed().as_secs() >= options.timeout;
        if is_late || reported.elapsed() >= REPORT_INTERVAL {
            report(cluster, &pending)?;
            reported = Instant::now();
        }
        if is_late {
            let hint = "they continue to be restored; run the same command to wait for them";
            let count = pending.len();
            let message = format!("{count} claims are not bound yet: {hint}");
            return Err(CliError::unavailable(message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Gives a node to each claim that would wait for a pod. The nodes take turns, also after the
/// provisioner has withdrawn one for lack of space.
fn select_nodes(
    cluster: &Cluster<'_>,
    options: &Options,
    plan: &Plan,
    pending: &Claims<'_>,
    turn: &mut usize,
) -> Result<()> {
    let mut waiting = Vec::new();
    for (item, claim) in pending {
        let class = plan.classes.iter().find(|&class| name(class) == item.class);
        let class =
            class.filter(|c| c.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"));
        if annotation(claim, SELECTED_NODE).is_none() {
            waiting.extend(class.map(|class| (class, item, claim)));
        }
    }
    if waiting.is_empty() {
        return Ok(());
    }
    let mut nodes: Vec<Node> = cluster.list(&["nodes"])?;
    let drivers: Vec<CSINode> = cluster.list(&["csinodes"])?;
    nodes.retain(|node| {
        let own = drivers.iter().filter(|&d| name(d) == name(node));
        let mut own = own.flat_map(|d| &d.spec.drivers);
        let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
        !is_cordoned && own.any(|d| d.name == options.driver)
    });
    let mut by_node = BTreeMap::<&str, Vec<_>>::new();
    for (class, item, claim) in waiting {
        let allowed: Vec<_> = nodes.iter().filter(|n| is_allowed(class, n)).collect();
        if allowed.is_empty() {
            let (driver, class) = (&options.driver, name(class));
            let message = format!("no schedulable node that class {class} allows runs {driver}");
            return Err(CliError::conflict(
                message + "; add one, and run the same command",
            ));
        }
        let node = match parameter(class, "placement") {
            Some("pinned") => {
                let homes = BTreeSet::from_iter(
                    plan.items
                        .iter()
                        .filter(|i| i.class == item.class)
                        .map(home),
                );
                pin(home(item), &homes, allowed)
            }
            _ => name(allowed[*turn % allowed.len()]),
        };
        by_node.entry(node).or_default().push(claim);
        *turn += 1;
    }
    for (node, claims) in by_node {
        // It fails if the scheduler was faster. Any other claim comes again.
        let annotation = format!("{SELECTED_NODE}={node}");
        if let Err(error) = cluster.send(&["annotate", &annotation], &claims) {
            ashlar_platform::terminal::warn(&error.message);
        }
    }
    Ok(())
}

/// What the claims of one pod have in common.
fn home(item: &Item) -> &str {
    let known = [PINNED_NODE, INSTANCE]
        .into_iter()
        .find_map(|key| item.backup.labels.get(key));
    known.unwrap_or(&item.target)
}

/// The node of a pinned claim, for good. Claims of one home stay together, and homes apart.
fn pin<'a>(home: &'a str, homes: &BTreeSet<&str>, mut nodes: Vec<&'a Node>) -> &'a str {
    if (homes.iter()).all(|home| nodes.iter().any(|&node| name(node) == *home)) {
        return home;
    }
    let is_open = |node: &&Node| {
        let mut taints = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
        taints.all(|taint| taint.effect == "PreferNoSchedule")
    };
    if nodes.iter().any(is_open) {
        nodes.retain(is_open);
    }
    name(nodes[homes.iter().take_while(|other| **other != home).count() % nodes.len()])
}

fn is_allowed(class: &StorageClass, node: &Node) -> bool {
    let label = |key: &str| node.metadata.labels.as_ref()?.get(key);
    let holds = |e: &TopologySelectorLabelRequirement| {
        label(&e.key).is_some_and(|value| e.values.contains(value))
    };
    let matches = |t: &TopologySelectorTerm| t.match_label_expressions.iter().flatten().all(holds);
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty() || terms.iter().any(matches)
}

/// Shows the bytes that each claim's volume has, and the last warning about the claim.
fn report(cluster: &Cluster<'_>, pending: &Claims<'_>) -> Result<()> {
    // The restore does not depend on either.
    let volumes: Vec<Volume> = cluster.ashlar(&["volume", "list"]).unwrap_or_default();
    let events = cluster.list(&["events", "--field-selector=type=Warning"]);
    let events: Vec<Event> = events.unwrap_or_default();
    for (item, claim) in pending {
        let uid = claim.metadata.uid.as_deref().unwrap_or_default();
        let volume = volumes.iter().find(|v| v.name.ends_with(uid));
        let written = volume.and_then(|v| v.used_bytes?.checked_div(v.replicas));
        let written = written.unwrap_or(0).min(item.data_bytes());
        let [written, total] = [written, item.data_bytes()].map(size::format);
        let is_own = |e: &&Event| e.involved_object.uid.as_deref() == Some(uid);
        let last = events
            .iter()
            .filter(is_own)
            .max_by_key(|e| &e.last_timestamp);
        let message = last.map(|e| e.message.as_deref().unwrap_or_default());
        let warning = message.map_or_else(String::new, |message| format!("; {message}"));
        say(&format!("{}: {written} of {total}{warning}", item.target))?;
    }
    Ok(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::from_value;

    use super::super::backups::Backup;
    use super::*;

    #[test]
    fn pinned_claims_of_one_node_stay_together_and_others_apart() {
        let node = |name: &str, taints: Value| -> Node {
            let node = json!({ "metadata": { "name": name }, "spec": { "taints": taints } });
            from_value(node).unwrap()
        };
        let taint = json!([{ "key": "gpu", "effect": "NoSchedule" }]);
        let nodes = [node("a", taint), node("b", json!([])), node("c", json!([]))];
        let pins = |homes: [&'static str; 3]| {
            homes.map(|home| pin(home, &homes.into(), nodes.iter().collect()))
        };
        assert_eq!(pins(["y", "x", "y"]), ["c", "b", "c"]);
        assert_eq!(pins(["c", "a", "c"]), ["c", "a", "c"]);
    }

    #[test]
    fn a_claim_has_only_the_fields_of_its_plan() {
        let item = Item {
            target: "shop/data".to_owned(),
            backup: Backup {
                id: "b1".to_owned(),
                size_bytes: 1 << 30,
                labels: [(format!("{CLAIM_LABEL_PREFIX}team"), "a".to_owned())].into(),
                ..Backup::default()
            },
            is_resumed: false,
            class: "plain".to_owned(),
            attributes_class: Some("fast".to_owned()),
            access_modes: vec!["ReadWriteOnce".to_owned()],
            volume_mode: "Block".to_owned(),
        };
        let claim = claim(&item, &Plan::default());
        let snapshot = source_name(&claim).unwrap();
        let expected = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {
                "namespace": "shop",
                "name": "data",
                "labels": { "team": "a" },
                "annotations": { BACKUP_ANNOTATION: "b1", UNTIL_ANNOTATION: "0" },
            },
            "spec": {
                "storageClassName": "plain",
                "volumeAttributesClassName": "fast",
                "accessModes": ["ReadWriteOnce"],
                "volumeMode": "Block",
                "resources": { "requests": { "storage": "1Gi" } },
                "dataSource": { "apiGroup": SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": snapshot },
            },
        });
        assert_eq!(json!(claim), expected);
    }

    #[test]
    fn a_node_must_match_all_expressions_of_one_topology() {
        let is = |key: &str, value: &str| json!({ "key": key, "values": [value] });
        let class = from_value(json!({ "allowedTopologies": [
            { "matchLabelExpressions": [is("zone", "a"), is("rack", "1")] },
            { "matchLabelExpressions": [is("zone", "b")] },
        ]}));
        let class = class.unwrap();
        for (labels, expected) in [
            (json!({ "zone": "a", "rack": "1" }), true),
            (json!({ "zone": "a" }), false),
            (json!({ "zone": "b" }), true),
            (Value::Null, false),
        ] {
            let node = from_value(json!({ "metadata": { "labels": labels } })).unwrap();
            assert_eq!(is_allowed(&class, &node), expected, "{labels}");
            assert!(is_allowed(&StorageClass::default(), &node));
        }
    }
}
