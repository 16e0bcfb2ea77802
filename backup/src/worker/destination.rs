//! The repository of a job, as this worker's settings resolve it (J12, J13).
//!
//! Invariant: a worker without a key creates no repository that another worker would encrypt.

use std::path::PathBuf;

use ashlar_proto::backup_request::DEFAULT_REPOSITORY;
use ashlar_proto::rpc::metadata::{self as pb, BackupAction};

use super::Config;
use crate::failure::{Failure, FailureKind, Result};
use crate::{BackupError, Location, Repository};

pub(super) struct Destination {
    location: Location,
    /// Another worker has a key for it, and this one has none.
    lacks_key: bool,
    /// An empty one would tell claims that they have no backups (P3).
    is_default: bool,
}

impl Destination {
    pub fn of(job: &pb::BackupJob, config: &Config) -> Result<Self> {
        let known = job.known_keys.unwrap_or_default();
        let is_default = job.request.is_some() || job.repository_url == DEFAULT_REPOSITORY;
        let (location, needs_key) = if is_default {
            let location = config.default_repository.clone().ok_or_else(|| {
                Failure::new(
                    FailureKind::Usage,
                    "the backup worker has no default repository",
                )
                .hint("set the chart's backups.repository, or the worker's --repository")
            })?;
            (location, known.default_repository)
        } else {
            let key_file = (!job.key_file.is_empty()).then(|| PathBuf::from(&job.key_file));
            let location = Location {
                url: job.repository_url.clone(),
                key_file: key_file.or_else(|| config.default_key_file.clone()),
            };
            (location, known.schedules)
        };
        let default = config.default_repository.as_ref();
        let place = |location: &Location| location.url.trim_end_matches('/').to_owned();
        Ok(Self {
            is_default: is_default || default.map(place) == Some(place(&location)),
            lacks_key: needs_key && location.key_file.is_none(),
            location,
        })
    }

    /// Returns `None` if the repository is missing and the job then has nothing to do. The failure
    /// reports a repository that was deleted and is created anew.
    pub async fn open(&self, job: &pb::BackupJob) -> Result<Option<(Repository, Option<Failure>)>> {
        let action = job.request.as_ref().map(pb::BackupRequest::action);
        let query = job.request.as_ref().and_then(|r| r.query.as_ref());
        let creates = job.create_repository
            || action == Some(BackupAction::Create)
            || query.is_some_and(|query| query.create_repository);
        let opened = match creates && !self.lacks_key {
            true => self.location.open_or_create().await,
            false => self.location.open().await,
        };
        match opened {
            Err(BackupError::NoRepository(_)) if creates && self.lacks_key => {
                let message =
                    "refusing to create an unencrypted repository: another worker had a key";
                Err(Failure::new(FailureKind::Usage, message).hint(
                    "start the worker that has the key, or create the repository with \
                     `ashlar backup create`",
                ))
            }
            // A wrong URL or an unmounted directory proves nothing about a claim (P3).
            Err(error @ BackupError::NoRepository(_)) if action == Some(BackupAction::History) => {
                Err(Failure::from(error).hint(
                    "check the repository's URL; if it is new, create it with `ashlar backup init`",
                ))
            }
            Err(BackupError::NoRepository(_))
                if !matches!(
                    action,
                    None | Some(BackupAction::Create | BackupAction::Restore)
                ) =>
            {
                Ok(None)
            }
            // A directory may only be unmounted.
            Err(BackupError::NoRepository(url))
                if !self.is_default && !self.lacks_key && url.starts_with("s3:") =>
            {
                let repository = self.location.open_or_create().await?;
                let message = format!(
                    "the repository at {url} and its backups were missing, so this run has created \
                     a new one: it was deleted, or the endpoint is wrong"
                );
                tracing::warn!("{message}");
                let loss = Failure::new(FailureKind::NotFound, message);
                Ok(Some((repository, Some(loss))))
            }
            opened => Ok(Some((opened?, None))),
        }
    }
}
