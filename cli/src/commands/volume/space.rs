//! `ashlar volume space`: unique and shared space of a volume and each of its snapshots.
//!
//! Invariant: all figures of a replica group come from one in-sync replica. A group with no
//! responding replica is reported as missing, and the other groups still count.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_proto::rpc::daemon as daemon_pb;
use ashlar_proto::rpc::metadata as pb;
use serde::Serialize;

use crate::client::Metadata;
use crate::commands::Context;
use crate::error::{CliError, Kind, Result};
use crate::output::{self, Column, cell};
use crate::size;

/// How long replicas are asked again. Of a new snapshot they hear with a heartbeat.
const PATIENCE: Duration = Duration::from_secs(5);
/// Pause after all replicas of a group were asked in vain.
const PAUSE: Duration = Duration::from_millis(200);

/// Arguments of `volume space`.
#[derive(clap::Args, Debug)]
pub struct SpaceArgs {
    /// Select the volume by name or ID. For a deleted volume that still has snapshots, use the ID
    /// from `ashlar snapshot show`
    volume: String,
}

/// What one copy of a replica group holds.
#[derive(Default)]
struct Space {
    head: daemon_pb::SpaceShare,
    /// By number.
    snapshots: BTreeMap<u32, daemon_pb::SpaceShare>,
    total_bytes: u64,
    snapshots_bytes: u64,
}

impl Space {
    fn add(&mut self, part: &daemon_pb::SpacePart) {
        let sum = |share: &mut daemon_pb::SpaceShare, more: &daemon_pb::SpaceShare| {
            share.unique_bytes += more.unique_bytes;
            share.shared_bytes += more.shared_bytes;
        };
        if let Some(more) = &part.head {
            sum(&mut self.head, more);
        }
        for more in &part.snapshots {
            sum(self.snapshots.entry(more.number).or_default(), more);
        }
        self.total_bytes += part.total_bytes;
        self.snapshots_bytes += part.snapshots_bytes;
    }
}

/// A group's space, or why nobody tells it.
type Told = std::result::Result<Space, String>;

/// What the volume as it is now or a snapshot holds.
#[derive(Serialize, Default)]
struct ShareView {
    /// Absent: the volume as it is now, or a snapshot that is deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot_id: Option<String>,
    /// Copies (clones) take blocks from the snapshot: its deletion frees nothing before they are gone or flattened.
    needed_by_copies: bool,
    /// Would come free if it alone were deleted; of the volume as it is now: written since the newest snapshot.
    unique_bytes: u64,
    unique_bytes_with_replicas: u64,
    /// The rest of what it shows.
    shared_bytes: u64,
}

impl ShareView {
    fn of(snapshot: &pb::Snapshot) -> Self {
        Self {
            snapshot: Some(snapshot.name.clone()),
            snapshot_id: Some(output::id_text(&snapshot.snapshot_id)),
            needed_by_copies: snapshot.clones > 0,
            ..Self::default()
        }
    }

    fn add(&mut self, share: &daemon_pb::SpaceShare, copies: u64) {
        let (mut unique, mut shared) = (share.unique_bytes, share.shared_bytes);
        if self.needed_by_copies {
            (unique, shared) = (0, unique + shared);
        }
        self.unique_bytes += unique;
        self.unique_bytes_with_replicas += unique * copies;
        self.shared_bytes += shared;
    }

    fn name(&self) -> String {
        let name = self.snapshot.as_deref().unwrap_or("(deleted)");
        match self.needed_by_copies {
            true => format!("{name}, referenced by clones"),
            false => name.to_owned(),
        }
    }
}

#[derive(Serialize)]
struct MissingView {
    group: usize,
    reason: String,
}

