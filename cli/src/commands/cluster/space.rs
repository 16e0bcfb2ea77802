//! `ashlar cluster space`: what uses the disks, and what would free most.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use metadata_raft::reports::{Space, SpaceUser};
use serde::Serialize;

use crate::client::Metadata;
use crate::commands::{Context, volume};
use crate::error::Result;
use crate::output::{Column, cell, id_text};
use crate::size;

const LISTED_MAX: usize = 20;
/// Volumes whose snapshots are measured at once.
const MEASURED_AT_ONCE: usize = 4;

#[derive(Serialize)]
struct SpaceView<'a> {
    #[serde(flatten)]
    space: &'a Space,
    /// The part of `volume_bytes` that only snapshots need.
    snapshot_bytes: u64,
    /// The part of `volume_bytes` that is not divided between volumes and snapshots.
    unmeasured_bytes: u64,
}

/// Runs `cluster space`.
pub async fn show(pool: Option<&str>, context: &mut Context) -> Result<()> {
    let all = u32::MAX.to_string();
    let query = [("pool", pool.unwrap_or_default()), ("limit", &all)];
    let mut space: Space = context.metadata.view("space", &query).await?;
    let shares = measure(&space.largest, &mut context.metadata).await?;
    let measured = space
        .largest
        .iter()
        .filter(|user| shares.contains_key(&user.id));
    let measured: u64 = measured.map(|user| user.used_bytes).sum();
    space.largest.truncate(LISTED_MAX);
    let view = SpaceView {
        space: &space,
        snapshot_bytes: shares.values().sum(),
        unmeasured_bytes: space.volume_bytes.saturating_sub(measured),
    };
    let (used, capacity) = (space.used_bytes, space.capacity_bytes);
    let mut fields = vec![
        ("Volumes", size::format(measured - view.snapshot_bytes)),
        ("Snapshots", size::format(view.snapshot_bytes)),
        (
            "Snapshots of deleted volumes",
            size::format(space.deleted_bytes),
        ),
        ("Trash", size::format(space.trash_bytes)),
        ("Leftover replicas", size::format(space.leftover_bytes)),
        (
            "Overhead and recent writes",
            size::format(space.overhead_bytes),
        ),
        (
            "Used",
            format!("{} of {}", size::format(used), size::format(capacity)),
        ),
    ];
    if view.unmeasured_bytes > 0 {
        let size = size::format(view.unmeasured_bytes);
        let text = format!("{size} (no storage daemon divided it within --timeout)");
        fields.insert(2, ("Volumes or snapshots", text));
    }
    if space.offline_free_bytes > 0 {
        fields.push(("Free, but offline", size::format(space.offline_free_bytes)));
    }
    context.output.object(&view, &fields)?;
    if space.largest.is_empty() {
        return Ok(());
    }
    let header = [
        Column::Left("largest"),
        Column::Left("claim"),
        Column::Right("used"),
        Column::Right("snapshots"),
        Column::Right("in snapshots"),
        Column::Left("to free it"),
    ];
    let rows = space.largest.iter().map(|user| {
        vec![
            cell(&user.name),
            cell(user.claim.as_deref().unwrap_or("-")),
            cell(size::format(user.used_bytes)),
            cell(user.snapshots),
            cell(
                shares
                    .get(&user.id)
                    .map_or_else(|| "-".to_owned(), |bytes| size::format(*bytes)),
            ),
            cell(remedy(user)),
        ]
    });
    context.output.text("")?;
    context.output.table(&header, rows.collect())
}

/// The bytes that only snapshots need, by the id of a live volume. The storage daemons count them
/// on request, so volumes are missing if they are offline or the timeout expires.
async fn measure(users: &[SpaceUser], metadata: &mut Metadata) -> Result<BTreeMap<String, u64>> {
    let live = users.iter().filter(|user| user.kind == "volume");
    let (plain, layered): (Vec<_>, Vec<_>) = live.partition(|user| user.snapshots == 0);
    let mut shares: BTreeMap<_, _> = plain.iter().map(|user| (user.id.clone(), 0)).collect();
    if layered.is_empty() {
        return Ok(shares);
    }
    let volumes = metadata.volumes().await?.into_iter();
    let volumes: BTreeMap<_, _> = volumes.map(|v| (id_text(&v.volume_id), v)).collect();
    let (daemons, metadata) = (volume::space::daemons(metadata).await?, &*metadata);
    let each = layered.into_iter().map(async |user| {
        let share = volume::space::snapshot_share(
            volumes.get(&user.id)?,
            user.used_bytes,
            metadata,
            &daemons,
        );
        Some((user.id.clone(), share.await?))
    });
    let found = futures::stream::iter(each).buffer_unordered(MEASURED_AT_ONCE);
    let found = found.take_until(tokio::time::sleep(metadata.timeout()));
    shares.extend(found.collect::<Vec<_>>().await.into_iter().flatten());
    Ok(shares)
}

fn remedy(user: &SpaceUser) -> String {
    match (user.kind.as_str(), user.snapshots) {
        ("trash", 0) => format!("ashlar trash purge {}", user.id),
        ("trash", _) => format!("ashlar trash purge {}, and delete its snapshots", user.id),
        ("deleted", 0) if !user.clones.is_empty() => {
            format!("flatten or delete its clones: {}", user.clones.join(", "))
        }
        ("deleted", 0) => "flatten or delete its clones".to_owned(),
        ("deleted", _) => "delete its snapshots (`ashlar snapshot list`)".to_owned(),
        (_, 0) => "run fstrim in it".to_owned(),
        _ => "delete snapshots, and run fstrim in it".to_owned(),
    }
}
