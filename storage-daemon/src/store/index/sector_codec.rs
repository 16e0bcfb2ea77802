//! A lossless encoding of intact sector blocks, for the cache. It is never stored.
//!
//! A page's 16 versions are close together, so each field of its blocks is kept as a base and 16
//! offsets of equal width. A block then takes about 9 bytes instead of 32.
//!
//! ```text
//! block   checksum, number of volumes, their IDs, 8 x (length, sector)
//! sector  a pack's 512 bytes, or: volume and state, page, replica, chunk, layer, generation, 4 columns
//! column  base, width, 16 offsets
//! ```

use ashlar_proto::ids::{BLOCK_SIZE, ChunkIndex, SnapshotNumber, Version, VolumeId};
use bytes::{Buf, BufMut};
use smallvec::SmallVec;

use super::PAGE;
use super::sector_cache::SECTORS_PER_BLOCK;
use crate::format::{PAGE_SECTOR_BYTES, PackSector, PageBlock, PageSector, PageState, StoredState};

const VOLUMES_AT: usize = 5;
const ID_BYTES: usize = size_of::<VolumeId>();

/// A compressed sector block.
pub(super) struct Compressed(Box<[u8]>);

impl Compressed {
    /// All sectors must be verified.
    pub(super) fn new(block: &[u8; BLOCK_SIZE]) -> Self {
        let mut volumes = SmallVec::<[[u8; ID_BYTES]; 8]>::new();
        let mut body = Vec::with_capacity(BLOCK_SIZE);
        for bytes in block.as_chunks::<PAGE_SECTOR_BYTES>().0 {
            body.put_u16(0);
            let start = body.len();
            if PackSector::owner_of(bytes).is_some() {
                body.put_slice(bytes);
            } else {
                let sector = PageSector::of_verified(bytes, 0);
                let known = volumes.iter().position(|id| *id == sector.volume.0);
                put_sector(&mut body, &sector, known.unwrap_or(volumes.len()) as u8);
                volumes.extend(known.is_none().then_some(sector.volume.0));
            }
            let length = (body.len() - start) as u16;
            (&mut body[start - 2..]).put_u16(length);
        }
        let checksum = crc32c::crc32c(block).to_be_bytes();
        Self(
            [
                &checksum[..],
                &[volumes.len() as u8],
                volumes.as_flattened(),
                &body,
            ]
            .concat()
            .into(),
        )
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Restores the sector of one of its pages.
    pub(super) fn sector(&self, physical: u32, salt: u32, out: &mut [u8]) {
        let count = usize::from(self.0[VOLUMES_AT - 1]);
        let (volumes, mut rest) = self.0[VOLUMES_AT..].split_at(count * ID_BYTES);
        for _ in 0..physical % SECTORS_PER_BLOCK {
            let length = rest.get_u16();
            rest.advance(length.into());
        }
        match usize::from(rest.get_u16()) {
            PAGE_SECTOR_BYTES => rest.copy_to_slice(out),
            _ => get_sector(&mut rest, volumes.as_chunks().0, physical).encode_into(out, salt),
        }
    }

    /// Restores the block for writing. `None` unless every byte is as it was read.
    pub(super) fn expand(&self, block: u32, salt: u32) -> Option<Box<[u8; BLOCK_SIZE]>> {
        let mut bytes = Box::new([0; BLOCK_SIZE]);
        for (index, out) in (0..).zip(bytes.as_chunks_mut::<PAGE_SECTOR_BYTES>().0) {
            self.sector(block * SECTORS_PER_BLOCK + index, salt, out);
        }
        (crc32c::crc32c(&bytes[..]) == (&self.0[..]).get_u32()).then_some(bytes)
    }
}

/// Takes fewer than 400 bytes, so the length tells it from a pack.
fn put_sector(out: &mut Vec<u8>, sector: &PageSector, volume: u8) {
    out.put_slice(&[
        volume << 1 | u8::from(sector.state == PageState::Owned),
        sector.page,
    ]);
    for number in [
        sector.replica,
        sector.chunk.0.into(),
        sector.layer.0.into(),
        sector.generation,
    ] {
        put_number(out, number);
    }
    let blocks = sector.blocks.each_ref();
    put_column(out, blocks.map(|b| b.version.epoch.0));
    put_column(out, blocks.map(|b| b.version.sequence.0));
    put_column(out, blocks.map(|b| b.checksum.into()));
    put_column(out, blocks.map(|b| b.state as u64));
}

fn get_sector(input: &mut &[u8], volumes: &[[u8; ID_BYTES]], physical: u32) -> PageSector {
    let (flags, page) = (input.get_u8(), input.get_u8());
    let [replica, chunk, layer, generation] = [(); 4].map(|()| get_number(input));
    let [epochs, sequences, checksums, states] = [(); 4].map(|()| get_column(input));
    PageSector {
        state: if flags & 1 == 1 {
            PageState::Owned
        } else {
            PageState::Free
        },
        physical,
        replica,
        volume: VolumeId(volumes[usize::from(flags >> 1)]),
        chunk: ChunkIndex(chunk as u32),
        layer: SnapshotNumber(layer as u32),
        page,
        generation,
        blocks: std::array::from_fn(|at| PageBlock {
            version: Version::new(epochs[at], sequences[at]),
            checksum: checksums[at] as u32,
            state: StoredState::of(states[at] as u8),
        }),
    }
}

fn put_column(out: &mut Vec<u8>, values: [u64; PAGE]) {
    let (min, max) = values
        .iter()
        .fold((u64::MAX, 0), |(min, max), v| (min.min(*v), max.max(*v)));
    let width = u64::BITS - (max - min).leading_zeros();
    let base = if max.leading_zeros() == (max - min).leading_zeros() {
        0
    } else {
        min
    };
    put_number(out, base);
    out.put_u8(width as u8);
    let (mut buffer, mut held) = (0u128, 0);
    for value in values {
        buffer |= u128::from(value - base) << held;
        held += width;
        while held >= u16::BITS {
            out.put_u16_le(buffer as u16);
            (buffer, held) = (buffer >> u16::BITS, held - u16::BITS);
        }
    }
}

fn get_column(input: &mut &[u8]) -> [u64; PAGE] {
    let (base, width) = (get_number(input), u32::from(input.get_u8()));
    let (mut buffer, mut held) = (0u128, 0);
    std::array::from_fn(|_| {
        while held < width {
            buffer |= u128::from(input.get_u16_le()) << held;
            held += u16::BITS;
        }
        let offset = buffer & ((1 << width) - 1);
        (buffer, held) = (buffer >> width, held - width);
        base + offset as u64
    })
}

/// LEB128.
fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

fn get_number(input: &mut &[u8]) -> u64 {
    let (mut number, mut shift) = (0, 0);
    loop {
        let byte = input.get_u8();
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return number;
        }
        shift += 7;
    }
}

