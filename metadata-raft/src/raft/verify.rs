//! Verification of a log against its witness and its snapshot, before Raft starts (V1).
//!
//! Invariant: an I/O error or an unknown format is returned as an error, and is never taken for
//! corruption.

use std::io;

use openraft::entry::RaftEntry as _;

use super::codec;
use super::engine::{LogEngine, MetaKey};
use super::types::{Entry, LogId, Vote};
use super::witness::{Damage, Position, promise};

/// Entries that are read at a time.
const READ_STEP: u64 = 256;

/// The engine found bytes that it did not write.
#[derive(Debug, thiserror::Error)]
#[error("the log is corrupt: {0}")]
pub(super) struct Corrupt(pub String);

pub(crate) fn is_corruption(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<Corrupt>())
}

fn meta<T: serde::de::DeserializeOwned>(
    engine: &dyn LogEngine,
    key: MetaKey,
) -> io::Result<Option<T>> {
    engine.meta(key)?.map(|b| codec::decode(&b)).transpose()
}

/// How far a log reaches.
pub(crate) fn position(engine: &dyn LogEngine) -> io::Result<Position> {
    let last = engine.last()?.map(|(_, b)| codec::decode::<Entry>(&b));
    let last = last.transpose()?.map(|entry| entry.log_id());
    Ok(Position {
        vote: meta::<Vote>(engine, MetaKey::Vote)?.as_ref().map(promise),
        last: last.max(meta(engine, MetaKey::Purged)?),
    })
}

/// Reads the whole log. `snapshot` is the last index of the newest intact snapshot.
pub(crate) fn find_damage(
    engine: &dyn LogEngine,
    witnessed: Position,
    snapshot: Option<u64>,
) -> io::Result<Option<Damage>> {
    let index = |key| Ok::<_, io::Error>(meta::<LogId>(engine, key)?.map(|id| id.index));
    let (purged, committed) = (index(MetaKey::Purged)?, index(MetaKey::Committed)?);
    let found = position(engine)?;
    let last = found.last.map(|id| id.index);
    if purged > snapshot {
        return Ok(Some(Damage::LostSnapshot));
    }
    if found.last < witnessed.last || committed > last.max(snapshot) {
        return Ok(Some(Damage::LostEntries));
    }
    if found.vote < witnessed.vote {
        return Ok(Some(Damage::LostVote));
    }
    let after = |index: Option<u64>| index.map_or(0, |index| index.saturating_add(1));
    for start in (after(purged)..after(last)).step_by(READ_STEP as usize) {
        let end = start.saturating_add(READ_STEP).min(after(last));
        if engine.read(start..end)?.len() as u64 != end - start {
            return Ok(Some(Damage::LostEntries));
        }
    }
    Ok(None)
}
