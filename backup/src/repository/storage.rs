//! The object store of a repository: a directory (local or NFS) or an S3 bucket.
//!
//! Invariants:
//! - A write is atomic, and durable when it returns.
//! - A read never exceeds the caller's size limit.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::input::url::redact;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    GetOptions, GetResult, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, PutOptions,
    PutPayload, local,
};
use tokio::sync::Semaphore;

use super::directory::Walk;
use super::{blocking, s3};
use crate::activity;
use crate::error::{BackupError, Damage, Result};

/// Where everything of a repository is, but for its description.
const FOLDERS: [&str; 6] = ["data", "locks", "losses", "packs", "pages", "volumes"];
/// The interval of warnings about a request. An upload may be retried for an hour.
const SLOW_REQUEST: Duration = Duration::from_secs(60);

/// Most names of a folder that are listed. With more than that nothing is done, so that none is overlooked.
pub(super) const NAMES_MAX: usize = 1_000_000;

/// Objects that are downloaded at once in place of a range, each of up to 64 MiB.
const WHOLE_READS_MAX: usize = 2;

/// Pauses before a write is repeated that met a conflict.
const CONFLICT_PAUSES_MS: [u64; 4] = [50, 200, 500, 1000];

/// What to do at a directory that does not exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Absent {
    /// Make it.
    Create,
    /// Say that there is no repository.
    Refuse,
}

/// Objects under an address.
#[derive(Clone, Debug)]
pub struct Storage {
    store: Arc<dyn ObjectStore>,
    url: String,
    /// Of a local one.
    directory: Option<PathBuf>,
    whole_reads: Arc<Semaphore>,
}

impl Storage {
    /// Over any store, for programs that have one; `url` is only shown.
    pub fn new(store: Arc<dyn ObjectStore>, url: &str) -> Self {
        Self {
            store,
            url: url.to_owned(),
            directory: None,
            whole_reads: Arc::new(Semaphore::new(WHOLE_READS_MAX)),
        }
    }

    /// At `file:///DIRECTORY` or `s3://BUCKET/PREFIX`. Endpoint, region and credentials of S3 come from the usual
    /// environment variables (`AWS_ENDPOINT_URL`, `AWS_REGION`, `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`,
    /// `AWS_SESSION_TOKEN`).
    ///
    /// # Errors
    /// No such scheme; a directory that does not exist or cannot be made.
    pub fn open(url: &str, absent: Absent) -> Result<Self> {
        let wrong = |reason| wrong(url, reason);
        let parsed = parse(url)?;
        let mut local = None;
        let store: Arc<dyn ObjectStore> = match parsed.scheme() {
            "file" => {
                let directory = parsed
                    .to_file_path()
                    .map_err(|()| wrong("not a local directory".into()))?;
                if absent == Absent::Create {
                    std::fs::create_dir_all(&directory).map_err(|e| wrong(e.to_string()))?;
                } else if let Err(error) = directory.try_exists()
                    && error.kind() != ErrorKind::NotADirectory
                {
                    return Err(super::directory::failed(url, error));
                } else if !directory.is_dir() {
                    return Err(BackupError::NoRepository(url.to_owned()));
                }
                let store = local::LocalFileSystem::new_with_prefix(&directory)
                    .map_err(|e| wrong(e.to_string()))?;
                local = Some(directory);
                Arc::new(store.with_fsync(true))
            }
            _ => s3::open(&parsed)?,
        };
        Ok(Self {
            directory: local,
            ..Self::new(store, url)
        })
    }

    /// The address.
    pub fn url(&self) -> &str {
        &self.url
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.directory.is_some()
    }

    /// Stores an object, in the place of one of the same name.
    pub(crate) async fn put(&self, name: &str, object: Vec<u8>) -> Result<()> {
        self.overwrite(name, object.into()).await
    }

