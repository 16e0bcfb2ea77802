//! The JSON and table views of a volume, and `ashlar volume list` and `show`.

use std::collections::BTreeMap;

use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::settings::{self, WEIGHT};
use serde::Serialize;

use super::clone::{self, FlattenView, ParentView};
use super::migrate::MigrationView;
use super::{handover, modify, publish};
use crate::commands::replica::promote;
use crate::commands::snapshot::{self, SnapshotView};
use crate::commands::{Context, SelectorArgs};
use crate::error::Result;
use crate::output::{self, Column, cell, health};
use crate::size;
use crate::volume_state::{
    Redundancy, is_restoring, mode_name, redundancy, replicas_offline, state_name, status,
};

#[derive(Serialize)]
struct AttachmentView {
    client_id: String,
    client: String,
    node_id: String,
    mode: &'static str,
    epoch: u64,
}

impl AttachmentView {
    fn new(attachment: &pb::Attachment) -> Self {
        Self {
            client_id: output::id_text(&attachment.client_id),
            client: attachment.client_name.clone(),
            node_id: output::id_text(&attachment.node_id),
            mode: mode_name(attachment.mode()),
            epoch: attachment.epoch,
        }
    }
}

#[derive(Serialize)]
struct FormatView {
    /// `formatting` (incomplete and unusable) or `formatted`.
    state: &'static str,
    fs_type: String,
}

#[derive(Serialize)]
struct VolumeReplicaView {
    group: usize,
    disk_id: String,
    node: String,
    path: String,
    disk_alive: bool,
    state: &'static str,
}

/// A volume in JSON.
#[derive(Serialize)]
pub struct VolumeView {
    id: String,
    name: String,
    /// `NAMESPACE/NAME` of the claim that it was provisioned for.
    claim: Option<String>,
    size_bytes: u64,
    /// Of all replicas, with their snapshots. `None` from an older leader.
    used_bytes: Option<u64>,
    pool: String,
    /// The migration in progress, if any.
    migration: Option<MigrationView>,
    /// `ok`, `degraded` (redundancy is missing), `waiting` (I/O waits), `unknown` (a new leader
    /// awaits heartbeats), or `restoring` or `reverting` (unusable until that completes).
    health: &'static str,
    /// Names the faulty part.
    health_reason: Option<String>,
    replicas: u32,
    min_replicas: u32,
    weight: u32,
    limits: Option<modify::LimitsView>,
    groups: usize,
    replicas_in_sync: usize,
    /// Those of `replicas_in_sync` whose disks are offline or unreachable.
    replicas_offline: usize,
    replicas_total: usize,
    epoch: u64,
    revision: u64,
    clean: bool,
    opened_once: bool,
    created_unix_ms: u64,
    labels: BTreeMap<String, String>,
    holder: Option<AttachmentView>,
    holder_away: bool,
    readers: Vec<AttachmentView>,
    sharers: Vec<handover::SharerView>,
    publications: Vec<publish::PublicationView>,
    format: Option<FormatView>,
    /// The source of a clone that has not been flattened.
    parent: Option<ParentView>,
    flatten: Option<FlattenView>,
    /// The snapshot that it is being reverted to.
    reverting: Option<String>,
    mirror: Option<VolumeMirrorView>,
    promotions: Vec<promote::PromotionView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replica_list: Vec<VolumeReplicaView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshots: Option<Vec<SnapshotView>>,
}

#[derive(Serialize)]
struct VolumeMirrorView {
    name: String,
    role: &'static str,
}

