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
use serde_json::{Value, json};

use super::cluster::{Cluster, array, full_name, name, text};
use super::plan::{BACKUP_ANNOTATION, Item, Plan, UNTIL_ANNOTATION};
use super::{Options, say};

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
type Claims<'a> = Vec<(&'a Item, Value)>;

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

fn claim(item: &Item, plan: &Plan) -> Value {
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
    let mut spec = json!({
        "storageClassName": item.class,
        "accessModes": item.access_modes,
        "volumeMode": item.volume_mode,
        "resources": { "requests": { "storage": request } },
        "dataSource": { "apiGroup": SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": snapshot },
    });
    if let Some(class) = &item.attributes_class {
        spec["volumeAttributesClassName"] = json!(class);
    }
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": { "namespace": namespace, "name": name, "labels": labels, "annotations": annotations },
        "spec": spec,
    })
}

/// The VolumeSnapshots that claims name as their sources, and their contents.
fn snapshots(options: &Options, claims: &Claims<'_>) -> Vec<Value> {
    let version = format!("{SNAPSHOT_GROUP}/v1");
    let labels = json!({ "app.kubernetes.io/managed-by": "kubectl-ashlar" });
    let mut objects = Vec::new();
    for (item, claim) in claims {
        let name = &claim["spec"]["dataSource"]["name"];
        let namespace = &claim["metadata"]["namespace"];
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

fn create_namespaces(cluster: &Cluster<'_>, claims: &[Value]) -> Result<()> {
    let existing = cluster.list(&["namespaces"])?;
    let wanted = claims.iter().map(|c| text(&c["metadata"]["namespace"]));
    let mut missing: BTreeSet<_> = wanted.collect();
    missing.retain(|wanted| !existing.iter().any(|other| name(other) == *wanted));
    let object = |n| json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": n } });
    cluster.send(&["create"], &Vec::from_iter(missing.iter().map(object)))
}

fn claims<'a>(cluster: &Cluster<'_>, plan: &'a Plan) -> Result<Claims<'a>> {
    let all = cluster.list(&["persistentvolumeclaims"])?.into_iter();
    let mut all: BTreeMap<_, _> = all.map(|claim| (full_name(&claim), claim)).collect();
    let find = |item: &'a Item| {
        let is_ours = |claim: &Value| {
            text(&claim["metadata"]["annotations"][BACKUP_ANNOTATION]) == item.backup.id
                && text(&claim["spec"]["dataSource"]["name"]).starts_with("ashlar-restore-")
        };
        let claim = all.remove(&item.target).filter(is_ours);
        let gone = format!("claim {} was deleted or replaced meanwhile", item.target);
        Ok((item, claim.ok_or(CliError::conflict(gone))?))
    };
    plan.items.iter().map(find).collect()
}

fn is_bound(claim: &Value) -> bool {
    claim["status"]["phase"] == "Bound"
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
        let class = plan.classes.iter().find(|class| name(class) == item.class);
        let class = class.filter(|class| class["volumeBindingMode"] == "WaitForFirstConsumer");
        if claim["metadata"]["annotations"][SELECTED_NODE].is_null() {
            waiting.extend(class.map(|class| (class, claim)));
        }
    }
    if waiting.is_empty() {
        return Ok(());
    }
    let (mut nodes, drivers) = (cluster.list(&["nodes"])?, cluster.list(&["csinodes"])?);
    nodes.retain(|node| {
        let own = drivers.iter().filter(|d| name(d) == name(node));
        let mut own = own.flat_map(|d| array(&d["spec"]["drivers"]));
        node["spec"]["unschedulable"] != true && own.any(|d| text(&d["name"]) == options.driver)
    });
    let mut by_node = BTreeMap::<&str, Vec<Value>>::new();
    for (class, claim) in waiting {
        let allowed: Vec<_> = nodes.iter().filter(|n| is_allowed(class, n)).collect();
        if allowed.is_empty() {
            let (driver, class) = (&options.driver, name(class));
            let message = format!("no schedulable node that class {class} allows runs {driver}");
            return Err(CliError::conflict(
                message + "; add one, and run the same command",
            ));
        }
        let node = name(allowed[*turn % allowed.len()]);
        by_node.entry(node).or_default().push(claim.clone());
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

fn is_allowed(class: &Value, node: &Value) -> bool {
    let holds =
        |e: &Value| array(&e["values"]).contains(&node["metadata"]["labels"][text(&e["key"])]);
    let terms = array(&class["allowedTopologies"]);
    terms.is_empty() || (terms.iter()).any(|t| array(&t["matchLabelExpressions"]).iter().all(holds))
}

/// Shows the bytes that each claim's volume has, and the last warning about the claim.
fn report(cluster: &Cluster<'_>, pending: &Claims<'_>) -> Result<()> {
    // The restore does not depend on either.
    let volumes: Vec<Value> = cluster.ashlar(&["volume", "list"]).unwrap_or_default();
    let events = cluster.list(&["events", "--field-selector=type=Warning"]);
    let events = events.unwrap_or_default();
    for (item, claim) in pending {
        let uid = text(&claim["metadata"]["uid"]);
        let volume = volumes.iter().find(|v| text(&v["name"]).ends_with(uid));
        let written = volume.and_then(|v| {
            v["used_bytes"]
                .as_u64()?
                .checked_div(v["replicas"].as_u64()?)
        });
        let written = written.unwrap_or(0).min(item.data_bytes());
        let [written, total] = [written, item.data_bytes()].map(size::format);
        let own = events.iter().filter(|e| e["involvedObject"]["uid"] == uid);
        let last = own.max_by_key(|e| text(&e["lastTimestamp"]));
        let warning = last.map_or_else(String::new, |e| format!("; {}", text(&e["message"])));
        say(&format!("{}: {written} of {total}{warning}", item.target))?;
    }
    Ok(())
}
