//! A backup repository: its description, and access to its objects.
//!
//! Invariant: only an upgrade changes the description, and only its format, so an open repository stays valid.

pub(crate) mod archive;
mod bucket;
pub mod codec;
mod directory;
pub mod id;
pub mod key;
pub mod lock;
pub mod manifest;
pub mod reader;
mod s3;
pub mod segments;
pub mod storage;
pub mod writer;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::codec::{Codec, Compression, Kind};
use self::id::ContentId;
use self::key::{KeySpec, Keys, Secret};
use self::lock::{Lock, Purpose};
use self::manifest::{
    Geometry, Manifest, Page, content_name, page_to_bytes, parse_object_name, parse_page,
};
use self::storage::Storage;
use crate::error::{BackupError, Damage, Result};

/// Name of the description.
pub const DESCRIPTION: &str = "ashlar-repository";
/// The folder of the manifests.
const VOLUMES: &str = "volumes";
/// Where it is noted that content was found lost or damaged.
const LOSSES: &str = "losses";
/// Size limit of a loss record.
const LOSS_BYTES_MAX: usize = 64 << 20;
/// The number of the format with packs, in descriptions and manifests.
const PACKED_FORMAT: u32 = 2;
/// The newest format, which new repositories get by default.
pub const FORMAT: u32 = PACKED_FORMAT;
/// Segments of a new repository: 1 MiB.
pub const SEGMENT_BYTES: u32 = 1024 * 1024;
/// Manifests or pages that are read at the same time: most are small, and each costs a round trip.
const READS_IN_FLIGHT: usize = 16;

/// What a repository is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Description {
    /// Of this text and of all objects.
    pub format: u32,
    /// The repository.
    pub repository_id: Uuid,
    /// When it was made.
    pub created_unix_ms: u64,
    /// Size of the segments of every backup in it.
    pub segment_bytes: u32,
    /// How its key is made; absent without encryption.
    pub key: Option<KeySpec>,
}

impl Description {
    fn encode(&self) -> Result<Vec<u8>> {
        let text =
            serde_json::to_vec_pretty(self).map_err(|e| BackupError::Worker(e.to_string()))?;
        Codec::new(None).encode(Kind::Repository, DESCRIPTION, &text, Compression::None)
    }
}

/// An open repository.
#[derive(Clone, Debug)]
pub struct Repository {
    pub(crate) storage: Storage,
    pub(crate) codec: Arc<Codec>,
    description: Description,
}

/// What content became in the repository.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Stored {
    /// Its name.
    pub id: ContentId,
    /// Bytes that were sent; 0 if it was there.
    pub sent_bytes: u64,
}

impl Repository {
    /// Opens the repository in a storage.
    ///
    /// # Errors
    /// There is none; or the key is missing, wrong or not wanted; or its description is damaged.
    pub async fn open(storage: Storage, secret: Option<&Secret>) -> Result<Self> {
        let description = describe(&storage).await?;
        let keys = match (&description.key, secret) {
            (None, None) => None,
            (None, Some(_)) => return Err(BackupError::KeyUnused),
            (Some(_), None) => return Err(BackupError::KeyMissing),
            (Some(spec), Some(secret)) => Some(Keys::open(spec, secret)?),
        };
        Ok(Self {
            storage,
            codec: Arc::new(Codec::new(keys)),
            description,
        })
    }

    /// Opens the repository in a storage, or makes one there; with a secret it is encrypted.
    ///
    /// # Errors
    /// As [`Repository::open`]; or it cannot be made; or backups are there whose description is gone. Another one would have
    /// another salt, and hide that they need their own.
    pub async fn open_or_create(storage: Storage, secret: Option<&Secret>) -> Result<Self> {
        Self::open_or_create_as(storage, secret, FORMAT).await
    }

    pub(crate) async fn open_or_create_as(
        storage: Storage,
        secret: Option<&Secret>,
        format: u32,
    ) -> Result<Self> {
        match Self::open(storage.clone(), secret).await {
            Err(BackupError::NoRepository(_)) => {}
            other => return other,
        }
        if !manifest_names(&storage).await?.is_empty() {
            return Err(BackupError::Mismatch(format!(
                "the backups at {} are unreadable without the missing {DESCRIPTION} object: restore it, or use another location",
                storage.url()
            )));
        }
        Self::create_as(storage, secret, SEGMENT_BYTES, format).await
    }