/// The JSON of the command, and of the dashboard's `v1/volume-space`.
#[derive(Serialize)]
pub struct SpaceView {
    volume: String,
    volume_id: String,
    /// It goes with its last snapshot.
    deleted: bool,
    /// All that it holds, once; what a copy takes from its source is the source's.
    total_bytes: u64,
    total_bytes_with_replicas: u64,
    /// Of it, what only snapshots need.
    snapshots_bytes: u64,
    head: ShareView,
    /// Oldest first.
    snapshots: Vec<ShareView>,
    /// Replica groups that are not counted.
    missing: Vec<MissingView>,
}

impl SpaceView {
    fn new(volume: &pb::Volume, snapshots: &[pb::Snapshot], groups: Vec<Told>) -> Self {
        let mut view = Self {
            volume: volume.name.clone(),
            volume_id: output::id_text(&volume.volume_id),
            deleted: snapshots.iter().any(|s| s.volume_deleted),
            total_bytes: 0,
            total_bytes_with_replicas: 0,
            snapshots_bytes: 0,
            head: ShareView::default(),
            snapshots: Vec::new(),
            missing: Vec::new(),
        };
        let ready = snapshots
            .iter()
            .filter(|s| s.state() == pb::SnapshotState::Ready);
        let mut shares: BTreeMap<u32, ShareView> =
            ready.map(|s| (s.number, ShareView::of(s))).collect();
        for (group, told) in groups.into_iter().enumerate() {
            let space = match told {
                Ok(space) => space,
                Err(reason) => {
                    view.missing.push(MissingView { group, reason });
                    continue;
                }
            };
            let copies = volume.groups.get(group).map_or(0, |g| g.replicas.len()) as u64;
            view.total_bytes += space.total_bytes;
            view.total_bytes_with_replicas += space.total_bytes * copies;
            view.snapshots_bytes += space.snapshots_bytes;
            view.head.add(&space.head, copies);
            for (number, share) in &space.snapshots {
                // One that is not listed is deleted, and kept for copies.
                let kept = || ShareView {
                    needed_by_copies: true,
                    ..ShareView::default()
                };
                shares
                    .entry(*number)
                    .or_insert_with(kept)
                    .add(share, copies);
            }
        }
        view.snapshots = shares.into_values().collect();
        view
    }

    fn sentences(&self) -> String {
        let mut text = format!(
            "\n{} total ({} with replicas)",
            size::format(self.total_bytes),
            size::format(self.total_bytes_with_replicas)
        );
        if !self.snapshots.is_empty() {
            let only = size::format(self.snapshots_bytes);
            text.push_str(&format!(", of which {only} is used only by snapshots"));
        }
        for MissingView { group, reason } in &self.missing {
            text.push_str(&format!("\nreplica group {group} is not counted: {reason}"));
        }
        text
    }
}

/// Asks the storage daemons what a volume and its snapshots hold.
pub async fn measure(name: &str, metadata: &mut Metadata) -> Result<SpaceView> {
    let volume = find(name, metadata).await?;
    let request = pb::ListSnapshotsRequest {
        volume_id: volume.volume_id.clone(),
        ..pb::ListSnapshotsRequest::default()
    };
    let snapshots = metadata.snapshots(request).await?;
    let daemons = daemons(metadata).await?;
    let groups = count(&volume, metadata, &daemons).await;
    if let Some(Err(reason)) = groups.first()
        && groups.iter().all(Told::is_err)
    {
        let message = format!(
            "cannot measure the space of volume {}: {reason}",
            volume.name
        );
        return Err(CliError::unavailable(message).hint(format!(
            "locate its replicas with `ashlar replica list {}`",
            volume.name
        )));
    }
    Ok(SpaceView::new(&volume, &snapshots, groups))
}

