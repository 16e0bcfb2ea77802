//! The chunks that a scrub has yet to visit: a merge of the groups' chunk lists.
//!
//! Invariant: chunks leave in ascending order across all groups, so one chunk index describes the
//! progress under any group count.

use std::collections::VecDeque;

#[derive(Debug, Default)]
pub struct ChunkQueue {
    groups: Vec<Batch>,
}

/// The listed part of one group.
#[derive(Clone, Debug)]
struct Batch {
    chunks: VecDeque<u32>,
    /// Where the next batch starts; `None` after the last one.
    next: Option<u32>,
}

impl ChunkQueue {
    /// A queue in which every group has to be listed, starting at chunk `from`.
    pub fn new(group_count: usize, from: u32) -> Self {
        let unlisted = Batch {
            chunks: VecDeque::new(),
            next: Some(from),
        };
        Self {
            groups: vec![unlisted; group_count],
        }
    }

    pub fn group_count(&self) -> usize {
        self.groups.len()
    }

    /// The lowest chunk index that is queued or not yet listed, and the group to continue with.
    pub fn lowest(&self) -> Option<(u32, usize)> {
        let position = |batch: &Batch| batch.chunks.front().copied().or(batch.next);
        let groups = self.groups.iter().enumerate();
        groups
            .filter_map(|(group, batch)| Some((position(batch)?, group)))
            .min()
    }

    /// The group's next chunk; `None` if its batch is used up.
    pub fn front(&self, group: usize) -> Option<u32> {
        self.groups[group].chunks.front().copied()
    }

    pub fn pop(&mut self, group: usize) {
        self.groups[group].chunks.pop_front();
    }

    /// Sets the group's next batch, which is in ascending order.
    pub fn refill(&mut self, group: usize, chunks: VecDeque<u32>, next: Option<u32>) {
        self.groups[group] = Batch { chunks, next };
    }
}