    /// Creates a repository of format 1, or opens the one that another process creates concurrently.
    ///
    /// # Errors
    /// As [`Repository::open`], or it cannot be made.
    pub async fn create(
        storage: Storage,
        secret: Option<&Secret>,
        segment_bytes: u32,
    ) -> Result<Self> {
        Self::create_as(storage, secret, segment_bytes, 1).await
    }

    async fn create_as(
        storage: Storage,
        secret: Option<&Secret>,
        segment_bytes: u32,
        format: u32,
    ) -> Result<Self> {
        if !(1..=FORMAT).contains(&format) {
            return Err(BackupError::Mismatch(format!(
                "there is no repository format {format}"
            )));
        }
        let description = Description {
            format,
            repository_id: Uuid::new_v4(),
            created_unix_ms: now_unix_ms(),
            segment_bytes,
            key: secret.map(Keys::create).transpose()?.map(|(spec, _)| spec),
        };
        // Some storages put it over one that is there, although they are asked not to.
        if storage.head(DESCRIPTION).await?.is_none() {
            storage.put_new(DESCRIPTION, description.encode()?).await?;
        }
        Self::open(storage, secret).await
    }

    /// Switches new backups to the newest format. Existing backups stay as they are, but older
    /// programs can no longer open the repository.
    ///
    /// # Errors
    /// If another operation holds a lock, or the store fails.
    pub async fn upgrade(&mut self) -> Result<()> {
        if self.description.format == FORMAT {
            return Ok(());
        }
        let description = Description {
            format: FORMAT,
            ..self.description.clone()
        };
        let lock = Lock::take(&self.storage, &self.codec, Purpose::Gc, "upgrade", false).await?;
        let write = async {
            self.check_description().await?;
            self.storage.put(DESCRIPTION, description.encode()?).await
        };
        write.await.and(lock.release().await)?;
        self.description = description;
        Ok(())
    }

    /// Whether new backups use format 2.
    pub(crate) fn is_packed(&self) -> bool {
        self.description.format == PACKED_FORMAT
    }

    /// Makes sure that the description is still the one that was opened. Where a storage puts over what is there, it may be that of somebody
    /// who made a repository in the same moment: what is encrypted for this one could never be read.
    pub(crate) async fn check_description(&self) -> Result<()> {
        let found = describe(&self.storage).await?;
        if found.repository_id == self.description.repository_id {
            return Ok(());
        }
        Err(BackupError::Mismatch(format!(
            "another process created the repository at {} concurrently; run the command again",
            self.url()
        )))
    }

    /// What it is.
    pub fn description(&self) -> &Description {
        &self.description
    }

    /// Its address.
    pub fn url(&self) -> &str {
        self.storage.url()
    }

    /// Names of all manifests.
    pub(crate) async fn manifest_names(&self) -> Result<Vec<String>> {
        manifest_names(&self.storage).await
    }

    /// The same for a collection, which deletes what they do not reference (B4).
    pub(crate) async fn confirmed_manifest_names(&self) -> Result<Vec<String>> {
        let names = self.storage.confirmed_names_in(VOLUMES, 2).await;
        names.map(only_manifests)
    }

    /// One manifest.
    pub(crate) async fn manifest(&self, name: &str) -> Result<Manifest> {
        let object = self
            .storage
            .get(name, Kind::Manifest.object_bytes_max())
            .await?;
        let text = self.codec.decode(Kind::Manifest, name, &object)?;
        let manifest = Manifest::parse(name, &text)?;
        if manifest.segment_bytes != self.description.segment_bytes {
            return Err(BackupError::damaged(
                name,
                Damage::Nonsense("its segment size differs from the repository's".into()),
            ));
        }
        Ok(manifest)
    }

    /// Manifests with their names, in the order of these; several are read at a time.
    pub(crate) fn read_manifests(
        &self,
        names: Vec<String>,
    ) -> impl Stream<Item = (String, Result<Manifest>)> {
        let read = move |name: String| async move {
            let manifest = self.manifest(&name).await;
            (name, manifest)
        };
        stream::iter(names).map(read).buffered(READS_IN_FLIGHT)
    }

    /// The backups, oldest first, and what is wrong with those that cannot be read.
    ///
    /// # Errors
    /// The storage failed.
    pub async fn backups(&self) -> Result<(Vec<Manifest>, Vec<BackupError>)> {
        let names = self.manifest_names().await?;
        self.manifests(names).await
    }

    /// Those of one volume that can be read, oldest first.
    ///
    /// # Errors
    /// The storage failed.
    pub async fn backups_of(&self, volume: Uuid) -> Result<Vec<Manifest>> {
        let mut names = self.manifest_names().await?;
        names.retain(|name| parse_object_name(name).is_some_and(|(of, _)| of == volume));
        let (backups, _) = self.manifests(names).await?;
        Ok(backups)
    }

