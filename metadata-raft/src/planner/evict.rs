//! Selection of unreachable primaries that block a rebuild (docs/internals/attachments.md, R11).
//!
//! Invariants:
//! - A primary is evicted only if a rebuild then becomes possible. Below feature level 5, it must
//!   also be able to reattach.
//! - An evicted client loses its grant only if a power loss keeps the rebuild waiting for it.
//! - A round selects at most [`ROUND_MAX`] primaries.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{ClientId, Epoch, ReplicaState, VolumeId};

use super::{DiskView, offline_rebuild};
use crate::model::{Action, Feature, Group, Obstacle, Operation, Replica, State, Volume};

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
    let scrubbed = state.scrubbing().filter_map(|id| state.volume(id));
    let mut found = BTreeMap::new();
    for volume in state.rebuilds().chain(behind).chain(scrubbed) {
        if let Some(Obstacle::Primary {
            client,
            is_evictable: true,
        }) = state.maintenance(volume).obstacle
            && is_silent(client)
            && (offline_rebuild::rebuildable(state, volume, view).is_some()
                || needs_exclusion(volume, view))
        {
            let one = Silent {
                volume: volume.id,
                client,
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

/// Whether a replica has lost data, and can be rebuilt once the primary of a scrub has excluded it.
fn needs_exclusion(volume: &Volume, view: &dyn DiskView) -> bool {
    let has_lost_data = |r: &Replica| view.has_lost_data(r.disk, volume.id);
    let is_source =
        |r: &Replica| r.state == ReplicaState::InSync && view.alive(r.disk) && !has_lost_data(r);
    volume.all_replicas().any(|(_, r)| has_lost_data(r))
        && volume
            .groups
            .iter()
            .all(|group| group.iter().any(is_source))
}

/// An evicted client that is to lose its grant.
pub(crate) struct Detach {
    pub volume: VolumeId,
    pub client: ClientId,
    evicted_grant: Option<Epoch>,
}

impl Detach {
    pub fn action(&self) -> Action {
        Action::Detach {
            volume: self.volume,
            client: self.client,
            evicted_grant: self.evicted_grant,
        }
    }
}

/// The evicted clients to detach, because a rebuild waits for their return (R11, rule 6).
/// `is_stalled`: whether a volume's maintenance makes no progress.
pub(crate) fn plan_detaches(
    state: &State,
    view: &dyn DiskView,
    is_silent: impl Fn(ClientId) -> bool,
    is_stalled: impl Fn(VolumeId) -> bool,
) -> Vec<Detach> {
    if !state.supports(Feature::UnrestrictedMaintenance) {
        return Vec::new();
    }
    // Only its store knows whether a replica is suspect. A new incarnation is a precondition.
    let has_rebooted = |r: &Replica| {
        let disk = state.disk(r.disk);
        disk.is_some_and(|disk| disk.incarnation != r.incarnation)
    };
    let may_be_suspect = |group: &Group| {
        let in_sync = group.iter().filter(|r| r.state == ReplicaState::InSync);
        let mut live = in_sync.filter(|r| view.alive(r.disk)).peekable();
        live.peek().is_some() && live.all(has_rebooted)
    };
    let is_harmed = |id: &VolumeId| state.volume(*id).is_some_and(|v| needs_exclusion(v, view));
    let waiting: BTreeSet<VolumeId> = state
        .scrubbing()
        .filter(is_harmed)
        .chain(state.neglected())
        .collect();
    let blocking = waiting.into_iter().filter_map(|id| {
        let (volume, grant) = (state.volume(id)?, state.absent(id)?);
        let blocks = volume.groups.iter().any(may_be_suspect) && is_stalled(id);
        (blocks && is_silent(grant.client)).then(|| Detach {
            volume: id,
            client: grant.client,
            evicted_grant: state.supports(Feature::Extensions).then_some(grant.epoch),
        })
    });
    blocking.take(ROUND_MAX).collect()
}
