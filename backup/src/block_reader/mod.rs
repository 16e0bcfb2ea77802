//! Random reads of a backup, as of a read-only block device (B13).
//!
//! Invariants:
//! - Every returned block is verified. Zeros are returned only where a verified map or page has them.
//! - The reader takes no lock and writes nothing.
//! - Beyond the results, memory is bounded by the caches and [`WINDOWS_IN_FLIGHT`].

pub(crate) mod cache;
pub(crate) mod nbd;

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::sync::Semaphore;

use crate::formats::Blocks;
use crate::repository::id::ContentId;
use crate::repository::manifest::{BLOCK_BYTES, Geometry, PAGE_SEGMENTS, Page};
use crate::repository::storage::buffer;
use crate::{BackupError, Manifest, Repository};

/// Reads are split at its multiples. It divides every page size.
const WINDOW_BYTES: u64 = 2 << 20;
const WINDOWS_IN_FLIGHT: usize = 8;
/// A file system does not repeat a failed read, so one waits this long for the store.
const OUTAGE_MAX: Duration = Duration::from_secs(180);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// An open backup. Reads may be concurrent, and may be cancelled.
pub struct BlockReader {
    repository: Repository,
    manifest_name: String,
    geometry: Geometry,
    pages: Vec<ContentId>,
    blocks: Blocks,
    windows: Semaphore,
}

/// A run of bytes that are all stored, or all unstored zeros.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    /// At least 1.
    pub length: u64,
    /// Whether reading it needs a download.
    pub is_stored: bool,
}

/// A failed read. A later one tries again.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {length} bytes at offset {offset} of the backup: {cause}{}", self.advice())]
pub struct ReadError {
    /// The first byte of the request.
    pub offset: u64,
    /// The length of the request.
    pub length: u64,
    /// [`BackupError::NoBackup`] if the backup has been deleted since it was opened.
    pub cause: BackupError,
}

impl ReadError {
    fn advice(&self) -> &'static str {
        match &self.cause {
            BackupError::NoBackup(_) => "; it was deleted while it was open",
            BackupError::Damaged { .. } | BackupError::Missing(_) => {
                "; try another backup, and run `ashlar backup verify`"
            }
            _ => "",
        }
    }
}

impl BlockReader {
    /// Opens a backup. Nothing is downloaded before the first read.
    ///
    /// # Errors
    /// The manifest is invalid.
    pub fn new(repository: &Repository, manifest: &Manifest) -> crate::Result<Self> {
        let (geometry, pages) = (manifest.geometry(), manifest.page_ids()?);
        geometry.check().map_err(BackupError::Mismatch)?;
        if pages.len() as u64 != geometry.pages() {
            return Err(BackupError::Mismatch(
                "the page count does not match the volume size".into(),
            ));
        }
        Ok(Self {
            repository: repository.clone(),
            manifest_name: manifest.object_name(),
            geometry,
            pages,
            blocks: Blocks::new(repository, manifest),
            windows: Semaphore::new(WINDOWS_IN_FLIGHT),
        })
    }

    /// The size of the volume.
    pub fn size_bytes(&self) -> u64 {
        self.geometry.size_bytes
    }

    /// Reads any range of the volume.
    ///
    /// # Errors
    /// A block of the range is lost, the store failed, or the range exceeds the volume.
    pub async fn read(&self, offset: u64, length: u32) -> Result<Bytes, ReadError> {
        let read = patiently(|| Box::pin(self.read_windows(offset, length.into())));
        self.explain(offset, length.into(), read.await).await
    }

    /// The extent that starts at `offset`, of at most `length` bytes. The next may be of the same kind.
    ///
    /// # Errors
    /// The map of the range is lost, the store failed, or the range is empty or exceeds the volume.
    pub async fn extent(&self, offset: u64, length: u64) -> Result<Extent, ReadError> {
        let found = patiently(|| Box::pin(self.first_extent(offset, length)));
        self.explain(offset, length, found.await).await
    }

