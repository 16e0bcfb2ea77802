//! StoragePools, and the chart's values for its pool.
//!
//! Invariants:
//! - An edit of a spec goes to Raft. Any other difference is a change in Raft, and goes to the spec.
//! - A chart value is applied when it changes, so an upgrade does not undo `ashlar pool update`.
//! - `auto` lowers the replica count only of a pool without volumes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use ashlar_kube::events::EventType;
use ashlar_kube::objects::{name_of, node_of};
use ashlar_kube::{Cache, delete_uid};
use ashlar_platform::input::size;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::Resource as _;
use serde_json::{Value, json};

use crate::config::PoolValues;
use crate::context::{Context, annotation, label};
use crate::nodes::host_disk::STORAGE_LABEL;
use crate::resources::{API_VERSION, PoolSpec, PoolStatus, StoragePool, is_object_name};
use crate::rounds::{Errors, repeat};
use crate::space::{self, Space};
use crate::status::{self, Condition};
use crate::volumes::persistent_volumes;
use crate::{SLOW, UNKNOWN_AFTER};

/// The chart values that were last seen.
const VALUES: &str = "ashlar.io/chart-values";
/// The replica count that `auto` last chose.
const AUTOMATIC: &str = "ashlar.io/auto-replicas";
/// Present while volumes have yet to follow a raise by `auto`.
const RAISING: &str = "ashlar.io/raising-volumes";
const REPLICAS_DEFAULT: u32 = 3;

pub async fn run(cx: &Context) {
    let resources = Cache::watch(cx.api.own::<StoragePool>(), "", |_| (), None);
    let mut responded = Instant::now();
    repeat("pools", SLOW, async || {
        resources.ready().await;
        let resources = resources.objects();
        let pools = cx.metadata.pools().await;
        if pools.is_err() && responded.elapsed() >= UNKNOWN_AFTER {
            disclaim(cx, &resources).await?;
        }
        let (pools, mut errors) = (pools?, Errors::default());
        responded = Instant::now();
        let space = errors.note("space", Space::read(cx).await);
        let space = space.as_ref();
        for resource in &resources {
            let pool = pools.iter().find(|pool| pool.name == name_of(&**resource));
            errors.note(
                name_of(&**resource),
                reconcile(cx, space, (**resource).clone(), pool.cloned()).await,
            );
        }
        let is_new = |pool: &&pb::Pool| {
            is_object_name(&pool.name) && resources.iter().all(|r| name_of(&**r) != pool.name)
        };
        for pool in pools.iter().filter(is_new) {
            errors.note(&pool.name, adopt(cx, space, pool).await);
        }
        errors.finish()
    })
    .await;
}

/// Marks the space of all pools as unknown.
async fn disclaim(cx: &Context, resources: &[Arc<StoragePool>]) -> anyhow::Result<()> {
    for resource in resources {
        let mut new = resource.status().into_owned();
        let unknown = status::conditions(&new.conditions, &[space::unknown()]);
        new.conditions
            .retain(|old| status::find(&unknown, &old.type_).is_none());
        new.conditions.extend(unknown);
        status::write(&cx.api.own(), &**resource, &new).await?;
    }
    Ok(())
}

fn spec_of(pool: &pb::Pool) -> PoolSpec {
    let spec = pool.spec.clone().unwrap_or_default();
    let failure_domain = match spec.failure_domain() {
        pb::FailureDomain::Unspecified | pb::FailureDomain::Node => "node",
        pb::FailureDomain::Zone => "zone",
        pb::FailureDomain::Disk => "disk",
    };
    PoolSpec {
        replicas: Some(spec.replicas),
        failure_domain: Some(failure_domain.to_owned()),
        spread_zones: spec.spread_zones,
        selector: Some(spec.selector.into_iter().collect()),
        overprovision_percent: Some(spec.overprovision_percent),
        trash_retention_seconds: Some(pool.trash_retention_seconds),
    }
}

