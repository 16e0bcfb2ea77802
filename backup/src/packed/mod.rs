//! Repository format 2, which stores 4 KiB blocks in packs (`docs/internals/backup-format.md`).
//!
//! Each page of a volume has its own folder. A backup has one map per page, which names the pack
//! of every block. All work proceeds folder by folder, so memory does not grow with a volume.
//!
//! Invariants:
//! - A pack id and a block number stand for the same data for ever, whichever object holds it (B7).
//! - A pack with one regular object has every block that any backup needs of it. Any other pack is
//!   suspect, and is read before it is relied on (B8).

pub(crate) mod archive;
pub(crate) mod blocks;
pub(crate) mod fetch;
pub(crate) mod folder;
pub(crate) mod gc;
pub(crate) mod map;
pub(crate) mod pack;
pub(crate) mod restore;
mod reuse;
mod seals;
mod uploads;
pub(crate) mod verify;
pub(crate) mod writer;

use crate::repository::manifest::BLOCK_BYTES;

const BLOCK: usize = BLOCK_BYTES as usize;
/// Blocks that are encoded or decoded in one blocking task.
const BATCH_BLOCKS: usize = 256;

/// A block's number within its page.
pub(crate) type BlockNumber = u32;
