//! Items for Ashlar's own binaries. They may change in any release.

/// Command errors and their exit codes.
pub mod error {
    pub use crate::error::*;
}

/// The parser of points in time.
pub mod time {
    pub use crate::time::*;
}
