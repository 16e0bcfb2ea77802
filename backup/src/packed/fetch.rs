//! Reads of chosen blocks of packs, for restores, verification, repairs and repacking.
//!
//! Invariants:
//! - Each wanted block is delivered once and verified, or is reported as lost.
//! - Readers take no lock. A block counts as lost only if a new listing shows the same objects,
//!   because garbage collection may have replaced them.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Semaphore;

use super::folder::{Folder, Listed, PackId, PackObject};
use super::pack::{self, Block, Entry};
use super::{BATCH_BLOCKS, BLOCK, BlockNumber};
use crate::error::Damage;
use crate::job::verify::Problem;
use crate::repository::blocking;
use crate::repository::storage::buffer;
use crate::{BackupError, Repository, Result};

/// Packs that a caller should read at once. [`BYTES_IN_FLIGHT`] limits large ones.
pub(super) const PACKS_IN_FLIGHT: usize = 8;
const BYTES_IN_FLIGHT: usize = 52 << 20;
pub(super) const RANGES_IN_FLIGHT: usize = 64;
pub(super) const LISTINGS_MAX: usize = 3;
/// Bytes that a ranged read downloads per 100 bytes of plaintext, to save requests.
pub(super) const RANGED_PERCENT: usize = 130;

/// Verified blocks with their plaintext, in ascending order.
pub(crate) type Batch = Vec<(Block, Vec<u8>)>;

/// A read of one pack.
#[derive(Clone, Copy)]
pub(crate) struct Want<'a> {
    pub pack: PackId,
    pub listed: &'a Listed,
    pub blocks: &'a [BlockNumber],
    /// Download only the parts that hold them.
    pub is_ranged: bool,
}

impl<'a> Want<'a> {
    pub fn whole(pack: PackId, listed: &'a Listed, blocks: &'a [BlockNumber]) -> Self {
        Self {
            pack,
            listed,
            blocks,
            is_ranged: false,
        }
    }
}

/// The blocks that no object of a pack has intact.
pub(crate) struct Loss {
    pub blocks: Vec<BlockNumber>,
    pub problem: Problem,
}

pub(crate) struct Fetcher<'a> {
    repository: &'a Repository,
    folder: Folder,
    memory: Semaphore,
    requests: Semaphore,
}

pub(super) async fn table(repository: &Repository, object: &PackObject) -> Result<Vec<Entry>> {
    let range = 0..pack::table_bytes(&repository.codec, object.blocks);
    let start = repository
        .storage
        .get_range(&object.name(), range, object.bytes)
        .await?;
    pack::parse_table(&repository.codec, object, &start)
}

impl<'a> Fetcher<'a> {
    pub fn new(repository: &'a Repository, folder: Folder) -> Self {
        let (memory, requests) = (
            Semaphore::new(BYTES_IN_FLIGHT),
            Semaphore::new(RANGES_IN_FLIGHT),
        );
        Self {
            repository,
            folder,
            memory,
            requests,
        }
    }

    /// Reads blocks only to check them.
    pub async fn check(&self, want: Want<'_>) -> Result<Option<Loss>> {
        self.fetch(want, |_| std::future::ready(Ok(()))).await
    }

    pub async fn fetch<F: Future<Output = Result<()>>>(
        &self,
        want: Want<'_>,
        mut deliver: impl FnMut(Batch) -> F,
    ) -> Result<Option<Loss>> {
        let mut missing: BTreeSet<_> = want.blocks.iter().copied().collect();
        let name = self.folder.pack_name(want.pack);
        let mut problem = Problem {
            error: BackupError::Missing(name.clone()),
            object: name,
        };
        let mut objects = want.listed.objects.clone();
        for _ in 0..LISTINGS_MAX {
            for object in &objects {
                match self
                    .read(object, want.is_ranged, &mut missing, &mut deliver)
                    .await
                {
                    Err(error) if error.is_damage() => {
                        problem = Problem {
                            object: object.name(),
                            error,
                        }
                    }
                    result => result?,
                }
                if missing.is_empty() {
                    return Ok(None);
                }
            }
            let now = self
                .folder
                .list(self.repository)
                .await?
                .pack(want.pack)
                .objects
                .clone();
            if now == objects {
                break;
            }
            objects = now;
        }
        Ok(Some(Loss {
            blocks: missing.into_iter().collect(),
            problem,
        }))
    }

