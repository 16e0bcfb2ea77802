//! The oracle of views: no two commands, dashboard views or custom resources may disagree on a fact.
//!
//! Invariant: the views are read one after another, so only a disagreement that lasts through
//! [`SAMPLES`] samples counts.

mod resources;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};

pub use self::resources::resource_disagreements;

const SAMPLES: usize = 8;
const PAUSE: Duration = Duration::from_secs(1);

/// Runs a command of the CLI, and returns its JSON.
pub type Ask<'a> = &'a dyn Fn(&[&str]) -> Result<Value>;

/// By fact: what each view says.
#[derive(Default)]
struct Facts(BTreeMap<&'static str, Vec<(&'static str, Value)>>);

/// The lasting disagreements. Used space is compared only if `is_idle`.
///
/// # Errors
/// If a command fails.
pub fn disagreements(ask: Ask<'_>, is_idle: bool) -> Result<Vec<String>> {
    let mut lasting = Facts::take(ask, is_idle)?.disputed();
    for _ in 1..SAMPLES {
        if lasting.is_empty() {
            break;
        }
        std::thread::sleep(PAUSE);
        let mut now = Facts::take(ask, is_idle)?.disputed();
        now.retain(|fact, _| lasting.contains_key(fact));
        lasting = now;
    }
    Ok(described(&lasting))
}

fn described(disputed: &BTreeMap<&str, String>) -> Vec<String> {
    disputed
        .iter()
        .map(|(fact, said)| format!("{fact}: {said}"))
        .collect()
}

fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The distinct values of some keys in the rows that `is_wanted` selects.
fn set<'a>(
    rows: impl Iterator<Item = &'a Value>,
    keys: &[&str],
    is_wanted: impl Fn(&Value) -> bool,
) -> Value {
    let text = |row: &Value| Vec::from_iter(keys.iter().map(|key| row[key].to_string())).join(" ");
    json!(BTreeSet::from_iter(
        rows.filter(|row| is_wanted(row)).map(text)
    ))
}

fn count<'a>(rows: impl Iterator<Item = &'a Value>, is_wanted: impl Fn(&Value) -> bool) -> Value {
    rows.filter(|row| is_wanted(row)).count().into()
}

fn sum<'a>(values: impl IntoIterator<Item = &'a Value>) -> u64 {
    values.into_iter().filter_map(Value::as_u64).sum()
}

fn used(list: &Value) -> u64 {
    sum(rows(list).map(|row| &row["used_bytes"]))
}

