//! Background jobs for snapshots and clones: coalescing and flattening.
//!
//! Each job begins at most one step per tick, which shares the thread with clients. The engine's
//! scheduler shares the device, by delaying the jobs' reads.

pub(super) mod coalesce;
pub(super) mod copy;
pub(super) mod flatten;

use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::load::Load;
use coalesce::Coalescer;
use flatten::Flattener;

/// Maximum chunks examined per event.
pub(crate) const CHUNKS_PER_EVENT: usize = 16;

/// Coalescing runs alongside write-back, and flattening alternates with it.
#[derive(Default)]
pub(crate) struct SnapshotJobs {
    pub(crate) coalescer: Coalescer,
    pub(crate) flattener: Flattener,
}

impl SnapshotJobs {
    /// Lets each job begin another step.
    #[inline]
    pub(super) fn on_tick(&mut self) {
        self.coalescer.on_tick();
        self.flattener.on_tick();
    }

    /// Whether an overdue flattening step must start before the next write-back pass.
    #[inline]
    pub(super) fn has_overdue_step(
        &self,
        load: Load,
        device: &Device,
        contents: &Contents,
    ) -> bool {
        self.flattener.may_start(load, device, contents) && self.flattener.is_overdue(device.now)
    }

    /// Whether a step is running or can start now. Idle write-back waits for this to end, to avoid
    /// one pass per step.
    #[inline]
    pub(super) fn is_active(&self, load: Load, device: &Device, contents: &Contents) -> bool {
        !self.coalescer.is_idle()
            || !self.flattener.is_idle()
            || self
                .coalescer
                .deadline(load, contents)
                .is_some_and(|at| at <= device.now)
            || self.flattener.is_due(load, device, contents)
    }
}