    /// Stores an object, unless there is one of the name: that stays. Where the storage has no
    /// conditional writes, two writers in the same moment may both store theirs.
    pub(crate) async fn put_new(&self, name: &str, object: Vec<u8>) -> Result<()> {
        let payload = PutPayload::from(object);
        let mut pauses = CONFLICT_PAUSES_MS.iter();
        while let Err(error) = self.put_once(name, &payload, PutMode::Create).await {
            if self.head(name).await?.is_some() {
                break;
            }
            if !pause_after_conflict(&error, &mut pauses).await {
                tracing::debug!(%error, "a conditional write failed; writing unconditionally");
                return self.overwrite(name, payload).await;
            }
        }
        Ok(())
    }

    pub(crate) async fn overwrite(&self, name: &str, payload: PutPayload) -> Result<()> {
        let mut pauses = CONFLICT_PAUSES_MS.iter();
        while let Err(error) = self.put_once(name, &payload, PutMode::Overwrite).await {
            if !pause_after_conflict(&error, &mut pauses).await {
                return Err(BackupError::storage(name, error));
            }
        }
        Ok(())
    }

    async fn put_once(
        &self,
        name: &str,
        payload: &PutPayload,
        mode: PutMode,
    ) -> object_store::Result<()> {
        let (path, options) = (Path::from(name), PutOptions::from(mode));
        let upload = self.store.put_opts(&path, payload.clone(), options);
        self.await_response(name, upload).await?;
        activity::answered(name);
        Ok(())
    }

    /// The client library retries without a word.
    async fn await_response<T>(&self, name: &str, request: impl Future<Output = T>) -> T {
        let warn = |waited: Duration| {
            let (url, seconds) = (&self.url, waited.as_secs());
            tracing::warn!("the request to {url} for {name} has taken {seconds} s; still trying");
        };
        activity::reporting_delay(request, SLOW_REQUEST, warn).await
    }

    /// An object of at most `limit` bytes.
    pub(crate) async fn get(&self, name: &str, limit: usize) -> Result<Bytes> {
        match self.get_once(name, limit).await {
            // By its name, it is either there or missing.
            Err(error) if error.is_stale() => self.get_once(name, limit).await,
            result => result,
        }
    }

    async fn get_once(&self, name: &str, limit: usize) -> Result<Bytes> {
        let path = Path::from(name);
        let answer = self.await_response(name, self.store.get(&path)).await;
        Self::body(
            name,
            answer.map_err(|e| BackupError::storage(name, e))?,
            limit,
        )
        .await
    }

    /// A part of an object of at most `limit` bytes. It is shorter if the object is.
    pub(crate) async fn get_range(
        &self,
        name: &str,
        range: Range<usize>,
        limit: usize,
    ) -> Result<Bytes> {
        let options = GetOptions::new().with_range(Some(range.start as u64..range.end as u64));
        let path = Path::from(name);
        let request = self.store.get_opts(&path, options.clone());
        let mut answer = self.await_response(name, request).await;
        if answer.is_err() {
            let found = self.head(name).await?;
            let found = found.ok_or_else(|| BackupError::Missing(name.to_owned()))?;
            if found.size <= range.start as u64 {
                return Ok(Bytes::new());
            }
            let request = self.store.get_opts(&path, options);
            answer = self.await_response(name, request).await;
        }
        if let Ok(answer) = answer {
            match Self::body(name, answer, limit).await {
                Err(error) if error.is_stale() => {}
                result => return result,
            }
        }
        // The store may not support ranges.
        let _whole = self.whole_reads.acquire().await;
        let whole = self.get(name, limit).await?;
        Ok(Bytes::copy_from_slice(
            &whole[range.start.min(whole.len())..range.end.min(whole.len())],
        ))
    }

    async fn body(name: &str, answer: GetResult, limit: usize) -> Result<Bytes> {
        let failed = |e| BackupError::storage(name, e);
        let too_long = |found| {
            BackupError::damaged(
                name,
                Damage::TooLong {
                    found,
                    limit: limit as u64,
                },
            )
        };
        if answer.meta.size > limit as u64 {
            return Err(too_long(answer.meta.size));
        }
        let mut object = buffer(limit.min((answer.range.end - answer.range.start) as usize));
        let mut stream = answer.into_stream();
        while let Some(part) = stream.try_next().await.map_err(failed)? {
            if object.len() + part.len() > limit {
                return Err(too_long((object.len() + part.len()) as u64));
            }
            object.extend_from_slice(&part);
            activity::answered(name);
        }
        Ok(object.into())
    }

