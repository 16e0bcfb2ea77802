//! The facts that the operator's custom resources share with the CLI.

use anyhow::Result;
use ashlar_platform::input::size;
use serde_json::{Value, json};

use super::{Ask, Facts, rows};

/// The current disagreements. `list` returns the objects of a resource, such as `storagepools`.
/// Statuses lag by a round of the operator, so callers repeat this until it is empty.
///
/// # Errors
/// If a command fails.
pub fn resource_disagreements(
    ask: Ask<'_>,
    list: &dyn Fn(&str) -> Vec<Value>,
) -> Result<Vec<String>> {
    let mut facts = Facts::default();
    let mut compare = |fact, commands: Value, resources: Value| {
        facts.add(fact, [("the CLI", commands), ("the resource", resources)]);
    };
    let (volumes, resources) = (ask(&["volume", "list"])?, list("storagevolumes"));
    let statuses = || resources.iter().map(|resource| &resource["status"]);
    compare(
        "volumes",
        sorted(rows(&volumes).map(|v| {
            json!([
                v["id"],
                v["health"],
                v["pool"],
                shown(&v["size_bytes"]),
                v["replicas"]
            ])
        })),
        sorted(statuses().map(|s| {
            json!([
                s["id"],
                s["health"],
                s["pool"],
                s["size"],
                s["replicaCount"]
            ])
        })),
    );

    let replicas = ask(&["replica", "list"])?;
    let place = |volume: &Value, replica: &Value| json!([volume, replica["node"], replica["path"]]);
    for (fact, wants_all) in [("replicas", true), ("unusable replicas", false)] {
        let listed = rows(&replicas)
            .filter(|r| wants_all || r["state"] != "in-sync" || r["disk_alive"] != true);
        let shown = statuses().flat_map(|status| {
            let own =
                rows(&status["replicas"]).filter(move |r| wants_all || r["state"] != "InSync");
            own.map(|replica| place(&status["id"], replica))
        });
        compare(
            fact,
            sorted(listed.map(|r| place(&r["volume_id"], r))),
            sorted(shown),
        );
    }

    let (disks, nodes) = (ask(&["disk", "list"])?, list("storagenodes"));
    let shown_disks = nodes.iter().flat_map(|node| {
        rows(&node["status"]["disks"]).map(|d| {
            json!([
                d["id"],
                node["metadata"]["name"],
                d["capacity"],
                d["state"] == "Online"
            ])
        })
    });
    compare(
        "disks",
        sorted(
            rows(&disks)
                .map(|d| json!([d["id"], d["node"], shown(&d["capacity_bytes"]), d["alive"]])),
        ),
        sorted(shown_disks),
    );
    let is_serving = |node: &Value| rows(&disks).all(|d| d["node"] != *node || d["alive"] == true);
    compare(
        "serving nodes",
        sorted(rows(&disks).map(|d| d["node"].clone()).filter(is_serving)),
        names_with(&nodes, "Serving", "True"),
    );

    let (pools, resources) = (ask(&["pool", "list"])?, list("storagepools"));
    let shown_pools = resources.iter().map(|pool| {
        let status = &pool["status"];
        json!([
            pool["metadata"]["name"],
            status["replicas"],
            status["diskCount"],
            status["capacity"]
        ])
    });
    compare(
        "pools",
        sorted(rows(&pools).map(|p| {
            json!([
                p["name"],
                p["replicas"],
                p["disks"],
                shown(&p["capacity_bytes"])
            ])
        })),
        sorted(shown_pools),
    );
    let status = ask(&["status"])?;
    let full = rows(&status["conditions"]).filter(|c| c["name"] == "AshlarPoolFull");
    compare(
        "full pools",
        sorted(full.flat_map(|c| rows(&c["subjects"])).cloned()),
        names_with(&resources, "HasSpace", "False"),
    );
    Ok(super::described(&facts.disputed()))
}

fn shown(bytes: &Value) -> Option<String> {
    bytes.as_u64().map(size::format)
}

fn sorted(values: impl Iterator<Item = Value>) -> Value {
    let mut values = Vec::from_iter(values);
    values.sort_by_cached_key(Value::to_string);
    values.dedup();
    values.into()
}

/// The names of the resources whose condition has a status.
fn names_with(resources: &[Value], condition: &str, status: &str) -> Value {
    let holds = |c: &Value| c["type"] == condition && c["status"] == status;
    let found = resources
        .iter()
        .filter(|r| rows(&r["status"]["conditions"]).any(holds));
    sorted(found.map(|resource| resource["metadata"]["name"].clone()))
}
