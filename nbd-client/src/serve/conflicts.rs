//! Conflicts between the exports of one process, found before any is opened.

use std::collections::{BTreeMap, BTreeSet};

use crate::client::{Endpoint, OpenSpec};

/// Each export of a volume or of its snapshots takes a thread.
const EXPORTS_PER_VOLUME_MAX: usize = 64;

/// The fewest workers that can serve `specs`, or the reason why one process cannot.
pub(super) fn workers_needed(specs: &[OpenSpec]) -> Result<usize, String> {
    let mut by_volume = BTreeMap::<_, BTreeSet<_>>::new();
    let mut by_address = BTreeMap::new();
    for spec in specs {
        let kind = spec.snapshot.map_or("volume", |_| "snapshot");
        let refuse = |why: &str| Err(format!("cannot export {kind} {:?}: {why}", spec.name));
        let exports = by_volume.entry(spec.volume).or_default();
        if !exports.insert(spec.snapshot.map(|snapshot| snapshot.id)) {
            return refuse("it is listed twice; one export accepts several connections");
        }
        if exports.len() > EXPORTS_PER_VOLUME_MAX {
            return refuse(&format!(
                "its volume already has {EXPORTS_PER_VOLUME_MAX} exports; start another process"
            ));
        }
        let address = match &spec.endpoint {
            Endpoint::Unix(path) => path.display().to_string(),
            Endpoint::Tcp(address, _) if address.port() != 0 => address.to_string(),
            Endpoint::Tcp(..) | Endpoint::Given => continue,
        };
        if let Some(other) = by_address.insert(address.clone(), &spec.name) {
            return refuse(&format!(
                "{other:?} also uses {address}; give each its own address"
            ));
        }
    }
    Ok(by_volume.values().map(BTreeSet::len).max().unwrap_or(1))
}
