//! Source reads for copying blocks within a disk. Adjacent blocks share a command.
//!
//! Invariants:
//! - A failed read is split into single blocks, so a bad sector loses only one.
//! - A block counts as unreadable only after the verdict of `Rereads`.

use ashlar_proto::ids::BLOCK_SIZE;
use bytes::Bytes;

use crate::store::api::StoreCommand;
use crate::store::device::Device;
use crate::store::device::io_queue::{IoOwner, IoQueue};

/// Data that is being read, contiguous on the disk.
struct Piece {
    offset: u64,
    blocks: usize,
    data: Option<Bytes>,
    is_reread: bool,
}

impl Piece {
    fn covers(&self, offset: u64) -> bool {
        self.offset <= offset && offset < self.offset + (self.blocks * BLOCK_SIZE) as u64
    }
}

/// A part to read: its index, offset on the disk and length in bytes.
pub(crate) type Part = (u32, u64, usize);

/// The follow-up to a completed read.
pub(crate) enum Next {
    Nothing,
    /// Its blocks, one by one.
    Singles(Vec<Part>),
    /// Repeat it until there is a verdict.
    Again(Part),
}

/// The source reads of one step.
#[derive(Default)]
pub(crate) struct CopyReads {
    list: Vec<Piece>,
    outstanding: usize,
}

impl CopyReads {
    /// Groups block offsets, given in any order, and returns the reads to submit.
    pub(crate) fn new(mut offsets: Vec<u64>) -> (Self, Vec<Part>) {
        offsets.sort_unstable();
        let mut list: Vec<Piece> = Vec::new();
        for offset in offsets {
            match list.last_mut() {
                Some(p) if p.offset + (p.blocks * BLOCK_SIZE) as u64 == offset => p.blocks += 1,
                _ => list.push(Piece {
                    offset,
                    blocks: 1,
                    data: None,
                    is_reread: false,
                }),
            }
        }
        let parts = list.iter().enumerate();
        let parts = parts.map(|(i, p)| (i as u32, p.offset, p.blocks * BLOCK_SIZE));
        let parts = parts.collect();
        let outstanding = list.len();
        (Self { list, outstanding }, parts)
    }

    /// Handles a completed or failed read.
    pub(crate) fn arrived(&mut self, index: u32, bytes: Option<Bytes>) -> Next {
        self.outstanding -= 1;
        let next = self.list.len();
        let Some(p) = self.list.get_mut(index as usize) else {
            return Next::Nothing;
        };
        let length = p.blocks * BLOCK_SIZE;
        p.data = bytes.filter(|b| b.len() == length);
        if p.data.is_some() || p.is_reread {
            return Next::Nothing;
        }
        let offset = p.offset;
        if p.blocks <= 1 {
            p.is_reread = true;
            self.outstanding += 1;
            return Next::Again((index, offset, length));
        }
        let blocks = std::mem::take(&mut p.blocks);
        self.outstanding += blocks;
        let mut singles = Vec::with_capacity(blocks);
        for i in 0..blocks {
            let offset = offset + (i * BLOCK_SIZE) as u64;
            singles.push(((next + i) as u32, offset, BLOCK_SIZE));
            self.list.push(Piece {
                offset,
                blocks: 1,
                data: None,
                is_reread: false,
            });
        }
        Next::Singles(singles)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.outstanding == 0
    }

    /// A block's data; `None` if it could not be read.
    pub(crate) fn block(&self, offset: u64) -> Option<Bytes> {
        let piece = self.list.iter().find(|p| p.covers(offset))?;
        let at = (offset - piece.offset) as usize;
        piece.data.as_ref().map(|d| d.slice(at..at + BLOCK_SIZE))
    }
}

/// Begins to read the blocks at these offsets.
pub(super) fn read_pieces(
    io: &mut IoQueue,
    offsets: Vec<u64>,
    target: fn(u32) -> IoOwner,
    out: &mut Vec<StoreCommand>,
) -> CopyReads {
    let (pieces, parts) = CopyReads::new(offsets);
    read_parts(io, parts, target, out);
    pieces
}

/// Submits or schedules a follow-up.
pub(super) fn read_next(
    device: &mut Device,
    next: Next,
    target: fn(u32) -> IoOwner,
    out: &mut Vec<StoreCommand>,
) {
    match next {
        Next::Nothing => {}
        Next::Singles(parts) => read_parts(&mut device.io, parts, target, out),
        Next::Again((index, offset, length)) => device.reread(target(index), offset, length),
    }
}

/// Submits reads.
fn read_parts(
    io: &mut IoQueue,
    parts: Vec<Part>,
    target: fn(u32) -> IoOwner,
    out: &mut Vec<StoreCommand>,
) {
    for (index, offset, length) in parts {
        io.read(target(index), offset, length, out);
    }
}
