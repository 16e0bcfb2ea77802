//! The bytes of a pack object: a table, and then blocks that can each be read alone.
//!
//! Invariants:
//! - The table is authenticated under the object's name, and has a hash of each block's plaintext.
//! - A nonce consists of the object's random version and a block number, which occurs once in it.

use std::ops::Range;

use bytes::Bytes;
use object_store::PutPayload;
use uuid::Uuid;

use super::folder::{Folder, PackId, PackObject};
use super::{BLOCK, BlockNumber};
use crate::error::Damage;
use crate::repository::codec::{Codec, HEADER_BYTES, Kind, NONCE_BYTES, TAG_BYTES};
use crate::repository::storage::buffer;
use crate::{BackupError, Compression, Result};

pub(crate) const BLOCKS_MAX: usize = 16_384;
const ENTRY_BYTES: usize = 23;

/// The first half of a block's content id.
pub(crate) type Hash = [u8; 16];

/// The size of an object whose blocks do not compress.
pub(crate) const fn bytes_max(blocks: usize) -> usize {
    HEADER_BYTES + TAG_BYTES + blocks * (ENTRY_BYTES + BLOCK + TAG_BYTES)
}

pub(crate) fn table_bytes(codec: &Codec, blocks: usize) -> usize {
    HEADER_BYTES + codec.tag_bytes() + blocks * ENTRY_BYTES
}

pub(crate) fn hash(codec: &Codec, plain: &[u8]) -> Hash {
    let id = codec.id(Kind::Segment, plain);
    std::array::from_fn(|index| id.bytes()[index])
}

fn nonce(version: Uuid, block: BlockNumber) -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    nonce[..16].copy_from_slice(version.as_bytes());
    nonce[16..20].copy_from_slice(&block.to_le_bytes());
    nonce
}

/// A compressed block, not encrypted.
pub(crate) struct Block {
    pub number: BlockNumber,
    hash: Hash,
    compression: Compression,
    payload: Vec<u8>,
}

impl Block {
    pub fn new(number: BlockNumber, hash: Hash, plain: &[u8], compression: Compression) -> Self {
        let (compression, payload) = match compression.pack(plain) {
            Some(payload) => (compression, payload),
            None => (Compression::None, plain.to_vec()),
        };
        Self {
            number,
            hash,
            compression,
            payload,
        }
    }
}

/// A row of the table.
#[derive(Clone)]
pub(crate) struct Entry {
    pub number: BlockNumber,
    pub hash: Hash,
    compression: Compression,
    /// In the object.
    pub range: Range<usize>,
}

impl Entry {
    /// Checks the stored bytes of a block, and returns it with its plaintext.
    pub fn open(
        &self,
        codec: &Codec,
        version: Uuid,
        stored: &[u8],
    ) -> std::result::Result<(Block, Vec<u8>), Damage> {
        let payload = codec.decrypt_block(nonce(version, self.number), stored)?;
        let plain = self.compression.unpack(&payload, BLOCK)?;
        if hash(codec, &plain) != self.hash {
            return Err(Damage::Content);
        }
        let Self {
            number,
            hash,
            compression,
            ..
        } = *self;
        Ok((
            Block {
                number,
                hash,
                compression,
                payload,
            },
            plain,
        ))
    }
}

/// Parses the table at the start of an object.
pub(crate) fn parse_table(codec: &Codec, object: &PackObject, start: &[u8]) -> Result<Vec<Entry>> {
    let (name, mut end) = (object.name(), table_bytes(codec, object.blocks));
    let text = codec.decode(Kind::Page, &name, start.get(..end).unwrap_or(start))?;
    let invalid = || BackupError::damaged(&name, Damage::Nonsense("invalid pack table".into()));
    let mut entries = Vec::with_capacity(object.blocks);
    for &[n0, n1, n2, n3, l0, l1, compression, ref hash @ ..] in text.as_chunks::<ENTRY_BYTES>().0 {
        let length = usize::from(u16::from_le_bytes([l0, l1]));
        if !(1..=BLOCK + codec.tag_bytes()).contains(&length) {
            return Err(invalid());
        }
        entries.push(Entry {
            number: u32::from_le_bytes([n0, n1, n2, n3]),
            hash: *hash,
            compression: Compression::of_code(compression).map_err(|_| invalid())?,
            range: end..end + length,
        });
        end += length;
    }
    let is_ascending = entries.is_sorted_by(|a, b| a.number < b.number);
    match is_ascending && (entries.len(), end) == (object.blocks, object.bytes) {
        true => Ok(entries),
        false => Err(invalid()),
    }
}

/// The blocks of a new object.
pub(crate) struct Builder {
    pub object: PackObject,
    entries: Vec<Entry>,
    /// The compressed blocks, each followed by space for its tag.
    body: Vec<u8>,
    tag_bytes: usize,
}

impl Builder {
    pub fn new(codec: &Codec, folder: Folder, pack: PackId, is_patch: bool) -> Self {
        let object = PackObject {
            folder,
            pack,
            version: Uuid::new_v4(),
            blocks: 0,
            bytes: 0,
            is_patch,
        };
        Self {
            object,
            entries: Vec::new(),
            body: buffer(bytes_max(BLOCKS_MAX)),
            tag_bytes: codec.tag_bytes(),
        }
    }

    pub fn push(&mut self, block: Block) {
        let Block {
            number,
            hash,
            compression,
            payload,
        } = block;
        let range = self.body.len()..self.body.len() + payload.len() + self.tag_bytes;
        self.body.extend_from_slice(&payload);
        self.body.resize(range.end, 0);
        self.entries.push(Entry {
            number,
            hash,
            compression,
            range,
        });
        self.object.blocks += 1;
        self.object.bytes += payload.len();
    }

    /// Encrypts the blocks, and returns the object with its bytes.
    pub fn seal(mut self, codec: &Codec) -> Result<(PackObject, PutPayload)> {
        let bytes = table_bytes(codec, self.object.blocks) + self.body.len();
        let object = PackObject {
            bytes,
            ..self.object
        };
        self.entries.sort_by_key(|entry| entry.number);
        let mut table = Vec::with_capacity(object.blocks * ENTRY_BYTES);
        for entry in &self.entries {
            codec.encrypt_block(
                nonce(object.version, entry.number),
                &mut self.body[entry.range.clone()],
            )?;
            table.extend(entry.number.to_le_bytes());
            table.extend((entry.range.len() as u16).to_le_bytes());
            table.push(entry.compression.code());
            table.extend(entry.hash);
        }
        let table = codec.encode(Kind::Page, &object.name(), &table, Compression::None)?;
        let body = Bytes::from(self.body);
        let runs = self.entries.chunk_by(|a, b| a.range.end == b.range.start);
        let parts = runs.map(|run| body.slice(run[0].range.start..run[run.len() - 1].range.end));
        Ok((object, std::iter::once(table.into()).chain(parts).collect()))
    }
}