    /// What the storage says of an object; `None` if there is none.
    pub(crate) async fn head(&self, name: &str) -> Result<Option<ObjectMeta>> {
        let path = Path::from(name);
        let found = match self.await_response(name, self.store.head(&path)).await {
            Ok(meta) => Some(meta),
            Err(object_store::Error::NotFound { .. }) => None,
            Err(e) => return Err(BackupError::storage(name, e)),
        };
        activity::answered(name);
        Ok(found)
    }

    /// Deletes an object; one that is not there is deleted.
    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        let path = Path::from(name);
        match self.await_response(name, self.store.delete(&path)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(e) => Err(BackupError::storage(name, e)),
        }
    }

    /// Deletes objects, with as few requests as the storage can; those that are not there are deleted. All requests are answered when it returns, also
    /// after an error.
    pub(crate) async fn delete_all(&self, objects: Vec<Path>) -> Result<()> {
        let count = objects.len();
        let objects = stream::iter(objects).map(Ok).boxed();
        let mut deleted = self.store.delete_stream(objects);
        let mut outcome = Ok(());
        while let Some(answer) = deleted.next().await {
            match answer {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => activity::did_part(),
                Err(e) => {
                    let doing = format!("the deletion of {count} objects");
                    outcome = outcome.and(Err(BackupError::storage(doing, e)));
                }
            }
        }
        outcome
    }

    /// Deletes what puts that died left behind in a directory (files whose names end in `#` and a number, which are no
    /// objects), if it is older than `grace`. Returns how many. What cannot be looked at stays, and so does what others
    /// keep beside the repository's own folders.
    pub(crate) fn sweep_unfinished(&self, grace: Duration) -> u64 {
        let mut deleted = 0;
        let own = |d: &PathBuf| FOLDERS.map(|folder| d.join(folder));
        let mut directories: Vec<PathBuf> = self.directory.iter().flat_map(own).collect();
        while let Some(directory) = directories.pop() {
            let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
            for entry in entries {
                if entry.file_type().is_ok_and(|t| t.is_dir()) {
                    directories.push(entry.path());
                    continue;
                }
                // Before it is looked at: there may be millions of others, on another machine.
                if !is_unfinished(&entry.file_name().to_string_lossy()) {
                    continue;
                }
                let Ok(meta) = entry.metadata() else { continue };
                let age =
                    (meta.modified().ok()).map(|t| t.elapsed().unwrap_or_else(|e| e.duration()));
                if age.unwrap_or_default() >= grace {
                    deleted += u64::from(std::fs::remove_file(entry.path()).is_ok());
                }
            }
        }
        deleted
    }

    /// Names of the files so many levels below a folder, in no order. The list of a directory's store passes over what cannot be
    /// looked at, as after an error of the disk or of an NFS server, and says nothing: here that has its name, too.
    pub(crate) async fn names_in(&self, folder: &str, levels: usize) -> Result<Vec<String>> {
        self.walk(folder, levels, |walk| Ok(walk.names)).await
    }

    /// Like [`Self::names_in`], but proves that the folders without entries are empty. It needs the
    /// exclusive lock.
    pub(crate) async fn confirmed_names_in(
        &self,
        folder: &str,
        levels: usize,
    ) -> Result<Vec<String>> {
        let names = self.walk(folder, levels, Walk::confirm).await?;
        // A gateway in front of a file server may list nothing too, and has no folders to remove.
        let witness = format!("{folder}/listing-check");
        if self.is_directory() || names.iter().any(|name| *name != witness) {
            return Ok(names);
        }
        self.put(&witness, Vec::new()).await?;
        let names = self.names_in(folder, levels).await?;
        self.delete(&witness).await?;
        match names.contains(&witness) {
            true => Ok(names),
            false => Err(BackupError::incomplete_listing()),
        }
    }

    async fn walk(
        &self,
        folder: &str,
        levels: usize,
        finish: fn(Walk) -> Result<Vec<String>>,
    ) -> Result<Vec<String>> {
        let names: Vec<String> = if let Some(directory) = self.directory.clone() {
            let folder = folder.to_owned();
            blocking(move || finish(Walk::below(directory, &folder, levels)?)).await??
        } else {
            let names = self.list(folder).map_ok(|meta| meta.location.to_string());
            names.take(NAMES_MAX + 1).try_collect().await?
        };
        if names.len() > NAMES_MAX {
            return Err(BackupError::Mismatch(format!(
                "the repository has more than {NAMES_MAX} objects in {folder}/"
            )));
        }
        Ok(names)
    }

    /// The objects under a prefix that ends at a `/`, in no order.
    pub(crate) fn list(&self, prefix: &str) -> BoxStream<'_, Result<ObjectMeta>> {
        let name = prefix.to_owned();
        self.store
            .list(Some(&Path::from(prefix)))
            .map_err(move |e| BackupError::storage(&name, e))
            .boxed()
    }
}

