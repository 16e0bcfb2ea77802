//! Repository locks (B5): one object per operation, refreshed while it runs.
//!
//! Invariants:
//! - Garbage collection is exclusive. Backups and deletions run concurrently.
//! - A process writes its lock before it reads the others, so one of two contenders sees the other.
//! - An unreadable lock blocks every writer until it is readable or an operator breaks it.
//! - Ages use only the store's timestamps, so clock skew between machines does not matter.
//! - A lock expires after [`STALE`]. A contender deletes it before proceeding, so that a live owner
//!   fails [`Lock::check`] before it commits a backup or deletes more.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::codec::{Codec, Compression, Kind};
use super::storage::Storage;
use crate::error::{BackupError, Result};

/// Pause between two refreshes.
const REFRESH: Duration = Duration::from_secs(60);
/// Age from which a lock is nobody's.
pub const STALE: Duration = Duration::from_secs(15 * 60);
/// Age from which its owner no longer trusts it.
const DOUBTFUL: Duration = Duration::from_secs(10 * 60);
/// Pause after a collection of garbage was taken for dead: if it lives, it notices within this time.
const SETTLE: Duration = Duration::from_secs(5);
/// Pauses before the locks are listed again.
const LISTING_PAUSES_MS: [u64; 4] = [50, 250, 1000, 4000];
/// Where they are.
const FOLDER: &str = "locks";
/// How their names end.
const SUFFIX: &str = ".lock";

/// What for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Purpose {
    /// Adds a backup.
    Backup,
    /// Deletes backups.
    Delete,
    /// Deletes what no backup needs.
    Gc,
}

impl Purpose {
    fn excludes(self, other: Self) -> bool {
        self == Self::Gc || other == Self::Gc
    }
}

/// What a lock says of its owner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Owner {
    purpose: Purpose,
    host: String,
    pid: u32,
    what: String,
}

/// As storages give it.
pub(crate) type Time = chrono::DateTime<chrono::Utc>;

/// The age of an object. One from a clock that was far ahead must not stay young for years.
pub(crate) fn age(now: Time, modified: Time) -> Duration {
    (now - modified).abs().to_std().unwrap_or_default()
}

