//! Purges expired volumes from the trash (docs/internals/metadata.md, D3).
//!
//! Every member measures with its monotonic clock how long it has seen each volume in the trash,
//! and keeps these ages in a file across restarts.
//!
//! Invariant: an age never exceeds the real time since the deletion. So no wall clock, at the
//! deletion or later, can shorten a retention. Downtime or a lost file only delays a purge.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_proto::ids::VolumeId;

use crate::backup;
use crate::clock::unix_ms;
use crate::context::Context;
use crate::model::{Command, Operation, RequestKey, TrashEntry, validate};
use crate::raft::codec;

/// Pause between rounds.
const PERIOD: Duration = Duration::from_secs(5);

/// The most that one round adds to an age, in case the monotonic clock jumps too.
const STEP_MAX: Duration = Duration::from_secs(30);

/// Longest time between two saves of the ages.
const SAVE_PERIOD_MAX: Duration = Duration::from_secs(300);

/// Name of the file in the data directory.
const FILE: &str = "trash-ages";

/// Milliseconds in the trash, by volume and deletion time.
#[derive(Default, PartialEq, Debug)]
struct Ages(BTreeMap<(VolumeId, u64), u64>);

impl Ages {
    /// A missing or corrupt file starts all ages again.
    fn load(path: &Path) -> Self {
        let ages = std::fs::read(path).and_then(|bytes| codec::decode(&bytes));
        Self(ages.unwrap_or_default())
    }

    async fn save(&self, path: &Path) -> std::io::Result<()> {
        let (path, bytes) = (path.to_owned(), codec::encode(&self.0)?);
        tokio::task::spawn_blocking(move || backup::save(&path, &bytes)).await?
    }

    /// Adds `passed` to the volumes that were already in the trash at the last call.
    fn advance(&mut self, trash: impl Iterator<Item = (VolumeId, TrashEntry)>, passed: Duration) {
        let step = passed.min(STEP_MAX).as_millis() as u64;
        let aged = trash.map(|(volume, entry)| {
            let key = (volume, entry.deleted_unix_ms);
            (
                key,
                self.0.get(&key).map_or(0, |age| age.saturating_add(step)),
            )
        });
        self.0 = aged.collect();
    }

    fn is_expired(&self, volume: VolumeId, entry: TrashEntry, now_unix_ms: u64) -> bool {
        let retention = entry.expires_unix_ms.saturating_sub(entry.deleted_unix_ms);
        let age = self.0.get(&(volume, entry.deleted_unix_ms));
        // A deletion in the future was stamped by a clock that may have been years ahead.
        let is_pending = (entry.deleted_unix_ms..entry.expires_unix_ms).contains(&now_unix_ms);
        age.is_some_and(|age| *age >= retention) && !is_pending
    }
}

/// Runs for the life of the member. Without a data directory, the ages are not saved.
pub(crate) async fn run(cx: Arc<Context>, data: Option<PathBuf>) {
    let path = data.map(|data| data.join(FILE));
    let mut ages = path.as_deref().map(Ages::load).unwrap_or_default();
    let started = Instant::now();
    let (mut counted, mut saved) = (started, started);
    loop {
        {
            let state = cx.consensus.state();
            let trash = state.trash().map(|(volume, entry)| (volume.id, entry));
            let before = std::mem::replace(&mut counted, Instant::now());
            ages.advance(trash, counted - before);
        }
        if cx.consensus.is_leader() {
            purge_expired(&cx, &ages).await;
        }
        // Early saves let the ages grow on a member that restarts often.
        if let Some(path) = &path
            && !ages.0.is_empty()
            && saved.elapsed() >= (saved - started).min(SAVE_PERIOD_MAX)
        {
            saved = Instant::now();
            if let Err(error) = ages.save(path).await {
                tracing::warn!(%error, "cannot save the ages of volumes in the trash; a restart would delay their purge");
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}

async fn purge_expired(cx: &Context, ages: &Ages) {
    let now = unix_ms();
    let (mut volumes, mut names, mut latest_expiry) = (Vec::new(), Vec::new(), 0);
    {
        let state = cx.consensus.state();
        let expired = state
            .trash()
            .filter(|(v, e)| ages.is_expired(v.id, *e, now));
        for (volume, entry) in expired.take(validate::BATCH_MAX) {
            volumes.push(volume.id);
            names.push(volume.name.clone());
            latest_expiry = entry.expires_unix_ms.max(latest_expiry);
        }
    }
    if volumes.is_empty() {
        return;
    }
    let command = Command {
        request: RequestKey::generate(),
        operation: Operation::ExpireTrash {
            volumes,
            now_unix_ms: latest_expiry,
        },
    };
    // After a failure, the next round retries.
    if cx.consensus.propose(command).await.is_ok() {
        tracing::info!(volumes = ?names, "purged expired volumes from the trash");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId([1; 16]);
    const NOW: u64 = 1_800_000_000_000;
    const YEAR: u64 = 365 * 86_400_000;

    /// An entry with a retention of one minute.
    fn deleted_at(deleted_unix_ms: u64) -> TrashEntry {
        TrashEntry {
            deleted_unix_ms,
            expires_unix_ms: deleted_unix_ms + 60_000,
        }
    }

    fn advance(ages: &mut Ages, entry: TrashEntry, passed: Duration) {
        ages.advance([(VOLUME, entry)].into_iter(), passed);
    }

    #[test]
    fn a_volume_stays_for_its_retention_whatever_the_wall_clocks_show() {
        let clocks = [NOW - YEAR, NOW, NOW + YEAR];
        for (at_deletion, later) in clocks.into_iter().flat_map(|a| clocks.map(|b| (a, b))) {
            let (mut ages, entry) = (Ages::default(), deleted_at(at_deletion));
            let purged_after = (0..100).map(|round| round * 5000).find(|passed| {
                advance(&mut ages, entry, PERIOD);
                ages.is_expired(VOLUME, entry, later + passed)
            });
            assert_eq!(purged_after, Some(60_000), "{at_deletion} {later}");
        }
    }

    #[test]
    fn neither_a_jump_nor_an_earlier_deletion_counts() {
        let (mut ages, first, second) = (Ages::default(), deleted_at(NOW), deleted_at(NOW + 1));
        for entry in [first, first, second, second] {
            advance(&mut ages, entry, Duration::from_millis(YEAR));
            assert!(!ages.is_expired(VOLUME, entry, NOW + YEAR));
        }
    }

    #[tokio::test]
    async fn ages_survive_a_restart_unless_their_file_is_corrupt() {
        let directory = tempfile::tempdir().unwrap();
        let (mut ages, path) = (Ages::default(), directory.path().join(FILE));
        (0..3).for_each(|_| advance(&mut ages, deleted_at(NOW), PERIOD));
        ages.save(&path).await.unwrap();
        assert_eq!(Ages::load(&path).0[&(VOLUME, NOW)], 10_000);
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 0x40;
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(Ages::load(&path), Ages::default());
    }
}
