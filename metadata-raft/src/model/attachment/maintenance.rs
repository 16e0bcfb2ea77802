//! The maintenance that a volume needs, and what keeps a storage daemon from attaching it
//! (docs/internals/rebuild.md, "Maintenance attachments").
//!
//! Invariant: commands, planners, eviction and health all decide by [`State::maintenance`].

use ashlar_proto::ids::ClientId;

use super::table::Phase;
use crate::model::{AttachMode, Feature, State, Volume};

/// Work that needs a primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Job {
    Rebuild,
    Scrub,
    /// One open and close. It reconciles after an unclean close (R2), or creates the replicas of a
    /// clone that has a snapshot or is to be flattened (C7).
    Open,
    /// One open and close, which fences the last multi-attach primary (W12).
    Fence,
}

/// Why no storage daemon may attach a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Obstacle {
    /// A client is the primary, and does the work while it lives.
    Primary {
        client: ClientId,
        is_evictable: bool,
    },
    /// The volume was never opened, and inherits nothing.
    NoData,
    /// The volume has or expects clients, and the cluster's level lacks this feature.
    Upgrade(Feature),
}

pub(crate) struct Maintenance {
    needed: [Option<Job>; 4],
    pub obstacle: Option<Obstacle>,
}

impl Maintenance {
    /// Whether a daemon is to attach the volume for a job. A fence waits for no upgrade.
    pub fn is_due(&self, job: Job) -> bool {
        self.needed.contains(&Some(job)) && (self.obstacle.is_none() || job == Job::Fence)
    }

    /// The most urgent job that is due.
    pub fn due(&self) -> Option<Job> {
        self.needed
            .into_iter()
            .flatten()
            .find(|job| self.is_due(*job))
    }
}

impl State {
    pub(crate) fn maintenance(&self, volume: &Volume) -> Maintenance {
        let phase = self.phase(volume);
        let has_snapshot = volume.parent.is_some() && !volume.layers.live.is_empty();
        let lacks_replicas = !volume.opened_once && (has_snapshot || self.is_to_flatten(volume));
        let is_unreconciled = volume.holder.is_none() && !volume.clean;
        // One of the multi-attach clients is about to open it.
        let is_vacant = phase == Phase::Vacant;
        Maintenance {
            needed: [
                volume.is_behind().then_some(Job::Rebuild),
                self.records
                    .of(volume.id)
                    .is_scrubbing()
                    .then_some(Job::Scrub),
                (!is_vacant && (lacks_replicas || is_unreconciled)).then_some(Job::Open),
                (is_vacant && volume.has_content() && !volume.clean).then_some(Job::Fence),
            ],
            obstacle: self.obstacle(volume, phase),
        }
    }

    fn obstacle(&self, volume: &Volume, phase: Phase) -> Option<Obstacle> {
        let feature = match phase {
            Phase::Exclusive | Phase::Shared => {
                return volume.holder.as_ref().map(|primary| Obstacle::Primary {
                    client: primary.client,
                    is_evictable: primary.mode == AttachMode::Lasting
                        || self.supports(Feature::UnrestrictedMaintenance),
                });
            }
            _ if !volume.has_content() => return Some(Obstacle::NoData),
            Phase::Evicted => return None,
            _ if volume.reverting.is_some() => Feature::UnrestrictedMaintenance,
            Phase::ReadOnly => Feature::MaintenanceBesideReaders,
            _ if volume.publications.is_empty() => return None,
            Phase::Detached | Phase::Vacant | Phase::Returning => Feature::UnrestrictedMaintenance,
        };
        (!self.supports(feature)).then_some(Obstacle::Upgrade(feature))
    }
}

/// The released views of a volume's maintenance.
impl State {
    /// Whether a storage daemon may attach the volume: it has data, and no client writes to it.
    pub fn may_be_cared_for(&self, volume: &Volume) -> bool {
        self.maintenance(volume).obstacle.is_none()
    }

    /// Whether an offline rebuild is due, or waits only for read-only clients to leave.
    pub fn needs_care(&self, volume: &Volume) -> bool {
        let readers = Obstacle::Upgrade(Feature::MaintenanceBesideReaders);
        volume.is_behind()
            && self
                .maintenance(volume)
                .obstacle
                .is_none_or(|o| o == readers)
    }

    /// Whether any maintenance is due.
    pub fn is_to_be_cared_for(&self, volume: &Volume) -> bool {
        self.maintenance(volume).due().is_some()
    }

    /// Whether an offline rebuild or scrub is due.
    pub fn is_to_be_held(&self, volume: &Volume) -> bool {
        matches!(
            self.maintenance(volume).due(),
            Some(Job::Rebuild | Job::Scrub)
        )
    }

    /// Whether a daemon is to open the volume once, to reconcile it or to create its replicas.
    pub fn is_to_be_opened(&self, volume: &Volume) -> bool {
        self.maintenance(volume).is_due(Job::Open)
    }

    /// Whether multi-attach clients have no primary, and the last one did not close the volume.
    pub fn is_left_open(&self, volume: &Volume) -> bool {
        self.maintenance(volume).is_due(Job::Fence)
    }
}