impl VolumeView {
    /// Omits the replica and snapshot lists, which need further requests.
    pub fn new(volume: &pb::Volume) -> Self {
        let Redundancy { in_sync, total } = redundancy(volume);
        let reason = volume.health.as_ref().map(|health| health.reason.clone());
        Self {
            id: output::id_text(&volume.volume_id),
            name: volume.name.clone(),
            size_bytes: volume.size_bytes,
            used_bytes: volume.used_bytes,
            pool: volume.pool.clone(),
            migration: MigrationView::of(volume),
            health: match status(volume) {
                _ if is_restoring(volume) => "restoring",
                pb::VolumeStatus::Ok if volume.reverting.is_some() => "reverting",
                status => status.name(),
            },
            health_reason: reason.filter(|reason| !reason.is_empty()),
            replicas: volume.replicas,
            min_replicas: volume.min_replicas,
            weight: WEIGHT.of(&volume.labels).get(),
            limits: modify::LimitsView::of(volume),
            groups: volume.groups.len(),
            replicas_in_sync: in_sync,
            replicas_offline: replicas_offline(volume),
            replicas_total: total,
            epoch: volume.epoch,
            revision: volume.revision,
            clean: volume.clean,
            opened_once: volume.opened_once,
            created_unix_ms: volume.created_unix_ms,
            claim: crate::kubectl::claim_of(&volume.volume_id, &volume.labels),
            labels: volume.labels.clone().into_iter().collect(),
            holder: volume.holder.as_ref().map(AttachmentView::new),
            holder_away: volume.holder_absent,
            readers: volume.readers.iter().map(AttachmentView::new).collect(),
            sharers: handover::views(volume),
            publications: publish::views(volume),
            format: volume.format.as_ref().map(|f| FormatView {
                state: match f.state() {
                    pb::FormatState::Formatted => "formatted",
                    pb::FormatState::Formatting | pb::FormatState::Unspecified => "formatting",
                },
                fs_type: f.fs_type.clone(),
            }),
            parent: volume.parent.as_ref().map(ParentView::new),
            flatten: volume.flatten.as_ref().map(FlattenView::new),
            reverting: (volume.reverting.as_ref())
                .filter(|_| !is_restoring(volume))
                .map(|r| r.snapshot_name.clone()),
            mirror: volume.mirror.as_ref().map(|m| VolumeMirrorView {
                name: m.name.clone(),
                role: m.role().name(),
            }),
            promotions: promote::views(volume),
            replica_list: Vec::new(),
            snapshots: None,
        }
    }

    fn format_text(&self) -> String {
        match &self.format {
            None => "-".to_owned(),
            Some(f) if f.state == "formatted" => f.fs_type.clone(),
            Some(f) => format!("{}, incomplete", f.fs_type),
        }
    }

    fn attachment_summary(&self) -> String {
        match (&self.holder, self.readers.as_slice()) {
            (Some(holder), _) if holder.mode == "care" => {
                format!("{} (maintenance)", holder.client)
            }
            (Some(holder), _) if self.holder_away => format!("{} (evicted)", holder.client),
            (Some(holder), _) => holder.client.clone(),
            (None, []) => "-".to_owned(),
            (None, [one]) => format!("{} (read-only)", one.client),
            (None, [one, rest @ ..]) => {
                format!("{} and {} more (read-only)", one.client, rest.len())
            }
        }
    }

    /// Like the summary, but names every read-only client.
    fn attachment_list(&self) -> String {
        let readers: Vec<_> = self.readers.iter().map(|r| r.client.as_str()).collect();
        match readers.len() {
            0 | 1 => self.attachment_summary(),
            _ => format!("{} (read-only)", readers.join(", ")),
        }
    }

    fn in_sync_text(&self) -> String {
        let online = self.replicas_in_sync.saturating_sub(self.replicas_offline);
        format!("{online}/{}", self.replicas_total)
    }

    fn health_text(&self) -> String {
        match &self.health_reason {
            Some(reason) => format!("{} ({reason})", self.health),
            None => self.health.to_owned(),
        }
    }
}

/// Runs `volume list`.
pub async fn list(
    pool: Option<&str>,
    selector: &SelectorArgs,
    context: &mut Context,
) -> Result<()> {
    let mut volumes = context.metadata.judged_volumes().await?;
    volumes.retain(|volume| selector.matches(&volume.labels));
    if let Some(pool) = pool {
        volumes.retain(|v| v.pool == pool);
    }
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let views: Vec<VolumeView> = volumes.iter().map(VolumeView::new).collect();
    let header = [
        Column::Left("name"),
        Column::Right("size"),
        Column::Left("pool"),
        Column::Left("health"),
        Column::Right("in sync"),
        Column::Right("groups"),
        Column::Right("epoch"),
        Column::Left("attached by"),
        Column::Left("clone of"),
        Column::Left("id"),
        Column::Left("claim"),
        Column::Right("used"),
    ];
    context.output.list(&views, &header, |v| {
        vec![
            cell(&v.name),
            cell(size::format(v.size_bytes)),
            cell(&v.pool),
            health(v.health, v.health == "ok"),
            cell(v.in_sync_text()),
            cell(v.groups),
            cell(v.epoch),
            cell(v.attachment_summary()),
            cell(clone::text(v.parent.as_ref(), None)),
            cell(&v.id),
            cell(v.claim.as_deref().unwrap_or("-")),
            cell(v.used_bytes.map_or("-".to_owned(), size::format)),
        ]
    })
}

