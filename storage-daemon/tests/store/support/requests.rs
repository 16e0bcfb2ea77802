//! Writes and trims whose data tells where it belongs.

use super::*;

/// What the tests write into a block at a version.
pub fn content(chunk: u32, block: u32, version: Version) -> Vec<u8> {
    let mut rng = Rng::new(
        u64::from(chunk) << 40 ^ u64::from(block) << 20 ^ version.sequence.0 << 3 ^ version.epoch.0,
    );
    // Word by word: it is made for every block that is read.
    let mut bytes = vec![0; BLOCK_SIZE];
    for word in bytes.as_chunks_mut::<8>().0 {
        word.copy_from_slice(&rng.next().to_le_bytes());
    }
    bytes
}

pub fn write_of(chunk: u32, first: u32, count: u32, version: Version, layer: u32) -> wire::Write {
    let blocks: Vec<Vec<u8>> = (first..first + count)
        .map(|b| content(chunk, b, version))
        .collect();
    wire::Write {
        range: BlockRange::new(ChunkIndex(chunk), first, count).unwrap(),
        snapshot: SnapshotNumber(layer),
        version,
        durable: false,
        checksums: blocks.iter().map(|b| crc32c::crc32c(b)).collect(),
        data: [Bytes::from(blocks.concat())].into_iter().collect(),
    }
}

pub fn write(chunk: u32, first: u32, count: u32, version: Version) -> StoreRequest {
    write_layer(chunk, first, count, version, 0)
}

pub fn trim(chunk: u32, first: u32, count: u32, version: Version) -> StoreRequest {
    trim_layer(chunk, first, count, version, 0)
}

pub fn write_layer(
    chunk: u32,
    first: u32,
    count: u32,
    version: Version,
    layer: u32,
) -> StoreRequest {
    StoreRequest::Write {
        volume: VOLUME,
        write: write_of(chunk, first, count, version, layer),
        client: true,
    }
}

pub fn trim_layer(
    chunk: u32,
    first: u32,
    count: u32,
    version: Version,
    layer: u32,
) -> StoreRequest {
    StoreRequest::Trim {
        volume: VOLUME,
        trim: wire::Trim {
            range: BlockRange::new(ChunkIndex(chunk), first, count).unwrap(),
            snapshot: SnapshotNumber(layer),
            version,
            durable: false,
        },
        client: true,
    }
}