    async fn manifests(&self, names: Vec<String>) -> Result<(Vec<Manifest>, Vec<BackupError>)> {
        let (mut backups, mut damaged) = (Vec::new(), Vec::new());
        let mut empty = EmptyManifests::default();
        let mut reading = self.read_manifests(names);
        while let Some((name, manifest)) = reading.next().await {
            match manifest {
                Ok(manifest) => backups.push(manifest),
                // Deleted in this moment.
                Err(BackupError::Missing(_)) => {}
                Err(e) if e.is_empty() => empty.add(name, e),
                Err(e) if e.is_damage() => damaged.push(e),
                Err(e) => return Err(e),
            }
        }
        damaged.extend(empty.in_doubt(|id| backups.iter().any(|m| m.origin.volume_id == id)));
        backups.sort_by_key(|m| (m.finished_unix_ms, m.backup_id));
        Ok((backups, damaged))
    }

    /// The name of a backup's manifest, by its id or the beginning of it; the manifest may be damaged.
    ///
    /// # Errors
    /// None, or several.
    pub async fn find(&self, id: &str) -> Result<String> {
        let wanted = id.to_ascii_lowercase();
        let names = self.manifest_names().await?;
        let mut found = names.into_iter().filter(|name| {
            parse_object_name(name).is_some_and(|(_, b)| b.to_string().starts_with(&wanted))
        });
        match (found.next(), found.next()) {
            (Some(name), None) if !wanted.is_empty() => Ok(name),
            (Some(_), Some(_)) => Err(BackupError::Ambiguous(id.to_owned())),
            _ => Err(BackupError::NoBackup(id.to_owned())),
        }
    }

    /// A backup, by its id or the beginning of it.
    ///
    /// # Errors
    /// None, several, or it is damaged.
    pub async fn backup(&self, id: &str) -> Result<Manifest> {
        let name = self.find(id).await?;
        self.manifest(&name).await
    }

    /// The times that content was found lost or damaged, each by its name.
    ///
    /// # Errors
    /// The storage failed.
    pub async fn losses(&self) -> Result<BTreeSet<String>> {
        let names = self.storage.names_in(LOSSES, 1).await?;
        let ids = names.iter().filter_map(|name| name.rsplit('/').next());
        // Anything else is a part that a file system left of a put that died.
        let ids = ids.filter(|id| Uuid::parse_str(id).is_ok());
        Ok(ids.map(str::to_owned).collect())
    }

    /// The pages and segments that loss records name. They are read before they are relied on (B8).
    pub(crate) async fn suspects(&self) -> Result<BTreeSet<ContentId>> {
        let mut suspects = BTreeSet::new();
        for id in self.losses().await? {
            let text = match self
                .storage
                .get(&format!("{LOSSES}/{id}"), LOSS_BYTES_MAX)
                .await
            {
                Err(error) if error.is_damage() => continue,
                text => text?,
            };
            let text = String::from_utf8_lossy(&text);
            suspects.extend(
                text.lines()
                    .filter_map(manifest::parse_content_name)
                    .map(|(_, id)| id),
            );
        }
        Ok(suspects)
    }

    /// Notes that these objects are lost or damaged, by a name of its own: the same ones may be lost again after they were stored again.
    pub(crate) async fn note_loss(&self, objects: &[String]) -> Result<()> {
        let name = format!("{LOSSES}/{}", Uuid::now_v7());
        let text = objects.join("\n");
        self.storage.put(&name, text.into_bytes()).await
    }

    /// The references of a page of a backup.
    pub(crate) async fn page(
        &self,
        geometry: &Geometry,
        index: u64,
        id: ContentId,
    ) -> Result<Vec<ContentId>> {
        let range = geometry.segments_of(index);
        let count = (range.end - range.start) as usize;
        if id.is_nothing() {
            return Ok(vec![ContentId::NOTHING; count]);
        }
        let name = content_name(Kind::Page, id);
        let text = self.content(Kind::Page, id).await?;
        parse_page(&name, &text, count)
    }

    /// Pages and their references, in this order; several are read at a time.
    pub(crate) fn read_pages(
        &self,
        pages: Vec<Page>,
    ) -> impl Stream<Item = (Page, Result<Vec<ContentId>>)> {
        let read = move |page: Page| async move {
            let ids = self.page(&page.geometry, page.index, page.id).await;
            (page, ids)
        };
        stream::iter(pages).map(read).buffered(READS_IN_FLIGHT)
    }