/// Shows it.
pub async fn show(args: &SpaceArgs, context: &mut Context) -> Result<()> {
    let view = measure(&args.volume, &mut context.metadata).await?;
    let header = [
        Column::Left("snapshot"),
        Column::Right("unique"),
        Column::Right("with replicas"),
        Column::Right("shared"),
    ];
    let row = |name: String, share: &ShareView| {
        vec![
            cell(name),
            cell(size::format(share.unique_bytes)),
            cell(size::format(share.unique_bytes_with_replicas)),
            cell(size::format(share.shared_bytes)),
        ]
    };
    let mut rows: Vec<_> = view.snapshots.iter().map(|s| row(s.name(), s)).collect();
    let head = match view.deleted {
        true => "(deleted volume)",
        false => "(live volume)",
    };
    rows.push(row(head.to_owned(), &view.head));
    context.output.table(&header, rows)?;
    context.output.done(&view, &view.sentences())
}

/// The volume, also one that was deleted and has snapshots.
async fn find(name: &str, metadata: &mut Metadata) -> Result<pb::Volume> {
    let missing = match metadata.volume(name).await {
        Err(error) if error.kind == Kind::NotFound => error,
        found => return found,
    };
    let Ok(id) = uuid::Uuid::parse_str(name) else {
        return Err(missing);
    };
    let request = pb::ListSnapshotsRequest {
        volume_id: id.into_bytes().to_vec(),
        ..pb::ListSnapshotsRequest::default()
    };
    let mut snapshots = metadata.snapshots(request).await?.into_iter();
    let Some(snapshot) = snapshots.find(|s| s.state() == pb::SnapshotState::Ready) else {
        return Err(missing);
    };
    let request = pb::ViewSnapshotRequest {
        snapshot_id: snapshot.snapshot_id,
        follows_splits: true,
        ..pb::ViewSnapshotRequest::default()
    };
    let doing = "find the volume of a snapshot";
    let view = metadata
        .call(doing, request, async |mut c, q| c.view_snapshot(q).await)
        .await?;
    view.volume.ok_or(missing)
}

/// The admin addresses of the online disks, by disk id.
pub type Daemons = BTreeMap<Vec<u8>, String>;

pub async fn daemons(metadata: &mut Metadata) -> Result<Daemons> {
    let nodes = metadata.nodes().await?;
    let online = metadata.disks().await?.into_iter().filter(|d| d.alive);
    let located = online.filter_map(|d| {
        let node = nodes.iter().find(|n| n.node_id == d.node_id)?;
        Some((d.disk_id, node.admin_address.clone()))
    });
    Ok(located.collect())
}

/// The part of a volume's `used_bytes` that only its snapshots need, if every group responds.
pub async fn snapshot_share(
    volume: &pb::Volume,
    used_bytes: u64,
    metadata: &Metadata,
    daemons: &Daemons,
) -> Option<u64> {
    let view = SpaceView::new(volume, &[], count(volume, metadata, daemons).await);
    let share = u128::from(used_bytes) * u128::from(view.snapshots_bytes)
        / u128::from(view.total_bytes.max(1));
    view.missing
        .is_empty()
        .then_some(used_bytes.min(share as u64))
}

/// What each group holds; a volume that was never opened has nothing on any disk.
async fn count(volume: &pb::Volume, metadata: &Metadata, daemons: &Daemons) -> Vec<Told> {
    let mut told = Vec::new();
    if !volume.opened_once {
        return told;
    }
    let deadline = Instant::now() + PATIENCE;
    for group in 0..volume.groups.len() {
        told.push(of_group(metadata, volume, group, daemons, deadline).await);
    }
    told
}

