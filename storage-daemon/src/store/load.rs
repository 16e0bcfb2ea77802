//! A summary of store activity, which lets components yield to each other without borrowing each
//! other.
//!
//! The dispatcher samples it for each call. A component never stores it, and never uses it to learn
//! its own state.

/// What the other components are doing at the time of a call.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    /// The store is neither recovering nor closing.
    pub(crate) ready: bool,
    /// Updates are waiting for WAL space.
    pub(crate) updates_queued: bool,
    /// The scheduler holds writes back until the running write-back pass has advanced.
    pub(crate) quota_spent: bool,
    /// Replica slot changes are queued or in flight.
    pub(crate) slots_busy: bool,
    /// One of those changes drops a replica.
    pub(crate) dropping_replica: bool,
    /// A write was recently told to retry for lack of a free page.
    pub(crate) out_of_pages: bool,
    /// A write-back pass is running.
    pub(crate) writing_back: bool,
    /// Write-back passes started so far.
    pub(crate) passes_started: u64,
}