impl PoolSpec {
    /// This spec, with the fields that it lacks from another.
    fn or(self, other: Self) -> Self {
        Self {
            replicas: self.replicas.or(other.replicas),
            failure_domain: self.failure_domain.or(other.failure_domain),
            spread_zones: self.spread_zones.or(other.spread_zones),
            selector: self.selector.or(other.selector),
            overprovision_percent: self.overprovision_percent.or(other.overprovision_percent),
            trash_retention_seconds: self
                .trash_retention_seconds
                .or(other.trash_retention_seconds),
        }
    }

    fn message(&self) -> pb::PoolSpec {
        let failure_domain = match self.failure_domain.as_deref() {
            Some("zone") => pb::FailureDomain::Zone,
            Some("disk") => pb::FailureDomain::Disk,
            _ => pb::FailureDomain::Node,
        };
        pb::PoolSpec {
            selector: self.selector.clone().into_iter().flatten().collect(),
            replicas: self.replicas.unwrap_or(0),
            failure_domain: failure_domain.into(),
            spread_zones: self.spread_zones,
            overprovision_percent: self.overprovision_percent.unwrap_or(0),
            ..Default::default()
        }
    }
}

/// Gives a pool its resource.
async fn adopt(cx: &Context, space: Option<&Space>, pool: &pb::Pool) -> anyhow::Result<()> {
    let metadata = cx.unowned_metadata(&pool.name, "pool");
    let new = json!({ "apiVersion": API_VERSION, "kind": "StoragePool", "metadata": metadata, "spec": spec_of(pool) });
    let resource = cx.api.own::<StoragePool>().create(&new).await?;
    write_status(cx, space, &resource, Some(pool), &Ok(())).await
}

async fn reconcile(
    cx: &Context,
    space: Option<&Space>,
    mut resource: StoragePool,
    mut pool: Option<pb::Pool>,
) -> anyhow::Result<()> {
    let resources = cx.api.own::<StoragePool>();
    if !resource.is_edited() {
        let Some(pool) = &pool else {
            return Ok(resources
                .delete(name_of(&resource), &delete_uid(&resource))
                .await?);
        };
        let (written, mut actual) = (json!(resource.spec), json!(spec_of(pool)));
        actual
            .as_object_mut()
            .into_iter()
            .for_each(|fields| fields.retain(|key, _| !written[key].is_null()));
        if let Some(patch) = status::difference(&written, &actual) {
            let resource = resources.patch(&resource, json!({ "spec": patch })).await?;
            return write_status(cx, space, &resource, Some(pool), &Ok(())).await;
        }
        if let Some(patch) = follow_chart(cx, &resource, pool).await? {
            resource = resources.patch(&resource, patch).await?;
        }
    }
    let mut applied = Ok(());
    if resource.is_edited() {
        applied = apply(cx, &resource, pool.as_ref())
            .await
            .map(|changed| pool = Some(changed));
    }
    write_status(cx, space, &resource, pool.as_ref(), &applied).await
}

async fn apply(
    cx: &Context,
    resource: &StoragePool,
    pool: Option<&pb::Pool>,
) -> anyhow::Result<pb::Pool> {
    let (name, before) = (
        name_of(resource).to_owned(),
        pool.map(spec_of).unwrap_or_default(),
    );
    let wanted = resource.spec.clone().or(before.clone());
    let (request_id, spec) = (request_id(), Some(wanted.message()));
    let pool = match pool {
        Some(pool) if wanted.message() == before.message() => pool.clone(),
        Some(_) => {
            let request = pb::UpdatePoolRequest {
                request_id,
                name,
                spec,
            };
            cx.metadata
                .call("update the pool", request, async |mut c, q| {
                    c.update_pool(q).await
                })
                .await?
        }
        None => {
            let request = pb::CreatePoolRequest {
                request_id,
                name,
                spec,
            };
            cx.metadata
                .call("create the pool", request, async |mut c, q| {
                    c.create_pool(q).await
                })
                .await?
        }
    };
    let Some(seconds) = wanted
        .trash_retention_seconds
        .filter(|s| *s != pool.trash_retention_seconds)
    else {
        return Ok(pool);
    };
    let request = pb::SetTrashRetentionRequest {
        request_id: self::request_id(),
        pool: pool.name,
        seconds,
    };
    Ok(cx
        .metadata
        .call("set the trash retention", request, async |mut c, q| {
            c.set_trash_retention(q).await
        })
        .await?)
}

