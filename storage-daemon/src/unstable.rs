//! Items for Ashlar's other crates. They may change in any release.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::discover::{self, DiscoverError, Outcome, Rescan, Selector};
use crate::engine::DiskEngine;
#[cfg(any(test, feature = "planted-bugs"))]
pub use crate::reference_store::ReferenceStore;
use crate::store::Store;

/// Whether an engine's disk should now start to write out its completed buffered writes. Omitting that
/// only slows commits down.
pub fn take_write_out(engine: &mut DiskEngine<Store>) -> bool {
    engine.take_write_out()
}

/// As [`discover::discover`]. With `formats_random`, a disk that reads as random bytes is blank.
///
/// # Errors
/// See [`DiscoverError`].
pub fn discover_disks(
    disks: &[Selector],
    exclude: &[Selector],
    data_dir: &Path,
    formats_random: bool,
) -> Result<BTreeMap<PathBuf, Outcome>, DiscoverError> {
    discover::discover_with(disks, exclude, data_dir, formats_random)
}

/// Sets whether a new disk that reads as random bytes counts as blank.
pub fn set_formats_random(rescan: &mut Rescan, formats_random: bool) {
    rescan.formats_random = formats_random;
}
