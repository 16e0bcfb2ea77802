//! Listings of a repository in a directory.
//!
//! Invariant: an entry that cannot be read is listed or is an error. It is never skipped.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use uuid::Uuid;

use super::storage::NAMES_MAX;
use crate::error::{BackupError, Result};

/// The entries at one depth below a folder.
pub(super) struct Walk {
    root: PathBuf,
    /// Relative to the root, in no order.
    pub names: Vec<String>,
    /// The repository's folders that showed no entry.
    empty: Vec<String>,
}

impl Walk {
    pub fn below(root: PathBuf, folder: &str, levels: usize) -> Result<Self> {
        let (names, empty) = (vec![folder.to_owned()], Vec::new());
        let mut walk = Self { root, names, empty };
        for level in 0..levels {
            for folder in std::mem::take(&mut walk.names) {
                match walk.add_entries(&folder) {
                    // A file server may keep its own folders among those of the volumes.
                    Ok(0) if level == 0 || ends_in_id(&folder) => walk.empty.push(folder),
                    Ok(_) => {}
                    Err(error) if level > 0 && error.kind() == ErrorKind::NotADirectory => {}
                    Err(error) => return Err(failed(&folder, error)),
                }
            }
        }
        Ok(walk)
    }

    /// Returns their number. A folder exists only from its first file until a collection.
    fn add_entries(&mut self, folder: &str) -> io::Result<usize> {
        let (path, before) = (self.root.join(folder), self.names.len());
        let entries = match std::fs::read_dir(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => {
                return Ok(0);
            }
            entries => entries?,
        };
        for entry in entries.take((NAMES_MAX + 1).saturating_sub(before).max(1)) {
            let name = entry?.file_name();
            (self.names).push(format!("{folder}/{}", name.to_string_lossy()));
        }
        Ok(self.names.len() - before)
    }

    /// Returns the names, after it has removed the empty folders (B4). An NFS client may list a
    /// folder from its cache, but only the server can remove or create one.
    pub fn confirm(self) -> Result<Vec<String>> {
        for folder in &self.empty {
            let path = self.root.join(folder);
            let proof = match std::fs::remove_dir(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => std::fs::create_dir(&path),
                result => result,
            };
            match proof.as_ref().map_err(io::Error::kind) {
                // A server reports an existing name before a lack of space.
                Ok(()) | Err(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {}
                Err(ErrorKind::DirectoryNotEmpty | ErrorKind::AlreadyExists) => {
                    return Err(BackupError::incomplete_listing());
                }
                Err(ErrorKind::NotADirectory | ErrorKind::ResourceBusy) => {
                    return Err(BackupError::Mismatch(format!(
                        "{folder} is an empty link or mount point, so its backups may be hidden: \
                         mount its file system, or remove it"
                    )));
                }
                Err(_) => proof.map_err(|error| failed(folder, error))?,
            }
        }
        Ok(self.names)
    }
}

fn ends_in_id(folder: &str) -> bool {
    (folder.rsplit_once('/')).is_some_and(|(_, name)| Uuid::parse_str(name).is_ok())
}

pub(super) fn failed(name: &str, error: io::Error) -> BackupError {
    let (store, source) = ("directory", error.into());
    BackupError::storage(name, object_store::Error::Generic { store, source })
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_folder_that_only_seemed_empty_is_not_confirmed() {
        let volume = format!("volumes/{}", Uuid::max());
        let manifest = format!("{volume}/a.manifest");
        // What exists when the listing is made.
        for listed in ["", "volumes", &volume] {
            let root = tempfile::tempdir().unwrap();
            let walk = || Walk::below(root.path().into(), "volumes", 2).unwrap();
            std::fs::create_dir_all(root.path().join(listed)).unwrap();
            let stale = walk();
            std::fs::create_dir_all(root.path().join(&volume)).unwrap();
            std::fs::write(root.path().join(&manifest), "x").unwrap();
            let refused = stale.confirm().unwrap_err().to_string();
            assert!(refused.contains("incompletely"), "{listed}: {refused}");
            assert_eq!(walk().confirm().unwrap(), [manifest.as_str()]);

            std::fs::remove_file(root.path().join(&manifest)).unwrap();
            // The volume's folder is empty, then `volumes` is, and then that is missing.
            (0..3).for_each(|_| assert!(walk().confirm().unwrap().is_empty()));
        }
    }
}
