//! The fields of messages that say something about single blocks: answers to reads and verifications, and a restored block.
//!
//! Invariant: a restored block of data has 4096 bytes, a trimmed one none; an answer to a read has 4096 bytes for each
//! block of data.

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::{SmallVec, smallvec};

use super::codec::FrameError;
use super::fields::{Fields, put_cursor, put_range, put_version};
use super::message::{BlockInfo, BlockState, MAX_DATA_BLOCKS, Payload, ReadReply, Restore};
use crate::ids::{BLOCK_SIZE, BlockRange};

/// The crc32c of a block's data (R8).
pub fn block_checksum(data: &[u8]) -> u32 {
    crate::crc::of_block(data)
}

pub(super) fn block_state(f: &mut Fields<'_>) -> Result<BlockState, FrameError> {
    let value = f.u8()?;
    BlockState::from_u8(value).ok_or(FrameError::Unknown("block state", u32::from(value)))
}

/// Appends a range and what is known of each of its blocks.
pub(super) fn put_blocks(range: BlockRange, blocks: &[BlockInfo], out: &mut BytesMut) {
    put_range(out, range);
    for block in blocks {
        out.extend_from_slice(&[block.state as u8]);
        put_version(out, block.version);
        out.extend_from_slice(&block.checksum.to_le_bytes());
    }
}

/// The reverse of [`put_blocks`].
pub(super) fn parse_blocks(
    f: &mut Fields<'_>,
) -> Result<(BlockRange, SmallVec<[BlockInfo; 4]>), FrameError> {
    let range = f.range()?;
    if u32::from(range.count) > MAX_DATA_BLOCKS {
        return Err(FrameError::Bounds("blocks of a read"));
    }
    let mut blocks = SmallVec::with_capacity(usize::from(range.count));
    for _ in range.blocks() {
        blocks.push(BlockInfo {
            state: block_state(f)?,
            version: f.version()?,
            checksum: f.u32()?,
        });
    }
    Ok((range, blocks))
}

pub(super) fn parse_read_reply(
    f: &mut Fields<'_>,
    payload: Bytes,
) -> Result<ReadReply, FrameError> {
    let (range, blocks) = parse_blocks(f)?;
    let data_blocks = blocks.iter().filter(|b| b.state == BlockState::Data);
    if payload.len() != data_blocks.count() * BLOCK_SIZE {
        return Err(FrameError::Bounds("data of a read"));
    }
    let data: Payload = if payload.is_empty() {
        smallvec![]
    } else {
        smallvec![payload]
    };
    Ok(ReadReply {
        range,
        blocks,
        data,
    })
}

pub(super) fn put_restore(restore: &Restore, out: &mut BytesMut) {
    put_cursor(out, restore.at);
    put_version(out, restore.version);
    let state = match restore.data {
        Some(_) => BlockState::Data,
        None => BlockState::Tombstone,
    };
    out.put_u8(state as u8);
    out.put_u32_le(restore.data.as_ref().map_or(0, |(checksum, _)| *checksum));
}

pub(super) fn parse_restore(f: &mut Fields<'_>, payload: Bytes) -> Result<Restore, FrameError> {
    let at = f.cursor()?;
    if BlockRange::new(at.chunk, at.block.into(), 1).is_none() {
        return Err(FrameError::Bounds("block of a chunk"));
    }
    let version = f.version()?;
    let state = block_state(f)?;
    let checksum = f.u32()?;
    let data = match state {
        BlockState::Data if payload.len() == BLOCK_SIZE => Some((checksum, payload)),
        BlockState::Tombstone if payload.is_empty() && checksum == 0 => None,
        BlockState::Data | BlockState::Tombstone => {
            return Err(FrameError::Bounds("data of a restored block"));
        }
        BlockState::Absent | BlockState::Bad => {
            return Err(FrameError::Unknown("restored state", state as u32));
        }
    };
    Ok(Restore { at, version, data })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_has_one_checksum_whoever_computes_it_and_wherever_it_lies() {
        // RFC 3720, B.4.
        assert_eq!(block_checksum(&[0xff; 32]), 0x62a8_ab43);
        let bytes: Vec<u8> = (0..2 * BLOCK_SIZE).map(|at| (at * at / 7) as u8).collect();
        for block in bytes.windows(BLOCK_SIZE).take(300) {
            assert_eq!(block_checksum(block), crc32c::crc32c(block));
        }
    }
}