    /// Delivers the intact blocks of an object, also if it then fails for others.
    async fn read<F: Future<Output = Result<()>>>(
        &self,
        object: &PackObject,
        is_ranged: bool,
        missing: &mut BTreeSet<BlockNumber>,
        deliver: &mut impl FnMut(Batch) -> F,
    ) -> Result<()> {
        let _memory = self
            .memory
            .acquire_many(object.bytes.min(BYTES_IN_FLIGHT) as u32)
            .await;
        let stored = self.download(object, is_ranged, missing).await?;
        let mut outcome = Ok(());
        for batch in stored.chunks(BATCH_BLOCKS) {
            let (batch, codec, version) = (
                batch.to_vec(),
                self.repository.codec.clone(),
                object.version,
            );
            let open =
                move |(entry, stored): (Entry, Bytes)| match stored.len() == entry.range.len() {
                    true => entry.open(&codec, version, &stored),
                    false => Err(Damage::Nonsense("it is truncated".into())),
                };
            let mut intact = Batch::new();
            for opened in blocking(move || Vec::from_iter(batch.into_iter().map(open))).await? {
                match opened {
                    Ok(block) => {
                        missing.remove(&block.0.number);
                        intact.push(block);
                    }
                    Err(damage) => outcome = Err(damage),
                }
            }
            deliver(intact).await?;
        }
        outcome.map_err(|damage| BackupError::damaged(object.name(), damage))
    }

    /// The stored bytes of the wanted blocks, as far as the object has them.
    async fn download(
        &self,
        object: &PackObject,
        is_ranged: bool,
        wanted: &BTreeSet<BlockNumber>,
    ) -> Result<Vec<(Entry, Bytes)>> {
        let (storage, name) = (&self.repository.storage, &object.name());
        let (mut entries, mut parts) = if is_ranged {
            (table(self.repository, object).await?, Vec::new())
        } else {
            let whole = storage.get(name, object.bytes).await?;
            (
                pack::parse_table(&self.repository.codec, object, &whole)?,
                vec![(0, whole)],
            )
        };
        entries.retain(|entry| wanted.contains(&entry.number));
        if is_ranged {
            parts = self
                .download_ranges(object, ranges(&entries, RANGED_PERCENT))
                .await?;
        }
        let with_bytes = |entry: Entry| {
            let stored = cut(&parts, &entry);
            (entry, stored)
        };
        Ok(entries.into_iter().map(with_bytes).collect())
    }

    /// Returns each range's start and bytes. They share one buffer, because thousands of small ones
    /// would stay in the heap.
    async fn download_ranges(
        &self,
        object: &PackObject,
        ranges: Vec<Range<usize>>,
    ) -> Result<Vec<(usize, Bytes)>> {
        let (storage, name) = (&self.repository.storage, &object.name());
        let (mut all, mut places) = (buffer(ranges.iter().map(Range::len).sum()), Vec::new());
        let get = |range: Range<usize>| async move {
            let _request = self.requests.acquire().await;
            let part = storage.get_range(name, range.clone(), object.bytes).await?;
            Ok::<_, BackupError>((range.start, part))
        };
        let mut parts = stream::iter(ranges).map(get).buffered(RANGES_IN_FLIGHT);
        while let Some((start, part)) = parts.try_next().await? {
            places.push((start, all.len()..all.len() + part.len()));
            all.extend_from_slice(&part);
        }
        let all = Bytes::from(all);
        let places = places.into_iter();
        Ok(places.map(|(start, at)| (start, all.slice(at))).collect())
    }
}

/// The stored bytes of a block, as far as the downloaded parts have them.
pub(super) fn cut(parts: &[(usize, Bytes)], entry: &Entry) -> Bytes {
    let (start, part) = &parts[parts.partition_point(|(start, _)| *start <= entry.range.start) - 1];
    let at = |offset: usize| (offset - start).min(part.len());
    part.slice(at(entry.range.start)..at(entry.range.end))
}

/// The fewest ranges that cover the entries within `percent` of their plaintext: the smallest gaps
/// are bridged.
pub(super) fn ranges(entries: &[Entry], percent: usize) -> Vec<Range<usize>> {
    let gaps = entries
        .windows(2)
        .map(|pair| pair[1].range.start - pair[0].range.end);
    let mut gaps: Vec<_> = gaps.zip(1..).collect();
    gaps.sort_unstable();
    let mut bytes: usize = entries.iter().map(|entry| entry.range.len()).sum();
    let mut is_joined = vec![false; entries.len()];
    for (gap, index) in gaps {
        bytes += gap;
        is_joined[index] = 100 * bytes <= percent * BLOCK * entries.len();
    }
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for (entry, is_joined) in entries.iter().zip(is_joined) {
        match ranges.last_mut() {
            Some(last) if is_joined => last.end = entry.range.end,
            _ => ranges.push(entry.range.clone()),
        }
    }
    ranges
}
