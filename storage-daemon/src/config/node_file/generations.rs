//! Superblock generations in the node file, which detect outdated copies of a disk.
//!
//! Invariants:
//! - A disk has an entry once this node has opened it. Any other disk waits for the metadata cluster
//!   (`daemon::admission`).
//! - Opening a disk raises its generation, also that of an outdated copy. So the generation from
//!   before an unverified open is kept until it has been compared with the cluster's.

use ashlar_proto::ids::DiskId;

use super::NodeFile;
use crate::error::IdentityError;

impl NodeFile {
    /// To be called when it is known which disks are there, before any is opened: those of a release that remembered no generations were opened here.
    pub fn begin_generations(&mut self) {
        if self.generations.is_none() {
            let disks = self.disks.iter().filter(|d| !d.disk.is_nil());
            self.generations = Some(disks.map(|d| (d.disk.to_string(), 0)).collect());
        }
    }

    /// A disk was opened, which has written a superblock of this generation.
    pub fn opened(&mut self, disk: DiskId, generation: u64) {
        let generations = self.generations.get_or_insert_default();
        let known = generations.entry(disk.to_string()).or_default();
        *known = generation.max(*known);
    }

    /// The generation that its superblock has at least; `None`: the disk was never opened here.
    pub fn generation(&self, disk: DiskId) -> Option<u64> {
        self.generations.as_ref()?.get(&disk.to_string()).copied()
    }

    /// Whether the disk was opened since its superblock had this generation: what has that one is an old copy.
    pub fn is_outdated(&self, disk: DiskId, generation: u64) -> bool {
        generation < self.generation(disk).unwrap_or(0)
    }

    /// Records and saves that a disk of generation `found` is opened without the cluster's answer.
    /// The record stays in memory if the save fails.
    pub fn begin_unverified(&mut self, disk: DiskId, found: u64) -> Result<(), IdentityError> {
        self.unverified.entry(disk.to_string()).or_insert(found);
        self.save()
    }

    /// Reads the file, because a failed save may or may not have replaced it. In doubt, true.
    fn is_saved_as_unverified(&self, disk: DiskId) -> bool {
        match std::fs::read(&self.path) {
            Ok(bytes) => serde_json::from_slice::<Self>(&bytes)
                .map_or(true, |saved| saved.unverified(disk).is_some()),
            Err(error) => error.kind() != std::io::ErrorKind::NotFound,
        }
    }

    /// Ends the unverified state of a closed disk of generation `current`, for which the cluster has
    /// `recorded`. Returns the minimum generation to open it with. For a disk that was outdated
    /// before an unverified open, that is above `current`, so it opens as damaged.
    pub fn verify_closed(&mut self, disk: DiskId, current: u64, recorded: u64) -> u64 {
        if self.unverified(disk).is_some_and(|found| found < recorded) {
            self.opened(disk, recorded.max(current + 1));
        }
        if let Err(error) = self.end_unverified(disk) {
            tracing::warn!(%disk, %error, "cannot record that a disk is verified");
        }
        recorded.max(self.generation(disk).unwrap_or(0))
    }

    /// The disk's generation before its first open without the cluster's answer.
    pub fn unverified(&self, disk: DiskId) -> Option<u64> {
        self.unverified.get(&disk.to_string()).copied()
    }

    /// Records that the disk has been compared with the cluster's generation. If the file has the
    /// disk as unverified, it stays so until a save succeeds.
    pub fn end_unverified(&mut self, disk: DiskId) -> Result<(), IdentityError> {
        let Some((key, found)) = self.unverified.remove_entry(&disk.to_string()) else {
            return Ok(());
        };
        match self.save() {
            Err(error) if self.is_saved_as_unverified(disk) => {
                self.unverified.insert(key, found);
                Err(error)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeMap;
    use std::fs::File;
    use std::os::fd::AsRawFd as _;
    use std::path::Path;

    use super::*;

    #[test]
    fn disks_of_a_former_release_need_no_metadata_to_be_opened_and_new_ones_do() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, path) = (DiskId([1; 16]), Path::new("/a"));
        for (is_former, known) in [(true, Some(0)), (false, None)] {
            let mut file = NodeFile::open(dir.path()).unwrap();
            file.disk(path, "127.0.0.1".parse().unwrap(), false);
            file.found(disk, path);
            file.generations = (!is_former).then(BTreeMap::new);
            file.save().unwrap();
            let mut file = NodeFile::open(dir.path()).unwrap();
            file.begin_generations();
            assert_eq!(file.generation(disk), known);
        }
    }

    #[test]
    fn the_first_unverified_generation_is_kept_until_its_end_is_saved() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskId([1; 16]);
        let open = || NodeFile::open(dir.path()).unwrap();
        open().begin_unverified(disk, 7).unwrap();
        open().begin_unverified(disk, 9).unwrap();
        assert_eq!(open().unverified(disk), Some(7));

        let mut unwritable = open();
        let _open = block_saves(&mut unwritable);
        unwritable.end_unverified(disk).unwrap_err();
        assert_eq!(unwritable.unverified(disk), Some(7));

        open().end_unverified(disk).unwrap();
        assert_eq!(open().unverified(disk), None);
    }

    /// Gives the file a path that can be read, but not replaced, while the result is open.
    fn block_saves(file: &mut NodeFile) -> File {
        let open = File::open(&file.path).unwrap();
        file.path = format!("/proc/self/fd/{}", open.as_raw_fd()).into();
        open
    }

    #[test]
    fn a_full_data_directory_does_not_keep_a_disk_unverified() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, mut file) = (DiskId([1; 16]), NodeFile::open(dir.path()).unwrap());
        file.save().unwrap();
        let _open = block_saves(&mut file);
        file.begin_unverified(disk, 7).unwrap_err();
        assert_eq!(file.unverified(disk), Some(7));
        file.end_unverified(disk).unwrap();
        assert_eq!(file.unverified(disk), None);
    }

    #[test]
    fn a_closed_disk_must_reach_the_highest_known_generation() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, mut file) = (DiskId([1; 16]), NodeFile::open(dir.path()).unwrap());
        assert_eq!(file.verify_closed(disk, 5, 9), 9, "the cluster's");
        file.opened(disk, 11);
        assert_eq!(file.verify_closed(disk, 5, 9), 11, "the node's own");
        file.begin_unverified(disk, 8).unwrap();
        assert_eq!(
            file.verify_closed(disk, 12, 9),
            13,
            "outdated before it caught up"
        );
    }
}
