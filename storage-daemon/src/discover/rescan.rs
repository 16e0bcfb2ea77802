//! Discovery of disks that appear while the daemon runs.
//!
//! Invariants:
//! - Only a device that has appeared since the start is considered, and only once. So a removed
//!   disk does not come back by itself.
//! - A device is left alone for a whole interval. Another storage driver that has just attached it
//!   has formatted or opened it by then.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::devices::Devices;
use super::{DiscoverError, Node, Outcome, Selector};
use crate::daemon::Daemon;
use crate::error::DiskError;

/// A path and its inode, which changes when another device takes the name.
type Device = (PathBuf, u64);

/// The patterns to watch, and what they have matched.
#[derive(Debug)]
pub struct Rescan {
    disks: Vec<Selector>,
    exclude: Vec<Selector>,
    /// Present at the last scan.
    seen: BTreeSet<Device>,
    /// Those of them that were new then.
    settling: BTreeSet<Device>,
    pub(crate) formats_random: bool,
}

impl Rescan {
    /// Notes the devices that are present now.
    ///
    /// # Errors
    /// If a directory of a pattern is unreadable.
    pub fn new(disks: Vec<Selector>, exclude: Vec<Selector>) -> Result<Self, DiscoverError> {
        Ok(Self {
            seen: present(&disks)?,
            disks,
            exclude,
            settling: BTreeSet::new(),
            formats_random: false,
        })
    }

    /// Decides about the devices that have settled, and formats the blank ones. Blocks.
    pub(super) fn scan(&mut self) -> Result<BTreeMap<PathBuf, Outcome>, DiscoverError> {
        let now = present(&self.disks)?;
        let settled = self.settling.intersection(&now);
        let settled: BTreeSet<&PathBuf> = settled.map(|(path, _)| path).collect();
        let node = Node {
            devices: Devices::of_this_machine(),
            served: Vec::new(),
            is_booting: false,
            formats_random: self.formats_random,
        };
        let found =
            node.discover_among(&self.disks, &self.exclude, |path| settled.contains(path))?;
        self.settling = now.difference(&self.seen).cloned().collect();
        self.seen = now;
        Ok(found)
    }

    /// Scans at every interval, and serves the new disks.
    pub async fn run(mut self, daemon: Arc<Daemon>, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            let scan = tokio::task::spawn_blocking(move || (self.scan(), self));
            let Ok((found, this)) = scan.await else {
                return;
            };
            self = this;
            let found = found.inspect_err(|error| tracing::warn!(%error, "cannot look for disks"));
            for (path, outcome) in found.unwrap_or_default() {
                tracing::info!(path = %path.display(), %outcome, "a new device matches --discover");
                if !outcome.is_served() {
                    continue;
                }
                match daemon.add_disk(&path, None, BTreeMap::new()).await {
                    Ok(_) | Err(DiskError::AlreadyServed { .. }) => {}
                    Err(error) => tracing::error!(%error, "cannot serve a new disk"),
                }
            }
        }
    }
}

fn present(disks: &[Selector]) -> Result<BTreeSet<Device>, DiscoverError> {
    let mut found = BTreeSet::new();
    for selector in disks {
        for path in selector.expand()? {
            if let Ok(file) = path.metadata() {
                found.insert((path, file.ino()));
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_disk_of_random_bytes_is_formatted_only_on_request_and_never_with_a_header() {
        use std::io::Read as _;
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let mut bytes = vec![0; 64 << 20];
        let mut random = std::fs::File::open("/dev/urandom").unwrap();
        random.read_exact(&mut bytes).unwrap();
        let pattern = || vec![root.join("*").to_str().unwrap().parse().unwrap()];
        let mut rescans = [false, true].map(|formats_random| Rescan {
            formats_random,
            ..Rescan::new(pattern(), Vec::new()).unwrap()
        });
        std::fs::write(root.join("new"), &bytes).unwrap();
        bytes[4096..4128].fill(0);
        std::fs::write(root.join("header"), &bytes).unwrap();
        let [cautious, bold] = rescans.each_mut().map(|rescan| {
            rescan.scan().unwrap();
            rescan.scan().unwrap()
        });
        assert!(
            cautious[&root.join("new")]
                .to_string()
                .contains("formatRandomDisks")
        );
        assert!(matches!(bold[&root.join("new")], Outcome::Formatted(_)));
        assert!(matches!(bold[&root.join("header")], Outcome::Skipped(_)));
        assert!(std::fs::read(root.join("header")).unwrap() == bytes);
    }

    #[test]
    fn only_a_new_device_is_formatted_and_only_after_it_has_settled() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let plug = |name: &str| {
            let file = std::fs::File::create(root.join(name)).unwrap();
            file.set_len(256 << 20).unwrap();
        };
        let pattern = |text: &str| vec![root.join(text).to_str().unwrap().parse().unwrap()];
        plug("old");
        let mut rescan = Rescan::new(pattern("*"), pattern("excluded")).unwrap();
        ["new", "excluded", "taken"].into_iter().for_each(plug);
        assert_eq!(rescan.scan().unwrap(), BTreeMap::new());

        std::fs::write(root.join("taken"), vec![1; 4 << 20]).unwrap();
        let found = rescan.scan().unwrap();
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(matches!(found[&root.join("new")], Outcome::Formatted(_)));
        assert!(matches!(found[&root.join("taken")], Outcome::Skipped(_)));
        assert_eq!(found[&root.join("excluded")], Outcome::Excluded);
        assert_eq!(rescan.scan().unwrap(), BTreeMap::new());
    }
}
