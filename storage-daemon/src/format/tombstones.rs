//! The tombstone table (format 3): a chain of 4 KiB blocks of tombstone records, 16 to a page.
//!
//! Invariants:
//! - A block has the previous block's checksum, and the superblock has the last one. No record may
//!   be used before the whole chain is verified.
//! - The page for the next block is always allocated, so a chain has `blocks / 16 + 1` pages.

use ashlar_proto::ids::BLOCKS_PER_PAGE;

use super::log::{put_record, take_record};
use super::{FormatError, IO_BLOCK, Record, RecordKind, checksum_with_hole, put, u32_at};

/// Bytes of a block before its records.
pub const TABLE_HEADER_BYTES: usize = 24;
/// Records per block. The largest kind takes 48 bytes.
pub(crate) const TABLE_BLOCK_RECORDS: usize = (IO_BLOCK - TABLE_HEADER_BYTES) / 48;

const MAGIC: u32 = u32::from_le_bytes(*b"ATMB");
const CHECKSUM_AT: usize = 8;

/// The superblock's reference to the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TableRoot {
    /// The page of the first block.
    pub first_page: u32,
    /// Blocks in the chain; at least one.
    pub blocks: u32,
    /// The checksum of the last block.
    pub checksum: u32,
    /// The table includes the `Uncover` records of the WAL batches up to this one.
    pub wal_sequence: u64,
}

impl TableRoot {
    /// A root with these fields.
    pub fn new(first_page: u32, blocks: u32, checksum: u32, wal_sequence: u64) -> Self {
        Self {
            first_page,
            blocks,
            checksum,
            wal_sequence,
        }
    }
}

/// Fills a zeroed 4 KiB block with at most 84 records, and returns its checksum. `previous` is the
/// checksum of the block before it, and `next_page` is the page of the block after it.
pub fn encode_table_block(
    b: &mut [u8],
    records: &[Record],
    previous: u32,
    next_page: u32,
    salt: u32,
) -> u32 {
    put(b, 0, &MAGIC.to_le_bytes());
    put(b, 4, &salt.to_le_bytes());
    put(b, 12, &(records.len() as u32).to_le_bytes());
    put(b, 16, &previous.to_le_bytes());
    put(b, 20, &next_page.to_le_bytes());
    records
        .iter()
        .fold(TABLE_HEADER_BYTES, |at, record| put_record(b, at, record));
    let checksum = checksum_with_hole(b, CHECKSUM_AT);
    put(b, CHECKSUM_AT, &checksum.to_le_bytes());
    checksum
}

/// Verifies and decodes a table, one page at a time.
pub struct TableReader {
    root: TableRoot,
    salt: u32,
    page_high_water: u32,
    pages: Vec<u32>,
    blocks_read: u32,
    previous: Option<u32>,
}

impl TableReader {
    /// Fails if the root does not fit the disk.
    pub fn new(root: TableRoot, salt: u32, page_high_water: u32) -> Result<Self, FormatError> {
        if root.first_page.max(root.blocks / BLOCKS_PER_PAGE) >= page_high_water {
            return Err(FormatError::Bounds("tombstone table"));
        }
        Ok(Self {
            root,
            salt,
            page_high_water,
            pages: vec![root.first_page],
            blocks_read: 0,
            previous: None,
        })
    }

    /// The next page to read, and the number of its bytes in use. `None` once the table is verified.
    pub fn next_read(&self) -> Option<(u32, usize)> {
        let blocks = (self.root.blocks - self.blocks_read).min(BLOCKS_PER_PAGE);
        let page = self.pages.last().filter(|_| blocks > 0)?;
        Some((*page, blocks as usize * IO_BLOCK))
    }

    /// Takes the bytes that [`Self::next_read`] named, and returns their records.
    pub fn accept(&mut self, bytes: &[u8]) -> Result<Vec<Record>, FormatError> {
        let bytes = self.next_read().and_then(|(_, length)| bytes.get(..length));
        let mut records = Vec::new();
        for block in bytes.ok_or(FormatError::Bounds("length"))?.chunks(IO_BLOCK) {
            self.accept_block(block, &mut records)?;
        }
        Ok(records)
    }

