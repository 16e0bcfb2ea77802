//! The times of a volume's lock (docs/internals/locks.md).

use std::time::Duration;

/// The first feature level at which locks have owners.
pub const LEVEL: u32 = 9;
/// The owner renews its lock this often.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Without a renewal for this long, another command may take the lock over (O4).
pub const TAKE_OVER_AFTER: Duration = Duration::from_secs(5);
/// Without a renewal for this long, the lock is a condition (O5).
pub const REPORT_AFTER: Duration = Duration::from_secs(10);
/// Without a renewal for this long, the leader ends the operation (O5).
pub const ROLL_BACK_AFTER: Duration = Duration::from_secs(60);

/// On an imported volume. Its value is unique, so that no import continues in the volume of another.
pub const IMPORT_LABEL: &str = "ashlar.io/import";
/// The value of [`crate::labels::UNDO`] from a client that knows O2. An older one writes `true`, and
/// deletes the snapshot itself also after a success.
pub const UNDO_OF_OWNER: &str = "owner";
