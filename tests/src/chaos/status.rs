//! The status oracle: what `ashlar cluster status` and `ashlar volume list` report must be true.
//!
//! - A cluster without faults is `ok`. Before the first fault it has no condition at all.
//! - [`STATUS_DELAY`] after a fault that stays, a condition names the faulty node if it still has
//!   replicas. From then on, neither the cluster nor a volume is `ok` with a replica there.
//! - The volumes regain their redundancy without that node, and then open, read and write.
//! - Before, during and after such a fault, no two [views](crate::views) disagree.
//!
//! Invariant: a sample counts only if the replicas were the same before and after it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::Value;

use super::cluster::{Cluster, DAEMONS};
use super::faults::{Driver, Outage};
use super::ledger::Ledger;
use super::timeline::Timeline;
use super::verdict::HEALED_WITHIN;
use crate::views;

/// Time for the status to reflect a fault. It is shorter than `--replace-after`, so that the faulty
/// node still has replicas.
const STATUS_DELAY: Duration = Duration::from_secs(15);
/// Pause between two samples.
const POLL: Duration = Duration::from_secs(1);

fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn node_name(daemon: usize) -> String {
    format!("node-{}", daemon + 1)
}

/// Waits until the cluster is `ok`. Advisories about earlier faults may remain if `was_hurt`.
///
/// # Errors
/// If the machine fails.
pub fn check_healthy(
    cluster: &Cluster,
    timeline: &Timeline,
    driver: &mut Driver,
    was_hurt: bool,
) -> Result<()> {
    let begun = Instant::now();
    loop {
        let status = cluster.ashlar(&["cluster", "status"]).unwrap_or_default();
        let conditions = &status["conditions"];
        if status["health"] == "ok" && (was_hurt || rows(conditions).next().is_none()) {
            check_views(cluster, timeline);
            return Ok(());
        }
        if begun.elapsed() > HEALED_WITHIN {
            let health = &status["health"];
            timeline.violation(format!("a healthy cluster is {health}: {conditions}"));
            return Ok(());
        }
        driver.tend_for(POLL)?;
    }
}

/// Takes a node out for as long as the cluster needs to do without it, once in each way.
///
/// # Errors
/// If the machine fails.
pub fn check_outages(
    cluster: &Cluster,
    timeline: &Timeline,
    driver: &mut Driver,
    ledgers: &[Arc<Ledger>],
) -> Result<()> {
    for outage in [Outage::Dead, Outage::DataPortBlocked] {
        if !timeline.violations().is_empty() {
            break;
        }
        let replicas = cluster.ashlar(&["replica", "list"])?;
        let has_replica = |d: &usize| rows(&replicas).any(|r| r["node"] == node_name(*d));
        let daemon = (0..DAEMONS).find(has_replica).unwrap_or(0);
        let node = node_name(daemon);
        timeline.say(format!("{node} stays out: {outage:?}"));
        driver.begin_outage(daemon, outage)?;
        driver.tend_for(STATUS_DELAY)?;
        watch_recovery(cluster, timeline, driver, &node)?;
        check_views(cluster, timeline);
        for ledger in ledgers.iter().filter(|l| !(l.write_once() && l.settle())) {
            timeline.violation(format!("{} does not serve without {node}", ledger.name));
        }
        driver.heal()?;
        check_healthy(cluster, timeline, driver, true)?;
    }
    Ok(())
}

fn check_views(cluster: &Cluster, timeline: &Timeline) {
    let compare = || views::disagreements(&|words| cluster.ashlar(words), false);
    // A command may time out on a slow machine, but not every time.
    let found = match compare().or_else(|_| compare()).or_else(|_| compare()) {
        Ok(found) => found,
        Err(error) => return timeline.violation(format!("a view cannot be read: {error:#}")),
    };
    for disagreement in found {
        timeline.violation(format!("views disagree on {disagreement}"));
    }
}

/// Samples the status until no volume needs the node any more.
fn watch_recovery(
    cluster: &Cluster,
    timeline: &Timeline,
    driver: &mut Driver,
    node: &str,
) -> Result<()> {
    let begun = Instant::now();
    while begun.elapsed() < HEALED_WITHIN {
        // A command that times out on a slow machine is no violation.
        if let Ok(Some(sample)) = Sample::take(cluster, node) {
            if let Some(untruth) = sample.untruth(node) {
                timeline.violation(format!("{untruth}: {}", sample.status["conditions"]));
                return Ok(());
            }
            if sample.short.is_empty() {
                timeline.say(format!("all volumes are redundant without {node}"));
                return Ok(());
            }
        }
        driver.tend_for(POLL)?;
    }
    timeline.violation(format!(
        "volumes still lack the replicas of {node} after {HEALED_WITHIN:?}"
    ));
    Ok(())
}

