//! The newest stored version of each block of a page, so that a backup does not upload it again.

use futures::{StreamExt as _, stream};

use super::folder::{PackId, PackObject};
use super::pack::Hash;
use super::{BlockNumber, fetch};
use crate::{Repository, Result};

const TABLES_IN_FLIGHT: usize = 16;

#[derive(Default)]
pub(super) struct Reusable {
    packs: Vec<PackId>,
    /// Per block: its hash, and the position in `packs` plus 1.
    blocks: Vec<(Hash, u32)>,
}

impl Reusable {
    /// Reads the tables of regular objects, which are given oldest first.
    pub async fn read(
        repository: &Repository,
        objects: Vec<PackObject>,
        blocks: usize,
    ) -> Result<Self> {
        let mut found = Self::default();
        let read =
            |object: PackObject| async move { (object, fetch::table(repository, &object).await) };
        let mut tables = stream::iter(objects).map(read).buffered(TABLES_IN_FLIGHT);
        while let Some((object, table)) = tables.next().await {
            let entries = match table {
                Err(error) if error.is_damage() => {
                    object.folder.mark_suspect(repository, object.pack).await?;
                    continue;
                }
                table => table?,
            };
            found.packs.push(object.pack);
            found.blocks.resize(blocks, Default::default());
            for entry in entries {
                if let Some(block) = found.blocks.get_mut(entry.number as usize) {
                    *block = (entry.hash, found.packs.len() as u32);
                }
            }
        }
        Ok(found)
    }

    /// Whether the pack's table was intact.
    pub fn has(&self, pack: PackId) -> bool {
        self.packs.binary_search(&pack).is_ok()
    }

    pub fn find(&self, block: BlockNumber, hash: &Hash) -> Option<PackId> {
        let (_, reference) = self
            .blocks
            .get(block as usize)
            .filter(|(known, _)| known == hash)?;
        Some(self.packs[reference.checked_sub(1)? as usize])
    }
}
