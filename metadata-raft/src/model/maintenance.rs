//! Maintenance: which volumes a storage daemon attaches because no client writes to them
//! (docs/internals/rebuild.md).

use super::volume::Volume;
use super::{Feature, State};

impl State {
    /// Whether a storage daemon may attach the volume: it has data, and no client writes to it.
    pub fn may_be_cared_for(&self, volume: &Volume) -> bool {
        let is_read = !volume.readers.is_empty();
        self.is_quiet(volume) && (!is_read || self.supports(Feature::MaintenanceBesideReaders))
    }

    /// Whether a volume needs a maintenance attachment for a rebuild. A volume that was never
    /// opened has nothing to rebuild.
    pub fn needs_care(&self, volume: &Volume) -> bool {
        self.is_quiet(volume) && volume.is_behind()
    }

    /// Whether a volume has data and no writer. Below level 5, it also must not expect one,
    /// unless that is an evicted client (R11).
    fn is_quiet(&self, volume: &Volume) -> bool {
        let is_eligible =
            self.supports(Feature::UnrestrictedMaintenance) || self.absent(volume.id).is_some();
        volume.is_quiet() || (is_eligible && volume.is_left_to_care() && volume.has_content())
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
