//! The renewal of Vault tokens from Secrets, which would otherwise expire between two stagings.
//!
//! Invariants:
//! - A token that has worked is renewed until Vault refuses it.
//! - Kubelet passes a Secret only to stage a volume. So that renewal survives a restart of the
//!   plugin, tokens are also kept in files, but only on tmpfs.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use ring::digest::{SHA256, digest};
use tonic::Code;

use super::secret::Secrets;
use super::vault::Vault;

const TOKENS_MAX: usize = 4096;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);
const RETRY_PAUSE: Duration = Duration::from_secs(30);
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// The renewals of this process.
pub(crate) static RENEWALS: Renewals = Renewals::new();

pub(crate) struct Renewals {
    /// The hashes of the settings that have a task.
    running: Mutex<BTreeSet<String>>,
    directory: OnceLock<PathBuf>,
}

impl Renewals {
    pub(super) const fn new() -> Self {
        Self {
            running: Mutex::new(BTreeSet::new()),
            directory: OnceLock::new(),
        }
    }

    /// Keeps tokens in `directory`, and renews those that an earlier process left there.
    pub(crate) fn resume(&'static self, directory: PathBuf) {
        let files = self.directory.get_or_init(|| directory).read_dir();
        let read = |path: PathBuf| {
            let fields = serde_json::from_slice(&std::fs::read(path).ok()?).ok()?;
            Vault::parse(&Secrets::new(fields).ok()?).ok()?
        };
        for vault in files
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|file| read(file.path()))
        {
            self.keep(&vault);
        }
    }

    /// Renews the token from now on, if it has one.
    pub(super) fn keep(&'static self, vault: &Vault) {
        let Some(settings) = vault.token_settings() else {
            return;
        };
        let id = hex::encode(digest(&SHA256, settings.bytes()));
        let mut running = self.running();
        if running.len() >= TOKENS_MAX || !running.insert(id.clone()) {
            return;
        }
        if let Some(Err(error)) = self.directory.get().map(|d| save(d, &id, settings.bytes())) {
            tracing::warn!(%error, "cannot save a Vault token; a restart of the plugin will end its renewal");
        }
        let vault = vault.clone();
        tokio::spawn(async move {
            renew(&vault).await;
            if let Some(directory) = self.directory.get() {
                let _ = std::fs::remove_file(directory.join(&id));
            }
            self.running().remove(&id);
        });
    }

    fn running(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn save(directory: &Path, id: &str, settings: &[u8]) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    if rustix::fs::statfs(directory)?.f_type != TMPFS_MAGIC {
        return Err(io::Error::other(format!(
            "{} is not on tmpfs",
            directory.display()
        )));
    }
    // The name is a hash of the content, so an existing file keeps its bytes.
    File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(directory.join(id))?
        .write_all(settings)
}

async fn renew(vault: &Vault) {
    let mut pause = RETRY_PAUSE;
    loop {
        pause = match vault.renew_token().await {
            Ok(Duration::ZERO) => return,
            Ok(lifetime) => (lifetime / 3).clamp(PAUSE_MIN, PAUSE_MAX),
            Err(error) if error.code() == Code::Unavailable => pause.min(RETRY_PAUSE),
            Err(error) => {
                tracing::warn!(
                    "the vaultToken is not renewed, and volumes cannot be staged once it expires: {error}"
                );
                return;
            }
        };
        tokio::time::sleep(pause).await;
    }
}
