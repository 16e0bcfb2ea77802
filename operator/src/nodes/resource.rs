//! StorageNodes: the scheduling that their specs ask for, and what their statuses say.

use anyhow::{anyhow, bail};
use ashlar_kube::delete_uid;
use ashlar_kube::events::{EventType, node_reference};
use ashlar_platform::input::size;
use ashlar_platform::os::random::request_id;
use ashlar_proto::ids::DiskId;
use ashlar_proto::rpc::metadata::set_service_request::Part;
use ashlar_proto::rpc::{daemon, metadata as pb};
use serde_json::json;

use super::Sighting;
use super::conditions::{attachable, drain, guarded, members, serving};
use crate::context::Context;
use crate::resources::{
    API_VERSION, DiskStatus, NodeStatus, Scheduling, StorageNode, StoredCondition, is_object_name,
};
use crate::status::{self, Condition};

fn scheduling(service: pb::Service) -> Scheduling {
    match service {
        pb::Service::Unspecified | pb::Service::InUse => Scheduling::Enabled,
        pb::Service::Cordoned => Scheduling::Cordoned,
        pb::Service::Draining => Scheduling::Draining,
    }
}

fn service(scheduling: Scheduling) -> pb::Service {
    match scheduling {
        Scheduling::Enabled => pb::Service::InUse,
        Scheduling::Cordoned => pb::Service::Cordoned,
        Scheduling::Draining => pb::Service::Draining,
    }
}

/// Creates, updates or deletes a node's resource.
pub async fn publish(cx: &Context, seen: &Sighting<'_>) -> anyhow::Result<()> {
    let resources = cx.api.own::<StorageNode>();
    let is_wanted = seen.registered.is_some()
        || seen.storage.is_some()
        || seen.client.is_some()
        || !seen.members.is_empty();
    let mut resource = match seen.resource {
        // One that a user has just created waits for its node.
        Some(resource) if !is_wanted && seen.is_known && !resource.is_edited() => {
            return Ok(resources.delete(seen.name, &delete_uid(resource)).await?);
        }
        Some(resource) => resource.clone(),
        None if is_wanted && is_object_name(seen.name) => {
            let metadata = cx.unowned_metadata(seen.name, "storage-node");
            let new = json!({ "apiVersion": API_VERSION, "kind": "StorageNode", "metadata": metadata, "spec": {} });
            resources.create(&new).await?
        }
        None => return Ok(()),
    };
    let actual = seen.registered.map(|node| scheduling(node.service()));
    let mut applied = Ok(());
    if resource.is_edited() {
        applied = apply(cx, seen, &resource).await;
    } else if resource.spec.scheduling.is_some()
        && actual.is_some()
        && resource.spec.scheduling != actual
    {
        resource = resources
            .patch(&resource, json!({ "spec": { "scheduling": actual } }))
            .await?;
    }
    let before = resource.status();
    let mut conditions: Vec<_> = [
        serving(seen),
        attachable(seen),
        drain(seen),
        guarded(seen),
        members(seen),
    ]
    .into_iter()
    .flatten()
    .collect();
    conditions.push(Condition::applied(&applied));
    let mut new = NodeStatus {
        in_kubernetes: seen.is_in_kubernetes(),
        conditions: status::conditions(&before.conditions, &conditions),
        ..NodeStatus::clone(&before)
    };
    if applied.is_ok() {
        new.observed_generation = resource.metadata.generation;
    }
    if seen.is_known {
        let release = seen.registered.map(|node| node.release.clone());
        let capacity = seen.disks.iter().map(|disk| disk.capacity_bytes).sum();
        new.scheduling = actual.map(|actual| format!("{actual:?}"));
        new.release = release.filter(|release| !release.is_empty());
        new.disk_count = Some(seen.disks.len());
        new.capacity = Some(size::format(capacity));
        new.disks = Some(seen.disks.iter().map(|one| disk(one)).collect());
    }
    if status::write(&resources, &resource, &new).await? {
        for condition in &conditions {
            let old = status::find(&before.conditions, condition.type_);
            if let Some((type_, reason, note)) = event(old, condition) {
                cx.events
                    .send(node_reference(seen.name), type_, reason, note);
            }
        }
    }
    Ok(())
}

/// The Node's Event for a change of a condition.
fn event(
    old: Option<&StoredCondition>,
    new: &Condition,
) -> Option<(EventType, &'static str, String)> {
    let members = || format!("Metadata {}", new.message);
    match (new.type_, old.map(|old| old.reason.as_str()), new.reason) {
        ("Guarded", _, "GuardFailing") if old.is_none_or(|old| old.message != new.message) => {
            Some((EventType::Warning, "DrainUnguarded", new.message.clone()))
        }
        ("MembersReady", Some("Ready"), "NotReady") => {
            Some((EventType::Warning, "MemberDown", members()))
        }
        ("MembersReady", Some("NotReady"), "Ready") => {
            Some((EventType::Normal, "MemberReady", members()))
        }
        _ => None,
    }
}

fn disk(disk: &pb::Disk) -> DiskStatus {
    let state = match disk {
        pb::Disk { alive: true, .. } => "Online",
        pb::Disk { failed: true, .. } => "Failed",
        pb::Disk {
            unreachable: true, ..
        } => "Unreachable",
        _ => "Offline",
    };
    DiskStatus {
        id: DiskId::from_slice(&disk.disk_id)
            .unwrap_or_default()
            .to_string(),
        path: disk.path.clone(),
        capacity: size::format(disk.capacity_bytes),
        state: state.to_owned(),
        scheduling: format!("{:?}", scheduling(disk.service())),
    }
}

/// Carries out an edited spec. Each step can be repeated.
async fn apply(cx: &Context, seen: &Sighting<'_>, resource: &StorageNode) -> anyhow::Result<()> {
    let spec = &resource.spec;
    let node = match seen.registered {
        Some(node) => node,
        None if spec.scheduling.is_none() && spec.disks.is_empty() => return Ok(()),
        None => bail!("the node is not registered, or the metadata cluster is unavailable"),
    };
    if let Some(wanted) = spec
        .scheduling
        .filter(|wanted| *wanted != scheduling(node.service()))
    {
        cx.metadata
            .set_service(Part::NodeId(node.node_id.clone()), service(wanted))
            .await?;
    }
    for wanted in &spec.disks {
        let at_path = seen.disks.iter().filter(|disk| disk.path == wanted.path);
        let id = match at_path.max_by_key(|disk| disk.alive) {
            Some(disk) => disk.disk_id.clone(),
            None => {
                let request = daemon::AddDiskRequest {
                    path: wanted.path.clone(),
                    format: wanted.format,
                    request_id: request_id(),
                    ..Default::default()
                };
                let added = cx.metadata.daemon(node)?.add_disk(request).await;
                let added = added.map_err(|status| {
                    anyhow!("cannot add {}: {}", wanted.path, status.message())
                })?;
                added.into_inner().disk_id
            }
        };
        if let Some(scheduling) = wanted.scheduling {
            cx.metadata
                .set_service(Part::DiskId(id), service(scheduling))
                .await?;
        }
    }
    Ok(())
}
