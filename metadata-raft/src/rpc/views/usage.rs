//! `v1/usage`: what volumes take, by the values of a label (a team, a cost centre) and by pool.

use std::collections::BTreeMap;

use super::Scene;
use crate::dashboard::view;

/// By a label; empty: only by pool.
pub(super) fn by(scene: &Scene<'_>, label: &str) -> view::Usage {
    let mut rows = BTreeMap::<(String, String), view::UsageRow>::new();
    for volume in scene.state.volumes().filter(|v| !v.hidden) {
        let value = volume.labels.get(label).cloned().unwrap_or_default();
        let pool = scene.state.pool(volume.pool);
        let pool = pool.map(|p| p.name.clone()).unwrap_or_default();
        let row = rows.entry((value, pool)).or_default();
        row.volumes += 1;
        row.size_bytes += volume.size_bytes;
        row.provisioned_bytes += volume.size_bytes.saturating_mul(volume.replicas.into());
        row.used_bytes += scene.view.volume_bytes(volume);
    }
    let rows = rows
        .into_iter()
        .map(|((value, pool), row)| view::UsageRow { value, pool, ..row });
    view::Usage {
        by: label.to_owned(),
        rows: rows.collect(),
    }
}
