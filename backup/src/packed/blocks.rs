//! Random reads of a backup's packs, with cached maps, listings and tables.
//!
//! Invariants:
//! - Only the tables and ranges that a read needs are downloaded.
//! - A read fails only if a listing from after the failure shows the same objects of the pack (B7).

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::sync::Semaphore;
use uuid::Uuid;

use super::fetch::{self, LISTINGS_MAX, RANGES_IN_FLIGHT};
use super::folder::{Folder, PackId, PackObject};
use super::map::{Map, Needs, extent};
use super::pack::Entry;
use super::{BLOCK, BlockNumber};
use crate::block_reader::cache::Cache;
use crate::repository::blocking;
use crate::repository::manifest::{BLOCK_BYTES, Page};
use crate::{BackupError, Repository, Result};

const PAGE_CACHE_BYTES: usize = 32 << 20;
/// Enough for the rows of every block of a page.
const TABLE_CACHE_BYTES: usize = 48 << 20;
const MAPS_IN_FLIGHT: usize = 2;
const TABLES_IN_FLIGHT: usize = 16;
/// Bytes that a read may download per 100 bytes of plaintext, to save requests.
const DOWNLOAD_PERCENT: usize = 160;

pub(crate) struct Blocks {
    repository: Repository,
    volume: Uuid,
    pages: Cache<u64, OpenPage>,
    /// By page, pack and version. A table has only the rows that the backup needs.
    tables: Cache<(u64, PackId, Uuid), Vec<Entry>>,
    map_loads: Semaphore,
    table_loads: Semaphore,
    requests: Semaphore,
}

struct OpenPage {
    folder: Folder,
    map: Map,
    /// The objects of the map's packs in the last listing. Empty before the first one.
    objects: Mutex<HashMap<PackId, Vec<PackObject>>>,
    /// Held during a listing, so that concurrent reads share it.
    listing: tokio::sync::Mutex<()>,
}

/// Verified blocks.
type Plain = BTreeMap<BlockNumber, Vec<u8>>;

