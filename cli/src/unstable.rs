//! Items for Ashlar's own binaries. They may change in any release.

/// Command errors and their exit codes.
pub mod error {
    pub use crate::error::*;
}
