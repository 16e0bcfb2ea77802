//! The witness: a file outside the log that records how far the log has reached.
//!
//! sled takes a bad checksum for a torn write, and silently drops everything after it. A log that
//! is behind its witness has lost entries or votes (docs/internals/metadata.md, V1).
//!
//! Form: two copies, at offsets 0 and 4096, of a length (u8) and a [`Record`] (`codec`).
//!
//! Invariants:
//! - The witness is never ahead of the durable log, so a crash alone is never taken for a loss.
//! - A new vote and a lowered end are synced at once. A raised end is written before the entries
//!   are acknowledged, but synced later: commits do not wait for a second sync.
//! - The file is overwritten in place, which needs no free space.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use super::codec;
use super::sled_engine::if_there;
use super::types::{LogId, MemberId, Vote};

/// Offset of the second copy, in another sector and page than the first.
const COPY_OFFSET: usize = 4096;
/// Space of one copy.
const COPY_BYTES: usize = 256;
const FILE_BYTES: usize = COPY_OFFSET + COPY_BYTES;

/// The term and the member of a vote, in Raft's order.
pub(crate) type Promise = (u64, MemberId);

pub(crate) fn promise(vote: &Vote) -> Promise {
    (vote.leader_id.term, vote.leader_id.node_id)
}

/// How far a log has reached.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Position {
    pub vote: Option<Promise>,
    /// The last entry, which may be purged.
    pub last: Option<LogId>,
}

/// A fault of the data directory. Stored: only append variants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Damage {
    #[error("its Raft log is corrupt")]
    CorruptLog,
    #[error("its Raft log is corrupt or was replaced, and has lost entries")]
    LostEntries,
    #[error("its Raft log is corrupt or was replaced, and has lost a vote")]
    LostVote,
    #[error("its Raft snapshot is corrupt or missing")]
    LostSnapshot,
    #[error("its witness file is corrupt, so its Raft log cannot be verified")]
    CorruptWitness,
}

/// An unfinished recovery from the other members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Recovery {
    pub damage: Damage,
    /// No witness had the member's last vote.
    pub is_vote_unknown: bool,
}

/// The contents of the witness.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Counts writes. The copy with the higher number is the newer one.
    sequence: u64,
    pub position: Position,
    /// Whether the cluster has other members. `None`: not known yet.
    pub has_peers: Option<bool>,
    /// A recent cluster time, which exposes a clock that went back across a restart.
    pub unix_ms: u64,
    pub recovery: Option<Recovery>,
}

/// What a data directory has for a witness.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Found {
    /// A new directory, or one of a release without a witness.
    Missing,
    Corrupt,
    Intact(Record),
}

/// An open witness file.
#[derive(Debug)]
pub(crate) struct Witness {
    file: File,
    record: Mutex<Record>,
}

impl Witness {
    /// An I/O error is returned, and does not count as corruption.
    pub fn read(path: &Path) -> io::Result<Found> {
        let Some(bytes) = if_there(fs::read(path))? else {
            return Ok(Found::Missing);
        };
        let copy = |offset: usize| {
            let (length, rest) = bytes.get(offset..)?.split_first()?;
            codec::decode::<Record>(rest.get(..usize::from(*length))?).ok()
        };
        let copies = [0, COPY_OFFSET].into_iter().filter_map(copy);
        let newest = copies.max_by_key(|record| record.sequence);
        Ok(newest.map_or(Found::Corrupt, Found::Intact))
    }

    /// Opens or creates the file, and makes `record` its durable contents.
    pub fn open(path: &Path, record: Record) -> io::Result<Self> {
        let length = if_there(fs::metadata(path))?.map(|file| file.len());
        if length != Some(FILE_BYTES as u64) {
            crate::backup::save(path, &encode(&record)?)?;
        }
        let witness = Self {
            file: File::options().write(true).open(path)?,
            record: Mutex::new(record),
        };
        witness.update(|_| ())?;
        witness.sync()?;
        Ok(witness)
    }

    /// Changes the record. The change survives the process, and after [`Self::sync`] a power loss.
    pub fn update<T>(&self, change: impl FnOnce(&mut Record) -> T) -> io::Result<T> {
        let mut record = self.record.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut record);
        record.sequence += 1;
        self.file.write_all_at(&encode(&record)?, 0)?;
        Ok(result)
    }

    /// Records a position that is durable in the log. Returns whether it needs a sync now.
    pub fn advance(&self, position: Position) -> io::Result<bool> {
        let before = self.update(|record| std::mem::replace(&mut record.position, position))?;
        Ok(position.vote != before.vote || position.last < before.last)
    }

    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

fn encode(record: &Record) -> io::Result<Vec<u8>> {
    let encoded = codec::encode(record)?;
    let length = u8::try_from(encoded.len()).map_err(io::Error::other)?;
    let mut bytes = vec![0; FILE_BYTES];
    for offset in [0, COPY_OFFSET] {
        bytes[offset] = length;
        bytes[offset + 1..][..encoded.len()].copy_from_slice(&encoded);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;
    use crate::raft::types::TypeConfig;

    fn record() -> Record {
        Record {
            sequence: 9,
            position: Position {
                vote: Some((4, 2)),
                last: Some(log_id::<TypeConfig>(3, 1, 77)),
            },
            has_peers: Some(true),
            unix_ms: 100,
            recovery: Some(Recovery {
                damage: Damage::LostSnapshot,
                is_vote_unknown: false,
            }),
        }
    }

    #[test]
    fn the_stored_bytes_do_not_change() {
        let bytes = encode(&record()).unwrap();
        let body = [9, 1, 4, 2, 1, 3, 1, 77, 1, 1, 100, 1, 3, 0];
        let checksum = crc32c::crc32c(&body).to_le_bytes();
        let copy = [&[19, 1], &checksum[..], &body].concat();
        assert_eq!(bytes.len(), 4352);
        assert!(bytes.starts_with(&copy) && bytes[4096..].starts_with(&copy));
    }

    #[test]
    fn one_intact_copy_is_enough() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("witness");
        assert_eq!(Witness::read(&path).unwrap(), Found::Missing);
        let read = |flipped: &[usize]| {
            let mut bytes = encode(&record()).unwrap();
            flipped.iter().for_each(|at| bytes[*at] ^= 1);
            fs::write(&path, bytes).unwrap();
            Witness::read(&path).unwrap()
        };
        for at in 0..20 {
            assert_eq!(read(&[at]), Found::Intact(record()));
            assert_eq!(read(&[COPY_OFFSET + at]), Found::Intact(record()));
            assert_eq!(read(&[at, COPY_OFFSET + at]), Found::Corrupt);
        }
        fs::write(&path, "").unwrap();
        assert_eq!(Witness::read(&path).unwrap(), Found::Corrupt);
    }

    #[test]
    fn only_a_new_vote_or_a_lower_end_needs_a_sync() {
        let directory = tempfile::tempdir().unwrap();
        let witness = Witness::open(&directory.path().join("witness"), record()).unwrap();
        let advance = |term, index| {
            let position = Position {
                vote: Some((term, 2)),
                last: Some(log_id::<TypeConfig>(3, 1, index)),
            };
            witness.advance(position).unwrap()
        };
        assert!(!advance(4, 78));
        assert!(advance(5, 78));
        assert!(advance(5, 70));
    }
}