#[cfg(test)]
mod tests {
    use ashlar_platform::sim::Rng;

    use super::*;
    use crate::format::Sector;

    fn any_sector(rng: &mut Rng, physical: u32) -> Sector {
        let (kind, shift) = (rng.below(8), rng.below(64));
        let base = rng.below(2) * ((u64::MAX - (u64::MAX >> shift)) / 3);
        let mut number = || base + (rng.below(u64::MAX) >> shift);
        match kind {
            0 => Sector::Page(PageSector::free(physical, number())),
            1 => Sector::Pack(PackSector {
                physical,
                replica: number(),
                ..PackSector::default()
            }),
            _ => Sector::Page(PageSector {
                state: PageState::Owned,
                physical,
                replica: number(),
                volume: VolumeId([kind as u8; 16]),
                chunk: ChunkIndex(number() as u32),
                layer: SnapshotNumber(number() as u32),
                page: number() as u8 % 64,
                generation: number(),
                blocks: std::array::from_fn(|_| PageBlock {
                    version: Version::new(number(), number()),
                    checksum: number() as u32,
                    state: StoredState::of(number() as u8 % 4),
                }),
            }),
        }
    }

    #[test]
    fn a_block_is_restored_exactly_or_not_at_all() {
        let (mut rng, mut bytes) = (Rng::new(1), [0; BLOCK_SIZE]);
        for block in 0..500 {
            for (physical, out) in (block * 8..).zip(bytes.as_chunks_mut::<PAGE_SECTOR_BYTES>().0) {
                any_sector(&mut rng, physical).encode_into(out, 7);
            }
            assert_eq!(
                Compressed::new(&bytes).expand(block, 7).as_deref(),
                Some(&bytes)
            );
            // A reserved byte, which the encoding does not keep.
            PageSector::free(block * 8, 1).encode_into(&mut bytes, 7);
            bytes[500] = 1;
            assert_eq!(Compressed::new(&bytes).expand(block, 7), None);
        }
    }
}