    fn accept_block(&mut self, b: &[u8], records: &mut Vec<Record>) -> Result<(), FormatError> {
        let checksum = u32_at(b, CHECKSUM_AT);
        if u32_at(b, 0) != MAGIC {
            return Err(FormatError::Magic);
        }
        if checksum_with_hole(b, CHECKSUM_AT) != checksum {
            return Err(FormatError::Checksum);
        }
        let is_last = self.blocks_read + 1 == self.root.blocks;
        if u32_at(b, 4) != self.salt
            || self.previous.is_some_and(|sum| sum != u32_at(b, 16))
            || (is_last && checksum != self.root.checksum)
        {
            return Err(FormatError::Foreign);
        }
        let (count, next_page) = (u32_at(b, 12) as usize, u32_at(b, 20));
        if count > TABLE_BLOCK_RECORDS || next_page >= self.page_high_water {
            return Err(FormatError::Bounds("tombstone block"));
        }
        let mut at = TABLE_HEADER_BYTES;
        for _ in 0..count {
            let record = take_record(b, &mut at)?;
            if !(record.is_trim() || matches!(record.kind, RecordKind::Uncover(_))) {
                return Err(FormatError::Bounds("record kind"));
            }
            records.push(record);
        }
        self.previous = Some(checksum);
        self.blocks_read += 1;
        if self.blocks_read.is_multiple_of(BLOCKS_PER_PAGE) {
            self.pages.push(next_page);
        }
        Ok(())
    }

    /// The pages of the chain so far, in order.
    pub fn pages(&self) -> &[u32] {
        &self.pages
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use ashlar_proto::ids::{BlockRange, ChunkIndex, SnapshotNumber, Version};

    use super::*;

    const SALT: u32 = 13;

    fn records() -> Vec<Record> {
        let record = |kind, first, count, version| Record {
            replica: 1,
            range: BlockRange::new(ChunkIndex(2), first, count).unwrap(),
            layer: SnapshotNumber(3),
            version,
            kind,
        };
        vec![
            record(RecordKind::Uncover(1), 6, 7, Version::ZERO),
            record(RecordKind::Trim, 8, 9, Version::new(4, 5)),
            record(RecordKind::TrimChunks(5), 0, 1024, Version::new(4, 6)),
        ]
    }

    fn block(previous: u32) -> (Vec<u8>, u32) {
        let mut b = vec![0; IO_BLOCK];
        let checksum = encode_table_block(&mut b, &records(), previous, 10, SALT);
        (b, checksum)
    }

    fn read(bytes: &[u8], checksum: u32) -> Result<Vec<Record>, FormatError> {
        let root = TableRoot::new(10, (bytes.len() / IO_BLOCK) as u32, checksum, 0);
        TableReader::new(root, SALT, 11)?.accept(bytes)
    }

    #[test]
    fn golden_bytes_and_round_trip() {
        let (b, checksum) = block(12);
        assert_eq!(&b[..8], b"ATMB\x0d\0\0\0");
        assert_eq!(&b[12..24], &[3, 0, 0, 0, 12, 0, 0, 0, 10, 0, 0, 0]);
        assert_eq!(&b[24..36], &[9, 0, 7, 0, 6, 0, 0, 0, 2, 0, 0, 0]);
        assert_eq!(&b[64..78], &[1, 0, 0, 0, 0, 0, 0, 0, 3, 0, 9, 0, 8, 0]);
        assert_eq!(read(&b, checksum), Ok(records()));
    }

    #[test]
    fn flipped_bits_are_noticed() {
        let (mut b, checksum) = block(0);
        for bit in (0..b.len() * 8).step_by(7) {
            b[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&b, checksum).is_err(), "bit {bit}");
            b[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn a_valid_block_of_another_chain_is_refused() {
        let (first, checksum) = block(0);
        let (last, checksum) = block(checksum);
        let (stale, _) = block(1);
        assert!(read(&[&first[..], &last].concat(), checksum).is_ok());
        for chain in [[&stale[..], &last], [&first[..], &stale]] {
            assert_eq!(read(&chain.concat(), checksum), Err(FormatError::Foreign));
        }
    }
}