async fn write_status(
    cx: &Context,
    space: Option<&Space>,
    resource: &StoragePool,
    pool: Option<&pb::Pool>,
    applied: &anyhow::Result<()>,
) -> anyhow::Result<()> {
    let before = resource.status();
    let has_space = pool.map(|pool| space::condition(space, pool));
    let mut conditions = vec![Condition::applied(applied)];
    conditions.extend(has_space.clone());
    let new = PoolStatus {
        observed_generation: match applied {
            Ok(()) => resource.metadata.generation,
            Err(_) => before.observed_generation,
        },
        actual: pool.map(spec_of).unwrap_or_default(),
        disk_count: pool.map(|pool| pool.disk_count),
        capacity: pool.map(|pool| size::format(pool.capacity_bytes)),
        conditions: status::conditions(&before.conditions, &conditions),
    };
    if status::write(&cx.api.own(), resource, &new).await?
        && let Some(has_space) = has_space
        && let Some((type_, reason)) = space::event(&before.conditions, &has_space)
    {
        cx.events
            .send(resource.object_ref(&()), type_, reason, has_space.message);
    }
    Ok(())
}

/// The next patch that the chart's values ask for.
async fn follow_chart(
    cx: &Context,
    resource: &StoragePool,
    pool: &pb::Pool,
) -> anyhow::Result<Option<Value>> {
    let Some(chart) = cx
        .config
        .pool
        .as_ref()
        .filter(|chart| chart.name == pool.name)
    else {
        return Ok(None);
    };
    let (values, actual) = (&chart.values, spec_of(pool));
    let replicas = actual.replicas.unwrap_or_default();
    let last =
        annotation(resource, VALUES).and_then(|text| serde_json::from_str::<PoolValues>(text).ok());
    if last.as_ref() != Some(values) {
        let differs = values.replicas.is_some_and(|r| r != replicas)
            || actual.failure_domain.as_ref() != Some(&values.failure_domain);
        if last.is_none() && differs {
            let note = "The pool differs from the chart's values, and is kept as it is. Edit this resource to change it";
            cx.events.send(
                resource.object_ref(&()),
                EventType::Warning,
                "ValuesDiffer",
                note.to_owned(),
            );
        }
        return Ok(Some(changed_values(last.as_ref(), values, replicas)));
    }
    if annotation(resource, RAISING).is_some() {
        raise_volumes(cx, &pool.name, replicas).await?;
        return Ok(Some(
            json!({ "metadata": { "annotations": { RAISING: null } } }),
        ));
    }
    let chosen = annotation(resource, AUTOMATIC).and_then(|text| text.parse().ok());
    let is_automatic = values.replicas.is_none() && chosen.unwrap_or(REPLICAS_DEFAULT) == replicas;
    if !is_automatic
        || values.failure_domain != "node"
        || (pool.volume_count > 0 && replicas >= REPLICAS_DEFAULT)
    {
        return Ok(None);
    }
    let nodes = match pool.volume_count {
        0 => expected_nodes(cx),
        _ => serving_nodes(cx).await?.max(replicas as usize),
    };
    let wanted = u32::try_from(nodes)
        .unwrap_or(u32::MAX)
        .min(REPLICAS_DEFAULT);
    Ok((wanted > 0 && wanted != replicas).then(|| {
        tracing::info!(pool = pool.name, replicas = wanted, "the replica count follows the number of nodes");
        let annotations = json!({ AUTOMATIC: wanted.to_string(), RAISING: (wanted > replicas).then_some("true") });
        json!({ "metadata": { "annotations": annotations }, "spec": { "replicas": wanted } })
    }))
}

