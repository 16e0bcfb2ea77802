//! Mapping of disks to paths, despite renamed devices, multipath, and copies made with `dd`.
//!
//! Invariants:
//! - A disk is served at one path, because two stores would corrupt each other. The path is claimed
//!   under the node file's lock before any write.
//! - Of several copies present at startup, the newest is served. An outdated copy is never accepted
//!   at another path, because it would silently lack acknowledged writes.
//! - A command-line path means whichever disk is there. If none is, it means a disk of the last
//!   run that has another device name now. An added path means the disk that was
//!   added, which is searched for among similar devices. Errors never suggest formatting a device
//!   that took its place.
//! - The search for a missing disk reads each other device only once.
//! - Lock order: the node file, then the slots.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_proto::disk_secret::DiskSecret;
use ashlar_proto::ids::DiskId;
use futures::future::join_all;

use super::{Daemon, Slot, blocking};
use crate::disk_file;
use crate::disk_thread::DiskState;
use crate::error::DiskError;
use crate::format::Superblock;

/// For so long a device is asked what it is where others do not have to wait for it: it may have to spin up.
const LOOK_TIMEOUT: Duration = Duration::from_secs(5);

/// Devices that were asked what they are, with the numbers that the kernel gave them when they appeared.
pub(super) type Asked = BTreeSet<(PathBuf, Option<u64>)>;

impl Slot {
    /// Whether a disk is served here, or being opened.
    fn serves(&self, disk: DiskId) -> bool {
        let is_open = match &self.handle {
            None => self.failure.is_none(),
            Some(handle) => matches!(
                *handle.state().borrow(),
                DiskState::Opening | DiskState::Serving { .. }
            ),
        };
        is_open && self.disk == disk
    }
}

impl Daemon {
    /// The paths of the command line. One without a disk is replaced by the new name of a device
    /// that the command line named in the last run.
    pub(super) async fn follow_renamed_devices(&self) -> Vec<PathBuf> {
        let mut listed = self.config.disks.clone();
        let known = self.file.lock().await.disks().to_vec();
        let looks = look_at(listed.clone()).await;
        let is_listed = |disk| looks.iter().any(|(_, f)| f.is_some_and(|f| f.1 == disk));
        let mut lost: Vec<_> = (known.iter())
            .filter(|entry| !entry.added && !entry.disk.is_nil() && !is_listed(entry.disk))
            .map(|entry| entry.disk)
            .collect();
        for (vacant, _) in looks.iter().filter(|(_, found)| found.is_none()) {
            if lost.is_empty() {
                break;
            }
            let mut devices = devices_like(vacant);
            devices
                .retain(|d| !listed.contains(d) && !known.iter().any(|e| e.added && e.path == *d));
            let found = look_at(devices).await.into_iter();
            let file = self.file.lock().await;
            let copies = found.filter_map(|(device, found)| Some((found?, device)));
            let newest = copies
                .filter(|((generation, disk), _)| {
                    lost.contains(disk) && !file.is_outdated(*disk, *generation)
                })
                .max();
            let Some(((_, disk), device)) = newest else {
                continue;
            };
            tracing::warn!(%disk, listed = %vacant.display(), path = %device.display(),
                "a disk has another device name; serving it there");
            lost.retain(|other| *other != disk);
            listed.retain(|path| path != vacant);
            listed.push(device);
        }
        listed
    }

    /// Sees which disks are at the paths of the list, before any is served.
    pub(super) async fn recognize(&self) {
        let looks = look_at(self.paths().await).await;
        let mut file = self.file.lock().await;
        let mut found = Vec::new();
        for (path, disk) in &looks {
            if let Some((generation, disk)) = *disk {
                let is_known = file.path_of(disk) == Some(path.as_path());
                if is_known || !file.is_outdated(disk, generation) {
                    found.push((generation, is_known, disk, path));
                }
            }
        }
        // The last of several copies stays: the newest, or else the one that was served before.
        found.sort_unstable();
        for (_, _, disk, path) in found {
            let is_free = match file.path_of(disk) {
                // One that does not answer may have it.
                Some(known) => looks.iter().any(|(path, _)| path == known),
                None => {
                    let mut entries = file.disks().iter();
                    entries.any(|d| d.path == *path && d.disk.is_nil())
                }
            };
            if is_free {
                file.found(disk, path);
            }
        }
        file.begin_generations();
    }

