//! Replica timeouts: how long a session waits before it fails, excludes or retries a replica.
//!
//! Intervals that only pace one component, such as rebuild polling, are defined with it.

use std::time::Duration;

// Leases (R6).

/// The read lease (R6). An open after an unclean close waits this long.
pub const LEASE: Duration = Duration::from_secs(2);
/// The part of the lease that a client leaves unused, to allow for clock drift.
pub const LEASE_DRIFT_MARGIN: Duration = Duration::from_millis(200);

// Failure detection.

/// A replica has failed after this long with a request outstanding and neither a response nor
/// [progress](super::SessionEvent::ReplicaProgress). It is pinged after a third of this time.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(1200);
/// An otherwise responsive replica has failed when one request is outstanding for this long.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// Progress on a congested connection extends [`REQUEST_TIMEOUT`] up to this limit.
pub const CONGESTED_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

// Retries.

/// The first reconnect delay. It doubles up to [`RECONNECT_BACKOFF_MAX`].
pub const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The longest reconnect delay.
pub const RECONNECT_BACKOFF_MAX: Duration = Duration::from_millis(800);
/// The delay after a `Busy` response.
pub const BUSY_BACKOFF: Duration = Duration::from_millis(10);
/// The delay before retrying a full rebuild target that cannot be excluded yet.
pub const FULL_TARGET_BACKOFF: Duration = Duration::from_millis(200);

// Exclusion (R1, R4, R5).

/// An open excludes a replica that is unreachable for this long.
pub const OPEN_TIMEOUT: Duration = Duration::from_millis(1500);
/// After all replicas of a group failed and one has returned, the others get this long to return.
pub const BLACKOUT_GRACE: Duration = Duration::from_millis(1000);
/// The same after a power loss. Boot times vary, and an excluded replica needs a rebuild.
pub const POWER_LOSS_GRACE: Duration = Duration::from_secs(30);
/// Replicas that fail within this window, such as the disks of one node, are excluded together.
pub const EXCLUSION_BATCH_WINDOW: Duration = Duration::from_millis(20);
/// A maintenance attachment that is closing waits this long for a failed replica.
pub const MAINTENANCE_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

// Unreadable data (R2, R7, R8).

/// A read fails when no in-sync replica has returned an intact block for this long.
pub const BAD_BLOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// Reconciliation retries an unreadable block for this long, because read errors can be transient.
/// An open waits for the lease meanwhile.
pub const RECONCILE_READ_TIMEOUT: Duration = Duration::from_millis(1500);
