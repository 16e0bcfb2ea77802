//! The uploads of a backup, which run while it reads on. Dropping them cancels them.

use std::collections::BTreeMap;

use tokio::task::JoinSet;

use super::folder::Folder;
use super::pack::Builder;
use super::seals::Seal;
use crate::job::write::Counts;
use crate::repository::blocking;
use crate::repository::codec::Kind;
use crate::{BackupError, Compression, Repository, Result};

const IN_FLIGHT: usize = 3;

pub(super) struct Uploads<'a> {
    repository: &'a Repository,
    /// Each returns the name and size of its object.
    running: JoinSet<Result<(String, usize)>>,
    pub counts: Counts,
    /// The finished uploads to each folder; `None` after a patch.
    pub seals: BTreeMap<Folder, Option<Seal>>,
}

impl<'a> Uploads<'a> {
    pub fn new(repository: &'a Repository) -> Self {
        Self {
            repository,
            running: JoinSet::new(),
            counts: Counts::default(),
            seals: BTreeMap::new(),
        }
    }

    pub async fn pack(&mut self, builder: Builder) -> Result<()> {
        self.wait(IN_FLIGHT - 1).await?;
        if builder.object.is_patch {
            self.seals.insert(builder.object.folder, None);
        }
        let (storage, codec) = (
            self.repository.storage.clone(),
            self.repository.codec.clone(),
        );
        self.running.spawn(async move {
            let (object, payload) = blocking(move || builder.seal(&codec)).await??;
            storage
                .overwrite(&object.name(), payload)
                .await
                .map(|()| (object.name(), object.bytes))
        });
        Ok(())
    }

    pub async fn map(&mut self, name: String, text: Vec<u8>) -> Result<()> {
        self.wait(IN_FLIGHT - 1).await?;
        let (storage, codec) = (
            self.repository.storage.clone(),
            self.repository.codec.clone(),
        );
        self.running.spawn(async move {
            let object = codec.encode(Kind::Segment, &name, &text, Compression::Zstd)?;
            let bytes = object.len();
            storage.put(&name, object).await.map(|()| (name, bytes))
        });
        Ok(())
    }

    /// Waits until at most `remaining` are running.
    pub async fn wait(&mut self, remaining: usize) -> Result<()> {
        while self.running.len() > remaining
            && let Some(joined) = self.running.join_next().await
        {
            let (name, bytes) =
                joined.map_err(|error| BackupError::Worker(error.to_string()))??;
            self.counts.sent_bytes += bytes as u64;
            self.counts.sent_objects += 1;
            if let Some((folder, _)) = Folder::split(&name) {
                let seal = self.seals.entry(folder).or_insert(Some(Seal::default()));
                *seal = seal.map(|seal| seal.with(&name, bytes as u64));
            }
        }
        Ok(())
    }
}