    /// Where a disk of the list is to be opened: at its path or, if it was added and is not there, where else it is.
    ///
    /// # Errors
    /// Something else is there, and the disk nowhere.
    pub(super) async fn place(&self, path: &Path, asked: &mut Asked) -> Result<PathBuf, DiskError> {
        let here = identity(&self.source(path).await).await;
        let found = here.as_ref().map_or(DiskId::NIL, |(s, _)| s.disk);
        let disk = {
            let file = self.file.lock().await;
            // Another one of the list may be here, and this one there.
            let is_listed = file.path_of(found).is_some();
            let mut entries = file.disks().iter();
            let missing = entries.find(|d| d.path == path && d.added && !is_listed);
            missing.map_or(DiskId::NIL, |d| d.disk)
        };
        if disk.is_nil() {
            return Ok(path.to_owned());
        }
        let mut devices = devices_like(path);
        devices.retain(|device| {
            let appeared = ashlar_platform::disk::sequence(device);
            asked.insert((device.clone(), appeared))
        });
        let mut copies = Vec::new();
        for (device, found) in look_at(devices).await {
            if let Some((generation, _)) = found.filter(|(_, found)| *found == disk) {
                copies.push((generation, device));
            }
        }
        if let Some((generation, device)) = copies.into_iter().max()
            && self.moved((disk, generation), path, &device).await
        {
            return Ok(device);
        }
        match here {
            Ok(_) | Err(DiskError::NotFormatted { .. }) => Err(DiskError::Replaced {
                path: path.to_owned(),
                disk,
            }),
            // Whoever opens it is told.
            Err(_) => Ok(path.to_owned()),
        }
    }

    /// A missing disk has another path now, with this generation of its superblock; false if that is in the list already, where it will be served, or has
    /// an old copy.
    async fn moved(&self, (disk, generation): (DiskId, u64), from: &Path, to: &Path) -> bool {
        let mut file = self.file.lock().await;
        let mut disks = self.disks.lock().await;
        // Somebody may be adding another one there by hand.
        let is_missing = disks.get(from).is_none_or(Slot::is_missing);
        if !is_missing || file.is_outdated(disk, generation) || !file.moved(disk, from, to) {
            return false;
        }
        if let Some(slot) = disks.remove(from) {
            disks.insert(to.to_owned(), slot);
        }
        drop(disks);
        tracing::info!(%disk, from = %from.display(), to = %to.display(), "found a disk at a new path");
        file.save_if_possible();
        true
    }

    /// Reads what is to be served at a path, and takes it for that path.
    ///
    /// # Errors
    /// It is no disk of ours, can be served at another path, or is an old copy of one that is gone.
    pub(super) async fn take(&self, path: &Path) -> Result<Superblock, DiskError> {
        let (superblock, secret) = match identity(&self.source(path).await).await {
            Err(DiskError::NotFormatted { path }) => {
                let file = self.file.lock().await;
                let mut entries = file.disks().iter();
                let former = entries.find(|d| d.path == path && !d.disk.is_nil());
                return Err(match former.map(|d| d.disk) {
                    Some(disk) => DiskError::Replaced { path, disk },
                    None => DiskError::NotFormatted { path },
                });
            }
            read => read?,
        };
        self.check_age(path, &superblock).await?;
        let disk = superblock.disk;
        let mut left: Option<PathBuf> = None;
        loop {
            let claimed = self.claim(path, disk, secret.as_ref(), left.as_deref());
            let Some(other) = claimed.await else {
                return Ok(superblock);
            };
            if self.has(&other, disk).await {
                let path = path.to_owned();
                return Err(DiskError::SameDisk { path, other });
            }
            self.leave(&other, disk).await;
            left = Some(other);
        }
    }

    /// Refuses a disk that was opened since under another path. What went back in time where it is known is damaged (`StoreConfig::generation_min`).
    async fn check_age(&self, path: &Path, found: &Superblock) -> Result<(), DiskError> {
        let (disk, path) = (found.disk, path.to_owned());
        let known = {
            let file = self.file.lock().await;
            if !file.is_outdated(disk, found.generation) {
                return Ok(());
            }
            file.path_of(disk).map(Path::to_owned)
        };
        let Some(other) = known else {
            return Err(DiskError::OldCopy { path, disk });
        };
        if other == path {
            return Ok(());
        }
        let is_there = self.has(&other, disk).await;
        Err(match is_there {
            true => DiskError::SameDisk { path, other },
            false => DiskError::OldCopy { path, disk },
        })
    }

