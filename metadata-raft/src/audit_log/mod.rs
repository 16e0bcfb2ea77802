//! The `--audit-log` file: events of the tracing target `audit`, one JSON object per line.
//!
//! Invariants:
//! - The file has a bounded size and [`KEPT`] rotated predecessors. Only its owner can read it.
//! - A line is written, though not synced, before its call returns.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use tracing::Subscriber;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::registry::LookupSpan;

/// Size at which a new file is begun.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Older files that stay: `PATH.1` is the newest of them.
const KEPT: u32 = 4;

struct AuditFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    bytes_max: u64,
    failing: bool,
}

/// Writes the target `audit` to a file, whatever other logs leave out.
///
/// # Errors
/// If the file cannot be opened.
pub fn layer<S>(path: &Path) -> io::Result<impl Layer<S>>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let file = AuditFile::open(path, FILE_BYTES_MAX)?;
    let written = tracing_subscriber::fmt::layer()
        .json()
        .flatten_event(true)
        .with_current_span(false)
        .with_span_list(false)
        .with_writer(Mutex::new(file));
    Ok(written.with_filter(filter_fn(|about| about.target() == "audit")))
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
}

impl AuditFile {
    fn open(path: &Path, bytes_max: u64) -> io::Result<Self> {
        let file = open(path)?;
        let bytes = file.metadata()?.len();
        Ok(Self {
            path: path.to_owned(),
            file,
            bytes,
            bytes_max,
            failing: false,
        })
    }

    /// The file itself is number 0.
    fn numbered(&self, number: u32) -> PathBuf {
        let mut name = self.path.as_os_str().to_owned();
        if number > 0 {
            name.push(format!(".{number}"));
        }
        name.into()
    }

    fn rotate(&mut self) -> io::Result<()> {
        for number in (0..KEPT).rev() {
            match std::fs::rename(self.numbered(number), self.numbered(number + 1)) {
                // Any of them may have been taken away, the file itself as well.
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        self.file = open(&self.path)?;
        self.bytes = 0;
        Ok(())
    }

    fn append(&mut self, line: &[u8]) -> io::Result<()> {
        if self.bytes > 0 && self.bytes + line.len() as u64 > self.bytes_max {
            self.rotate()?;
        }
        self.file.write_all(line)?;
        self.bytes += line.len() as u64;
        Ok(())
    }
}

/// A line at a time. Calls go on when it cannot be written: the other log still has them.
impl Write for AuditFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let outcome = self.append(line);
        if let Err(error) = &outcome
            && !self.failing
        {
            eprintln!(
                "metadata-raft: ERROR cannot write the audit log {}: {error}; free disk space or \
                 fix its directory",
                self.path.display()
            );
        }
        self.failing = outcome.is_err();
        outcome.map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn it_is_bounded_and_for_its_owner_only() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        for line in 0..20_u32 {
            // Opened again each time, as by restarts.
            let mut log = AuditFile::open(&path, 12).unwrap();
            log.write_all(format!("line{line:02}\n").as_bytes())
                .unwrap();
        }
        let mut names: Vec<_> = std::fs::read_dir(directory.path())
            .unwrap()
            .map(|e| e.unwrap())
            .map(|e| (e.file_name().into_string().unwrap(), e.metadata().unwrap()))
            .collect();
        names.sort_by(|a, b| a.0.cmp(&b.0));
        let found: Vec<&str> = names.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(
            found,
            [
                "audit.log",
                "audit.log.1",
                "audit.log.2",
                "audit.log.3",
                "audit.log.4"
            ]
        );
        for (name, metadata) in &names {
            assert!(metadata.len() <= 12, "{name}");
            assert_eq!(metadata.permissions().mode() & 0o777, 0o600, "{name}");
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "line19\n");
        let before = directory.path().join("audit.log.1");
        assert_eq!(std::fs::read_to_string(before).unwrap(), "line18\n");
        // Somebody collects it.
        let mut log = AuditFile::open(&path, 12).unwrap();
        std::fs::remove_file(&path).unwrap();
        log.write_all(b"line20\n").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "line20\n");
    }
}
