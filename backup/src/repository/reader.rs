//! The backup reader, which copies a backup to a zeroed target.
//!
//! Invariants:
//! - Checksum, authentication tag and hash are verified before a segment is written.
//! - Zero blocks are skipped, so the volume stays thin.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};

use super::Repository;
use super::codec::Kind;
use super::id::ContentId;
use super::manifest::{BLOCK_BYTES, Manifest, Page, content_name};
use super::writer::is_zeros;
use crate::error::{BackupError, Result};
use crate::{Progress, in_flight, packed, verify};

/// What a backup is restored to.
#[async_trait::async_trait]
pub trait Target: Send + Sync {
    /// Writes; offset and length are multiples of 4096.
    async fn write(&self, offset: u64, data: Bytes) -> std::io::Result<()>;
    /// Makes all writes durable.
    async fn flush(&self) -> std::io::Result<()>;
}

/// Writes a backup's content.
///
/// # Errors
/// An object is damaged or missing, or the storage or the volume failed.
pub async fn restore(
    repository: &Repository,
    manifest: &Manifest,
    target: &dyn Target,
    progress: &dyn Progress,
) -> Result<()> {
    Contents::new(repository, manifest, progress)
        .write(target)
        .await
}

/// A backup to restore, and the ranges of it that turned out to be lost.
pub struct Contents<'a> {
    pub(crate) repository: &'a Repository,
    pub(crate) manifest: &'a Manifest,
    pub(crate) progress: &'a dyn Progress,
    is_salvage: bool,
    lost: Mutex<Vec<Range<u64>>>,
}

impl<'a> Contents<'a> {
    /// For a restore that fails at the first corrupt or missing object.
    pub fn new(
        repository: &'a Repository,
        manifest: &'a Manifest,
        progress: &'a dyn Progress,
    ) -> Self {
        Self {
            repository,
            manifest,
            progress,
            is_salvage: false,
            lost: Mutex::default(),
        }
    }

    /// With `true`, lost data is left as zeros instead, and listed in [`Self::lost`].
    #[must_use]
    pub fn salvage(self, is_salvage: bool) -> Self {
        Self { is_salvage, ..self }
    }

    /// The byte ranges that were not restored: ascending, and not adjacent.
    pub fn lost(self) -> Vec<Range<u64>> {
        let mut lost = self
            .lost
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner);
        lost.sort_by_key(|range| range.start);
        lost.dedup_by(|next, last| {
            let is_adjacent = last.end == next.start;
            last.end = if is_adjacent { next.end } else { last.end };
            is_adjacent
        });
        lost
    }

    /// Writes to a zeroed target, and flushes it.
    ///
    /// # Errors
    /// As [`restore`].
    pub async fn write(&self, target: &dyn Target) -> Result<()> {
        let geometry = self.manifest.geometry();
        self.progress.begin(geometry.size_bytes);
        for (index, id) in (0u64..).zip(self.manifest.page_ids()?) {
            let (page, span) = (
                Page {
                    geometry,
                    index,
                    id,
                },
                geometry.span(index),
            );
            match self.manifest.is_packed() {
                _ if id.is_nothing() => self.progress.step(span.end - span.start, 0),
                true => Box::pin(packed::restore::page(self, page, target)).await?,
                false => self.write_segments(page, target).await?,
            }
        }
        let doing = "flush the volume".into();
        target
            .flush()
            .await
            .map_err(|source| BackupError::Volume { doing, source })
    }

    /// Fails for missing objects, before a restore overwrites anything.
    pub(crate) async fn check(&self) -> Result<()> {
        match self.is_salvage {
            true => verify::check_listed(self.repository, self.manifest).await,
            false => verify::check_complete(self.repository, self.manifest).await,
        }
    }

    /// Fails, or records the loss in a salvage. An outage of the store is never a loss.
    pub(crate) fn lose(
        &self,
        error: BackupError,
        ranges: impl IntoIterator<Item = Range<u64>>,
    ) -> Result<()> {
        if !self.is_salvage || !error.is_damage() {
            return Err(error);
        }
        tracing::warn!("{error}");
        self.lost
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .extend(ranges);
        Ok(())
    }

    async fn write_segments(&self, page: Page, target: &dyn Target) -> Result<()> {
        let geometry = page.geometry;
        let ids = match self.repository.page(&geometry, page.index, page.id).await {
            Ok(ids) => ids,
            Err(error) => return self.lose(error, [geometry.span(page.index)]),
        };
        let restored = futures::stream::iter(geometry.segments_of(page.index).zip(ids)).map(
            async |(index, id)| {
                let (offset, length) = (geometry.offset(index), geometry.length(index));
                let plain = match id.is_nothing() {
                    true => Bytes::new(),
                    false => match segment(self.repository, id, length).await {
                        Ok(plain) => plain.into(),
                        Err(error) => {
                            return self.lose(error, Some(offset..offset + u64::from(length)));
                        }
                    },
                };
                for run in runs(&plain) {
                    write(target, offset + run.start as u64, plain.slice(run)).await?;
                }
                self.progress.step(u64::from(length), plain.len() as u64);
                Ok(())
            },
        );
        restored
            .buffer_unordered(in_flight(geometry.segment_bytes))
            .try_collect()
            .await
    }
}

pub(crate) async fn write(target: &dyn Target, offset: u64, data: Bytes) -> Result<()> {
    let length = data.len();
    target
        .write(offset, data)
        .await
        .map_err(|source| BackupError::Volume {
            doing: format!("write {length} bytes at {offset} of the volume"),
            source,
        })
}

/// The content of a segment that must have this length.
pub(crate) async fn segment(
    repository: &Repository,
    id: ContentId,
    length: u32,
) -> Result<Vec<u8>> {
    let plain = repository.content(Kind::Segment, id).await?;
    if plain.len() != length as usize {
        return Err(BackupError::damaged(
            content_name(Kind::Segment, id),
            crate::error::Damage::Length {
                expected: u64::from(length),
                found: plain.len() as u64,
            },
        ));
    }
    Ok(plain)
}

/// The runs of blocks that are not zeros.
pub(crate) fn runs(plain: &[u8]) -> Vec<std::ops::Range<usize>> {
    let mut runs: Vec<std::ops::Range<usize>> = Vec::new();
    for (index, block) in plain.chunks(BLOCK_BYTES as usize).enumerate() {
        if is_zeros(block) {
            continue;
        }
        let start = index * BLOCK_BYTES as usize;
        let end = start + block.len();
        match runs.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => runs.push(start..end),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blocks_with_something_in_them_are_written() {
        let mut plain = vec![0; 5 * 4096];
        assert!(runs(&plain).is_empty());
        plain[4096] = 1;
        plain[3 * 4096 - 1] = 1;
        plain[4 * 4096] = 1;
        assert_eq!(runs(&plain), [4096..3 * 4096, 4 * 4096..5 * 4096]);
    }
}
