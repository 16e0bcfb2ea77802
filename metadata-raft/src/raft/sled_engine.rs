//! [`LogEngine`] on sled 0.34.
//!
//! sled's own flush uses sync_file_range, which does not survive a power loss on Linux: after it this
//! engine calls fdatasync on sled's file itself. No flush timer runs (idle members do nothing).
//! What is longer than 128 KiB, one large entry or some neighbours together, sled writes to files of their own, and never syncs them:
//! that, too, is done here ([`LargeValues`]). Without it a power loss ends sled's log at the first of them, whatever was synced after it.
//! For the same reason not much may be written between two syncs: sled takes for durable what it has written, begins each segment (512 KiB) by
//! saying how far that is, and overwrites segments of which everything was written anew. After a power loss that kept these and not what was
//! written in between it may find nothing of its log since the process started. Whoever changes many entries makes them durable a few at a time.
//!
//! While sled's file grows with every entry each sync has to make its new end durable as well, by a commit of the file system's journal: that flushes the
//! device twice instead of once, and waits for the commits of others. So zeros are appended now and then, and entries overwrite them.
//!
//! Invariant: no `Batch` and no transaction. sled carries them out alone: they wait for every call under way in the whole
//! process, a flush that waits for its disk among them, and all that comes after waits for them. Raft's loop, which adds
//! entries, would stand still for each flush, and with it what it answers: heartbeats, reads, the next entries.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use ashlar_platform::timer_slack::with_timer_slack;

use super::engine::{LogEngine, MetaKey};
use super::verify::Corrupt;

/// Bytes that sled may cache: the log's tail.
const CACHE_BYTES: u64 = 8 * 1024 * 1024;
/// sled begins seven threads for its writes, which are woken for each of them, and look every second whether they are too many. That may
/// be as late as this.
const LOOK_SLACK: Duration = Duration::from_secs(60);
/// Zeros that are appended at a time: as long as sled's segments, of which it cuts off all but one that are free at the end.
const SPARE_BYTES: usize = 512 * 1024;

/// See the module.
pub struct SledEngine {
    db: sled::Db,
    log: sled::Tree,
    meta: sled::Tree,
    /// sled's, opened to append.
    file: File,
    /// How long it was at the last sync.
    length: AtomicU64,
    large: LargeValues,
}

/// The files of large values.
struct LargeValues {
    directory: PathBuf,
    /// Those that are durable, and how long they were then: one that is being written grows.
    durable: Mutex<BTreeMap<OsString, u64>>,
}

impl LargeValues {
    /// Makes durable what is new. sled removes files at any time.
    fn sync(&self) -> io::Result<()> {
        let mut durable = self.durable.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::take(&mut *durable);
        let mut is_new = false;
        for entry in fs::read_dir(&self.directory)? {
            let name = entry?.file_name();
            let path = self.directory.join(&name);
            let Some(length) = if_there(fs::metadata(&path))?.map(|m| m.len()) else {
                continue;
            };
            if before.get(&name) != Some(&length) {
                let Some(file) = if_there(File::open(&path))? else {
                    continue;
                };
                file.sync_all()?;
                is_new = true;
            }
            durable.insert(name, length);
        }
        match is_new {
            true => File::open(&self.directory)?.sync_all(),
            false => Ok(()),
        }
    }
}

/// Nothing where there is no file.
pub(super) fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// While sled opens a database it writes down what it found, into a file that gets its final name once it is whole. If a crash or a full disk cut it off,
/// sled takes it for the newest at the next start, and refuses the whole database. It is of no use, unless another process is just writing it.
fn remove_unfinished(directory: &Path) -> io::Result<()> {
    let Some(database) = if_there(File::open(directory.join("db")))? else {
        return Ok(());
    };
    if database.try_lock().is_err() {
        return Ok(());
    }
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "generating") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

