//! Fingerprints: sums of block hashes, which can be updated one block at a time.
//!
//! The hash is stored in checkpoints and compared between replicas, so it must never change. It
//! omits the layer, which a snapshot deletion renames. A digest adds the layers separately.

use std::iter::Sum;
use std::ops::{Add, Sub};

use ashlar_proto::ids::{BLOCKS_PER_PAGE, Version};
use ashlar_proto::wire::{BlockState, Entry};

use super::{PageBlock, StoredState};

/// The wrapping sum of the hashes of some blocks of one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Fingerprint(pub u64);

impl Fingerprint {
    /// The result of any sum that involves lost metadata.
    pub const UNKNOWN: Self = Self(u64::MAX);

    /// Of a stored block, given its number in the chunk.
    #[inline]
    pub fn of_block(block: u16, stored: &PageBlock) -> Self {
        Self(match stored.state {
            StoredState::Absent => 0,
            StoredState::Data => hash(block, BlockState::Data, stored.version),
            StoredState::Bad => hash(block, BlockState::Bad, stored.version),
            StoredState::BadUnversioned => hash(block, BlockState::Bad, Version::ZERO),
        })
    }

    /// Of consecutive stored blocks, from number `first` on.
    pub fn of_blocks(first: u16, blocks: &[PageBlock]) -> Self {
        (first..)
            .zip(blocks)
            .map(|(block, stored)| Self::of_block(block, stored))
            .sum()
    }

    /// Of the blocks `new`, if this is the fingerprint of `old`. It hashes only what differs.
    pub(crate) fn after_change(self, first: u16, old: &[PageBlock], new: &[PageBlock]) -> Self {
        let changes = (first..)
            .zip(old.iter().zip(new))
            .filter(|(_, (old, new))| old != new);
        changes.fold(self, |sum, (block, (old, new))| {
            sum - Self::of_block(block, old) + Self::of_block(block, new)
        })
    }

    /// Of the presence of some blocks of a page in a canonical layer. It is additive in the bitmap.
    pub(crate) fn of_placement(layer: u32, page: u8, blocks: u16) -> Self {
        Self((mix(!(u64::from(layer) << 8 | u64::from(page))) | 1).wrapping_mul(blocks.into()))
    }

    /// The digest of a listing: its blocks and their placement.
    pub fn of_entries(entries: &[Entry]) -> Self {
        let hashes = entries.iter().map(|e| {
            let block = u32::from(e.at.block);
            let placement = Self::of_placement(
                e.at.snapshot.0,
                (block / BLOCKS_PER_PAGE) as u8,
                1 << (block % BLOCKS_PER_PAGE),
            );
            hash(e.at.block, e.state, e.version).wrapping_add(placement.0)
        });
        Self(hashes.fold(0, u64::wrapping_add))
    }

    #[inline]
    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        if self == Self::UNKNOWN || other == Self::UNKNOWN {
            Self::UNKNOWN
        } else {
            Self(operation(self.0, other.0))
        }
    }
}

impl Add for Fingerprint {
    type Output = Self;

    #[inline]
    fn add(self, other: Self) -> Self {
        self.combine(other, u64::wrapping_add)
    }
}

impl Sub for Fingerprint {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.combine(other, u64::wrapping_sub)
    }
}

impl Sum for Fingerprint {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Add::add)
    }
}

#[inline]
fn hash(block: u16, state: BlockState, version: Version) -> u64 {
    let place = u64::from(block) << 8 | u64::from(state as u8);
    mix(mix(mix(place) ^ version.epoch.0).wrapping_add(version.sequence.0))
}

/// The SplitMix64 finalizer.
pub(crate) fn mix(mut x: u64) -> u64 {
    x ^= x >> 30;
    x = x.wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x ^= x >> 27;
    x = x.wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