/// The volumes with a replica on `node`, or a group with too few in sync. A planned move adds a
/// replica that is not in sync yet, and takes no redundancy away.
fn short_volumes(volumes: &Value, replicas: &Value, node: &str) -> BTreeSet<String> {
    let is_short = |volume: &&Value| {
        let own = || rows(replicas).filter(|r| r["volume"] == volume["name"]);
        own().any(|replica| {
            let in_sync =
                own().filter(|r| r["group"] == replica["group"] && r["state"] == "in-sync");
            let wanted = volume["replicas"].as_u64().unwrap_or(u64::MAX);
            replica["node"] == node || (in_sync.count() as u64) < wanted
        })
    };
    let names = rows(volumes)
        .filter(is_short)
        .filter_map(|v| v["name"].as_str());
    names.map(str::to_owned).collect()
}

/// What the cluster reports while a node is out, beside the truth.
struct Sample {
    status: Value,
    volumes: Value,
    /// See [`short_volumes`].
    short: BTreeSet<String>,
    node_has_replicas: bool,
}

impl Sample {
    /// `None`: the replicas changed meanwhile.
    fn take(cluster: &Cluster, node: &str) -> Result<Option<Self>> {
        let before = cluster.ashlar(&["replica", "list"])?;
        let status = cluster.ashlar(&["cluster", "status"])?;
        let volumes = cluster.ashlar(&["volume", "list"])?;
        let after = cluster.ashlar(&["replica", "list"])?;
        let [before, after] = [before, after].map(|replicas| {
            let is_on_node = rows(&replicas).any(|r| r["node"] == node);
            (short_volumes(&volumes, &replicas, node), is_on_node)
        });
        Ok((before == after).then_some(Self {
            status,
            volumes,
            short: before.0,
            node_has_replicas: before.1,
        }))
    }

    /// The first thing that the cluster reports wrongly or omits.
    fn untruth(&self, node: &str) -> Option<String> {
        let short = &self.short;
        if self.status["health"] == "ok" && !short.is_empty() {
            return Some(format!("the cluster is ok, but {short:?} lack replicas"));
        }
        let listed_ok = rows(&self.volumes).filter(|volume| volume["health"] == "ok");
        let mut listed_ok = listed_ok.filter_map(|volume| volume["name"].as_str());
        if let Some(name) = listed_ok.find(|name| short.contains(*name)) {
            return Some(format!("{name} is listed as ok, but lacks replicas"));
        }
        let mut subjects = rows(&self.status["conditions"]).flat_map(|c| rows(&c["subjects"]));
        let is_named = subjects.any(|s| s.as_str().is_some_and(|s| s.contains(node)));
        (self.node_has_replicas && !is_named).then(|| format!("no condition names {node}"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rebuild_is_a_lack_unless_its_group_is_whole() {
        let is_short = |replicas: &[(&str, u8, &str)]| {
            let row = |&(node, group, state): &(&str, u8, &str)| json!({"volume": "a", "node": node, "group": group, "state": state});
            let volumes = json!([{"name": "a", "replicas": 1}]);
            !short_volumes(&volumes, &replicas.iter().map(row).collect(), "out").is_empty()
        };
        assert!(!is_short(&[("x", 0, "in-sync"), ("y", 0, "rebuilding")]));
        assert!(is_short(&[("x", 0, "in-sync"), ("y", 1, "rebuilding")]));
        assert!(is_short(&[("out", 0, "in-sync")]));
    }

    #[test]
    fn a_false_ok_and_an_unnamed_node_are_violations() {
        let untruth = |cluster: &str, volume: &str, subject: &str| {
            let sample = Sample {
                status: json!({"health": cluster, "conditions": [{"subjects": [subject]}]}),
                volumes: json!([{"name": "a", "health": volume}, {"name": "b", "health": "ok"}]),
                short: ["a".to_owned()].into(),
                node_has_replicas: true,
            };
            sample.untruth("node-2").unwrap_or_default()
        };
        assert_eq!(untruth("degraded", "degraded", "/dev/sdb of node-2"), "");
        assert!(untruth("ok", "degraded", "node-2").starts_with("the cluster is ok"));
        assert!(untruth("degraded", "ok", "node-2").starts_with("a is listed as ok"));
        assert!(untruth("degraded", "degraded", "a").starts_with("no condition names"));
    }
}