fn io_error(error: sled::Error) -> io::Error {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    match error {
        // These kinds mean that one of sled's files is truncated or gone.
        sled::Error::Io(error)
            if !matches!(error.kind(), InvalidData | NotFound | UnexpectedEof) =>
        {
            error
        }
        // A bug of sled would strike all members alike, and must not cost them their logs.
        bug @ sled::Error::ReportableBug(_) => io::Error::other(bug),
        other => io::Error::other(Corrupt(other.to_string())),
    }
}

impl SledEngine {
    /// Opens or creates the database in a directory.
    pub fn open(directory: &Path) -> io::Result<Self> {
        with_timer_slack(LOOK_SLACK, || Self::open_now(directory))
    }

    fn open_now(directory: &Path) -> io::Result<Self> {
        remove_unfinished(directory)?;
        let db = sled::Config::new()
            .path(directory)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None)
            .open()
            .map_err(io_error)?;
        let log = db.open_tree("log").map_err(io_error)?;
        let meta = db.open_tree("meta").map_err(io_error)?;
        let file = directory.join("db");
        let file = File::options().read(true).append(true).open(file)?;
        let length = AtomicU64::new(file.metadata()?.len());
        let engine = Self {
            db,
            log,
            meta,
            file,
            length,
            large: LargeValues {
                directory: directory.join("blobs"),
                durable: Mutex::default(),
            },
        };
        engine.sync()?;
        // The directory entries must survive as well.
        File::open(directory)?.sync_all()?;
        Ok(engine)
    }

    /// Makes the file longer if sled had to. What is appended overwrites nothing, whatever sled writes meanwhile, and zeros are free space to it:
    /// it writes them itself behind what it recovers, and over free segments.
    fn spare(&self) -> io::Result<()> {
        let mut length = self.file.metadata()?.len();
        if length > self.length.load(Ordering::Relaxed) {
            // Without room for them entries are only slower.
            let _ = (&self.file).write_all(&vec![0; SPARE_BYTES]);
            length = self.file.metadata()?.len();
        }
        self.length.store(length, Ordering::Relaxed);
        Ok(())
    }

    /// Removes entries in this order; how many.
    fn remove_each(
        &self,
        keys: impl Iterator<Item = sled::Result<sled::IVec>>,
    ) -> io::Result<usize> {
        let keys: Vec<_> = keys.collect::<sled::Result<_>>().map_err(io_error)?;
        for key in &keys {
            self.log.remove(key).map_err(io_error)?;
        }
        Ok(keys.len())
    }
}

fn meta_key(key: MetaKey) -> &'static [u8] {
    match key {
        MetaKey::Vote => b"vote",
        MetaKey::Purged => b"purged",
        MetaKey::Committed => b"committed",
        MetaKey::Admitted => b"admitted",
    }
}

fn pair((key, value): (sled::IVec, sled::IVec)) -> io::Result<(u64, Vec<u8>)> {
    let key: [u8; 8] = key
        .as_ref()
        .try_into()
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "log key is not 8 bytes long"))?;
    Ok((u64::from_be_bytes(key), value.to_vec()))
}

impl LogEngine for SledEngine {
    fn put(&self, entries: Vec<(u64, Vec<u8>)>) -> io::Result<()> {
        for (index, value) in entries {
            self.log
                .insert(index.to_be_bytes(), value)
                .map_err(io_error)?;
        }
        Ok(())
    }

    fn remove(&self, indexes: Range<u64>) -> io::Result<()> {
        let range = indexes.start.to_be_bytes()..indexes.end.to_be_bytes();
        self.remove_each(self.log.range(range).keys().rev())?;
        Ok(())
    }

    fn remove_lowest(&self, end: u64, most: usize) -> io::Result<usize> {
        self.remove_each(self.log.range(..end.to_be_bytes()).keys().take(most))
    }