/// Runs `volume show`.
pub async fn show(name: &str, context: &mut Context) -> Result<()> {
    let volume = context.metadata.judged_volume(name).await?;
    for error in settings::errors(&volume.labels) {
        ashlar_platform::terminal::warn(&format!("ignored {error}"));
    }
    let disks: BTreeMap<Vec<u8>, pb::Disk> = context
        .metadata
        .disks()
        .await?
        .into_iter()
        .map(|d| (d.disk_id.clone(), d))
        .collect();
    let mut view = VolumeView::new(&volume);
    let snapshots = snapshot::of_volume(&volume, context).await?;
    let snapshots = view.snapshots.insert(snapshots).len();
    for (group, replica) in volume
        .groups
        .iter()
        .enumerate()
        .flat_map(|(i, g)| g.replicas.iter().map(move |r| (i, r)))
    {
        let disk = disks.get(&replica.disk_id);
        view.replica_list.push(VolumeReplicaView {
            group,
            disk_id: output::id_text(&replica.disk_id),
            node: disk.map(|d| d.node_name.clone()).unwrap_or_default(),
            path: disk.map(|d| d.path.clone()).unwrap_or_default(),
            disk_alive: disk.is_some_and(|d| d.alive),
            state: state_name(replica.state()),
        });
    }
    let last_close = match view.clean {
        true => "clean",
        false => "unclean (or in use)",
    };
    let fields = [
        ("Volume", view.name.clone()),
        ("ID", view.id.clone()),
        (
            "Size",
            format!(
                "{} ({} bytes)",
                size::format(view.size_bytes),
                view.size_bytes
            ),
        ),
        (
            "Pool",
            MigrationView::text(&view.pool, view.migration.as_ref()),
        ),
        ("Health", view.health_text()),
        (
            "Replicas",
            format!(
                "{} (minimum {} for writes)",
                view.replicas, view.min_replicas
            ),
        ),
        ("Weight", view.weight.to_string()),
        ("QoS limits", modify::LimitsView::text(view.limits.as_ref())),
        ("In sync", view.in_sync_text()),
        ("Groups", view.groups.to_string()),
        ("Epoch", view.epoch.to_string()),
        ("Attached by", view.attachment_list()),
        ("Multi-attach", handover::text(&view.sharers)),
        (
            "Claim",
            view.claim.clone().unwrap_or_else(|| "-".to_owned()),
        ),
        ("Published to", publish::text(&view.publications)),
        ("Format", view.format_text()),
        ("Last close", last_close.to_owned()),
        ("Snapshots", snapshots.to_string()),
        (
            "Clone of",
            clone::text(view.parent.as_ref(), view.flatten.as_ref()),
        ),
        (
            "Reverting to",
            view.reverting.clone().unwrap_or_else(|| "-".to_owned()),
        ),
        (
            "Mirror",
            view.mirror
                .as_ref()
                .map_or_else(|| "-".to_owned(), |m| format!("{} ({})", m.name, m.role)),
        ),
        ("Promoted", promote::text(&volume)),
        ("Labels", output::labels(&view.labels)),
    ];
    context.output.object(&view, &fields)?;
    let header = [
        Column::Right("group"),
        Column::Left("state"),
        Column::Left("node"),
        Column::Left("path"),
        Column::Left("disk"),
        Column::Left("disk id"),
    ];
    let rows = view
        .replica_list
        .iter()
        .map(|r| {
            vec![
                cell(r.group),
                health(r.state, r.state == "in-sync"),
                cell(&r.node),
                cell(&r.path),
                health(
                    if r.disk_alive { "online" } else { "offline" },
                    r.disk_alive,
                ),
                cell(&r.disk_id),
            ]
        })
        .collect();
    context.output.text("")?;
    context.output.table(&header, rows)?;
    snapshot::table_of_volume(view.snapshots.as_deref().unwrap_or_default(), context)
}
