//! The condition `HasSpace` of a StoragePool, and its Events.
//!
//! Invariant: a pool is full exactly when the leader's health report says so.

use ashlar_kube::events::EventType;
use ashlar_proto::rpc::metadata as pb;
use serde::Deserialize;

use crate::context::Context;
use crate::resources::StoredCondition;
use crate::status::{self, Condition};

const TYPE: &str = "HasSpace";
/// The threshold of `AshlarDiskNearlyFull`.
const NEARLY_FULL_PERCENT: u64 = 85;

/// The part of the view `v1/health` that names full pools.
#[derive(Deserialize, Default)]
struct Health {
    alerts: Vec<Alert>,
}

#[derive(Deserialize)]
struct Alert {
    name: String,
    subjects: Vec<String>,
}

/// The cluster's space, as of one round.
#[derive(Default)]
pub struct Space {
    health: Health,
    nodes: Vec<pb::Node>,
    disks: Vec<pb::Disk>,
}

impl Space {
    pub async fn read(cx: &Context) -> anyhow::Result<Self> {
        Ok(Self {
            health: cx.metadata.view("v1/health").await?,
            nodes: cx.metadata.nodes().await?,
            disks: cx.metadata.disks().await?,
        })
    }

    fn selects(&self, pool: &pb::Pool, disk: &pb::Disk) -> bool {
        let node = self.nodes.iter().find(|node| node.node_id == disk.node_id);
        pool.spec
            .iter()
            .flat_map(|spec| &spec.selector)
            .all(|(key, value)| {
                disk.labels.get(key) == Some(value)
                    || node.is_some_and(|node| node.labels.get(key) == Some(value))
            })
    }
}

pub fn unknown() -> Condition {
    Condition {
        holds: None,
        ..Condition::new(TYPE, false, "Unknown", "The cluster's health is unknown")
    }
}

/// `space` is `None` if it could not be read.
pub fn condition(space: Option<&Space>, pool: &pb::Pool) -> Condition {
    let Some(space) = space else {
        return unknown();
    };
    let is_full =
        |alert: &Alert| alert.name == "AshlarPoolFull" && alert.subjects.contains(&pool.name);
    if space.health.alerts.iter().any(is_full) {
        let message = "No new volume fits, and lost replicas may not be replaced. Add disks or delete data; \
                       at the provisioning limit, raise spec.overprovisionPercent";
        return Condition::new(TYPE, false, "Full", message);
    }
    let mut tight = space.disks.iter().filter(|disk| {
        disk.used_bytes.saturating_mul(100)
            > disk.capacity_bytes.saturating_mul(NEARLY_FULL_PERCENT)
            && space.selects(pool, disk)
    });
    let Some(first) = tight.next() else {
        return Condition::new(TYPE, true, "Available", "The pool has free space");
    };
    let message = format!(
        "{} disk(s) are over {NEARLY_FULL_PERCENT}% full, such as {} of {}. Add disks or delete data",
        tight.count() + 1,
        first.path,
        first.node_name
    );
    Condition::new(TYPE, true, "NearlyFull", message)
}

/// The Event for a condition that follows those in `before`.
pub fn event(before: &[StoredCondition], new: &Condition) -> Option<(EventType, &'static str)> {
    match (
        status::find(before, TYPE).map(|old| old.reason.as_str()),
        new.reason,
    ) {
        (Some(old), new) if old == new => None,
        (_, "Full") => Some((EventType::Warning, "PoolFull")),
        (_, "NearlyFull") => Some((EventType::Warning, "PoolNearlyFull")),
        (Some("Full" | "NearlyFull"), "Available") => Some((EventType::Normal, "PoolHasSpace")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nearly_full_disk_warns_its_own_pools_once() {
        let disk = pb::Disk {
            used_bytes: 86,
            capacity_bytes: 100,
            ..Default::default()
        };
        let space = Space {
            disks: vec![disk],
            ..Space::default()
        };
        let mut pool = pb::Pool::default();
        let tight = [condition(Some(&space), &pool)];
        assert_eq!(
            event(&[], &tight[0]),
            Some((EventType::Warning, "PoolNearlyFull"))
        );
        assert_eq!(event(&status::conditions(&[], &tight), &tight[0]), None);

        let selector = &mut pool.spec.get_or_insert_default().selector;
        selector.insert("tier".into(), "fast".into());
        assert_eq!(condition(Some(&space), &pool).reason, "Available");
    }
}
