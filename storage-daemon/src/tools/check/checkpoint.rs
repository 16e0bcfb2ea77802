//! Comparison of the index checkpoint with the sectors.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{PAGE_SIZE, Version};

use super::sectors::{ChunkContents, Chunks};
use super::{Check, Image, Place};
use crate::format::{
    ChainReader, CheckpointChange, CheckpointEntry, CheckpointRoot, Fingerprint, Fragment,
};

/// What a chain says.
#[derive(Default)]
struct Chain {
    pages: BTreeSet<u32>,
    chunks: Chunks,
    /// By replica, the bound on versions outside the WAL. A write above it skips the comparison.
    bounds: BTreeMap<u64, Version>,
    /// Pages whose sectors may be old or new.
    intent: BTreeSet<Place>,
}

impl Chain {
    fn apply(&mut self, entry: CheckpointEntry, is_intent: bool) {
        let chunk = self.chunks.entry((entry.replica, entry.chunk)).or_default();
        let bound = self.bounds.entry(entry.replica).or_default();
        match entry.change {
            CheckpointChange::Bound { stored_highest, .. } => {
                *bound = stored_highest.max(*bound);
                return;
            }
            CheckpointChange::More => {}
            CheckpointChange::Chunk {
                fingerprint,
                highest,
            } => {
                *chunk = ChunkContents {
                    fragments: Vec::new(),
                    fingerprint,
                    highest,
                }
            }
            CheckpointChange::Page {
                layer,
                page,
                before,
                after,
                highest,
            } => {
                *bound = highest.max(*bound);
                chunk.highest = chunk.highest.max(highest);
                chunk
                    .fragments
                    .retain(|f| (f.layer, f.page) != (layer, page));
                chunk.fingerprint = chunk.fingerprint + after - before;
                if is_intent {
                    self.intent
                        .insert((entry.replica, entry.chunk, layer, page));
                    chunk.fingerprint = Fingerprint::UNKNOWN;
                }
            }
        }
        chunk.fragments.extend(entry.fragments);
        if chunk.fragments.is_empty() && !is_intent {
            chunk.fingerprint = Fingerprint::default();
        }
    }

    fn agrees(&self, (replica, chunk): (u64, u32), found: &ChunkContents) -> bool {
        let empty = ChunkContents::default();
        let listed = self.chunks.get(&(replica, chunk)).unwrap_or(&empty);
        let settled = |contents: &ChunkContents| -> BTreeSet<Fragment> {
            contents
                .fragments
                .iter()
                .copied()
                .filter(|f| !self.intent.contains(&(replica, chunk, f.layer, f.page)))
                .collect()
        };
        let bound = self.bounds.get(&replica).copied().unwrap_or_default();
        settled(listed) == settled(found)
            && found.highest <= listed.highest.min(bound)
            && [found.fingerprint, Fingerprint::UNKNOWN].contains(&listed.fingerprint)
    }
}

impl<I: Image + ?Sized> Check<'_, I> {
    pub(super) fn checkpoint(&mut self, table: &BTreeSet<u32>) {
        let Some(root) = self.superblock.checkpoint else {
            return;
        };
        let chain = match self.read_chain(root) {
            Ok(chain) => chain,
            Err(error) => {
                return self.report.problem(format!(
                    "index checkpoint: {error}; the next open rebuilds it"
                ));
            }
        };
        self.report.checkpoint_pages = chain.pages.len() as u64;
        let owned = self
            .chunks
            .values()
            .flat_map(|chunk| &chunk.fragments)
            .map(|f| f.physical);
        for page in owned
            .chain(self.redirects.keys().copied())
            .filter(|page| chain.pages.contains(page))
        {
            self.report.problem(format!(
                "page {page} holds both data and the index checkpoint"
            ));
        }
        for page in chain.pages.intersection(table) {
            self.report.problem(format!(
                "page {page} holds both the tombstone table and the index checkpoint"
            ));
        }
        for key in chain.chunks.keys() {
            self.chunks.entry(*key).or_default();
        }
        for ((replica, chunk), _) in self
            .chunks
            .iter()
            .filter(|(key, found)| !chain.agrees(**key, found))
        {
            self.report.problem(format!("the index checkpoint disagrees with the sectors about chunk {chunk} of replica {replica}"));
        }
    }

    fn read_chain(&self, root: CheckpointRoot) -> Result<Chain, String> {
        let mut reader = ChainReader::new(root, self.salt, self.superblock.page_high_water);
        let mut chain = Chain::default();
        while let Some(page) = reader.next_page() {
            let bytes = self
                .image
                .read(self.superblock.geometry.page_offset(page), PAGE_SIZE)?;
            let frame = reader
                .accept(&bytes)
                .map_err(|error| format!("page {page}: {error}"))?;
            chain.pages.extend([page, frame.header.next_page]);
            for entry in frame
                .entries
                .into_iter()
                .filter(|entry| self.replicas.contains_key(&entry.replica))
            {
                chain.apply(entry, frame.is_intent);
            }
        }
        Ok(chain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_above_the_bound_of_its_chunk_or_replica_disagrees() {
        let found = ChunkContents {
            highest: Version::new(1, 5),
            ..ChunkContents::default()
        };
        for (of_replica, of_chunk, agrees) in
            [(5, 5, true), (7, 6, true), (4, 5, false), (5, 4, false)]
        {
            let (stored_highest, highest) =
                (Version::new(1, of_replica), Version::new(1, of_chunk));
            let mut chain = Chain::default();
            for change in [
                CheckpointChange::Bound {
                    layer: 0,
                    highest,
                    stored_highest,
                },
                CheckpointChange::Chunk {
                    highest,
                    fingerprint: found.fingerprint,
                },
            ] {
                let entry = CheckpointEntry {
                    replica: 1,
                    chunk: 0,
                    change,
                    fragments: Default::default(),
                };
                chain.apply(entry, false);
            }
            assert_eq!(chain.agrees((1, 0), &found), agrees);
        }
    }
}
