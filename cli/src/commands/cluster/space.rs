//! `ashlar cluster space`: what uses the disks, and what would free most.

use metadata_raft::reports::{Space, SpaceUser};

use crate::commands::Context;
use crate::error::Result;
use crate::output::{Column, cell};
use crate::size;

/// Runs `cluster space`.
pub async fn show(pool: Option<&str>, context: &mut Context) -> Result<()> {
    let query = [("pool", pool.unwrap_or_default())];
    let space: Space = context.metadata.view("space", &query).await?;
    let (used, capacity) = (space.used_bytes, space.capacity_bytes);
    let fields = [
        ("Volumes and snapshots", size::format(space.volume_bytes)),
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
    context.output.object(&space, &fields)?;
    if space.largest.is_empty() {
        return Ok(());
    }
    let header = [
        Column::Left("largest"),
        Column::Left("claim"),
        Column::Right("used"),
        Column::Right("snapshots"),
        Column::Left("to free it"),
    ];
    let rows = space.largest.iter().map(|user| {
        vec![
            cell(&user.name),
            cell(user.claim.as_deref().unwrap_or("-")),
            cell(size::format(user.used_bytes)),
            cell(user.snapshots),
            cell(remedy(user)),
        ]
    });
    context.output.text("")?;
    context.output.table(&header, rows.collect())
}

fn remedy(user: &SpaceUser) -> String {
    match (user.kind.as_str(), user.snapshots) {
        ("trash", 0) => format!("ashlar trash purge {}", user.id),
        ("trash", _) => format!("ashlar trash purge {}, and delete its snapshots", user.id),
        ("deleted", 0) => "flatten or delete its clones".to_owned(),
        ("deleted", _) => "delete its snapshots (`ashlar snapshot list`)".to_owned(),
        (_, 0) => "run fstrim in it".to_owned(),
        _ => "delete snapshots, and run fstrim in it".to_owned(),
    }
}
