//! A backup of the metadata: the image of the state in a file of its own
//! (docs/internals/metadata.md).
//!
//! Form: magic (8 bytes), when it was made (u64, Unix time in ms), image of the state (`model::State::write_image`), crc32c of everything
//! before it (u32); little-endian.
//!
//! Invariants:
//! - Bytes that do not verify are refused as a whole.
//! - A file gets its name only when it is durable, and only its owner may read it: the state may have secrets of the cluster.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::model::{ImageError, State};

/// The first bytes of every backup.
pub const MAGIC: &[u8; 8] = b"ASHMBAK1";
/// Magic and time.
const HEADER_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;

/// Bytes that are no backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// Of something else.
    #[error("not an Ashlar metadata backup")]
    Magic,
    /// Cut off, or changed since.
    #[error("the backup is corrupt or truncated (checksum mismatch); use another backup")]
    Checksum,
    /// The image in it.
    #[error("the backup cannot be used: {0}")]
    Image(#[from] ImageError),
}

/// A backup that was read.
#[derive(Debug)]
pub struct Backup {
    /// When it was made.
    pub created_unix_ms: u64,
    /// What metadata were then.
    pub state: State,
}

/// The bytes of a backup.
///
/// # Errors
/// A record of the state is too long.
pub fn encode(state: &State, created_unix_ms: u64) -> Result<Vec<u8>, ImageError> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend_from_slice(&created_unix_ms.to_le_bytes());
    state.write_image(&mut bytes)?;
    let checksum = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    Ok(bytes)
}

/// Reads a backup.
///
/// # Errors
/// See [`BackupError`].
pub fn decode(bytes: &[u8]) -> Result<Backup, BackupError> {
    if !bytes.starts_with(MAGIC) {
        return Err(BackupError::Magic);
    }
    let (body, checksum) = bytes
        .split_last_chunk::<CHECKSUM_BYTES>()
        .ok_or(BackupError::Checksum)?;
    if u32::from_le_bytes(*checksum) != crc32c::crc32c(body) {
        return Err(BackupError::Checksum);
    }
    let (_, after) = body.split_first_chunk::<8>().ok_or(BackupError::Checksum)?;
    let (created, mut image) = after
        .split_first_chunk::<8>()
        .ok_or(BackupError::Checksum)?;
    debug_assert_eq!(body.len() - image.len(), HEADER_BYTES);
    let state = State::read_image(&mut image)?;
    if !image.is_empty() {
        return Err(BackupError::Checksum);
    }
    Ok(Backup {
        created_unix_ms: u64::from_le_bytes(*created),
        state,
    })
}

/// Writes a file durably, or leaves what was there.
///
/// # Errors
/// What the file system says.
pub fn save(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let temporary = PathBuf::from(temporary);
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    if let Err(error) = written.and_then(|()| fs::rename(&temporary, path)) {
        // What is left of it is of no use; the first error says why.
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }
    let directory = path.parent().filter(|p| !p.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_read_back_and_a_changed_one_is_refused() {
        let bytes = encode(&State::new(), 7).unwrap();
        assert_eq!(decode(&bytes).unwrap().created_unix_ms, 7);
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(decode(&changed).is_err(), "byte {at}");
            assert!(decode(&bytes[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn only_the_owner_may_read_what_was_saved() {
        use std::os::unix::fs::PermissionsExt as _;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        for text in [b"first", b"again"] {
            save(&path, text).unwrap();
            assert_eq!(fs::read(&path).unwrap(), text);
        }
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
