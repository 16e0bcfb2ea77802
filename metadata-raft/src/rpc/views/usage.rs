//! `v1/usage`: what volumes take, by the values of a label (a team, a cost centre) and by pool.
//! `v1/space`: what else the disks hold.

use std::collections::BTreeMap;

use super::Scene;
use crate::consensus::fault::Fault;
use crate::dashboard::view;
use crate::health;
use crate::leader::liveness::View;
use crate::model::{Disk, no_such_pool};
use crate::reports::Space;

/// Volumes that `v1/space` lists.
const USERS_DEFAULT: u64 = 20;
const USERS_MAX: u64 = 5000;

/// The space of all disks, or of those that a pool selects.
pub(super) fn space(
    view: &View<'_>,
    pool: Option<&str>,
    limit: Option<u64>,
) -> Result<Space, Fault> {
    let state = view.state;
    let find = |name| state.pool_by_name(name).ok_or_else(|| no_such_pool(name));
    let pool = pool.map(find).transpose()?;
    let is_selected = |disk: &&Disk| {
        let node = state.node(disk.node);
        pool.is_none_or(|pool| node.is_some_and(|node| pool.spec.selects(disk, node)))
    };
    let limit = limit.unwrap_or(USERS_DEFAULT).min(USERS_MAX) as usize;
    Ok(health::space::of(
        view,
        state.disks().filter(is_selected),
        limit,
    ))
}

/// By a label; empty: only by pool.
pub(super) fn by(scene: &Scene<'_>, label: &str) -> view::Usage {
    let mut rows = BTreeMap::<(String, String), view::UsageRow>::new();
    for volume in scene.state.volumes() {
        // The trash, snapshots and clones keep the data of a deleted volume.
        let used_bytes = scene.view.volume_bytes(volume);
        if volume.hidden && used_bytes == 0 {
            continue;
        }
        let value = volume.labels.get(label).cloned().unwrap_or_default();
        let pool = scene.state.pool(volume.pool);
        let pool = pool.map(|p| p.name.clone()).unwrap_or_default();
        let row = rows.entry((value, pool)).or_default();
        row.used_bytes += used_bytes;
        if volume.hidden {
            continue;
        }
        row.volumes += 1;
        row.size_bytes += volume.size_bytes;
        row.provisioned_bytes += volume.size_bytes.saturating_mul(volume.replicas.into());
    }
    let rows = rows
        .into_iter()
        .map(|((value, pool), row)| view::UsageRow { value, pool, ..row });
    view::Usage {
        by: label.to_owned(),
        rows: rows.collect(),
    }
}