/// The patch that notes new values, and applies those that differ from the last ones.
fn changed_values(last: Option<&PoolValues>, values: &PoolValues, replicas: u32) -> Value {
    let mut patch = json!({ "metadata": { "annotations": { VALUES: json!(values).to_string() } } });
    // The chart's hook creates the pool without it, because it needs a feature level.
    if values.spread_zones.is_some()
        && values.spread_zones != last.and_then(|last| last.spread_zones)
    {
        patch["spec"]["spreadZones"] = json!(values.spread_zones);
    }
    let Some(last) = last else { return patch };
    if values.failure_domain != last.failure_domain {
        patch["spec"]["failureDomain"] = json!(values.failure_domain);
    }
    match values.replicas {
        same if same == last.replicas => {}
        Some(count) => patch["spec"]["replicas"] = json!(count),
        None => patch["metadata"]["annotations"][AUTOMATIC] = json!(replicas.to_string()),
    }
    patch
}

/// The storage nodes, with those that have yet to start.
fn expected_nodes(cx: &Context) -> usize {
    let (nodes, pods) = (cx.nodes.objects(), cx.pods_of("storage"));
    let labeled = nodes
        .iter()
        .filter(|node| label(&***node, STORAGE_LABEL) == Some("true"));
    labeled
        .count()
        .max(pods.iter().filter(|pod| !node_of(pod).is_empty()).count())
}

async fn serving_nodes(cx: &Context) -> anyhow::Result<usize> {
    let disks = cx.metadata.disks().await?;
    let departing: BTreeSet<_> = cx
        .metadata
        .departures()
        .await?
        .into_iter()
        .map(|d| d.node_name)
        .collect();
    let usable = disks
        .iter()
        .filter(|disk| disk.takes_replicas && !departing.contains(&disk.node_name));
    Ok(usable
        .map(|disk| &disk.node_id)
        .collect::<BTreeSet<_>>()
        .len())
}

/// Raises the volumes that took their replica count from the pool.
async fn raise_volumes(cx: &Context, pool: &str, replicas: u32) -> anyhow::Result<()> {
    let classes = cx.api.all::<StorageClass>().with_labels("").await?;
    let follows_pool = |name: &String| {
        let class = classes.iter().find(|class| name_of(*class) == name);
        class.is_some_and(|class| {
            class
                .parameters
                .as_ref()
                .is_none_or(|p| !p.contains_key("replicas"))
        })
    };
    let (persistent, mut errors) = (persistent_volumes(cx), Errors::default());
    for volume in cx.metadata.volumes().await? {
        let spec = persistent
            .get(&volume.volume_id)
            .and_then(|volume| volume.spec.as_ref());
        let spec = spec.filter(|spec| spec.volume_attributes_class_name.is_none());
        let is_default = spec
            .and_then(|spec| spec.storage_class_name.as_ref())
            .is_some_and(follows_pool);
        if volume.pool == pool && volume.replicas < replicas && is_default {
            let request = pb::ModifyVolumeRequest {
                request_id: request_id(),
                volume_id: volume.volume_id,
                replicas: Some(replicas),
                ..Default::default()
            };
            let raised = cx.metadata.call("add replicas", request, async |mut c, q| {
                c.modify_volume(q).await
            });
            errors.note(&volume.name, raised.await.map_err(Into::into));
        }
    }
    errors.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_value_that_changed_reaches_the_spec() {
        let values = |replicas, domain: &str| PoolValues {
            replicas,
            failure_domain: domain.to_owned(),
            spread_zones: None,
        };
        let spec =
            |last: Option<PoolValues>, new| changed_values(last.as_ref(), &new, 3)["spec"].clone();
        let zones = |spread_zones| PoolValues {
            spread_zones,
            ..values(None, "node")
        };
        let off = json!({ "spreadZones": false });
        assert_eq!(spec(None, zones(Some(false))), off);
        assert_eq!(spec(Some(zones(None)), zones(Some(false))), off);
        for kept in [Some(false), None] {
            assert_eq!(spec(Some(zones(Some(false))), zones(kept)), Value::Null);
        }
        assert_eq!(spec(None, values(Some(1), "node")), Value::Null);
        assert_eq!(
            spec(Some(values(Some(1), "node")), values(Some(1), "zone")),
            json!({ "failureDomain": "zone" })
        );
        assert_eq!(
            spec(Some(values(None, "node")), values(Some(2), "node")),
            json!({ "replicas": 2 })
        );
        assert_eq!(
            spec(Some(values(Some(2), "node")), values(None, "node")),
            Value::Null
        );
    }
}
