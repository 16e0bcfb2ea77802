//! Linking of an open file at a disk's path.
//!
//! Invariants:
//! - Nothing is deleted. A file in the way is renamed, and one that is in use is not touched.
//! - A symbolic link stays, and the file goes where it points.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use ashlar_platform::disk::{DiskFile, OpenOptions};
use ashlar_platform::random;
use rustix::fs::{AtFlags, CWD};

use super::descriptor_path;

/// Symbolic links that are followed, as in the kernel.
const LINKS_MAX: usize = 40;

/// A directory entry that a file can take.
pub(super) struct Name {
    path: PathBuf,
    pub directory: PathBuf,
    /// The file that has it now, locked.
    occupant: Option<DiskFile>,
}

impl Name {
    /// Finds the entry behind `path`, and creates its directory if necessary.
    pub fn claim(path: &Path) -> io::Result<Self> {
        let mut path = std::path::absolute(path)?;
        for _ in 0..LINKS_MAX {
            let Ok(target) = path.read_link() else { break };
            path.pop();
            path.push(target);
        }
        let directory = path.parent().unwrap_or(&path).to_owned();
        ashlar_platform::fs::create_private_dir(&directory)?;
        if directory.metadata()?.nlink() == 0 {
            return Err(io::Error::other(
                "its directory is a mount whose source was deleted",
            ));
        }
        let options = OpenOptions {
            exclusive: true,
            ..OpenOptions::inspect()
        };
        let occupant = match path.symlink_metadata() {
            Ok(found) if found.is_file() => {
                Some(DiskFile::open(&path, options).map_err(io::Error::other)?)
            }
            Ok(_) => return Err(io::Error::other("something other than a file has its path")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        Ok(Self {
            path,
            directory,
            occupant,
        })
    }

    /// Gives the entry to `file`, durably.
    pub fn assign(self, file: &DiskFile) -> io::Result<()> {
        let link = |to: &Path| {
            rustix::fs::linkat(CWD, descriptor_path(file), CWD, to, AtFlags::SYMLINK_FOLLOW)
        };
        let beside = |word: &str| {
            let mut name = self.path.clone().into_os_string();
            name.push(format!(".{word}-{:016x}", random::u64()));
            PathBuf::from(name)
        };
        if self.occupant.is_some() {
            // The link comes first, because it fails if the file is on another mount.
            let (new, old) = (beside("restored"), beside("replaced"));
            link(&new)?;
            let renamed =
                std::fs::rename(&self.path, &old).and_then(|()| std::fs::rename(&new, &self.path));
            renamed.inspect_err(|_| drop(std::fs::remove_file(&new)))?;
            tracing::warn!(path = %old.display(),
                "renamed a file that had taken the place of a disk file; delete it if it is not needed");
        } else {
            link(&self.path)?;
        }
        rustix::fs::fsync(file)?;
        File::open(&self.directory)?.sync_all()
    }
}