    /// The content of a name.
    pub(crate) async fn content(&self, kind: Kind, id: ContentId) -> Result<Vec<u8>> {
        let name = content_name(kind, id);
        let object: Bytes = self.storage.get(&name, kind.object_bytes_max()).await?;
        let codec = Arc::clone(&self.codec);
        blocking(move || codec.decode_content(kind, id, &name, &object)).await?
    }

    /// Stores content that is not zeros only, unless it is there and intact (B8).
    pub(crate) async fn store(
        &self,
        kind: Kind,
        id: ContentId,
        plain: Bytes,
        compression: Compression,
    ) -> Result<Stored> {
        let name = content_name(kind, id);
        match self.content(kind, id).await {
            Ok(_) => return Ok(Stored { id, sent_bytes: 0 }),
            Err(error) if error.is_damage() => {}
            Err(error) => return Err(error),
        }
        let codec = Arc::clone(&self.codec);
        let to_encode = name.clone();
        let encode = move || codec.encode(kind, &to_encode, &plain, compression);
        let object = blocking(encode).await??;
        let sent_bytes = object.len() as u64;
        self.storage.put(&name, object).await?;
        Ok(Stored { id, sent_bytes })
    }

    /// Stores a page.
    pub(crate) async fn store_page(
        &self,
        ids: &[ContentId],
        compression: Compression,
    ) -> Result<Stored> {
        if ids.iter().all(ContentId::is_nothing) {
            let id = ContentId::NOTHING;
            return Ok(Stored { id, sent_bytes: 0 });
        }
        let text = page_to_bytes(ids);
        let id = self.codec.id(Kind::Page, &text);
        self.store(Kind::Page, id, text.into(), compression).await
    }
}

/// Manifests without bytes. They count as absent (B1), unless nothing else tells their volume's name.
#[derive(Default)]
pub(crate) struct EmptyManifests(Vec<(String, BackupError)>);

impl EmptyManifests {
    pub fn add(&mut self, name: String, error: BackupError) {
        tracing::warn!("the manifest {name} is empty");
        self.0.push((name, error));
    }

    /// The errors of those whose volume has no readable backup.
    pub fn in_doubt(mut self, has_backup: impl Fn(Uuid) -> bool) -> Vec<BackupError> {
        let volume = |name: &str| parse_object_name(name).map(|(volume, _)| volume);
        (self.0).retain(|(name, _)| !volume(name).is_some_and(&has_backup));
        self.0.into_iter().map(|(_, error)| error).collect()
    }
}

/// Whether an object is longer than its header.
pub(crate) fn has_payload(file: &object_store::ObjectMeta) -> bool {
    file.size > codec::HEADER_BYTES as u64
}

/// The description in a storage.
async fn describe(storage: &Storage) -> Result<Description> {
    let limit = Kind::Repository.object_bytes_max();
    let object = match storage.get(DESCRIPTION, limit).await {
        Err(BackupError::Missing(_)) => {
            return Err(BackupError::NoRepository(storage.url().to_owned()));
        }
        other => other?,
    };
    let text = Codec::new(None).decode(Kind::Repository, DESCRIPTION, &object)?;
    let nonsense = |what: String| BackupError::damaged(DESCRIPTION, Damage::Nonsense(what));
    let description: Description =
        serde_json::from_slice(&text).map_err(|e| nonsense(e.to_string()))?;
    if description.format > FORMAT {
        return Err(BackupError::TooNew {
            name: DESCRIPTION.to_owned(),
            found: description.format,
            known: FORMAT,
        });
    }
    let geometry = Geometry {
        size_bytes: u64::from(description.segment_bytes),
        segment_bytes: description.segment_bytes,
    };
    geometry.check().map_err(nonsense)?;
    Ok(description)
}

/// The sorted names of all manifests.
async fn manifest_names(storage: &Storage) -> Result<Vec<String>> {
    storage.names_in(VOLUMES, 2).await.map(only_manifests)
}

fn only_manifests(mut names: Vec<String>) -> Vec<String> {
    // Anything else is not ours, or a part that a file system left of a put that died.
    names.retain(|name| parse_object_name(name).is_some());
    names.sort();
    names
}

/// Runs what computes for long where it holds nobody up.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|e| BackupError::Worker(e.to_string()))
}

/// The time by this machine's clock; it is only shown, and sorts backups of one machine.
pub(crate) fn now_unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_millis() as u64
}