    async fn read_windows(&self, offset: u64, length: u64) -> crate::Result<Bytes> {
        let blocks = self.blocks_around(offset, length)?;
        let bytes = (blocks.end - blocks.start) as usize;
        let mut data = buffer(bytes);
        data.resize(bytes, 0);
        let (mut reads, mut at, mut rest) = (Vec::new(), blocks.start, &mut data[..]);
        while !rest.is_empty() {
            let size = rest.len().min((WINDOW_BYTES - at % WINDOW_BYTES) as usize);
            let (window, tail) = rest.split_at_mut(size);
            reads.push(self.read_window(at, window));
            (at, rest) = (at + size as u64, tail);
        }
        try_join_all(reads).await?;
        let skip = (offset - blocks.start) as usize;
        Ok(Bytes::from(data).slice(skip..skip + length as usize))
    }

    async fn read_window(&self, offset: u64, zeroed: &mut [u8]) -> crate::Result<()> {
        let (page, start) = self.page_at(offset);
        if page.id.is_nothing() {
            return Ok(());
        }
        let _window = self.windows.acquire().await;
        self.blocks.read(page, offset - start, zeroed).await
    }

    async fn first_extent(&self, offset: u64, length: u64) -> crate::Result<Extent> {
        let blocks = self.blocks_around(offset, length)?;
        if length == 0 {
            return Err(BackupError::Mismatch("the range is empty".into()));
        }
        let (page, start) = self.page_at(offset);
        let within =
            blocks.start - start..blocks.end.min(self.geometry.span(page.index).end) - start;
        let (end, is_stored) = match page.id.is_nothing() {
            true => (within.end, false),
            false => {
                let _window = self.windows.acquire().await;
                self.blocks.run(page, within).await?
            }
        };
        let length = length.min(start + end - offset);
        Ok(Extent { length, is_stored })
    }

    /// The whole blocks that a range touches.
    fn blocks_around(&self, offset: u64, length: u64) -> crate::Result<Range<u64>> {
        match offset.checked_add(length) {
            Some(end) if end <= self.size_bytes() => {
                Ok(offset - offset % BLOCK_BYTES..end.next_multiple_of(BLOCK_BYTES))
            }
            _ => Err(BackupError::Mismatch(format!(
                "the volume has only {} bytes",
                self.size_bytes()
            ))),
        }
    }

    /// The page that has a byte of the volume, and the page's offset.
    fn page_at(&self, offset: u64) -> (Page, u64) {
        let page_bytes = PAGE_SEGMENTS * u64::from(self.geometry.segment_bytes);
        let index = offset / page_bytes;
        let page = Page {
            geometry: self.geometry,
            index,
            id: self.pages[index as usize],
        };
        (page, index * page_bytes)
    }

    /// Tells a deleted backup from a corrupt one.
    async fn explain<T>(
        &self,
        offset: u64,
        length: u64,
        result: crate::Result<T>,
    ) -> Result<T, ReadError> {
        let mut cause = match result {
            Ok(value) => return Ok(value),
            Err(cause) => cause,
        };
        let name = &self.manifest_name;
        if cause.is_damage() && matches!(self.repository.storage.head(name).await, Ok(None)) {
            let file = name.rsplit('/').next().unwrap_or(name);
            cause = BackupError::NoBackup(file.trim_end_matches(".manifest").to_owned());
        }
        Err(ReadError {
            offset,
            length,
            cause,
        })
    }
}

/// Repeats an attempt while the store fails without an answer about the object or the credentials.
async fn patiently<T, F>(attempt: impl Fn() -> F) -> crate::Result<T>
where
    F: Future<Output = crate::Result<T>>,
{
    let (began, mut is_logged) = (Instant::now(), false);
    loop {
        let error = match attempt().await {
            Err(error) if began.elapsed() < OUTAGE_MAX => error,
            result => return result,
        };
        let is_outage = matches!(&error, BackupError::Storage { source, .. }
            if matches!(source, object_store::Error::Generic { .. }));
        if !is_outage || error.is_damage() {
            return Err(error);
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!("{error}; retrying for up to {OUTAGE_MAX:?}");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
