//! Disk discovery: selects a node's disks by paths and patterns, and formats the blank ones.
//!
//! Invariants:
//! - A device with foreign data, or in use, is not written to. Only on request does one that reads
//!   as random bytes count as blank.
//! - A pattern never selects a new partition, and excluding a disk excludes its partitions. A blank
//!   partition often belongs to the system disk. Only a literal path selects one.
//! - A disk that this node already serves stays listed whatever it looks like now, unless it is
//!   excluded itself: it may hold replicas, and the daemon reports what is wrong with it.
//! - Shortly after boot, so does a served disk that has not appeared yet. An enclosure or a
//!   multipath device may come up later than the node.

pub(crate) mod devices;
mod rescan;
mod selector;
pub(crate) mod shared_file;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_proto::ids::DiskId;
use procfs::Current as _;

use self::devices::{DeviceNumber, Devices};
pub use self::rescan::Rescan;
pub use self::selector::Selector;
use crate::config::{DiskEntry, NodeFile};
use crate::disk_file::{self, FormatRequest};
use crate::error::{DiskError, IdentityError};

/// Time after boot during which a missing disk is still expected to appear.
const LATE_DISK_WINDOW: Duration = Duration::from_secs(900);

/// Why discovery could not run. No disk was written to.
#[derive(Debug, thiserror::Error)]
pub enum DiscoverError {
    /// The node file is unreadable.
    #[error(transparent)]
    NodeFile(#[from] IdentityError),
    /// A directory of a pattern is unreadable.
    #[error("cannot expand a disk pattern")]
    Pattern(#[from] glob::GlobError),
}

/// The decision about one selected path.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It was blank and is now an Ashlar disk.
    Formatted(DiskId),
    /// It already was an Ashlar disk.
    Found(DiskId),
    /// This node has served it before.
    Known,
    /// A partition that this node has served before, but that would not be selected today.
    KnownPartition,
    /// It, or the disk that it is a partition of, is excluded.
    Excluded,
    /// It is not used, for this reason.
    Skipped(String),
}

impl Outcome {
    /// Whether the daemon is to serve the path.
    pub fn is_served(&self) -> bool {
        !matches!(self, Self::Excluded | Self::Skipped(_))
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Formatted(disk) => write!(f, "formatted as disk {disk}"),
            Self::Found(disk) => write!(f, "already formatted as disk {disk}"),
            Self::Known => f.write_str("served before"),
            Self::KnownPartition => f.write_str(
                "served before, and kept although it is a partition that would not be selected \
                 today; to release it, run `ashlar disk evacuate` and `ashlar disk remove`",
            ),
            Self::Excluded => f.write_str("excluded"),
            Self::Skipped(reason) => write!(f, "skipped: {reason}"),
        }
    }
}

/// Decides about every path that `disks` selects, and formats the blank ones. `data_dir` is the
/// daemon's data directory. The paths in the result have their symbolic links resolved.
///
/// # Errors
/// See [`DiscoverError`]. A problem with a single disk is an [`Outcome`], not an error.
pub fn discover(
    disks: &[Selector],
    exclude: &[Selector],
    data_dir: &Path,
) -> Result<BTreeMap<PathBuf, Outcome>, DiscoverError> {
    discover_with(disks, exclude, data_dir, false)
}

/// As [`discover`]. With `formats_random`, a disk that reads as random bytes counts as blank.
pub(crate) fn discover_with(
    disks: &[Selector],
    exclude: &[Selector],
    data_dir: &Path,
    formats_random: bool,
) -> Result<BTreeMap<PathBuf, Outcome>, DiscoverError> {
    // Opening a missing node file would create the node's identity, which is the daemon's job.
    let served = match data_dir.join("node.json").exists() {
        true => NodeFile::open(data_dir)?.disks().to_vec(),
        false => Vec::new(),
    };
    let node = Node {
        devices: Devices::of_this_machine(),
        served,
        is_booting: uptime().is_none_or(|uptime| uptime < LATE_DISK_WINDOW),
        formats_random,
    };
    node.discover(disks, exclude)
}

fn uptime() -> Option<Duration> {
    Some(procfs::Uptime::current().ok()?.uptime_duration())
}

struct Node {
    devices: Devices,
    served: Vec<DiskEntry>,
    is_booting: bool,
    formats_random: bool,
}

struct Exclusions {
    paths: Vec<PathBuf>,
    devices: Vec<DeviceNumber>,
}

