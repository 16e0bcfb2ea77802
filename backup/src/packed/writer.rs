//! The upload of a backup's packs and maps.
//!
//! Invariants:
//! - Every block that is taken from the base is in a regular pack, was read back, or was uploaded
//!   again (B8). For an unchanged page, a seal can prove that (B10).
//! - A block that was read from the source is uploaded, or its stored copy is read back (B8).
//! - A patch has only blocks that are equal to the lost ones, and is uploaded after the source
//!   has confirmed its reads, because older backups will use it (B7).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use super::fetch::{Fetcher, Want};
use super::folder::{Folder, Listing, PackId, PackObject};
use super::map::{Map, Needs, extent};
use super::pack::{self, BLOCKS_MAX, Block, Builder};
use super::reuse::Reusable;
use super::seals::{Seal, Seals, UNSEALED_FOLDERS_MAX};
use super::uploads::Uploads;
use super::{BATCH_BLOCKS, BLOCK, BlockNumber};
use crate::job::share::Share;
use crate::job::write::{Counts, Job, is_zeros};
use crate::repository::blocking;
use crate::repository::codec::Kind;
use crate::repository::id::ContentId;
use crate::repository::manifest::BLOCK_BYTES;
use crate::{BackupError, Result, activity};

/// The stored size of a full pack, in segments.
const PACK_SEGMENTS: usize = 16;
/// The blocks of a full pack, however well they compress. A random read downloads its whole table.
const PACK_BLOCKS: usize = 4096;
/// Packs that a map keeps from its base. The blocks of the smallest others are uploaded again.
const PACKS_MAX: usize = 4096;
const BATCHES_IN_FLIGHT: usize = 4;
const READS_PER_BATCH: usize = 16;

/// Returns the ids of the maps.
pub(crate) async fn write(job: &Job<'_>) -> Result<(Vec<ContentId>, Counts)> {
    let (repository, volume) = (job.repository, job.plan.origin.volume_id);
    let writers = (0..job.geometry.pages()).map(|page| {
        let (start, blocks) = extent(job.geometry, page);
        PageWriter {
            job,
            folder: Folder { volume, page },
            start,
            blocks,
        }
    });
    let mut untouched = BTreeMap::new();
    for writer in writers.clone() {
        let base = job.base_page(writer.folder.page);
        if !base.is_nothing() && writer.segments().next().is_none() {
            untouched.insert(writer.folder, base);
        }
    }
    let name = Seals::name_of_volume(volume);
    let old = match untouched.len() > UNSEALED_FOLDERS_MAX {
        true => Seals::read(repository, &name).await,
        false => Seals::default(),
    };
    let unchanged = old.unchanged(repository, volume, &untouched, Share::NONE);
    let unchanged = unchanged.await?;
    let (mut uploads, mut ids, mut seals) = (Uploads::new(repository), Vec::new(), Vec::new());
    for writer in writers {
        let (id, seal) = match unchanged.get(&writer.folder) {
            Some(found) => (job.base_page(writer.folder.page), Some(found.seal)),
            None => writer.write(&mut uploads).await?,
        };
        ids.push(id);
        seals.extend(seal.map(|seal| (writer.folder, seal)));
    }
    uploads.wait(0).await?;
    let with_uploads = |(folder, seal): (Folder, Seal)| match uploads.seals.get(&folder) {
        Some(uploaded) => uploaded.map(|uploaded| seal.and(uploaded)),
        None => Some(seal),
    };
    let new = Seals(seals.into_iter().filter_map(with_uploads).collect());
    if new.0.len() > UNSEALED_FOLDERS_MAX && new != old {
        new.write(repository, &name).await;
    }
    Ok((ids, uploads.counts))
}

/// A block of the source.
enum Read {
    /// Zeros, or data that this pack has.
    Known(BlockNumber, Option<PackId>),
    New(Block),
}

struct PageWriter<'a> {
    job: &'a Job<'a>,
    folder: Folder,
    start: u64,
    blocks: usize,
}