    /// Takes a disk for a path, unless it is known at another one, which it has not `left`: then that.
    async fn claim(
        &self,
        path: &Path,
        disk: DiskId,
        secret: Option<&DiskSecret>,
        left: Option<&Path>,
    ) -> Option<PathBuf> {
        let mut file = self.file.lock().await;
        let mut disks = self.disks.lock().await;
        let serves = |path: &Path| disks.get(path).is_some_and(|slot| slot.serves(disk));
        let other = file.path_of(disk).filter(|other| *other != path);
        // It may have come back there meanwhile.
        if let Some(other) = other.filter(|other| left != Some(*other) || serves(other)) {
            return Some(other.to_owned());
        }
        // Else it was removed while it was read.
        if let Some(slot) = disks.get_mut(path) {
            (slot.disk, slot.secret) = (disk, secret.cloned());
            file.disk(path, self.config.data_listen, false);
            file.found(disk, path);
        }
        // Where nothing is missing any more, nothing is told of.
        if let Some(left) = left.filter(|left| file.disks().iter().all(|d| d.path != *left)) {
            disks.remove(left);
        }
        None
    }

    /// Whether a disk is served at a path, or could be.
    async fn has(&self, path: &Path, disk: DiskId) -> bool {
        let is_served = {
            let disks = self.disks.lock().await;
            disks.get(path).is_some_and(|slot| slot.serves(disk))
        };
        // A deleted file is newer than any copy of it.
        is_served
            || self.holds_deleted(path, disk).await
            || identity(path).await.is_ok_and(|(s, _)| s.disk == disk)
    }

    /// Ends what is left of a disk at a path where it is not any more.
    async fn leave(&self, path: &Path, disk: DiskId) {
        let mut handle = None;
        let leave = |slot: &mut Slot| {
            if slot.disk == disk && !slot.serves(disk) {
                let failure = "the disk has moved to another path".to_owned();
                handle = slot.handle.take();
                slot.host = None;
                (slot.disk, slot.failure) = (DiskId::NIL, Some(failure));
            }
        };
        self.update_slot(path, leave).await;
        if let Some(handle) = handle {
            handle.stop().await;
        }
    }
}

/// Reads what a path leads to.
pub(super) async fn identity(path: &Path) -> Result<(Superblock, Option<DiskSecret>), DiskError> {
    let owned = path.to_owned();
    blocking(path, move || disk_file::identity(&owned)).await
}

/// Which disk each path leads to, with the generation of its superblock. All are asked at once; one that does not answer is left out.
async fn look_at(paths: Vec<PathBuf>) -> Vec<(PathBuf, Option<(u64, DiskId)>)> {
    let found = superblocks(paths).await.into_iter();
    let named = found.map(|(path, superblock)| (path, superblock.map(|s| (s.generation, s.disk))));
    named.collect()
}

/// As [`look_at`], with the whole superblock.
pub(super) async fn superblocks(paths: Vec<PathBuf>) -> Vec<(PathBuf, Option<Superblock>)> {
    let looks = paths.into_iter().map(|path| async move {
        let answer = tokio::time::timeout(LOOK_TIMEOUT, identity(&path)).await;
        Some((path, answer.ok()?.ok().map(|(superblock, _)| superblock)))
    });
    join_all(looks).await.into_iter().flatten().collect()
}

/// Block devices beside one whose names begin as its own: `sda` and `sdb`, `nvme0n1` and `nvme1n1`. Links to devices keep their names, and so do files,
/// which stand in for devices in tests.
fn devices_like(path: &Path) -> Vec<PathBuf> {
    let kind = |name: &OsStr| name.as_encoded_bytes().get(..2).map(<[u8]>::to_vec);
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Vec::new();
    };
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    let alike = entries.flatten().filter(|entry| {
        let is_device = entry.file_type().is_ok_and(|t| t.is_block_device());
        (is_device || cfg!(test)) && kind(&entry.file_name()) == kind(name)
    });
    alike.map(|entry| entry.path()).collect()
}