/// What a group holds, by the first of its replicas that tells.
async fn of_group(
    metadata: &Metadata,
    volume: &pb::Volume,
    group: usize,
    daemons: &Daemons,
    deadline: Instant,
) -> Told {
    let replicas = volume.groups[group].replicas.iter();
    let in_sync = replicas.filter(|r| r.state() == pb::ReplicaState::InSync);
    let there: Vec<(&[u8], &str)> = in_sync
        .filter_map(|r| Some((r.disk_id.as_slice(), daemons.get(&r.disk_id)?.as_str())))
        .collect();
    let mut why = "no in-sync replica is online".to_owned();
    loop {
        for (disk, address) in &there {
            let request = daemon_pb::CountSpaceRequest {
                disk_id: disk.to_vec(),
                volume_id: volume.volume_id.clone(),
                group: group as u32,
                group_count: volume.groups.len() as u32,
                offset: 0,
            };
            let revision = volume.layers.as_ref().map_or(0, |l| l.revision);
            match ask(metadata, address, request, revision).await {
                Ok(space) => return Ok(space),
                Err(reason) => why = reason,
            }
        }
        if there.is_empty() || Instant::now() >= deadline {
            return Err(why);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// What one replica tells, over all parts. It must know the list of snapshots of this revision, and keep it meanwhile.
async fn ask(
    metadata: &Metadata,
    address: &str,
    mut request: daemon_pb::CountSpaceRequest,
    revision: u64,
) -> Told {
    let daemon = metadata.daemon(address).await;
    let mut daemon = daemon.map_err(|error| error.message)?;
    let doing = format!("query the storage daemon at {address}");
    let mut space = Space::default();
    let mut counted_under = None;
    loop {
        let answer = daemon.count_space(request.clone()).await;
        let part = answer
            .map_err(|status| CliError::from_status(&doing, &status).message)?
            .into_inner();
        let under = part.layers_revision;
        if under < revision || under != *counted_under.get_or_insert(under) {
            return Err(
                "the snapshot list changed during the query; repeat the command".to_owned(),
            );
        }
        space.add(&part);
        match part.next_offset {
            0 => return Ok(space),
            next if next > request.offset => request.offset = next,
            _ => {
                return Err(format!(
                    "the storage daemon at {address} returned an offset that does not advance"
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(number: u32, unique_bytes: u64, shared_bytes: u64) -> daemon_pb::SpaceShare {
        daemon_pb::SpaceShare {
            number,
            unique_bytes,
            shared_bytes,
        }
    }

    #[test]
    fn a_group_without_an_answer_is_named_and_what_copies_need_is_not_unique() {
        let group = |replicas| pb::Group {
            replicas: vec![pb::Replica::default(); replicas],
        };
        let volume = pb::Volume {
            groups: vec![group(3), group(3), group(2)],
            ..Default::default()
        };
        let snapshot = |number, clones| pb::Snapshot {
            name: format!("s{number}"),
            number,
            clones,
            state: pb::SnapshotState::Ready.into(),
            ..Default::default()
        };
        // A part of each group; number 2 is deleted, and kept for a copy.
        let part = daemon_pb::SpacePart {
            snapshots: vec![share(1, 10, 1), share(2, 20, 2), share(4, 30, 3)],
            head: Some(share(0, 40, 4)),
            total_bytes: 100,
            snapshots_bytes: 60,
            ..Default::default()
        };
        let told = || {
            let mut space = Space::default();
            space.add(&part);
            Ok(space)
        };
        let groups = vec![told(), Err("gone".to_owned()), told()];
        let view = SpaceView::new(&volume, &[snapshot(1, 0), snapshot(4, 1)], groups);
        assert_eq!((view.total_bytes, view.snapshots_bytes), (200, 120));
        assert_eq!(view.total_bytes_with_replicas, 500);
        let held = |s: &ShareView| {
            let unique = (s.unique_bytes, s.unique_bytes_with_replicas);
            (s.name(), unique, s.shared_bytes)
        };
        let expected = [
            ("s1".to_owned(), (20, 50), 2),
            ("(deleted), referenced by clones".to_owned(), (0, 0), 44),
            ("s4, referenced by clones".to_owned(), (0, 0), 66),
        ];
        assert!(view.snapshots.iter().map(held).eq(expected));
        assert_eq!((view.head.unique_bytes, view.head.shared_bytes), (80, 8));
        let sentences = view.sentences();
        assert!(
            sentences.ends_with("\nreplica group 1 is not counted: gone"),
            "{sentences}"
        );
    }
}