impl PageWriter<'_> {
    /// Returns the id of the map, and its seal without the uploads.
    async fn write(&self, uploads: &mut Uploads<'_>) -> Result<(ContentId, Option<Seal>)> {
        let (repository, folder) = (self.job.repository, self.folder);
        let mut base = self.job.base_page(folder.page);
        let (mut changed, is_exact) = self.changed().await;
        if changed.is_empty() && base.is_nothing() {
            return Ok((base, None));
        }
        let mut map = match Map::read(repository, folder, base, self.blocks).await {
            Err(error) if error.is_damage() => {
                tracing::warn!("{error}; reading that part of the volume again");
                (base, changed) = (ContentId::NOTHING, (0..self.blocks as u32).collect());
                Map::default()
            }
            map => map?,
        };
        changed.iter().for_each(|block| map.set(*block, None));
        let (mut kept, listing) = (map.needs(), folder.list(repository).await?);
        let candidates = self.candidates(&listing, changed.len(), is_exact);
        let reusable = Reusable::read(repository, candidates.clone(), self.blocks).await?;
        let corrupt: Vec<_> = candidates
            .iter()
            .map(|o| o.pack)
            .filter(|pack| !reusable.has(*pack))
            .collect();
        let mut seal = Seal::of_packs(&listing).filter(|_| corrupt.is_empty());
        changed.extend(drop_smallest(&mut kept, PACKS_MAX));
        for (pack, blocks) in kept {
            let listed = listing.pack(pack);
            if listed.regular().is_none() || corrupt.contains(&pack) {
                seal = None;
                changed.extend(
                    self.repair(Want::whole(pack, listed, &blocks), uploads)
                        .await?,
                );
            }
        }
        changed.sort();
        self.store(&changed, reusable, &mut map, uploads).await?;
        self.check_reused(&changed, &listing, &mut map, uploads)
            .await?;
        let text = map.to_bytes();
        if text.is_empty() {
            return Ok((ContentId::NOTHING, None));
        }
        let id = repository.codec.id(Kind::Segment, &text);
        if id != base {
            uploads.map(folder.map_name(id), text).await?;
            return Ok((id, seal));
        }
        let listed = listing.maps.iter().find(|(listed, _)| *listed == id);
        let with_map = seal.zip(listed);
        let seal = with_map.map(|(seal, (_, file))| seal.with(file.location.as_ref(), file.size));
        Ok((id, seal))
    }

    fn segments(&self) -> impl Iterator<Item = u64> {
        self.job
            .to_read
            .within(self.job.geometry.segments_of(self.folder.page))
    }

    /// The blocks to read, and whether the source knows them more exactly than by segment.
    async fn changed(&self) -> (Vec<BlockNumber>, bool) {
        let (job, length) = (self.job, (self.blocks * BLOCK) as u64);
        if self.segments().next().is_some()
            && let Some(set) = job.source.changed_blocks(self.start, length).await
        {
            return (
                set.within(0..self.blocks as u64)
                    .map(|block| block as u32)
                    .collect(),
                true,
            );
        }
        let blocks = self.segments().flat_map(|segment| {
            let first = ((job.geometry.offset(segment) - self.start) / BLOCK_BYTES) as u32;
            first..first + job.geometry.length(segment) / BLOCK as u32
        });
        (blocks.collect(), false)
    }

    /// The packs whose tables are worth their requests. For few changes, those are only the packs
    /// that an interrupted backup may have left.
    fn candidates(&self, listing: &Listing, changed: usize, is_exact: bool) -> Vec<PackObject> {
        let base = self
            .job
            .plan
            .base
            .as_ref()
            .filter(|_| is_exact && changed < self.blocks / 4);
        let newer = listing
            .packs
            .range(PackId(base.map_or(Uuid::nil(), |base| base.backup_id))..);
        newer
            .filter(|_| changed > 0)
            .filter_map(|(_, listed)| listed.regular().copied())
            .collect()
    }

    /// Reads back the `changed` blocks that were found in older packs, and uploads the corrupt ones.
    async fn check_reused(
        &self,
        changed: &[BlockNumber],
        listing: &Listing,
        map: &mut Map,
        uploads: &mut Uploads<'_>,
    ) -> Result<()> {
        let mut again = Vec::new();
        for (pack, mut blocks) in map.needs() {
            blocks.retain(|block| changed.binary_search(block).is_ok());
            let listed = listing.pack(pack);
            let Some(object) = listed.regular().filter(|_| !blocks.is_empty()) else {
                continue;
            };
            let want = Want {
                is_ranged: blocks.len() < object.blocks / 2,
                ..Want::whole(pack, listed, &blocks)
            };
            again.extend(self.repair(want, uploads).await?);
            activity::did_part();
        }
        again.sort();
        self.store(&again, Reusable::default(), map, uploads).await
    }

    /// Patches the blocks that a pack has lost, or else returns them.
    async fn repair(&self, want: Want<'_>, uploads: &mut Uploads<'_>) -> Result<Vec<BlockNumber>> {
        let pack = want.pack;
        let Some(loss) = Fetcher::new(self.job.repository, self.folder)
            .check(want)
            .await?
        else {
            return Ok(Vec::new());
        };
        tracing::warn!(
            "{}; uploading {} of its blocks again",
            loss.problem.error,
            loss.blocks.len()
        );
        // An archived pack stays suspect, so every later backup would have to read its patch.
        if !self.job.may_patch || loss.problem.error.is_archived() {
            return Ok(loss.blocks);
        }
        self.patch(pack, &loss.blocks, uploads).await?;
        Ok(Vec::new())
    }

    /// Uploads lost blocks under the id of their pack.
    async fn patch(
        &self,
        pack: PackId,
        lost: &[BlockNumber],
        uploads: &mut Uploads<'_>,
    ) -> Result<()> {
        let mut patch = Builder::new(&self.job.repository.codec, self.folder, pack, true);
        let mut batches = pin!(self.read(lost, Reusable::default()));
        while let Some(batch) = batches.try_next().await? {
            for read in batch {
                match read {
                    Read::New(block) if patch.object.blocks < BLOCKS_MAX => patch.push(block),
                    _ => {
                        return Err(BackupError::Mismatch(
                            "the snapshot differs from the base backup; back up with `--base none`"
                                .into(),
                        ));
                    }
                }
            }
        }
        self.job.source.confirm().await?;
        uploads.counts.read_bytes += (lost.len() * BLOCK) as u64;
        uploads.pack(patch).await
    }

    /// Puts the blocks into new packs, and into the map.
    async fn store(
        &self,
        blocks: &[BlockNumber],
        reusable: Reusable,
        map: &mut Map,
        uploads: &mut Uploads<'_>,
    ) -> Result<()> {
        let geometry = self.job.geometry;
        let full_bytes = PACK_SEGMENTS * geometry.segment_bytes as usize;
        let new_pack = || {
            Builder::new(
                &self.job.repository.codec,
                self.folder,
                PackId(Uuid::now_v7()),
                false,
            )
        };
        // Progress counts whole segments.
        let planned: u64 = self.segments().map(|s| u64::from(geometry.length(s))).sum();
        let (mut pack, mut batches) = (new_pack(), pin!(self.read(blocks, reusable)));
        while let Some(batch) = batches.try_next().await? {
            let (count, sent) = (batch.len() as u64, uploads.counts.sent_bytes);
            for read in batch {
                match read {
                    Read::Known(block, pack) => map.set(block, pack),
                    Read::New(block) => {
                        map.set(block.number, Some(pack.object.pack));
                        pack.push(block);
                    }
                }
                if pack.object.bytes >= full_bytes || pack.object.blocks == PACK_BLOCKS {
                    uploads
                        .pack(std::mem::replace(&mut pack, new_pack()))
                        .await?;
                }
            }
            uploads.counts.read_bytes += count * BLOCK_BYTES;
            self.job.progress.step(
                planned * count / blocks.len() as u64,
                uploads.counts.sent_bytes - sent,
            );
            activity::did_part();
        }
        match pack.object.blocks {
            0 => Ok(()),
            _ => uploads.pack(pack).await,
        }
    }

    fn read(
        &self,
        blocks: &[BlockNumber],
        reusable: Reusable,
    ) -> impl Stream<Item = Result<Vec<Read>>> {
        let reusable = Arc::new(reusable);
        stream::iter((0..blocks.len()).step_by(BATCH_BLOCKS))
            .map(move |first| {
                self.read_batch(
                    &blocks[first..blocks.len().min(first + BATCH_BLOCKS)],
                    reusable.clone(),
                )
            })
            .buffered(BATCHES_IN_FLIGHT)
    }

    async fn read_batch(
        &self,
        blocks: &[BlockNumber],
        reusable: Arc<Reusable>,
    ) -> Result<Vec<Read>> {
        let mut reads = Vec::new();
        for run in blocks.chunk_by(|a, b| a + 1 == *b) {
            reads.push(self.job.read(
                self.start + u64::from(run[0]) * BLOCK_BYTES,
                (run.len() * BLOCK) as u32,
            ));
        }
        let runs: Vec<_> = stream::iter(reads)
            .buffered(READS_PER_BATCH)
            .try_collect()
            .await?;
        let (codec, compression, blocks) = (
            self.job.repository.codec.clone(),
            self.job.plan.compression,
            blocks.to_vec(),
        );
        blocking(move || {
            let encode = |(plain, number): (&[u8], BlockNumber)| {
                if is_zeros(plain) {
                    return Read::Known(number, None);
                }
                let hash = pack::hash(&codec, plain);
                match reusable.find(number, &hash) {
                    None => Read::New(Block::new(number, hash, plain, compression)),
                    pack => Read::Known(number, pack),
                }
            };
            runs.iter()
                .flat_map(|run| run.chunks(BLOCK))
                .zip(blocks)
                .map(encode)
                .collect()
        })
        .await
    }
}

/// Removes the packs with the fewest needed blocks until `limit` remain, and returns those blocks.
fn drop_smallest(needs: &mut Needs, limit: usize) -> Vec<BlockNumber> {
    let mut sizes: Vec<_> = needs
        .iter()
        .map(|(pack, blocks)| (blocks.len(), *pack))
        .collect();
    sizes.sort_unstable();
    sizes.truncate(needs.len().saturating_sub(limit));
    sizes
        .iter()
        .filter_map(|(_, pack)| needs.remove(pack))
        .flatten()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_smallest_packs_beyond_the_limit_are_dropped() {
        let ids = (0..).map(|id| PackId(Uuid::from_u128(id)));
        let mut needs: Needs = ids.zip([vec![1, 2], vec![3], vec![4, 5, 6]]).collect();
        assert!(drop_smallest(&mut needs, 3).is_empty());
        assert_eq!(drop_smallest(&mut needs, 1), [3, 1, 2]);
        assert_eq!(Vec::from_iter(needs.into_values()), [[4, 5, 6]]);
    }
}
