//! `ashlar volume usage`: space usage by pool and by a label, such as a team or cost centre.
//!
//! PVC labels do not reach CSI drivers and can change at any time, so grouping by them needs a list
//! of claims from the user.

use std::collections::{BTreeMap, HashMap};

use metadata_raft::dashboard::view::{Usage, UsageRow};
use serde_json::Value;

use crate::commands::Context;
use crate::error::Result;
use crate::kubectl;
use crate::output::{Column, cell};
use crate::size;

/// The label with the name of a volume's PersistentVolume, which its claim has, too.
const NAME_LABEL: &str = "csi.storage.k8s.io/pv/name";

/// Arguments of `volume usage`.
#[derive(clap::Args, Debug)]
pub struct UsageArgs {
    /// Group by the values of this label, such as team [default: group by pool only]
    #[arg(long, value_name = "LABEL")]
    by: Option<String>,
    /// Read the label from the claims in this output of `kubectl get pvc -A -o json` (or yaml), or - for
    /// standard input. Repeat for every Kubernetes cluster that uses this Ashlar cluster
    #[arg(long = "pvc-list", value_name = "FILE", requires = "by")]
    lists: Vec<String>,
}

/// Values of a label of claims, by the names of their volumes.
fn labels(list: &Value, label: &str) -> std::result::Result<HashMap<String, String>, String> {
    let claims = kubectl::objects(list, "PersistentVolumeClaim")?.iter();
    let labels = claims.filter_map(|claim| {
        // One that waits has none yet.
        let volume = claim["spec"]["volumeName"].as_str()?;
        let value = claim["metadata"]["labels"][label].as_str()?;
        Some((volume.to_owned(), value.to_owned()))
    });
    Ok(labels.collect())
}

/// Rows by volume as rows by the claims' label.
fn by_claim(volumes: Vec<UsageRow>, labels: &HashMap<String, String>) -> Vec<UsageRow> {
    let mut rows = BTreeMap::<(String, String), UsageRow>::new();
    for volume in volumes {
        let value = labels.get(&volume.value).cloned().unwrap_or_default();
        let row = rows.entry((value, volume.pool)).or_default();
        row.volumes += volume.volumes;
        row.size_bytes += volume.size_bytes;
        row.provisioned_bytes += volume.provisioned_bytes;
        row.used_bytes += volume.used_bytes;
    }
    let rows = rows.into_iter();
    rows.map(|((value, pool), row)| UsageRow { value, pool, ..row })
        .collect()
}

/// Shows it.
pub async fn show(args: &UsageArgs, context: &mut Context) -> Result<()> {
    let label = args.by.as_deref().unwrap_or_default();
    let mut known = HashMap::new();
    for path in &args.lists {
        let command = "kubectl get pvc -A -o json";
        known.extend(kubectl::read(path, command, |list| labels(list, label))?);
    }
    let by = match args.lists.is_empty() {
        true => label,
        false => NAME_LABEL,
    };
    let mut usage: Usage = context.metadata.view("usage", &[("by", by)]).await?;
    if !args.lists.is_empty() {
        usage.rows = by_claim(usage.rows, &known);
    }
    let header = [
        Column::Left("value"),
        Column::Left("pool"),
        Column::Right("volumes"),
        Column::Right("size"),
        Column::Right("with replicas"),
        Column::Right("used"),
    ];
    context.output.list(&usage.rows, &header, |row: &UsageRow| {
        let value = match row.value.as_str() {
            "" => "-",
            value => value,
        };
        vec![
            cell(value),
            cell(&row.pool),
            cell(row.volumes),
            cell(size::format(row.size_bytes)),
            cell(size::format(row.provisioned_bytes)),
            cell(size::format(row.used_bytes)),
        ]
    })
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn volumes_are_told_apart_by_the_labels_of_their_claims() {
        let claim = |volume: Option<&str>, team: &str| {
            let labels = json!({ "team": team });
            json!({ "kind": "PersistentVolumeClaim", "metadata": { "labels": labels }, "spec": { "volumeName": volume } })
        };
        let claims = [
            claim(Some("a"), "shop"),
            claim(Some("b"), "shop"),
            claim(None, "waits"),
        ];
        let list = json!({ "kind": "List", "items": claims });
        let volume = |name: &str, pool: &str| UsageRow {
            value: name.to_owned(),
            pool: pool.to_owned(),
            volumes: 1,
            size_bytes: 10,
            provisioned_bytes: 30,
            used_bytes: 3,
        };
        // The last one was not made by a claim.
        let volumes = [("a", "fast"), ("b", "fast"), ("c", "fast"), ("", "slow")];
        let volumes = volumes.map(|(name, pool)| volume(name, pool));
        let rows = by_claim(volumes.into(), &labels(&list, "team").unwrap());
        let both = UsageRow {
            volumes: 2,
            size_bytes: 20,
            provisioned_bytes: 60,
            used_bytes: 6,
            ..volume("shop", "fast")
        };
        assert_eq!(rows, [volume("", "fast"), volume("", "slow"), both]);
        assert!(
            labels(
                &json!({ "kind": "List", "items": [{ "kind": "Pod" }] }),
                "team"
            )
            .is_err()
        );
    }
}
