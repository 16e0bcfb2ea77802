//! The location of a repository: its URL and key file.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use rustix::fs::Mode;
use rustix::process::umask;

use crate::repository::key::Secret;
use crate::repository::storage::{self, Absent, Storage};
use crate::{Repository, Result};

/// Where a repository is, and how to decrypt it.
///
/// Opening it tightens the umask, because new files hold user data. They are private to the owner,
/// or to the group if the repository's directory is group-writable.
#[derive(Clone, Debug)]
pub struct Location {
    /// `file:///DIRECTORY` or `s3://BUCKET/PREFIX`.
    pub url: String,
    /// `None` for an unencrypted repository.
    pub key_file: Option<PathBuf>,
}

impl Location {
    /// Opens an existing repository.
    ///
    /// # Errors
    /// If the URL or key file is invalid, or as [`Repository::open`].
    pub async fn open(&self) -> Result<Repository> {
        let storage = self.storage(Absent::Refuse)?;
        Repository::open(storage, self.secret()?.as_ref()).await
    }

    /// Opens the repository, creating it if necessary.
    ///
    /// # Errors
    /// If the URL or key file is invalid, or as [`Repository::open_or_create`].
    pub async fn open_or_create(&self) -> Result<Repository> {
        self.open_or_create_as(crate::repository::FORMAT).await
    }

    /// The same, with the format of a new repository.
    ///
    /// # Errors
    /// Also if there is no such format.
    pub async fn open_or_create_as(&self, format: u32) -> Result<Repository> {
        let secret = self.secret()?;
        Repository::open_or_create_as(self.storage(Absent::Create)?, secret.as_ref(), format).await
    }

    fn secret(&self) -> Result<Option<Secret>> {
        self.key_file.as_deref().map(Secret::read).transpose()
    }

    fn storage(&self, absent: Absent) -> Result<Storage> {
        let url = storage::parse(&self.url)?;
        let directory = url.to_file_path().ok().filter(|_| url.scheme() == "file");
        let mode = directory.and_then(|d| Some(std::fs::metadata(d).ok()?.mode()));
        let is_shared = mode.is_some_and(|mode| Mode::from_raw_mode(mode).contains(Mode::WGRP));
        let hidden = if is_shared {
            Mode::RWXO
        } else {
            Mode::RWXG | Mode::RWXO
        };
        umask(umask(hidden) | hidden);
        Storage::open(&self.url, absent)
    }
}