impl OpenPage {
    fn bytes(&self) -> usize {
        const PACK_BYTES: usize = 256;
        let (blocks, packs) = self.map.counts();
        blocks * size_of::<u32>() + packs * PACK_BYTES
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<PackId, Vec<PackObject>>> {
        self.objects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn objects(&self, pack: PackId) -> Vec<PackObject> {
        self.lock().get(&pack).cloned().unwrap_or_default()
    }

    /// Lists the folder, unless another read has found other objects of the pack than `tried`.
    async fn list(
        &self,
        repository: &Repository,
        pack: PackId,
        tried: &[PackObject],
    ) -> Result<Vec<PackObject>> {
        let _listing = self.listing.lock().await;
        if self.objects(pack) == tried {
            let packs = self.folder.list(repository).await?.packs.into_iter();
            let needed = packs.filter(|(pack, _)| self.map.has(*pack));
            *self.lock() = needed
                .map(|(pack, listed)| (pack, listed.objects))
                .collect();
        }
        Ok(self.objects(pack))
    }
}

impl Blocks {
    pub fn new(repository: &Repository, volume: Uuid) -> Self {
        Self {
            repository: repository.clone(),
            volume,
            pages: Cache::new(PAGE_CACHE_BYTES, OpenPage::bytes),
            tables: Cache::new(TABLE_CACHE_BYTES, |rows| size_of_val(&rows[..])),
            map_loads: Semaphore::new(MAPS_IN_FLIGHT),
            table_loads: Semaphore::new(TABLES_IN_FLIGHT),
            requests: Semaphore::new(RANGES_IN_FLIGHT),
        }
    }

    /// Fills in the stored blocks from `offset` of a page on.
    pub async fn read(&self, page: Page, offset: u64, zeroed: &mut [u8]) -> Result<()> {
        let (page, first) = (self.page(page).await?, (offset / BLOCK_BYTES) as u32);
        let mut needs = Needs::new();
        for block in first..first + (zeroed.len() / BLOCK) as u32 {
            if let Some(pack) = page.map.get(block) {
                needs.entry(pack).or_default().push(block);
            }
        }
        let mut reads = Vec::new();
        for (pack, blocks) in needs {
            reads.push(self.read_pack(&page, pack, blocks));
        }
        for (block, plain) in try_join_all(reads).await?.into_iter().flatten() {
            zeroed[(block - first) as usize * BLOCK..][..BLOCK].copy_from_slice(&plain);
        }
        Ok(())
    }

    /// The end of the first run of stored or unstored blocks in a range, and whether it is stored.
    pub async fn run(&self, page: Page, within: Range<u64>) -> Result<(u64, bool)> {
        let page = self.page(page).await?;
        let is_stored = |offset: u64| page.map.get((offset / BLOCK_BYTES) as u32).is_some();
        let first = is_stored(within.start);
        let end = within
            .clone()
            .step_by(BLOCK)
            .find(|at| is_stored(*at) != first);
        Ok((end.unwrap_or(within.end), first))
    }

    async fn page(&self, page: Page) -> Result<Arc<OpenPage>> {
        let load = async {
            let _load = self.map_loads.acquire().await;
            let folder = Folder {
                volume: self.volume,
                page: page.index,
            };
            let (_, blocks) = extent(page.geometry, page.index);
            Ok(OpenPage {
                folder,
                map: Map::read(&self.repository, folder, page.id, blocks).await?,
                objects: Mutex::default(),
                listing: tokio::sync::Mutex::default(),
            })
        };
        self.pages.get(page.index, Box::pin(load)).await
    }

    /// Returns all of the blocks, from whichever objects have them intact.
    async fn read_pack(
        &self,
        page: &OpenPage,
        pack: PackId,
        mut missing: Vec<BlockNumber>,
    ) -> Result<Plain> {
        let (mut objects, mut found) = (page.objects(pack), Plain::new());
        if objects.is_empty() {
            objects = page.list(&self.repository, pack, &[]).await?;
        }
        let mut failure = BackupError::Missing(page.folder.pack_name(pack));
        for _ in 0..LISTINGS_MAX {
            for object in &objects {
                // A deletion in the middle of a download can look like any failure of the store.
                if let Err(error) = self.read_object(page, object, &missing, &mut found).await {
                    failure = error;
                }
                missing.retain(|block| !found.contains_key(block));
                if missing.is_empty() {
                    return Ok(found);
                }
            }
            let now = page.list(&self.repository, pack, &objects).await?;
            if now == objects {
                break;
            }
            objects = now;
        }
        Err(failure)
    }

    /// Adds the intact blocks of an object to `found`, also if it then fails for others.
    async fn read_object(
        &self,
        page: &OpenPage,
        object: &PackObject,
        wanted: &[BlockNumber],
        found: &mut Plain,
    ) -> Result<()> {
        let (entries, name) = (self.entries(page, object, wanted).await?, object.name());
        let mut downloads = Vec::new();
        for range in fetch::ranges(&entries, DOWNLOAD_PERCENT) {
            downloads.push(self.download(&name, range, object.bytes));
        }
        let parts = try_join_all(downloads).await?;
        let (codec, version) = (self.repository.codec.clone(), object.version);
        let open = move |entry: Entry| entry.open(&codec, version, &fetch::cut(&parts, &entry));
        let mut outcome = Ok(());
        for opened in blocking(move || Vec::from_iter(entries.into_iter().map(open))).await? {
            match opened {
                Ok((block, plain)) => drop(found.insert(block.number, plain)),
                Err(damage) => outcome = Err(BackupError::damaged(&name, damage)),
            }
        }
        outcome
    }

    /// The rows of the wanted blocks that an object has.
    async fn entries(
        &self,
        page: &OpenPage,
        object: &PackObject,
        wanted: &[BlockNumber],
    ) -> Result<Vec<Entry>> {
        let load = async {
            let _load = self.table_loads.acquire().await;
            let all = fetch::table(&self.repository, object).await?;
            let is_needed = |row: &&Entry| page.map.get(row.number) == Some(object.pack);
            let mut rows = Vec::with_capacity(all.iter().filter(is_needed).count());
            rows.extend(all.iter().filter(is_needed).cloned());
            Ok(rows)
        };
        let key = (page.folder.page, object.pack, object.version);
        let rows = self.tables.get(key, Box::pin(load)).await?;
        let find = |block| rows.binary_search_by_key(block, |row| row.number).ok();
        let positions = wanted.iter().filter_map(find);
        Ok(positions.map(|at| rows[at].clone()).collect())
    }

    async fn download(
        &self,
        name: &str,
        range: Range<usize>,
        limit: usize,
    ) -> Result<(usize, Bytes)> {
        let (_request, start) = (self.requests.acquire().await, range.start);
        let part = Box::pin(self.repository.storage.get_range(name, range, limit));
        Ok((start, part.await?))
    }
}
