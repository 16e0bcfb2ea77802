//! The backups of claims in the default repository (`docs/internals/claim-restore.md`).
//!
//! Invariants:
//! - Every response follows a new listing, and reports the manifests that cannot be read (P3).
//! - Only the contents of manifests are cached. They are immutable (B2).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::backup_order::BASE_LABEL;
use futures::StreamExt as _;
use prost::Message as _;
use uuid::Uuid;

use super::request::info;
use crate::create::snapshots::group_size;
use crate::packed::folder::Folder;
use crate::packed::map::{Map, extent};
use crate::repository::EmptyManifests;
use crate::repository::manifest::{BLOCK_BYTES, object_name};
use crate::{BackupError, Manifest, Repository, Result};

/// A page ends after this many bytes. A poll carries several, within gRPC's limit of 4 MiB.
const PAGE_BYTES_MAX: usize = 512 << 10;
const UNREADABLE_MAX: usize = 5;
/// Listings of one request, while listed manifests vanish.
const LISTINGS_MAX: usize = 3;

/// The manifests of the last listing, by object name.
#[derive(Clone, Default)]
pub(super) struct Catalog(Arc<Mutex<HashMap<String, Arc<Entry>>>>);

struct Entry {
    info: pb::BackupInfo,
    group_size: Option<usize>,
}

impl Entry {
    fn new(manifest: &Manifest) -> Self {
        let origin = &manifest.origin;
        let base = (manifest.base).map(|id| (BASE_LABEL.to_owned(), id.to_string()));
        let info = pb::BackupInfo {
            labels: origin.labels.clone().into_iter().chain(base).collect(),
            pool: origin.pool.clone(),
            replicas: origin.replicas,
            ..info(manifest)
        };
        Self {
            info,
            group_size: group_size(&origin.snapshot_name),
        }
    }

    /// Equal for the backups of snapshots that were taken together.
    fn group(&self) -> (&[u8], u64, &str) {
        let info = &self.info;
        (&info.cluster_id, info.snapshot_unix_ms, &info.schedule)
    }
}

impl Catalog {
    /// Returns one page of the backups that `query` selects.
    pub async fn query(
        &self,
        repository: &Repository,
        query: &pb::BackupHistoryQuery,
    ) -> Result<pb::BackupHistory> {
        let (entries, unreadable) = self.refresh(repository).await?;
        let mut history = page(&entries, query);
        history.unreadable = unreadable;
        if !query.measure_ids.is_empty() {
            for backup in &mut history.backups {
                let id = |bytes: &[u8]| Uuid::from_slice(bytes).unwrap_or_default();
                let name = object_name(id(&backup.volume_id), id(&backup.backup_id));
                let manifest = repository.manifest(&name).await?;
                backup.data_bytes = match data_bytes(repository, &manifest).await {
                    // The restore of that one backup reports it.
                    Err(error) if error.is_damage() => manifest.size_bytes,
                    bytes => bytes?,
                };
            }
        }
        Ok(history)
    }

