//! The restore of one page, pack by pack.

use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::fetch::{Batch, Fetcher, PACKS_IN_FLIGHT, RANGED_PERCENT, Want};
use super::folder::{Folder, Listing};
use super::map::{Map, Needs, extent};
use super::{BLOCK, BlockNumber, pack};
use crate::job::restore::{Contents, Target, write};
use crate::repository::manifest::{BLOCK_BYTES, Page};
use crate::{BackupError, Repository, Result};

/// Bytes that a restore may download per 100 bytes of plaintext. A range of a sparse pack costs a
/// request for every few blocks, which is slower and dearer than the bytes that it saves.
const DOWNLOAD_PERCENT: usize = 240;
const WRITES_IN_FLIGHT: usize = 32;

pub(crate) async fn page(contents: &Contents<'_>, page: Page, target: &dyn Target) -> Result<()> {
    let repository = contents.repository;
    let folder = Folder {
        volume: contents.manifest.origin.volume_id,
        page: page.index,
    };
    let (start, blocks) = extent(page.geometry, page.index);
    let mut needs = match Map::read(repository, folder, page.id, blocks).await {
        Ok(map) => map.needs(),
        Err(error) => return contents.lose(error, [page.geometry.span(page.index)]),
    };
    let offset = move |block: BlockNumber| start + u64::from(block) * BLOCK_BYTES;
    needs.retain(|_, blocks| {
        blocks.retain(|block| contents.wants(offset(*block), BLOCK_BYTES));
        !blocks.is_empty()
    });
    let skipped = blocks - needs.values().map(Vec::len).sum::<usize>();
    contents.progress.step((skipped * BLOCK) as u64, 0);
    let (listing, fetcher) = (
        folder.list(repository).await?,
        &Fetcher::new(repository, folder),
    );
    let deliver = move |batch: Batch| async move {
        let mut writes = Vec::new();
        for run in batch.chunk_by(|a, b| a.0.number + 1 == b.0.number) {
            let plain: Vec<_> = run.iter().map(|(_, plain)| &plain[..]).collect();
            writes.push(write(
                target,
                offset(run[0].0.number),
                plain.concat().into(),
            ));
        }
        let bytes = (batch.len() * BLOCK) as u64;
        drop(batch);
        stream::iter(writes)
            .buffer_unordered(WRITES_IN_FLIGHT)
            .try_collect::<()>()
            .await?;
        contents.progress.step(bytes, bytes);
        Ok::<_, BackupError>(())
    };
    let wants = plan(repository, &needs, &listing);
    let reads = stream::iter(0..wants.len()).map(|index| fetcher.fetch(wants[index], deliver));
    let mut reads = reads.buffer_unordered(PACKS_IN_FLIGHT);
    while let Some(loss) = reads.try_next().await? {
        if let Some(loss) = loss {
            let runs = loss.blocks.chunk_by(|a, b| a + 1 == *b);
            let lost = runs.map(|run| offset(run[0])..offset(run[0] + run.len() as u32));
            contents.lose(loss.problem.error, lost)?;
        }
    }
    Ok(())
}

/// Reads packs whole, except as many of the sparsest as [`DOWNLOAD_PERCENT`] demands.
fn plan<'a>(repository: &Repository, needs: &'a Needs, listing: &'a Listing) -> Vec<Want<'a>> {
    let wants = needs
        .iter()
        .map(|(pack, blocks)| Want::whole(*pack, listing.pack(*pack), blocks));
    let mut wants: Vec<_> = wants.collect();
    let plain: usize = needs.values().map(|blocks| blocks.len() * BLOCK).sum();
    let mut bytes: usize = wants.iter().map(|want| want.listed.bytes() as usize).sum();
    wants.sort_by_key(|want| want.listed.bytes() / want.blocks.len() as u64);
    for want in wants.iter_mut().rev() {
        if let Some(object) = want
            .listed
            .regular()
            .filter(|_| 100 * bytes > DOWNLOAD_PERCENT * plain)
        {
            let table = pack::table_bytes(&repository.codec, object.blocks);
            let saved = object
                .bytes
                .saturating_sub(table + want.blocks.len() * BLOCK * RANGED_PERCENT / 100);
            (want.is_ranged, bytes) = (saved > 0, bytes - saved);
        }
    }
    // The oldest packs have the longest runs, which the volume stores best.
    wants.sort_by_key(|want| want.pack);
    wants
}