/// An empty buffer. A large one returns to the system when it is dropped: glibc gives an allocation
/// above 32 MiB its own mapping, whose untouched part takes no memory. In the heap, fragmentation
/// would double what packs need.
pub(crate) fn buffer(bytes: usize) -> Vec<u8> {
    const HEAP_BYTES_MAX: usize = 2 << 20;
    const MAPPED_BYTES_MIN: usize = 33 << 20;
    Vec::with_capacity(if bytes > HEAP_BYTES_MAX {
        bytes.max(MAPPED_BYTES_MIN)
    } else {
        bytes
    })
}

/// Returns whether to retry a write. S3 answers 409 to a write that races with another request. It
/// has stored nothing then, although the client reports "already exists".
async fn pause_after_conflict(
    error: &object_store::Error,
    pauses_ms: &mut std::slice::Iter<'_, u64>,
) -> bool {
    let (object_store::Error::AlreadyExists { .. }, Some(ms)) = (error, pauses_ms.next()) else {
        return false;
    };
    tokio::time::sleep(Duration::from_millis(*ms)).await;
    true
}

pub(super) fn wrong(url: &str, reason: String) -> BackupError {
    BackupError::Url {
        url: redact(url),
        reason,
    }
}

/// An address of a repository, as [`Storage::open`] takes it. Nothing is looked for there.
///
/// # Errors
/// It is none.
pub fn parse(url: &str) -> Result<url::Url> {
    let wrong = |reason| wrong(url, reason);
    let parsed = url::Url::parse(url)
        .map_err(|e| wrong(format!("{e}; use file:///DIRECTORY or s3://BUCKET/PREFIX")))?;
    let has_secrets =
        !parsed.username().is_empty() || parsed.password().is_some() || redact(url) != url;
    if has_secrets || parsed.query().is_some() || parsed.fragment().is_some() {
        return Err(wrong(
            "it must not contain credentials, a query or a fragment; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into(),
        ));
    }
    match parsed.scheme() {
        "file" | "s3" => Ok(parsed),
        other => Err(wrong(format!(
            "{other}:// is not supported; use file:///DIRECTORY or s3://BUCKET/PREFIX"
        ))),
    }
}

/// Whether a file is one that a put writes before it gives it the object's name.
fn is_unfinished(name: &str) -> bool {
    let number = name.rsplit_once('#').map(|(_, number)| number);
    number.is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_is_refused_does_not_show_credentials() {
        for url in [
            "s3://AKIA:hidden@bucket/a",
            "s3://AKIA:hid/den@bucket/a",
            "s3://AKIA:12/hidden@bucket/a",
            "s3://bucket/a?secret=hidden",
            "http://AKIA:hidden@bucket/a",
        ] {
            let refused = parse(url).map_err(|e| e.to_string());
            assert!(
                refused.is_err_and(|e| e.contains("://bucket/a") && !e.contains("hid")),
                "{url}"
            );
        }
        for url in ["s3://bucket/a", "file:///mnt/b@ckups"] {
            assert!(parse(url).is_ok(), "{url}");
        }
    }
}
