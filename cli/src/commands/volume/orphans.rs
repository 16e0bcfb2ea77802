//! `ashlar volume orphans`: unused volumes that Kubernetes provisioned.
//!
//! Invariants:
//! - Nothing changes without `--delete`.
//! - An orphan was created by the CSI driver and was neither attached nor published during the
//!   whole `--unused-for` period.
//! - An orphan is in none of the given PersistentVolume lists. A list with no volume of this
//!   cluster is assumed to be another cluster's, and blocks all deletion.
//! - Each volume is checked again just before deletion. The cluster also refuses to delete an
//!   attached or published volume.
//! - With `--keep-snapshot`, a volume is deleted only if this run took the snapshot and the volume
//!   stayed unused. No timestamp proves that an earlier snapshot contains every write.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use clap::Args;
use serde::Serialize;
use serde_json::Value;

use super::pv;
use crate::commands::Context;
use crate::error::{CliError, Kind, Result};
use crate::kubectl::{self, claim_of};
use crate::output::{self, Column, cell};
use crate::size;
use crate::volume_state::primary;

/// The label of volumes that the CSI driver made, with the name that Kubernetes gave them.
const NAME_LABEL: &str = "csi.ashlar.io/name";
const HOUR_MS: u64 = 3600 * 1000;
/// Snapshots of earlier attempts that are passed over.
const ATTEMPTS_MAX: u32 = 100;

/// Arguments of `volume orphans`.
#[derive(Args, Debug)]
pub struct OrphansArgs {
    /// Exclude the volumes in this output of `kubectl get pv -o json` (or yaml), or - for standard input.
    /// Repeat for every Kubernetes cluster that uses this Ashlar cluster
    #[arg(long = "pv-list", value_name = "FILE")]
    lists: Vec<String>,
    /// List only volumes unused for this long, such as 36h or 14d; at least 1h [default: 7d, or 1d
    /// with --pv-list]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    unused_for: Option<u64>,
    /// Delete the orphaned volumes, with a confirmation prompt for each
    #[arg(long)]
    delete: bool,
    /// Snapshot each volume first, as orphan-NAME (or orphan-NAME-2 if that exists). Its data uses
    /// space until the snapshot is deleted
    #[arg(long, requires = "delete")]
    keep_snapshot: bool,
    /// Skip the prompts. Requires --pv-list, because the volume of a workload scaled to zero
    /// otherwise looks orphaned
    #[arg(short, long, requires = "delete", requires = "lists")]
    yes: bool,
    /// Use this CSI driver name
    #[arg(long, default_value = pv::DRIVER)]
    driver: String,
}

/// Parses `--unused-for` into milliseconds. A unit and at least an hour are required, so that `7`
/// meant as days, or `6m` meant as months, cannot select recently used volumes for deletion.
fn duration(text: &str) -> std::result::Result<u64, String> {
    let duration = humantime::parse_duration(text.strip_prefix('+').unwrap_or(text))
        .map_err(|_| format!("invalid duration {text:?}; use a value such as 36h or 14d"))?;
    match u64::try_from(duration.as_millis()) {
        Ok(ms) if ms >= HOUR_MS => Ok(ms),
        Ok(_) => Err("the duration must be at least 1h".to_owned()),
        Err(_) => Err("the duration is too long".to_owned()),
    }
}

#[derive(Serialize)]
struct OrphanView {
    id: String,
    name: String,
    size_bytes: u64,
    pool: String,
    /// The claim that it was made for, NAMESPACE/NAME.
    claim: Option<String>,
    created_unix_ms: u64,
    unused_since_unix_ms: u64,
    deleted: bool,
    /// The snapshot that was taken of it, also if it could not be deleted then.
    snapshot: Option<String>,
    /// Why it could not be deleted.
    error: Option<String>,
}

impl OrphanView {
    fn new(volume: &pb::Volume) -> Self {
        Self {
            id: output::id_text(&volume.volume_id),
            name: volume.name.clone(),
            size_bytes: volume.size_bytes,
            pool: volume.pool.clone(),
            claim: claim_of(&volume.volume_id, &volume.labels),
            created_unix_ms: volume.created_unix_ms,
            unused_since_unix_ms: volume.idle_since_unix_ms,
            deleted: false,
            snapshot: None,
            error: None,
        }
    }

    fn state(&self) -> String {
        let mut text = match (&self.error, self.deleted) {
            (Some(error), _) => format!("not deleted: {error}"),
            (None, true) => "deleted".to_owned(),
            (None, false) => "orphaned".to_owned(),
        };
        if let Some(snapshot) = &self.snapshot {
            text.push_str(&format!("; created snapshot {snapshot}"));
        }
        text
    }
}

