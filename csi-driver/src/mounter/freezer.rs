//! `fsfreeze`, with a record that lets another process thaw what a dead one froze.
//!
//! Invariants:
//! - The record, a file that names the mount point, exists before the freeze and until the thaw.
//! - A file system without a record is never thawed. Its user may have frozen it.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

use super::run_ok;
use crate::error::{Error, Result};

/// The longest time for which writers are blocked, once the kernel has frozen their file system.
pub(crate) const HOLD_MAX: Duration = Duration::from_secs(10);
/// The age of a record at which its owner is taken for dead.
const OVERDUE: Duration = Duration::from_secs(HOLD_MAX.as_secs() + 2);
/// A freeze that was in flight when its owner died has completed or failed by then.
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// `fsfreeze` must not be given up while the kernel works on it.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const POLL: Duration = Duration::from_secs(1);

/// The first argument of `csi-driver` that selects [`guard`].
pub const GUARD_COMMAND: &str = "thaw-guard";

/// The directory of the records.
#[derive(Clone, Debug)]
pub(crate) struct Freezer(pub PathBuf);

impl Freezer {
    pub async fn freeze(&self, name: &str, target: &Path) -> Result<()> {
        let record = self.0.join(name);
        std::fs::create_dir_all(&self.0)
            .and_then(|()| std::fs::write(&record, target.as_os_str().as_bytes()))
            .map_err(|e| Error::system(format!("write {}", record.display()), e))?;
        let frozen = fsfreeze("--freeze", target).await;
        if frozen.is_err() {
            forget(&record);
        }
        frozen
    }

    /// After a failure the record stays, and [`Self::watch`] tries again.
    pub async fn thaw(&self, name: &str, target: &Path) -> Result<()> {
        fsfreeze("--unfreeze", target).await?;
        forget(&self.0.join(name));
        Ok(())
    }

    /// Thaws the file systems whose records have at least this age.
    pub async fn thaw_older(&self, age_min: Duration) {
        for entry in std::fs::read_dir(&self.0).into_iter().flatten().flatten() {
            let written = entry.metadata().and_then(|file| file.modified());
            // A clock that went back must not prolong a freeze.
            let age = written.map(|at| at.elapsed().unwrap_or(OVERDUE));
            let (record, Ok(age)) = (entry.path(), age) else {
                continue;
            };
            let Some(target) = std::fs::read(&record).ok().filter(|_| age >= age_min) else {
                continue;
            };
            let target = PathBuf::from(OsString::from_vec(target));
            if fsfreeze("--unfreeze", &target).await.is_ok() {
                tracing::warn!(target = %target.display(), "thawed a file system that was left frozen");
                forget(&record);
            } else if age >= FORGET_AFTER {
                forget(&record);
            }
        }
    }

    /// Thaws what is overdue. Never returns.
    pub async fn watch(self) {
        loop {
            self.thaw_older(OVERDUE).await;
            tokio::time::sleep(POLL).await;
        }
    }
}

async fn fsfreeze(operation: &str, target: &Path) -> Result<()> {
    run_ok(
        "fsfreeze",
        &[operation, &target.to_string_lossy()],
        PROGRAM_TIMEOUT,
    )
    .await?;
    Ok(())
}

fn forget(record: &Path) {
    // The other process may have removed it.
    let _ = std::fs::remove_file(record);
}

/// Thaw file systems that a node service froze and did not thaw in time, as after its crash.
#[derive(Parser, Debug)]
#[command(name = "csi-driver thaw-guard")]
struct Arguments {
    /// Watch this directory, the --freeze-dir of the node service.
    #[arg(long, value_name = "DIR")]
    freeze_dir: PathBuf,
}

/// Runs `csi-driver thaw-guard` until SIGTERM.
pub fn guard(words: impl Iterator<Item = OsString>) -> anyhow::Result<()> {
    let freezer = Freezer(Arguments::parse_from(words).freeze_dir);
    let _telemetry =
        ashlar_platform::telemetry::Telemetry::default().start("csi-driver", "info", None)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            () = freezer.clone().watch() => {}
            _ = terminate.recv() => {}
        }
        freezer.thaw_older(Duration::ZERO).await;
        Ok(())
    })
}
