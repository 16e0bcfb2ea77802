//! A member's data directory: opening it, and setting aside what is corrupt (V1, V2).
//!
//! Invariants:
//! - The witness records a recovery before anything is moved, so a crash cannot end one.
//! - Corrupt files are moved to `damaged/`, and deleted only once the recovery is complete.
//! - A member without peers leaves its log in place.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, iter};

use super::lifecycle::{StartError, io_error};
use super::options::Options;
use crate::raft::log_store::LogStore;
use crate::raft::sled_engine::SledEngine;
use crate::raft::snapshot_file::SnapshotDirectory;
use crate::raft::verify::{find_damage, is_corruption, position};
use crate::raft::vitals::Vitals;
use crate::raft::witness::{Damage, Found, Position, Record, Recovery, Witness};

const WITNESS: &str = "witness";
const DAMAGED: &str = "damaged";

/// An opened data directory.
pub(super) struct DataDirectory {
    pub log: LogStore,
    pub snapshots: SnapshotDirectory,
    /// The witness as of the start.
    pub record: Record,
}

pub(super) fn open(options: &Options, vitals: &Arc<Vitals>) -> Result<DataDirectory, StartError> {
    let data = &options.data;
    let (log, witness_path) = (data.join("log"), data.join(WITNESS));
    let in_log = || {
        io_error(format!(
            "cannot open the log in {} (if another process has the lock, stop that process; if the \
             disk is full, free some space; if neither is the cause and the log stays \
             unreadable, move it away, and the member recovers from the other members)",
            log.display()
        ))
    };
    let in_witness = || io_error(witness_path.display().to_string());
    let in_snapshots = || io_error(data.join("snapshots").display().to_string());
    // First, because its lock keeps a second process out of the directory.
    let engine = unless_corrupt(SledEngine::open(&log)).map_err(in_log())?;
    let snapshots = SnapshotDirectory::open(&data.join("snapshots")).map_err(in_snapshots())?;
    let (snapshot, mut corrupt) = snapshots.verify().map_err(in_snapshots())?;
    let found = Witness::read(&witness_path).map_err(in_witness())?;
    let mut record = match found {
        Found::Intact(record) => record,
        Found::Missing | Found::Corrupt => Record::default(),
    };
    let verified = engine.and_then(|engine| {
        let damage = unless_corrupt(find_damage(&engine, record.position, snapshot));
        damage.transpose().map(|damage| (engine, damage))
    });
    let usable = match verified {
        None => Err(Damage::CorruptLog),
        Some((engine, damage)) => damage.map_err(in_log())?.map_or(Ok(engine), Err),
    };

    let damage = usable.as_ref().err().copied();
    if let Some(damage) = damage.or((found == Found::Corrupt).then_some(Damage::CorruptWitness)) {
        let is_configured_with_peers = options.bootstrap.len() > 1 || !options.join.is_empty();
        // A usable log has the membership, which decides once Raft runs.
        if usable.is_err() && !record.has_peers.unwrap_or(is_configured_with_peers) {
            return Err(StartError::Refused(no_peers_message(options, damage)));
        }
        let is_vote_unknown = !matches!(found, Found::Intact(_))
            || record.recovery.is_some_and(|r| r.is_vote_unknown);
        record.recovery = Some(Recovery {
            damage,
            is_vote_unknown,
        });
    }
    if let Ok(engine) = &usable {
        record.position = position(engine).map_err(in_log())?;
    } else {
        // The witness stays ahead of the log until the new log has the vote again.
        corrupt.push(log.clone());
    }
    let witness = Witness::open(&witness_path, record).map_err(in_witness())?;
    set_aside(data, &corrupt).map_err(io_error(data.join(DAMAGED).display().to_string()))?;
    let store = match usable {
        Ok(engine) => LogStore::witnessed(Arc::new(engine), witness, vitals.clone()),
        Err(_) => new_log(&log, record.position, witness, vitals),
    };
    vitals
        .voting
        .send_modify(|voting| voting.damage = record.recovery.map(|r| r.damage));
    Ok(DataDirectory {
        log: store.map_err(in_log())?,
        snapshots,
        record,
    })
}

fn unless_corrupt<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_corruption(&error) => {
            tracing::warn!(%error, "cannot use the Raft log");
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// An empty log with the vote of the lost one.
fn new_log(
    path: &Path,
    lost: Position,
    witness: Witness,
    vitals: &Arc<Vitals>,
) -> io::Result<LogStore> {
    let engine = Arc::new(SledEngine::open(path)?);
    LogStore::prepare_replacement(&*engine, lost.vote)?;
    LogStore::witnessed(engine, witness, vitals.clone())
}

/// Moves files or directories to a new directory in `damaged/`.
fn set_aside(data: &Path, paths: &[PathBuf]) -> io::Result<()> {
    if paths.is_empty() {
        return Ok(());
    }
    let damaged = data.join(DAMAGED);
    fs::create_dir_all(&damaged)?;
    let target = damaged.join(uuid::Uuid::now_v7().to_string());
    fs::create_dir(&target)?;
    for path in paths {
        fs::rename(path, target.join(path.file_name().unwrap_or_default()))?;
        tracing::warn!(from = %path.display(), to = %target.display(), "set corrupt Raft data aside");
    }
    let sources = paths.iter().filter_map(|path| path.parent());
    iter::once(target.as_path())
        .chain(sources)
        .try_for_each(|directory| fs::File::open(directory)?.sync_all())
}

/// Deletes what was set aside. Call it only when the member has all committed entries again.
pub(super) fn discard_damaged(data: &Path) -> io::Result<()> {
    match fs::remove_dir_all(data.join(DAMAGED)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// The operator's options when no other member can supply the log.
pub(super) fn way_out(options: &Options, damage: Damage) -> String {
    let recover = "start with an empty --data directory and --recover, and run `ashlar metadata \
                   recover --from-disks` or `ashlar metadata restore BACKUP`";
    match damage {
        Damage::CorruptWitness => format!(
            "If no other file is damaged, delete {} to accept the log as it is. Otherwise {recover}",
            options.data.join(WITNESS).display()
        ),
        _ => format!("The volumes are intact on their disks: {recover}"),
    }
}

pub(super) fn no_peers_message(options: &Options, damage: Damage) -> String {
    format!(
        "member {} cannot start from {}: {damage}, and there is no other member to recover from. {}",
        options.id,
        options.data.display(),
        way_out(options, damage)
    )
}
