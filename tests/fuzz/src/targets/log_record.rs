//! Headers of log batches: as they are, with right checksums, and made of records that the fuzzer chose.

use crate::{below, put, seal};
use arbitrary::{Result, Unstructured};
use ashlar_proto::ids::{BLOCK_SIZE, BlockRange, ChunkIndex, SnapshotNumber, Version};
use storage_daemon::format::{
    BatchHeader, LOG_HEADER_BYTES, Record, RecordKind, decode_batch, encode_batch,
    peek_header_blocks,
};

const SALT: u32 = 0x5a17;

fn check(bytes: &[u8]) {
    let peeked = peek_header_blocks(bytes, SALT);
    let Ok((header, records)) = decode_batch(bytes, SALT) else {
        return;
    };
    assert_eq!(peeked, Some(header.header_blocks as usize));
    let data: u32 = records.iter().map(Record::data_blocks).sum();
    assert_eq!(header.data_blocks, data);
    assert!(header.total_bytes() >= BLOCK_SIZE as u64);
    let used: usize = records.iter().map(Record::encoded_bytes).sum();
    assert!(LOG_HEADER_BYTES + used <= header.header_blocks as usize * BLOCK_SIZE);
    let mut again = vec![0; header.header_blocks as usize * BLOCK_SIZE];
    let chain = encode_batch(&mut again, &header, &records, SALT);
    let expected = (BatchHeader { chain, ..header }, records);
    assert_eq!(decode_batch(&again, SALT), Ok(expected));
}

fn version(u: &mut Unstructured<'_>) -> Result<Version> {
    Ok(Version::new(u.arbitrary::<u16>()?.into(), u.arbitrary()?))
}

fn record(u: &mut Unstructured<'_>) -> Result<Option<Record>> {
    let (first, count) = (below(u, 1024), 1 + below(u, 64));
    let Some(mut range) = BlockRange::new(ChunkIndex(u.arbitrary()?), first, count) else {
        return Ok(None);
    };
    let kind = match below(u, 9) {
        0 => RecordKind::Data((0..count).map(|n| n ^ first).collect()),
        1 => RecordKind::Redirect {
            physical: u.arbitrary()?,
            checksums: [first; 16],
        },
        2 => RecordKind::Trim,
        3 => RecordKind::Erase,
        4 => RecordKind::Bad,
        5 => RecordKind::BadUnversioned,
        7 => {
            (range.first, range.count) = (0, 1024);
            RecordKind::TrimChunks(u.arbitrary()?)
        }
        8 => RecordKind::Uncover(1),
        _ => RecordKind::Watermark {
            forget_below: version(u)?,
            highest: version(u)?,
        },
    };
    let layer = SnapshotNumber(u.arbitrary()?);
    let (replica, version) = (u.arbitrary()?, version(u)?);
    Ok(Some(Record {
        replica,
        range,
        layer,
        version,
        kind,
    }))
}

fn chosen(u: &mut Unstructured<'_>) -> Result<()> {
    let mut records = Vec::new();
    while !u.is_empty() && records.len() < 300 {
        records.extend(record(u)?);
    }
    let bytes: usize = records.iter().map(Record::encoded_bytes).sum();
    let blocks = (LOG_HEADER_BYTES + bytes).div_ceil(BLOCK_SIZE);
    let header = BatchHeader {
        sequence: 7,
        previous_sequence: 6,
        previous_chain: 5,
        durable_sequence: 4,
        header_blocks: blocks as u32,
        data_blocks: records.iter().map(Record::data_blocks).sum(),
        chain: 0,
    };
    let mut encoded = vec![0; blocks * BLOCK_SIZE];
    encode_batch(&mut encoded, &header, &records, SALT);
    check(&encoded);
    Ok(())
}

pub fn fuzz(input: &[u8]) {
    let [mode, bytes @ ..] = input else {
        return;
    };
    if mode & 3 == 3 {
        // An input that ends early makes fewer records.
        let _ = chosen(&mut Unstructured::new(bytes));
        return;
    }
    check(bytes);
    let mut sealed = bytes.to_vec();
    sealed.resize(bytes.len().max(64).next_multiple_of(BLOCK_SIZE), 0);
    put(&mut sealed, 0, b"ALOG");
    if mode & 4 == 0 {
        let blocks = (sealed.len() / BLOCK_SIZE) as u16;
        put(&mut sealed, 4, &[1, 0]);
        put(&mut sealed, 6, &blocks.to_le_bytes());
        put(&mut sealed, 48, &SALT.to_le_bytes());
    }
    seal(&mut sealed, 8);
    check(&sealed);
}
