//! Seals, which let a listing prove that a folder is as an earlier check found it (B10).
//!
//! Invariants:
//! - A seal states a fact about a set of object names and sizes, so it never becomes false. A lost,
//!   corrupt or outdated set of seals only costs requests.
//! - A folder with a suspect pack or a marker gets no seal.

use std::collections::{BTreeMap, BTreeSet};

use futures::TryStreamExt as _;
use uuid::Uuid;

use super::folder::{Folder, Listing, ROOT};
use crate::job::share::Share;
use crate::repository::codec::Kind;
use crate::repository::id::ContentId;
use crate::{BackupError, Compression, Repository, Result};

/// Up to so many folders are checked by reading their maps, which costs few requests.
pub(super) const UNSEALED_FOLDERS_MAX: usize = 8;
const SEALS_MAX: usize = Kind::Segment.bytes_max() / size_of::<Seal>();
const FILE: &str = "seals";

/// The sum of the hashes of some objects' names and sizes, which does not depend on their order.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Seal(u128);

impl Seal {
    #[must_use]
    pub fn with(self, name: &str, bytes: u64) -> Self {
        let mut hasher = blake3::Hasher::new();
        let hash = hasher.update(&bytes.to_le_bytes()).update(name.as_bytes());
        let hash = hash.finalize();
        let half = std::array::from_fn(|index| hash.as_bytes()[index]);
        self.and(Self(u128::from_le_bytes(half)))
    }

    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0.wrapping_add(other.0))
    }

    /// Of the listed packs; `None` if any is suspect.
    pub fn of_packs(listing: &Listing) -> Option<Self> {
        listing
            .packs
            .values()
            .try_fold(Self::default(), |seal, pack| {
                let object = pack.regular()?;
                Some(seal.with(&object.name(), object.bytes as u64))
            })
    }
}

/// The seals of a volume's backups, or of garbage collection.
#[derive(Default, PartialEq, Debug)]
pub(super) struct Seals(pub BTreeSet<Seal>);

impl Seals {
    /// The object with the seals of a volume's maps.
    pub fn name_of_volume(volume: Uuid) -> String {
        format!("{ROOT}/{volume}/{FILE}")
    }

    /// The inverse of [`Self::name_of_volume`].
    pub fn volume_of(name: &str) -> Option<Uuid> {
        let volume = name.split('/').nth(1)?.parse().ok()?;
        (Self::name_of_volume(volume) == name).then_some(volume)
    }

    /// The object with the seals of folders without garbage.
    pub fn name_of_collection() -> String {
        format!("{ROOT}/{FILE}")
    }

    /// Returns none if the object is unreadable.
    pub async fn read(repository: &Repository, name: &str) -> Self {
        let limit = Kind::Segment.object_bytes_max();
        let object = repository.storage.get(name, limit).await;
        match object.and_then(|object| repository.codec.decode(Kind::Segment, name, &object)) {
            Ok(text) => {
                let seals = text.as_chunks().0.iter();
                Self(seals.map(|seal| Seal(u128::from_le_bytes(*seal))).collect())
            }
            Err(BackupError::Missing(_)) => Self::default(),
            Err(error) => {
                tracing::warn!("{error}; reading all maps instead");
                Self::default()
            }
        }
    }

    /// Replaces the object. A failure is only logged.
    pub async fn write(&self, repository: &Repository, name: &str) {
        let seals = self.0.iter().take(SEALS_MAX);
        let text: Vec<_> = seals.flat_map(|seal| seal.0.to_le_bytes()).collect();
        let (codec, storage) = (&repository.codec, &repository.storage);
        let write = async {
            let object = codec.encode(Kind::Segment, name, &text, Compression::None)?;
            storage.put(name, object).await
        };
        if let Err(error) = write.await {
            tracing::warn!("{error}; the next run reads more maps");
        }
    }

    /// Lists a volume once, and returns the folders that need no check: the seal of the `wanted` map
    /// matches, and `share` includes neither that map nor a pack.
    pub async fn unchanged(
        &self,
        repository: &Repository,
        volume: Uuid,
        wanted: &BTreeMap<Folder, ContentId>,
        share: Share,
    ) -> Result<BTreeMap<Folder, Unchanged>> {
        let mut found = BTreeMap::<Folder, Unchanged>::new();
        if self.0.is_empty() || wanted.is_empty() {
            return Ok(found);
        }
        let mut due = BTreeSet::new();
        let mut files = repository.storage.list(&format!("{ROOT}/{volume}"));
        while let Some(file) = files.try_next().await? {
            let folder = Folder::split(file.location.as_ref()).map(|(folder, _)| folder);
            let Some((folder, map)) = folder.and_then(|folder| wanted.get_key_value(&folder))
            else {
                continue;
            };
            let (mut one, name, bytes) = (Listing::default(), file.location.clone(), file.size);
            one.add(file);
            let is_due = match (one.packs.keys().next(), one.maps.first()) {
                (Some(pack), _) => share.includes(pack.0.as_bytes()),
                (_, Some((id, _))) if id == map => share.includes(id.bytes()),
                _ => continue,
            };
            due.extend(is_due.then_some(*folder));
            let entry = found.entry(*folder).or_default();
            entry.seal = entry.seal.with(name.as_ref(), bytes);
            entry.objects += 1;
        }
        found.retain(|folder, entry| self.0.contains(&entry.seal) && !due.contains(folder));
        Ok(found)
    }
}

/// A folder whose map and packs are as a backup left them.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Unchanged {
    pub seal: Seal,
    pub objects: u64,
}
