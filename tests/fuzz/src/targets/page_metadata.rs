//! Sectors, checkpoint frames, tombstone blocks and replica slot headers: as they are, and with right
//! checksums.

use crate::{put, seal};
use storage_daemon::format::{
    BODY_BYTES_MAX, ChainReader, CheckpointRoot, FRAME_HEADER_BYTES, FrameBuilder, FrameHeader,
    IO_BLOCK, PageSector, ReplicaHeader, SLOT_BYTES, Sector, StoredState, TableReader, TableRoot,
    encode_table_block,
};

const SALT: u32 = 0x5a17;
const PAGE: u32 = 7;

fn page(bytes: &[u8]) {
    let verified = PageSector::verify(bytes, PAGE, SALT);
    let sector = match PageSector::decode(bytes, PAGE, SALT) {
        Ok(sector) => sector,
        Err(error) => {
            assert_eq!(verified, Err(error));
            return;
        }
    };
    assert_eq!(verified, Ok(()));
    let absent = |at| PageSector::block_of(bytes, at).state == StoredState::Absent;
    assert_eq!(sector.is_empty(), (0..sector.blocks.len()).all(absent));
    let mut again = [0xff; 512];
    sector.encode_into(&mut again, SALT);
    assert_eq!(PageSector::decode(&again, PAGE, SALT), Ok(sector));
}

fn slot(bytes: &[u8]) {
    let Ok(header) = ReplicaHeader::decode(bytes, SALT) else {
        return;
    };
    let end = ReplicaHeader::body_offset(header.body_area) + u64::from(header.body_bytes);
    assert!(end <= SLOT_BYTES as u64 && header.body_bytes as usize <= BODY_BYTES_MAX);
    assert!(header.link.is_none_or(|l| l.replica < header.replica));
    assert_eq!(ReplicaHeader::decode(&header.encode(), SALT), Ok(header));
}

fn pack(bytes: &[u8]) {
    if let Ok(sector) = Sector::decode(bytes, PAGE, SALT) {
        let mut again = [0xff; 512];
        sector.encode_into(&mut again, SALT);
        assert_eq!(again, bytes);
    }
}

fn checkpoint_frame(entries: &[u8]) {
    let decode = |mut frame: Vec<u8>| {
        let checksum = FrameHeader {
            previous: 0,
            next_page: 0,
            sector_generation: 0,
        }
        .seal(&mut frame, SALT);
        let root = CheckpointRoot {
            first_page: PAGE,
            frames: 1,
            intent_frames: 0,
            image_frames: 1,
            checksum,
        };
        ChainReader::new(root, SALT, u32::MAX)
            .accept(&frame)
            .map(|frame| frame.entries)
    };
    if let Ok(entries) = decode([&[0; FRAME_HEADER_BYTES], entries].concat()) {
        let mut builder = FrameBuilder::default();
        entries.iter().for_each(|entry| builder.push(entry));
        let again = builder
            .finish()
            .into_iter()
            .flat_map(|frame| decode(frame).expect("a valid frame"));
        assert!(again.eq(entries));
    }
}

fn tombstone_block(bytes: &[u8]) {
    let decode = |block: &[u8]| {
        let checksum = u32::from_le_bytes([block[8], block[9], block[10], block[11]]);
        TableReader::new(TableRoot::new(PAGE, 1, checksum, 0), SALT, u32::MAX)?.accept(block)
    };
    let mut block = bytes.to_vec();
    block.resize(IO_BLOCK, 0);
    put(&mut block, 0, b"ATMB");
    put(&mut block, 4, &SALT.to_le_bytes());
    seal(&mut block, 8);
    if let Ok(records) = decode(&block) {
        assert!(records.iter().all(|record| record.ranges().count() > 0));
        let mut again = vec![0; IO_BLOCK];
        encode_table_block(&mut again, &records, 0, PAGE, SALT);
        assert_eq!(decode(&again), Ok(records));
    }
}

pub fn fuzz(bytes: &[u8]) {
    page(bytes);
    slot(bytes);
    let mut sealed = bytes.to_vec();
    sealed.resize(512, 0);
    put(&mut sealed, 0, b"APGM\x01\0");
    put(&mut sealed, 20, &PAGE.to_le_bytes());
    put(&mut sealed, 56, &SALT.to_le_bytes());
    seal(&mut sealed, 8);
    page(&sealed);
    put(&mut sealed, 0, b"ARPL\x01\0");
    put(&mut sealed, 12, &SALT.to_le_bytes());
    seal(&mut sealed, 8);
    slot(&sealed);
    put(&mut sealed, 0, b"APCK");
    put(&mut sealed, 4, &SALT.to_le_bytes());
    put(&mut sealed, 12, &PAGE.to_le_bytes());
    seal(&mut sealed, 8);
    pack(&sealed);
    checkpoint_frame(bytes);
    tombstone_block(bytes);
}
