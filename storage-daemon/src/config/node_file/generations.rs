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

    /// The disk's generation before its first open without the cluster's answer.
    pub fn unverified(&self, disk: DiskId) -> Option<u64> {
        self.unverified.get(&disk.to_string()).copied()
    }

    /// Records and saves that the disk has been compared with the cluster's generation. The disk
    /// stays unverified if the save fails.
    pub fn end_unverified(&mut self, disk: DiskId) -> Result<(), IdentityError> {
        let Some((disk, found)) = self.unverified.remove_entry(&disk.to_string()) else {
            return Ok(());
        };
        self.save().inspect_err(|_| {
            self.unverified.insert(disk, found);
        })
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeMap;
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
        unwritable.path = dir.path().join("missing/node.json");
        unwritable.end_unverified(disk).unwrap_err();
        assert_eq!(unwritable.unverified(disk), Some(7));

        open().end_unverified(disk).unwrap();
        assert_eq!(open().unverified(disk), None);
    }
}