/// Handles of a driver's volumes in a list of PersistentVolumes.
fn handles(list: &Value, driver: &str) -> std::result::Result<BTreeSet<String>, String> {
    let mut handles = BTreeSet::new();
    for volume in kubectl::objects(list, "PersistentVolume")? {
        let csi = &volume["spec"]["csi"];
        if csi["driver"] == driver {
            let handle = csi["volumeHandle"].as_str();
            let handle = handle.ok_or("a PersistentVolume has no volumeHandle")?;
            handles.insert(handle.to_owned());
        }
    }
    Ok(handles)
}

/// Whether a volume is one, `unused_ms` and `now_ms` given.
fn is_orphan(volume: &pb::Volume, known: &BTreeSet<String>, unused_ms: u64, now_ms: u64) -> bool {
    let unused = primary(volume).is_none()
        && volume.readers.is_empty()
        && volume.publications.is_empty()
        && volume.reverting.is_none()
        && volume.mirror.is_none();
    let long = |since: u64| since > 0 && now_ms.saturating_sub(since) >= unused_ms;
    unused
        && volume.labels.contains_key(NAME_LABEL)
        && long(volume.idle_since_unix_ms)
        && long(volume.created_unix_ms)
        && !known.contains(&output::id_text(&volume.volume_id))
}

/// Runs `volume orphans`.
pub async fn run(args: &OrphansArgs, context: &mut Context) -> Result<()> {
    let mut known = BTreeSet::new();
    let mut lists = Vec::new();
    for path in &args.lists {
        let found = |list: &Value| handles(list, &args.driver);
        lists.push(kubectl::read(path, "kubectl get pv -o json", found)?);
    }
    // After the lists: a volume that was made since is too young.
    let mut volumes = context.metadata.volumes().await?;
    for (list, path) in lists.into_iter().zip(&args.lists) {
        let ours = |v: &pb::Volume| list.contains(&output::id_text(&v.volume_id));
        if args.delete && !volumes.iter().any(ours) {
            return Err(CliError::conflict(format!(
                "the list {path} contains no volume of this cluster: it may come from the wrong \
                 Kubernetes cluster"
            ))
            .hint("nothing was deleted; delete individual volumes with `ashlar volume delete`"));
        }
        known.extend(list);
    }
    let days = if args.lists.is_empty() { 7 } else { 1 };
    let unused = args.unused_for.unwrap_or(days * 24 * HOUR_MS);
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_or(0, |n| u64::try_from(n.as_millis()).unwrap_or(u64::MAX));
    // If this machine's clock is ahead, every unused volume would look old enough. Only an admin
    // can read the cluster time.
    let overview = context.metadata.view::<Value>("overview", &[]).await;
    let cluster_time = overview.ok().and_then(|view| view["unix_ms"].as_u64());
    let now = cluster_time.map_or(now, |cluster_time| cluster_time.min(now));
    volumes.retain(|v| is_orphan(v, &known, unused, now));
    volumes.sort_by_key(|v| v.idle_since_unix_ms);
    let mut views = Vec::with_capacity(volumes.len());
    for volume in volumes {
        let mut view = OrphanView::new(&volume);
        if args.delete {
            let reclaimed = reclaim(args, &volume, &mut view.snapshot, context).await;
            view.deleted = reclaimed.is_ok();
            view.error = reclaimed.err().map(|error| error.to_string());
        }
        views.push(view);
    }
    let header = [
        Column::Left("volume"),
        Column::Right("size"),
        Column::Left("pool"),
        Column::Left("claim"),
        Column::Left("unused since"),
        Column::Left("state"),
    ];
    context.output.list(&views, &header, |v| {
        vec![
            cell(&v.name),
            cell(size::format(v.size_bytes)),
            cell(&v.pool),
            cell(v.claim.as_deref().unwrap_or("-")),
            cell(output::time(v.unused_since_unix_ms)),
            cell(v.state()),
        ]
    })?;
    match views.iter().filter(|v| v.error.is_some()).count() {
        0 => Ok(()),
        count => Err(CliError::conflict(format!(
            "{count} volume(s) were not deleted"
        ))),
    }
}

/// Fails if somebody used a volume since it was listed.
async fn check_is_unused(listed: &pb::Volume, context: &mut Context) -> Result<()> {
    let id = output::id_text(&listed.volume_id);
    let volume = context.metadata.volume(&id).await?;
    let same = volume.idle_since_unix_ms == listed.idle_since_unix_ms
        && volume.labels == listed.labels
        && volume.publications.is_empty();
    if !same {
        return Err(CliError::conflict(
            "the volume was used or changed after it was listed",
        ));
    }
    Ok(())
}

