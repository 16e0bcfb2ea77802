//! Random reads of a backup's segments, with cached pages and segments.

use std::ops::Range;
use std::sync::Arc;

use futures::future::try_join_all;

use super::restore::segment;
use crate::block_reader::cache::Cache;
use crate::repository::id::ContentId;
use crate::repository::manifest::Page;
use crate::{Repository, Result};

const PAGE_CACHE_BYTES: usize = 16 << 20;
/// A segment is downloaded whole, so small reads need it again.
const SEGMENT_CACHE_BYTES: usize = 48 << 20;

pub(crate) struct Blocks {
    repository: Repository,
    pages: Cache<u64, Vec<ContentId>>,
    /// By id and length.
    segments: Cache<(ContentId, u32), Vec<u8>>,
}

impl Blocks {
    pub fn new(repository: &Repository) -> Self {
        Self {
            repository: repository.clone(),
            pages: Cache::new(PAGE_CACHE_BYTES, |ids| size_of_val(&ids[..])),
            segments: Cache::new(SEGMENT_CACHE_BYTES, Vec::len),
        }
    }

    /// Fills in the stored segments from `offset` of a page on.
    pub async fn read(&self, page: Page, offset: u64, zeroed: &mut [u8]) -> Result<()> {
        let (ids, geometry) = (self.ids(page).await?, page.geometry);
        let (first, size) = (
            geometry.segments_of(page.index).start,
            geometry.segment_bytes as usize,
        );
        let (mut reads, mut at, mut rest) = (Vec::new(), offset as usize, zeroed);
        while !rest.is_empty() {
            let (index, skip) = (at / size, at % size);
            let (part, tail) = rest.split_at_mut(rest.len().min(size - skip));
            (at, rest) = (at + part.len(), tail);
            if !ids[index].is_nothing() {
                let length = geometry.length(first + index as u64);
                reads.push(self.copy(ids[index], length, skip, part));
            }
        }
        try_join_all(reads).await.map(drop)
    }

    /// The end of the first run of stored or unstored segments in a range, and whether it is stored.
    pub async fn run(&self, page: Page, within: Range<u64>) -> Result<(u64, bool)> {
        let (ids, size) = (
            self.ids(page).await?,
            u64::from(page.geometry.segment_bytes),
        );
        let is_stored = |index: u64| !ids[index as usize].is_nothing();
        let mut indices = within.start / size..within.end.div_ceil(size);
        let first = is_stored(indices.start);
        let end = indices.find(|index| is_stored(*index) != first);
        Ok((end.map_or(within.end, |index| index * size), first))
    }

    async fn ids(&self, page: Page) -> Result<Arc<Vec<ContentId>>> {
        let load = self.repository.page(&page.geometry, page.index, page.id);
        self.pages.get(page.index, Box::pin(load)).await
    }

    async fn copy(&self, id: ContentId, length: u32, skip: usize, part: &mut [u8]) -> Result<()> {
        let load = Box::pin(segment(&self.repository, id, length));
        let plain = self.segments.get((id, length), load).await?;
        part.copy_from_slice(&plain[skip..skip + part.len()]);
        Ok(())
    }
}
