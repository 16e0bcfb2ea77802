//! Periodic backups of a member's applied state (`--backup-dir`).
//!
//! Invariants:
//! - File names contain the member id, cluster id and time, and a member deletes only its own. So
//!   members can share a directory, and a new cluster keeps a lost cluster's backups.
//! - A backup is deleted only after a newer one is durable. An unchanged state is not written.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::ids::ClusterId;

use crate::backup;
use crate::clock::unix_ms;
use crate::context::Context;
use crate::raft::types::MemberId;

/// File name suffix.
const SUFFIX: &str = ".ashlar-metadata";

/// Delay of the first backup, so that the state can catch up.
const FIRST_AFTER: Duration = Duration::from_secs(10);

/// Configuration of periodic metadata backups.
#[derive(Clone, Debug)]
pub struct BackupOptions {
    /// Created if missing.
    pub directory: PathBuf,
    /// Time between backups.
    pub interval: Duration,
    /// Number of this member's backups to keep.
    pub keep: usize,
}

/// Runs until the member stops.
pub(crate) async fn run(cx: Arc<Context>, options: Option<BackupOptions>) {
    let Some(options) = options else {
        return;
    };
    let mut saved = 0;
    let mut pause = FIRST_AFTER.min(options.interval);
    loop {
        tokio::time::sleep(pause).await;
        pause = options.interval;
        let applied = cx.consensus.cluster().last_applied;
        let cluster = cx.consensus.state().cluster();
        if cluster.is_nil() || applied == saved {
            continue;
        }
        let state = cx.consensus.state().for_image();
        let (own, options) = (own_prefix(cx.consensus.id(), cluster), options.clone());
        let work = move || {
            let now = unix_ms();
            let bytes = backup::encode(&state, now).map_err(io::Error::other)?;
            save(&options, &own, now, &bytes)
        };
        let outcome = tokio::task::spawn_blocking(work).await;
        match outcome.map_err(io::Error::other).and_then(|o| o) {
            Ok(path) => {
                saved = applied;
                tracing::debug!(path = %path.display(), "backed up the metadata");
            }
            Err(error) => tracing::error!(%error,
                "cannot back up the metadata; check the --backup-dir directory"),
        }
    }
}

/// File name prefix of a member's backups.
fn own_prefix(member: MemberId, cluster: ClusterId) -> String {
    format!("member-{member}-{cluster}-")
}

fn save(
    options: &BackupOptions,
    prefix: &str,
    now_unix_ms: u64,
    bytes: &[u8],
) -> io::Result<PathBuf> {
    std::fs::create_dir_all(&options.directory)?;
    let mut own = own_files(&options.directory, prefix)?;
    // Zero-padded and rising whatever the clock shows, so that names sort in the order of writing.
    let times = own.iter().filter_map(|path| time_of(path, prefix));
    let time = times.fold(now_unix_ms, |time, old| time.max(old.saturating_add(1)));
    let name = format!("{prefix}{time:015}{SUFFIX}");
    let path = options.directory.join(name);
    backup::save(&path, bytes)?;
    own.push(path.clone());
    for old in &own[..own.len().saturating_sub(options.keep)] {
        std::fs::remove_file(old)?;
    }
    Ok(path)
}

fn time_of(path: &Path, prefix: &str) -> Option<u64> {
    let name = path.file_name()?.to_str()?;
    name.strip_prefix(prefix)?
        .strip_suffix(SUFFIX)?
        .parse()
        .ok()
}

/// Backups of a member, the oldest first.
fn own_files(directory: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(prefix) && name.ends_with(SUFFIX) {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_are_kept_and_those_of_others_too() {
        let directory = tempfile::tempdir().unwrap();
        let options = BackupOptions {
            directory: directory.path().join("made"),
            interval: Duration::from_secs(1),
            keep: 2,
        };
        let (lost, cluster) = (ClusterId([1; 16]), ClusterId([2; 16]));
        let others = [own_prefix(11, cluster), own_prefix(1, lost)];
        for other in &others {
            save(&options, other, 5, b"of another").unwrap();
        }
        let own = own_prefix(1, cluster);
        for now in [9, 10, 1_000] {
            save(&options, &own, now, b"state").unwrap();
        }
        let count = |prefix: &str| own_files(&options.directory, prefix).unwrap().len();
        assert_eq!((count(&own), others.map(|o| count(&o))), (2, [1, 1]));
        let is_kept = |time: &str| {
            let kept = own_files(&options.directory, &own).unwrap();
            kept.iter().any(|f| f.to_string_lossy().contains(time))
        };
        assert!(is_kept("000000000000010"));
        // The last two are kept while the clock jumps back and forth.
        let mut previous = b"state".to_vec();
        for now in [11, 5_000, 2, 6_000_u64] {
            let bytes = now.to_le_bytes().to_vec();
            save(&options, &own, now, &bytes).unwrap();
            let kept = own_files(&options.directory, &own).unwrap();
            let kept: Vec<_> = kept.iter().map(|f| std::fs::read(f).unwrap()).collect();
            assert_eq!(kept, [previous, bytes.clone()]);
            previous = bytes;
        }
    }
}
