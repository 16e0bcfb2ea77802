//! Pack sectors (format 2): the metadata of a page whose 16 slots hold unrelated blocks of one
//! replica.
//!
//! A pack sector takes the place of a page sector and is atomic like one. An empty pack is written
//! as a free page sector.

use ashlar_proto::ids::{BLOCKS_PER_CHUNK, BLOCKS_PER_PAGE, Version};

use super::{
    FormatError, PAGE_SECTOR_BYTES, PageBlock, PageSector, StoredState, checksum_with_hole,
    counter_at, put, u16_at, u32_at, u64_at,
};

const MAGIC: u32 = u32::from_le_bytes(*b"APCK");
const CHECKSUM_AT: usize = 8;
const SLOTS_AT: usize = 32;
const SLOT_BYTES: usize = 30;
const SLOTS: usize = BLOCKS_PER_PAGE as usize;
/// The state shares a 16-bit field with the block number.
const STATE_SHIFT: u16 = 14;

/// The contents of one slot of a pack.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PackedBlock {
    /// The block's chunk.
    pub chunk: u32,
    /// Its layer.
    pub layer: u32,
    /// Its number within the chunk.
    pub block: u16,
    /// Its version, checksum and state. The slot is free if the state is absent.
    pub stored: PageBlock,
}

/// A decoded pack sector.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PackSector {
    /// The physical page that it describes.
    pub physical: u32,
    /// The owner's replica number.
    pub replica: u64,
    /// Shares its counter with page sectors.
    pub generation: u64,
    /// The slots, in the order of their data.
    pub slots: [PackedBlock; SLOTS],
}

impl PackSector {
    /// The slots in use, with their positions.
    pub fn used(&self) -> impl Iterator<Item = (u8, &PackedBlock)> {
        (0..)
            .zip(&self.slots)
            .filter(|(_, slot)| slot.stored.state != StoredState::Absent)
    }

    /// Writes its 512 bytes.
    pub fn encode_into(&self, b: &mut [u8], salt: u32) {
        let b = &mut b[..PAGE_SECTOR_BYTES];
        put(b, 0, &MAGIC.to_le_bytes());
        put(b, 4, &salt.to_le_bytes());
        put(b, 12, &self.physical.to_le_bytes());
        put(b, 16, &self.replica.to_le_bytes());
        put(b, 24, &self.generation.to_le_bytes());
        for (b, slot) in b[SLOTS_AT..]
            .as_chunks_mut::<SLOT_BYTES>()
            .0
            .iter_mut()
            .zip(&self.slots)
        {
            put(b, 0, &slot.stored.version.epoch.0.to_le_bytes());
            put(b, 8, &slot.stored.version.sequence.0.to_le_bytes());
            put(b, 16, &slot.stored.checksum.to_le_bytes());
            put(b, 20, &slot.chunk.to_le_bytes());
            put(b, 24, &slot.layer.to_le_bytes());
            put(
                b,
                28,
                &(slot.block | (slot.stored.state as u16) << STATE_SHIFT).to_le_bytes(),
            );
        }
        let checksum = checksum_with_hole(b, CHECKSUM_AT);
        put(b, CHECKSUM_AT, &checksum.to_le_bytes());
    }

    fn verify(b: &[u8], physical: u32, salt: u32) -> Result<(), FormatError> {
        if checksum_with_hole(b, CHECKSUM_AT) != u32_at(b, CHECKSUM_AT) {
            return Err(FormatError::Checksum);
        }
        if u32_at(b, 4) != salt || u32_at(b, 12) != physical {
            return Err(FormatError::Foreign);
        }
        if (0..SLOTS).any(|slot| u32::from(Self::slot_of(b, slot).block) >= BLOCKS_PER_CHUNK) {
            return Err(FormatError::Bounds("block"));
        }
        counter_at(b, 24, "generation").map(drop)
    }

    /// The owner's replica number, if a verified sector is that of a pack.
    #[inline]
    pub(crate) fn owner_of(b: &[u8]) -> Option<u64> {
        (u32_at(b, 0) == MAGIC).then(|| u64_at(b, 16))
    }

    /// One slot of a verified pack sector.
    #[inline]
    pub(crate) fn slot_of(b: &[u8], slot: usize) -> PackedBlock {
        let b = &b[SLOTS_AT + slot * SLOT_BYTES..][..SLOT_BYTES];
        PackedBlock {
            chunk: u32_at(b, 20),
            layer: u32_at(b, 24),
            block: u16_at(b, 28) & ((1 << STATE_SHIFT) - 1),
            stored: PageBlock {
                version: Version::new(u64_at(b, 0), u64_at(b, 8)),
                checksum: u32_at(b, 16),
                state: StoredState::of((u16_at(b, 28) >> STATE_SHIFT) as u8),
            },
        }
    }
}

/// The metadata of any physical page.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "short-lived, and decoded by the million"
)]
pub enum Sector {
    /// A data page or a free page.
    Page(PageSector),
    /// A pack.
    Pack(PackSector),
}

impl Sector {
    /// Checks that the bytes begin with the valid sector of `physical`.
    pub fn verify(b: &[u8], physical: u32, salt: u32) -> Result<(), FormatError> {
        match b.get(..PAGE_SECTOR_BYTES) {
            Some(b) if PackSector::owner_of(b).is_some() => PackSector::verify(b, physical, salt),
            _ => PageSector::verify(b, physical, salt),
        }
    }

    /// Verifies and decodes the sector of `physical`.
    pub fn decode(b: &[u8], physical: u32, salt: u32) -> Result<Self, FormatError> {
        Self::verify(b, physical, salt).map(|()| Self::of_verified(b, physical))
    }

    pub(crate) fn of_verified(b: &[u8], physical: u32) -> Self {
        match PackSector::owner_of(b) {
            None => Self::Page(PageSector::of_verified(b, physical)),
            Some(replica) => Self::Pack(PackSector {
                physical,
                replica,
                generation: PageSector::generation_of(b),
                slots: std::array::from_fn(|slot| PackSector::slot_of(b, slot)),
            }),
        }
    }

    /// The physical page that it describes.
    pub fn physical(&self) -> u32 {
        match self {
            Self::Page(page) => page.physical,
            Self::Pack(pack) => pack.physical,
        }
    }

    /// Writes its 512 bytes.
    pub fn encode_into(&self, b: &mut [u8], salt: u32) {
        match self {
            Self::Page(page) => page.encode_into(b, salt),
            Self::Pack(pack) => pack.encode_into(b, salt),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pack_has_golden_bytes_and_detects_every_flipped_bit() {
        let mut pack = PackSector {
            physical: 7,
            replica: 9,
            generation: 8,
            ..PackSector::default()
        };
        let stored = PageBlock {
            version: Version::new(5, 6),
            checksum: 4,
            state: StoredState::Bad,
        };
        pack.slots[15] = PackedBlock {
            chunk: 2,
            layer: 3,
            block: 1023,
            stored,
        };
        let mut b = [0xff; 512];
        pack.encode_into(&mut b, 10);
        assert_eq!(&b[..8], b"APCK\x0a\0\0\0");
        assert_eq!([b[12], b[16], b[24], b[482], b[490]], [7, 9, 8, 5, 6]);
        assert_eq!(b[498..], [4, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0xff, 0x83]);
        assert_eq!(Sector::decode(&b, 7, 10), Ok(Sector::Pack(pack)));
        assert_eq!(Sector::decode(&b, 8, 10), Err(FormatError::Foreign));
        for bit in 0..512 * 8 {
            let mut bad = b;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Sector::decode(&bad, 7, 10).is_err(), "bit {bit}");
        }
    }
}