/// A name that no snapshot has.
async fn free_name(volume: &str, context: &mut Context) -> Result<String> {
    let first = format!("orphan-{volume}");
    for attempt in 1..=ATTEMPTS_MAX {
        let name = match attempt {
            1 => first.clone(),
            attempt => format!("{first}-{attempt}"),
        };
        match context.metadata.snapshot(&name).await {
            Ok(_) => {}
            Err(error) if error.kind == Kind::NotFound => return Ok(name),
            Err(error) => return Err(error),
        }
    }
    Err(CliError::conflict(format!(
        "all {ATTEMPTS_MAX} snapshot names ({first}, {first}-2, ...) are in use; delete the \
         unneeded snapshots"
    )))
}

/// Deletes a volume that is still as it was listed; says which snapshot was taken first.
async fn reclaim(
    args: &OrphansArgs,
    listed: &pb::Volume,
    snapshot: &mut Option<String>,
    context: &mut Context,
) -> Result<()> {
    crate::commands::confirm("volume", &listed.name, args.yes)?;
    check_is_unused(listed, context).await?;
    if args.keep_snapshot {
        let name = free_name(&listed.name, context).await?;
        let request = pb::CreateSnapshotsRequest {
            request_id: request_id(),
            items: vec![pb::CreateSnapshotItem {
                name: name.clone(),
                volume_id: listed.volume_id.clone(),
                labels: Default::default(),
            }],
            group_name: String::new(),
            // What an old one of that name lacks would be lost.
            must_be_new: true,
            freeze_wait_seconds: 0,
        };
        let doing = format!("create snapshot {name:?}");
        context
            .metadata
            .call(&doing, request, async |mut c, q| {
                c.create_snapshots(q).await
            })
            .await?;
        *snapshot = Some(name);
        check_is_unused(listed, context).await?;
    }
    let request = pb::DeleteVolumeRequest {
        request_id: request_id(),
        volume_id: listed.volume_id.clone(),
    };
    let doing = format!("delete volume {:?}", listed.name);
    context
        .metadata
        .call(&doing, request, async |mut c, q| c.delete_volume(q).await)
        .await?;
    Ok(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use serde_json::json;

    const DAY: u64 = 24 * HOUR_MS;

    fn volume() -> pb::Volume {
        pb::Volume {
            volume_id: vec![7; 16],
            labels: [(NAME_LABEL.to_owned(), "pvc-1".to_owned())].into(),
            created_unix_ms: DAY,
            idle_since_unix_ms: 2 * DAY,
            ..Default::default()
        }
    }

    #[test]
    fn only_what_nobody_may_need_is_an_orphan() {
        let none = BTreeSet::new();
        let is = |v: &pb::Volume| is_orphan(v, &none, DAY, 10 * DAY);
        assert!(is(&volume()));
        assert!(!is_orphan(&volume(), &none, 9 * DAY, 10 * DAY), "too young");
        let known = [output::id_text(&[7; 16])].into();
        assert!(!is_orphan(&volume(), &known, DAY, 10 * DAY), "it has a PV");
        let changes: [fn(&mut pb::Volume); 6] = [
            |v| v.labels.clear(),
            |v| v.idle_since_unix_ms = 0,
            |v| v.created_unix_ms = 10 * DAY - 1,
            |v| v.holder = Some(pb::Attachment::default()),
            |v| v.readers.push(pb::Attachment::default()),
            |v| v.publications.push(pb::Publication::default()),
        ];
        for change in changes {
            let mut used = volume();
            change(&mut used);
            assert!(!is(&used), "{used:?}");
        }
    }

    #[test]
    fn only_lists_of_persistent_volumes_are_read() {
        let of = |driver: &str| {
            let csi = json!({ "driver": driver, "volumeHandle": "h" });
            json!({ "kind": "PersistentVolume", "spec": { "csi": csi } })
        };
        let list = json!({ "kind": "List", "items": [of("csi.ashlar.io"), of("other")] });
        let found = handles(&list, "csi.ashlar.io").unwrap();
        assert_eq!(found, ["h".to_owned()].into());
        assert_eq!(handles(&of("other"), "other").unwrap().len(), 1);
        for wrong in [
            json!([]),
            json!({ "items": [] }),
            json!({ "kind": "Status", "message": "forbidden" }),
            json!({ "kind": "List", "items": [{ "kind": "Pod" }] }),
            json!({ "kind": "PersistentVolumeList", "metadata": { "continue": "x" }, "items": [] }),
            json!({ "kind": "List", "items": [{ "spec": { "csi": { "driver": "d" } } }] }),
        ] {
            assert!(handles(&wrong, "d").is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_idle_period_needs_a_unit_and_at_least_an_hour() {
        assert_eq!(duration("2w"), duration("+14d"));
        assert_eq!(duration("36h"), Ok(36 * HOUR_MS));
        assert_eq!(duration("14d"), Ok(14 * DAY));
        for wrong in ["6m", "0d", "d", "7", "-1h", "99999999999999999999d"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