    fn read(&self, indexes: Range<u64>) -> io::Result<Vec<(u64, Vec<u8>)>> {
        let range = indexes.start.to_be_bytes()..indexes.end.to_be_bytes();
        self.log
            .range(range)
            .map(|item| pair(item.map_err(io_error)?))
            .collect()
    }

    fn last(&self) -> io::Result<Option<(u64, Vec<u8>)>> {
        self.log.last().map_err(io_error)?.map(pair).transpose()
    }

    fn set_meta(&self, key: MetaKey, value: Option<Vec<u8>>) -> io::Result<()> {
        match value {
            Some(value) => self.meta.insert(meta_key(key), value).map_err(io_error)?,
            None => self.meta.remove(meta_key(key)).map_err(io_error)?,
        };
        Ok(())
    }

    fn meta(&self, key: MetaKey) -> io::Result<Option<Vec<u8>>> {
        Ok(self
            .meta
            .get(meta_key(key))
            .map_err(io_error)?
            .map(|v| v.to_vec()))
    }

    fn sync(&self) -> io::Result<()> {
        self.db.flush().map_err(io_error)?;
        self.large.sync()?;
        self.spare()?;
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// sled's threads may hold the lock for a moment after the engine is dropped.
    fn reopen(directory: &Path) -> SledEngine {
        File::open(directory.join("db")).unwrap().lock().unwrap();
        SledEngine::open(directory).unwrap()
    }

    #[test]
    fn the_file_does_not_grow_with_every_entry() {
        let directory = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(directory.path()).unwrap();
        let mut lengths = Vec::new();
        for index in 0..100 {
            engine.put(vec![(index, vec![7; 500])]).unwrap();
            engine.sync().unwrap();
            lengths.push(engine.file.metadata().unwrap().len());
        }
        lengths.dedup();
        assert!(lengths.len() < 5, "{lengths:?}");
        // Whatever a crash leaves has all that was synced before.
        let left = tempfile::tempdir().unwrap();
        for file in ["conf", "db"] {
            fs::copy(directory.path().join(file), left.path().join(file)).unwrap();
        }
        let recovered = SledEngine::open(left.path()).unwrap();
        assert_eq!(recovered.read(0..u64::MAX).unwrap().len(), 100);
        // Whatever is behind the last entry, sled finds it.
        drop(engine);
        for opened in 0..3 {
            let engine = reopen(directory.path());
            let entries = engine.read(0..u64::MAX).unwrap();
            assert_eq!(entries.len(), 100 + opened);
            let next = (100 + opened as u64, vec![8; 500]);
            engine.put(vec![next]).unwrap();
            engine.sync().unwrap();
        }
    }

    #[test]
    fn a_start_that_was_cut_off_does_no_harm() {
        let directory = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(directory.path()).unwrap();
        engine.put(vec![(1, vec![7; 500])]).unwrap();
        engine.sync().unwrap();
        drop(engine);
        let cut_off = directory.path().join("snap.00000000FFFFFFFF.generating");
        fs::write(cut_off, "").unwrap();
        let engine = reopen(directory.path());
        assert_eq!(engine.read(0..9).unwrap().len(), 1);
    }

    #[test]
    fn large_values_are_durable_with_the_others() {
        let directory = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(directory.path()).unwrap();
        let files = || {
            let files = fs::read_dir(directory.path().join("blobs")).unwrap();
            let files = files.map(|f| f.unwrap());
            files
                .map(|f| (f.file_name(), f.metadata().unwrap().len()))
                .collect::<BTreeMap<_, _>>()
        };
        for index in 1..=3 {
            engine.put(vec![(index, vec![7; 200_000])]).unwrap();
            assert!(!files().is_empty(), "sled keeps them elsewhere");
            engine.sync().unwrap();
            assert_eq!(*engine.large.durable.lock().unwrap(), files());
        }
        drop(engine);
        let engine = reopen(directory.path());
        assert_eq!(engine.read(0..9).unwrap().len(), 3);
    }
}