impl Facts {
    fn add<const N: usize>(&mut self, fact: &'static str, said: [(&'static str, Value); N]) {
        self.0.entry(fact).or_default().extend(said);
    }

    fn disputed(self) -> BTreeMap<&'static str, String> {
        let disputed = self.0.into_iter().filter_map(|(fact, said)| {
            let differs = said.iter().any(|(_, value)| *value != said[0].1);
            let each = said
                .iter()
                .map(|(view, value)| format!("{view} says {value}"));
            differs.then(|| (fact, Vec::from_iter(each).join("; ")))
        });
        disputed.collect()
    }

    fn take(ask: Ask<'_>, is_idle: bool) -> Result<Self> {
        let command = |line: &str| ask(&Vec::from_iter(line.split(' ')));
        let view = |path: &str| ask(&["dashboard", "--print", path]);
        let (status, overview) = (command("status")?, view("overview")?);
        let (volumes, page) = (command("volume list")?, view("volumes?page_size=500")?);
        let (nodes, disks, tree) = (command("node list")?, command("disk list")?, view("nodes")?);
        let (replicas, repairs) = (command("replica list")?, command("cluster repairs")?);
        let (rebuilds, faults) = (
            view("rebuilds")?,
            command("events --kind=fault --limit=2000")?,
        );
        let (all, mut facts) = (|_: &Value| true, Self::default());

        facts.add(
            "health",
            [
                ("status", status["health"].clone()),
                ("overview", overview["health"].clone()),
            ],
        );
        facts.add(
            "conditions",
            [
                ("status", set(rows(&status["conditions"]), &["name"], all)),
                ("overview", set(rows(&overview["alerts"]), &["name"], all)),
                (
                    "events",
                    set(rows(&faults), &["name"], |e| e["outcome"] == "ongoing"),
                ),
            ],
        );
        facts.add(
            "members that are down",
            [
                (
                    "status",
                    set(rows(&status["members"]), &["id"], |m| m["down"] == true),
                ),
                (
                    "overview",
                    set(rows(&overview["members"]), &["id"], |m| {
                        let silence = m["silent_seconds"]
                            .as_f64()
                            .or(overview["leading_seconds"].as_f64());
                        m["id"] != overview["leader_id"] && silence > Some(10.0)
                    }),
                ),
            ],
        );
        facts.add(
            "online nodes",
            [
                ("status", status["nodes_alive"].clone()),
                ("overview", overview["nodes"]["alive"].clone()),
                (
                    "node list",
                    count(rows(&nodes), |n| {
                        n["alive"] == true && n["admin_address"] != ""
                    }),
                ),
                (
                    "nodes",
                    count(rows(&tree["nodes"]), |n| n["state"] == "alive"),
                ),
            ],
        );
        facts.add(
            "online disks",
            [
                ("status", status["disks_alive"].clone()),
                ("overview", overview["disks"]["alive"].clone()),
                ("disk list", count(rows(&disks), |d| d["alive"] == true)),
                (
                    "nodes",
                    count(rows(&tree["nodes"]).flat_map(|n| rows(&n["disks"])), |d| {
                        d["state"] == "alive"
                    }),
                ),
            ],
        );
        facts.add(
            "health of volumes",
            [
                ("volume list", set(rows(&volumes), &["id", "health"], all)),
                (
                    "volumes",
                    set(rows(&page["volumes"]), &["id", "health"], all),
                ),
            ],
        );
        facts.add(
            "unhealthy volumes",
            [
                ("status", status["volumes_degraded"].clone()),
                (
                    "overview",
                    sum([
                        &overview["volumes"]["degraded"],
                        &overview["volumes"]["waiting"],
                    ])
                    .into(),
                ),
                (
                    "volume list",
                    count(rows(&volumes), |v| v["health"] != "ok"),
                ),
            ],
        );
        let is_usable = |r: &Value| r["state"] == "in-sync" && r["disk_alive"] == true;
        facts.add(
            "usable replicas",
            [
                (
                    "status",
                    (sum([&status["replicas_in_sync"]]) - sum([&status["replicas_offline"]]))
                        .into(),
                ),
                ("replica list", count(rows(&replicas), is_usable)),
            ],
        );
        let (pair, is_listed) = (["volume_id", "disk_id"], |r: &Value| {
            rows(&volumes).any(|v| v["id"] == r["volume_id"])
        });
        facts.add(
            "replicas to repair",
            [
                (
                    "cluster repairs",
                    set(rows(&repairs["replicas"]), &pair, all),
                ),
                ("rebuilds", set(rows(&rebuilds["rebuilds"]), &pair, all)),
            ],
        );
        facts.add(
            "replicas to repair, of listed volumes",
            [
                (
                    "cluster repairs",
                    set(rows(&repairs["replicas"]), &pair, is_listed),
                ),
                (
                    "replica list",
                    set(rows(&replicas), &pair, |r| !is_usable(r)),
                ),
            ],
        );
        if !is_idle {
            return Ok(facts);
        }

        let (space, usage, trash) = (
            command("cluster space")?,
            command("volume usage")?,
            command("trash list")?,
        );
        let parts = |names: &[&str]| {
            Value::from(sum(names
                .iter()
                .map(|name| &space[format!("{name}_bytes")])))
        };
        facts.add(
            "used space",
            [
                ("status", status["used_bytes"].clone()),
                ("overview", overview["used_bytes"].clone()),
                ("disk list", used(&disks).into()),
                (
                    "cluster space",
                    parts(&["volume", "deleted", "trash", "leftover", "overhead"]),
                ),
            ],
        );
        facts.add(
            "space of all volumes",
            [
                ("volume usage", used(&usage).into()),
                ("cluster space", parts(&["volume", "deleted", "trash"])),
            ],
        );
        facts.add(
            "space of listed volumes",
            [
                ("volume list", used(&volumes).into()),
                ("volumes", used(&page["volumes"]).into()),
                ("cluster space", parts(&["volume"])),
            ],
        );
        facts.add(
            "space of the trash",
            [
                ("trash list", used(&trash).into()),
                ("cluster space", parts(&["trash"])),
            ],
        );
        Ok(facts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_differing_view_disputes_a_fact() {
        let mut facts = Facts::default();
        facts.add("agreed", [("a", 1.into()), ("b", 1.into())]);
        facts.add(
            "disputed",
            [("a", 1.into()), ("b", 1.into()), ("c", 2.into())],
        );
        let said = "a says 1; b says 1; c says 2".to_owned();
        assert_eq!(facts.disputed(), [("disputed", said)].into());
    }
}
