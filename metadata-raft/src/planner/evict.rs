//! Selection of unreachable primaries that block a rebuild (docs/internals/attachments.md, R11).
//!
//! Invariants:
//! - A primary is evicted only if a rebuild then becomes possible. Below feature level 5, it must
//!   also be able to reattach.
//! - A round selects at most [`ROUND_MAX`] primaries.

use std::collections::BTreeMap;

use ashlar_proto::ids::{ClientId, Epoch, VolumeId};

use super::{DiskView, offline_rebuild};
use crate::model::{AttachMode, Operation, State};

/// Holders that one round is about.
pub const ROUND_MAX: usize = 100;

/// One of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Silent {
    /// The volume.
    pub volume: VolumeId,
    /// Its holder.
    pub client: ClientId,
    /// The volume's epoch.
    pub epoch: Epoch,
}

impl Silent {
    /// The command that sets it aside.
    pub fn operation(&self) -> Operation {
        Operation::SetAside {
            volume: self.volume,
            client: self.client,
            epoch: self.epoch,
        }
    }
}

/// Plans one round; `is_silent`: whether nothing was heard of a client for long.
pub fn plan(
    state: &State,
    view: &dyn DiskView,
    is_silent: impl Fn(ClientId) -> bool,
) -> Vec<Silent> {
    let disks = state.disks().filter(|d| view.alive(d.id));
    let behind = disks.flat_map(|d| state.repairable_on(d.id));
    let behind = behind.filter_map(|id| state.volume(id));
    let is_evictable = |mode| {
        mode == AttachMode::Lasting
            || (mode == AttachMode::Exclusive && state.maintains_every_volume())
    };
    let mut found = BTreeMap::new();
    for volume in state.rebuilds().chain(behind) {
        let holder = volume.holder.as_ref();
        let holder = holder.filter(|h| is_evictable(h.mode) && is_silent(h.client));
        if let Some(holder) = holder
            && offline_rebuild::rebuildable(state, volume, view).is_some()
        {
            let one = Silent {
                volume: volume.id,
                client: holder.client,
                epoch: volume.epoch,
            };
            found.insert(volume.id, one);
        }
        if found.len() >= ROUND_MAX {
            break;
        }
    }
    found.into_values().collect()
}
