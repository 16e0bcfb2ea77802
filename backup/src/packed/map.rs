//! The map of a page: which pack has each block in one backup.

use std::collections::{BTreeMap, HashMap};

use futures::{StreamExt as _, stream};
use prost::Message as _;
use uuid::Uuid;

use super::folder::{Folder, PackId};
use super::{BLOCK, BlockNumber};
use crate::error::Damage;
use crate::repository::blocking;
use crate::repository::codec::Kind;
use crate::repository::id::ContentId;
use crate::repository::manifest::Geometry;
use crate::{BackupError, Manifest, Repository, Result};

const MAPS_IN_FLIGHT: usize = 4;

/// The ascending blocks that are needed of each pack.
pub(crate) type Needs = BTreeMap<PackId, Vec<BlockNumber>>;

/// The maps of each folder, with the number of blocks that each may cover.
pub(crate) type Maps = BTreeMap<Folder, BTreeMap<ContentId, usize>>;

/// Blocks beyond its end are zeros, so that a map stays valid when its volume grows.
#[derive(Default)]
pub(crate) struct Map {
    packs: Vec<PackId>,
    references: HashMap<PackId, u32>,
    /// Per block: 0 for zeros, or the position in `packs` plus 1.
    blocks: Vec<u32>,
}

/// Runs of blocks with the same reference.
#[derive(prost::Message)]
struct Stored {
    #[prost(bytes, tag = "1")]
    packs: Vec<u8>,
    #[prost(uint32, repeated, tag = "2")]
    lengths: Vec<u32>,
    #[prost(uint32, repeated, tag = "3")]
    references: Vec<u32>,
}

/// The offset of a page in its volume, and its number of blocks.
pub(crate) fn extent(geometry: Geometry, page: u64) -> (u64, usize) {
    let span = geometry.span(page);
    (span.start, (span.end - span.start) as usize / BLOCK)
}

/// Adds the maps of a backup.
pub(crate) fn add_maps(maps: &mut Maps, manifest: &Manifest) -> Result<()> {
    for page in manifest.stored_pages()? {
        let folder = Folder {
            volume: manifest.origin.volume_id,
            page: page.index,
        };
        maps.entry(folder)
            .or_default()
            .insert(page.id, extent(page.geometry, page.index).1);
    }
    Ok(())
}

/// What several maps need together, and those of them that are corrupt or missing.
pub(crate) async fn needs_of(
    repository: &Repository,
    folder: Folder,
    maps: &BTreeMap<ContentId, usize>,
) -> Result<(Needs, Vec<(ContentId, BackupError)>)> {
    let (mut all, mut unreadable) = (Needs::new(), Vec::new());
    let read = |(id, blocks)| async move { (id, Map::read(repository, folder, id, blocks).await) };
    let mut reading = stream::iter(maps.clone())
        .map(read)
        .buffered(MAPS_IN_FLIGHT);
    while let Some((id, map)) = reading.next().await {
        match map {
            Ok(map) => {
                for (pack, blocks) in map.needs() {
                    let known = all.entry(pack).or_default();
                    known.extend(blocks);
                    // The stable sort merges two sorted runs in linear time.
                    known.sort();
                    known.dedup();
                    known.shrink_to_fit();
                }
            }
            Err(error) if error.is_damage() => unreadable.push((id, error)),
            Err(error) => return Err(error),
        }
    }
    Ok((all, unreadable))
}

impl Map {
    pub async fn read(
        repository: &Repository,
        folder: Folder,
        id: ContentId,
        blocks_max: usize,
    ) -> Result<Self> {
        if id.is_nothing() {
            return Ok(Self::default());
        }
        let (name, codec) = (folder.map_name(id), repository.codec.clone());
        let object = repository
            .storage
            .get(&name, Kind::Segment.object_bytes_max())
            .await?;
        blocking(move || {
            let text = codec.decode_content(Kind::Segment, id, &name, &object)?;
            let invalid =
                || BackupError::damaged(&name, Damage::Nonsense("invalid block map".into()));
            Self::parse(&text, blocks_max).ok_or_else(invalid)
        })
        .await?
    }

    pub fn parse(text: &[u8], blocks_max: usize) -> Option<Self> {
        let stored = Stored::decode(text).ok()?;
        let (ids, []) = stored.packs.as_chunks() else {
            return None;
        };
        let packs: Vec<_> = ids.iter().map(|id| PackId(Uuid::from_bytes(*id))).collect();
        let references: HashMap<_, _> = packs.iter().copied().zip(1..).collect();
        let count: u64 = stored.lengths.iter().copied().map(u64::from).sum();
        if references.len() != packs.len()
            || count > blocks_max as u64
            || stored.lengths.len() != stored.references.len()
            || stored.references.iter().any(|r| *r as usize > packs.len())
        {
            return None;
        }
        let mut blocks = Vec::with_capacity(count as usize);
        for (length, reference) in stored.lengths.into_iter().zip(stored.references) {
            blocks.resize(blocks.len() + length as usize, reference);
        }
        Some(Self {
            packs,
            references,
            blocks,
        })
    }

    /// Equal maps have equal bytes, and a map of zeros has none.
    pub fn to_bytes(&self) -> Vec<u8> {
        let (mut stored, mut renumbered) = (Stored::default(), vec![0; self.packs.len() + 1]);
        let end = self
            .blocks
            .iter()
            .rposition(|r| *r != 0)
            .map_or(0, |last| last + 1);
        for run in self.blocks[..end].chunk_by(u32::eq) {
            let old = run[0] as usize;
            if old != 0 && renumbered[old] == 0 {
                stored.packs.extend(self.packs[old - 1].0.as_bytes());
                renumbered[old] = (stored.packs.len() / size_of::<Uuid>()) as u32;
            }
            stored.lengths.push(run.len() as u32);
            stored.references.push(renumbered[old]);
        }
        stored.encode_to_vec()
    }

    /// `None` stands for zeros.
    pub fn set(&mut self, block: BlockNumber, pack: Option<PackId>) {
        let reference = pack.map_or(0, |pack| {
            *self.references.entry(pack).or_insert_with(|| {
                self.packs.push(pack);
                self.packs.len() as u32
            })
        });
        self.blocks
            .resize(self.blocks.len().max(block as usize + 1), 0);
        self.blocks[block as usize] = reference;
    }

    /// `None` stands for zeros.
    pub fn get(&self, block: BlockNumber) -> Option<PackId> {
        let reference = self.blocks.get(block as usize)?.checked_sub(1)?;
        Some(self.packs[reference as usize])
    }

    pub fn has(&self, pack: PackId) -> bool {
        self.references.contains_key(&pack)
    }

    /// The numbers of its blocks and of its packs.
    pub fn counts(&self) -> (usize, usize) {
        (self.blocks.len(), self.packs.len())
    }

    pub fn needs(&self) -> Needs {
        let mut lists = vec![Vec::new(); self.packs.len()];
        for (block, reference) in (0..).zip(&self.blocks).filter(|(_, r)| **r != 0) {
            lists[*reference as usize - 1].push(block);
        }
        let all = self.packs.iter().copied().zip(lists);
        all.filter(|(_, blocks)| !blocks.is_empty()).collect()
    }
}