    /// The repository's backups, and the errors of the first unreadable ones.
    async fn refresh(&self, repository: &Repository) -> Result<(Vec<Arc<Entry>>, Vec<String>)> {
        let (mut entries, mut unreadable) = (HashMap::new(), Vec::new());
        let mut is_stale = true;
        // Retention deletes a backup after its successor exists, which only a new listing has.
        for _ in 0..LISTINGS_MAX {
            let mut names = repository.manifest_names().await?;
            (is_stale, unreadable) = (false, Vec::new());
            let mut known = std::mem::take(&mut entries);
            known.extend(self.lock().clone());
            names.retain(|name| match known.remove_entry(name) {
                Some((name, entry)) => entries.insert(name, entry).is_some(),
                None => true,
            });
            let mut empty = EmptyManifests::default();
            let mut reading = repository.read_manifests(names);
            while let Some((name, manifest)) = reading.next().await {
                match manifest {
                    Ok(manifest) => _ = entries.insert(name, Arc::new(Entry::new(&manifest))),
                    Err(BackupError::Missing(_)) => is_stale = true,
                    Err(error) if error.is_empty() => empty.add(name, error),
                    Err(error) if error.is_damage() => unreadable.push(error.to_string()),
                    Err(error) => return Err(error),
                }
            }
            let has_backup = |id: Uuid| entries.values().any(|e| e.info.volume_id == id.as_bytes());
            unreadable.extend(empty.in_doubt(has_backup).iter().map(ToString::to_string));
            self.lock().clone_from(&entries);
            if !is_stale {
                break;
            }
        }
        if is_stale {
            let message = "the repository lists backups that do not exist; try again";
            return Err(BackupError::Mismatch(message.to_owned()));
        }
        // A directory that was unmounted meanwhile has no manifests either.
        repository.check_description().await?;
        unreadable.truncate(UNREADABLE_MAX);
        Ok((entries.into_values().collect(), unreadable))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Arc<Entry>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn page(entries: &[Arc<Entry>], query: &pb::BackupHistoryQuery) -> pb::BackupHistory {
    let mut groups = BTreeMap::<_, BTreeSet<&[u8]>>::new();
    for entry in entries {
        let volumes = groups.entry(entry.group()).or_default();
        volumes.insert(&entry.info.volume_id);
    }
    let is_selected = |info: &pb::BackupInfo| {
        !info.claim.is_empty()
            && (query.claim.is_empty() || info.claim == query.claim)
            && (query.measure_ids.is_empty() || query.measure_ids.contains(&info.backup_id))
            && info.backup_id > query.after_backup_id
    };
    let mut selected: Vec<_> = entries.iter().filter(|e| is_selected(&e.info)).collect();
    selected.sort_by(|a, b| a.info.backup_id.cmp(&b.info.backup_id));
    let (mut history, mut bytes) = (pb::BackupHistory::default(), 0);
    for entry in selected {
        if bytes >= PAGE_BYTES_MAX {
            history.has_more = true;
            break;
        }
        bytes += entry.info.encoded_len();
        let found = groups.get(&entry.group()).map_or(0, BTreeSet::len);
        history.backups.push(pb::BackupInfo {
            group_complete: entry.group_size.is_some_and(|size| found >= size),
            ..entry.info.clone()
        });
    }
    history
}

/// The bytes of a backup's blocks or segments that are not zeros.
async fn data_bytes(repository: &Repository, manifest: &Manifest) -> Result<u64> {
    let mut bytes = 0;
    for page in manifest.stored_pages()? {
        bytes += if manifest.is_packed() {
            let folder = Folder {
                volume: manifest.origin.volume_id,
                page: page.index,
            };
            let (_, blocks) = extent(page.geometry, page.index);
            let needs = Map::read(repository, folder, page.id, blocks)
                .await?
                .needs();
            needs.values().map(Vec::len).sum::<usize>() as u64 * BLOCK_BYTES
        } else {
            let ids = repository.page(&page.geometry, page.index, page.id).await?;
            let stored = ids.iter().filter(|id| !id.is_nothing()).count();
            stored as u64 * u64::from(manifest.segment_bytes)
        };
    }
    Ok(bytes.min(manifest.size_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_have_every_backup_once_and_mark_complete_groups() {
        // Groups of two, of which the last lacks a backup.
        let entry = |n: u32| {
            let info = pb::BackupInfo {
                backup_id: n.to_be_bytes().to_vec(),
                volume_id: vec![(n % 2) as u8],
                snapshot_unix_ms: u64::from(n / 2),
                claim: "shop/data".to_owned(),
                pool: "x".repeat(1000),
                ..Default::default()
            };
            let group_size = Some(2);
            Arc::new(Entry { info, group_size })
        };
        let entries: Vec<_> = (0..1201).rev().map(entry).collect();
        let (mut query, mut all) = (pb::BackupHistoryQuery::default(), Vec::new());
        for has_more in [true, true, false] {
            let page = page(&entries, &query);
            assert_eq!(page.has_more, has_more);
            all.extend(page.backups);
            query.after_backup_id = all[all.len() - 1].backup_id.clone();
        }
        assert_eq!(all.len(), 1201);
        for (n, backup) in (0_u32..).zip(all) {
            assert_eq!(backup.backup_id, n.to_be_bytes());
            assert_eq!(backup.group_complete, n < 1200);
        }
    }
}
