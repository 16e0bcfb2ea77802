//! Maintenance: which volumes a storage daemon attaches because no client writes to them
//! (docs/internals/rebuild.md).

use super::State;
use super::volume::Volume;

/// The feature level from which on daemons care for volumes that have readers.
const BESIDE_READERS: u32 = 2;

/// The feature level from which every volume without a primary gets maintenance, and any
/// unreachable primary can be evicted.
const UNRESTRICTED: u32 = 5;

impl State {
    /// Whether publications, multi-attach clients and unfinished reverts allow maintenance.
    pub(crate) fn maintains_every_volume(&self) -> bool {
        self.level().0 >= UNRESTRICTED
    }

    /// Whether a storage daemon may attach the volume: it has data, and no client writes to it.
    pub fn may_be_cared_for(&self, volume: &Volume) -> bool {
        let is_read = !volume.readers.is_empty();
        self.is_quiet(volume) && (!is_read || self.cares_beside_readers())
    }

    /// Whether a volume needs a maintenance attachment for a rebuild. A volume that was never
    /// opened has nothing to rebuild.
    pub fn needs_care(&self, volume: &Volume) -> bool {
        self.is_quiet(volume) && volume.is_behind()
    }

    /// Whether a volume has data and no writer. Below [`UNRESTRICTED`], it also must not expect one,
    /// unless that is an evicted client (R11).
    fn is_quiet(&self, volume: &Volume) -> bool {
        let is_eligible = self.maintains_every_volume() || self.absent(volume.id).is_some();
        volume.is_quiet() || (is_eligible && volume.is_left_to_care() && volume.has_content())
    }

    /// Whether one may do so beside readers (R10). Members of the first release apply the same log, and would refuse it.
    pub(super) fn cares_beside_readers(&self) -> bool {
        self.level().0 >= BESIDE_READERS
    }

    /// Whether a storage daemon is to hold the volume, as nobody else does.
    pub fn is_to_be_cared_for(&self, volume: &Volume) -> bool {
        self.is_to_be_held(volume) || self.is_to_be_opened(volume) || self.is_left_open(volume)
    }

    /// Whether that takes long: something is to be rebuilt, or to be scrubbed.
    pub fn is_to_be_held(&self, volume: &Volume) -> bool {
        let has_work = self.needs_care(volume) || self.scrubs.is_running(volume.id);
        has_work && self.may_be_cared_for(volume)
    }

    /// Whether it only has to be opened and closed: a clone that is to be made independent (C7), or of which somebody has a snapshot to read,
    /// gets its replicas by that, and a volume that was not closed cleanly is reconciled (R2).
    pub fn is_to_be_opened(&self, volume: &Volume) -> bool {
        let is_read = volume.parent.is_some() && !volume.layers.live.is_empty();
        let is_unmade = !volume.opened_once && (is_read || self.is_to_flatten(volume));
        let is_unsettled = volume.holder.is_none() && !volume.clean;
        // Of those who share it one is about to open it.
        let is_left = self.may_be_cared_for(volume) && self.sharing(volume.id).is_none();
        is_left && (is_unmade || is_unsettled)
    }
}