/// The right to work on a repository.
#[derive(Debug)]
pub struct Lock {
    storage: Storage,
    name: String,
    refreshed: Arc<Mutex<Instant>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Lock {
    /// Takes it; `what` is shown to whoever is refused because of it. With `break_others`, locks in the way are removed
    /// instead: for an operator who knows that their owners are gone.
    ///
    /// # Errors
    /// Somebody else's excludes it.
    pub async fn take(
        storage: &Storage,
        codec: &Arc<Codec>,
        purpose: Purpose,
        what: &str,
        break_others: bool,
    ) -> Result<Self> {
        let owner = Owner {
            purpose,
            host: host(),
            pid: std::process::id(),
            what: what.to_owned(),
        };
        let name = format!("{FOLDER}/{}{SUFFIX}", Uuid::new_v4());
        let text = serde_json::to_vec(&owner).map_err(|e| BackupError::Worker(e.to_string()))?;
        let object = codec.encode(Kind::Lock, &name, &text, Compression::None)?;
        let began = Instant::now();
        put(storage, &name, &object, purpose).await?;
        let refreshed = Arc::new(Mutex::new(began));
        let task = refresh(
            storage.clone(),
            name.clone(),
            object,
            purpose,
            Arc::clone(&refreshed),
        );
        let lock = Self {
            storage: storage.clone(),
            name,
            refreshed,
            task: tokio::spawn(task),
        };
        match lock.others(codec, purpose, break_others).await {
            Ok(()) => Ok(lock),
            Err(e) => {
                // The refusal matters more than what is left behind, which becomes stale.
                let _ = lock.release().await;
                Err(e)
            }
        }
    }

    async fn others(&self, codec: &Codec, purpose: Purpose, break_others: bool) -> Result<()> {
        let now = self.storage_time().await?;
        let mut settle = false;
        let mut listed = names(&self.storage).await?;
        // A listing without this lock may lack the others too.
        for pause_ms in LISTING_PAUSES_MS {
            if listed.contains(&self.name) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            listed = names(&self.storage).await?;
        }
        if !listed.contains(&self.name) {
            return Err(BackupError::Locked {
                holder: "the store does not list its locks".to_owned(),
                age_seconds: 0,
            });
        }
        for name in listed {
            if name == self.name {
                continue;
            }
            let owner = read(&self.storage, codec, &name).await;
            if matches!(&owner, Ok(owner) if !purpose.excludes(owner.purpose)) {
                continue;
            }
            let found = self.storage.head(&name).await;
            if matches!(found, Ok(None)) && !names(&self.storage).await?.contains(&name) {
                // Ended in this moment.
                continue;
            }
            let age = match found {
                Ok(Some(meta)) => age(now, meta.last_modified),
                // It cannot be looked at, and may have been put in this moment.
                Ok(None) | Err(_) => Duration::ZERO,
            };
            if age >= STALE || break_others {
                // After a pause of this process, `now` is too old to judge by.
                self.check().await?;
                self.storage.delete(&name).await?;
                // A backup looks again before it is listed, a collection of garbage only now and then.
                settle |= purpose != Purpose::Gc;
                continue;
            }
            let holder = match owner {
                Ok(owner) => format!("{} by process {} on {}", owner.what, owner.pid, owner.host),
                Err(e) if e.is_empty() => "a process that frees space in the full store".to_owned(),
                Err(e) => format!("unknown owner ({e})"),
            };
            return Err(BackupError::Locked {
                holder,
                age_seconds: age.as_secs(),
            });
        }
        if settle {
            tokio::time::sleep(SETTLE).await;
        }
        Ok(())
    }

    /// Makes sure that it still is.
    ///
    /// # Errors
    /// It was taken away, or could not be refreshed for so long that it may be.
    pub async fn check(&self) -> Result<()> {
        let refreshed = *self
            .refreshed
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if refreshed.elapsed() >= DOUBTFUL {
            return Err(BackupError::LockLost);
        }
        let found = self.storage.head(&self.name).await?;
        found.map(drop).ok_or(BackupError::LockLost)
    }

    /// Whether the store lists it, which shows that its listings work.
    pub(crate) async fn is_listed(&self) -> Result<bool> {
        Ok(names(&self.storage).await?.contains(&self.name))
    }

    /// The time by the storage's clock, to compare with that of other objects.
    ///
    /// # Errors
    /// The storage failed, or the lock is gone.
    pub(crate) async fn storage_time(&self) -> Result<Time> {
        let found = self.storage.head(&self.name).await?;
        Ok(found.ok_or(BackupError::LockLost)?.last_modified)
    }

    /// Gives it back.
    ///
    /// # Errors
    /// The storage failed; the lock becomes stale by itself.
    pub async fn release(self) -> Result<()> {
        self.task.abort();
        self.storage.delete(&self.name).await
    }
}

/// Names of all locks; anything else there is a part that a file system left of a put that died.
async fn names(storage: &Storage) -> Result<Vec<String>> {
    let mut names = storage.names_in(FOLDER, 1).await?;
    names.retain(|name| name.ends_with(SUFFIX));
    Ok(names)
}

async fn read(storage: &Storage, codec: &Codec, name: &str) -> Result<Owner> {
    let object = storage.get(name, Kind::Lock.object_bytes_max()).await?;
    let text = codec.decode(Kind::Lock, name, &object)?;
    serde_json::from_slice(&text)
        .map_err(|e| BackupError::damaged(name, crate::error::Damage::Nonsense(e.to_string())))
}

/// Stores a lock. Freeing space must not need space, so a full store gets an empty one. That is
/// unreadable, and therefore exclusive.
async fn put(storage: &Storage, name: &str, object: &[u8], purpose: Purpose) -> Result<()> {
    match storage.put(name, object.to_vec()).await {
        Err(error) if error.is_full() && purpose != Purpose::Backup => {
            storage.put(name, Vec::new()).await
        }
        result => result,
    }
}

/// Puts the lock again and again, unless somebody took it away.
async fn refresh(
    storage: Storage,
    name: String,
    object: Vec<u8>,
    purpose: Purpose,
    refreshed: Arc<Mutex<Instant>>,
) {
    loop {
        tokio::time::sleep(REFRESH).await;
        let began = Instant::now();
        let last = *refreshed.lock().unwrap_or_else(PoisonError::into_inner);
        if last.elapsed() >= DOUBTFUL {
            // Somebody may be taking it away in this moment: it is not put again.
            return;
        }
        match storage.head(&name).await {
            Ok(None) => return,
            Err(_) => continue,
            Ok(Some(_)) => {}
        }
        if put(&storage, &name, &object, purpose).await.is_ok() {
            *refreshed.lock().unwrap_or_else(PoisonError::into_inner) = began;
        }
    }
}

fn host() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}