impl Node {
    fn discover(
        &self,
        disks: &[Selector],
        exclude: &[Selector],
    ) -> Result<BTreeMap<PathBuf, Outcome>, DiscoverError> {
        self.discover_among(disks, exclude, |_| true)
    }

    fn discover_among(
        &self,
        disks: &[Selector],
        exclude: &[Selector],
        is_considered: impl Fn(&PathBuf) -> bool,
    ) -> Result<BTreeMap<PathBuf, Outcome>, DiscoverError> {
        // Each path, and whether a literal path selects it.
        let mut selected = BTreeMap::<PathBuf, bool>::new();
        for selector in disks {
            for path in selector.expand()? {
                *selected.entry(path).or_default() |= matches!(selector, Selector::Path(_));
            }
        }
        for DiskEntry { path, .. } in self.served.iter().filter(|_| self.is_booting) {
            if !path.exists() && disks.iter().any(|selector| selector.may_select(path)) {
                selected.entry(path.clone()).or_default();
            }
        }
        selected.retain(|path, _| is_considered(path));
        // Expanded last, so that a device that appears in between is not selected without its
        // exclusion.
        let mut paths = Vec::new();
        for selector in exclude {
            paths.extend(selector.expand()?);
        }
        let devices = paths.iter().filter_map(|p| (self.devices.number_of)(p));
        let devices = devices.collect();
        let exclusions = Exclusions { paths, devices };
        let decide = |(path, is_literal): (PathBuf, bool)| {
            let outcome = self.decide(&path, is_literal, &exclusions);
            (path, outcome)
        };
        Ok(selected.into_iter().map(decide).collect())
    }

    fn decide(&self, path: &Path, is_literal: bool, exclusions: &Exclusions) -> Outcome {
        let device = (self.devices.number_of)(path);
        let is_excluded = |device| exclusions.devices.contains(device);
        if exclusions.paths.iter().any(|p| p == path) || device.as_ref().is_some_and(is_excluded) {
            return Outcome::Excluded;
        }
        let parent = device.as_ref().map_or(Ok(None), |d| self.devices.parent(d));
        let refusal = match &parent {
            Ok(Some(disk)) if is_excluded(disk) => Some(Outcome::Excluded),
            Ok(Some(_)) if !is_literal => Some(Outcome::Skipped(
                "patterns do not select partitions; to use it, name it by its path".to_owned(),
            )),
            Ok(_) => None,
            Err(error) => Some(Outcome::Skipped(format!(
                "cannot tell from sysfs whether it is a partition: {error}"
            ))),
        };
        match (self.is_known(path), refusal) {
            (true, Some(_)) if parent.is_ok() => Outcome::KnownPartition,
            (true, _) => Outcome::Known,
            (false, Some(refusal)) => refusal,
            (false, None) => adopt(path, self.formats_random),
        }
    }

    /// Whether this node has served the disk at `path`. Device names may change at a reboot: an
    /// entry whose disk was found elsewhere says nothing about the device that has its name now.
    fn is_known(&self, path: &Path) -> bool {
        let by_path = |d: &DiskEntry| d.path == path && (!d.disk.is_nil() || !path.exists());
        let by_identity = || {
            let found = disk_file::identity(path);
            found.is_ok_and(|(superblock, _)| self.served.iter().any(|d| d.disk == superblock.disk))
        };
        self.served.iter().any(by_path) || (!self.served.is_empty() && by_identity())
    }
}

/// Accepts an Ashlar disk, even one that the previous daemon still locks, or formats a blank one.
fn adopt(path: &Path, formats_random: bool) -> Outcome {
    if let Ok((superblock, _)) = disk_file::identity(path) {
        return Outcome::Found(superblock.disk);
    }
    let mut formatted = disk_file::format(path, &FormatRequest::default());
    if matches!(formatted, Err(DiskError::Foreign { .. })) && disk_file::looks_random(path) {
        if !formats_random {
            let why = "it reads as random bytes, like a new encrypted cloud disk or data that is \
                       encrypted without a header; if it is new, set storage.formatRandomDisks \
                       (--format-random)";
            return Outcome::Skipped(why.to_owned());
        }
        let forced = FormatRequest {
            force: true,
            ..FormatRequest::default()
        };
        formatted = disk_file::format(path, &forced);
    }
    match formatted {
        Ok(superblock) => Outcome::Formatted(superblock.disk),
        Err(error) => {
            let (text, prefix) = (error.to_string(), format!("{}: ", path.display()));
            Outcome::Skipped(text.strip_prefix(&prefix).unwrap_or(&text).to_owned())
        }
    }
}
