//! openraft's log storage on a [`LogEngine`].
//!
//! Invariants:
//! - `append` makes entries readable, then hands the callback to the flush thread, which groups all
//!   callbacks that wait behind one sync: entries count only once they are on the device.
//! - Little is added or removed between two syncs (`sled_engine` says why): who adds much, or cuts off a long end, waits for some on the way.
//! - A vote is durable before `save_vote` returns; it goes through the same thread, so that writes
//!   become durable in the order of the calls.
//! - Purging persists the purged id, and from then on no read returns what is purged. The entries themselves are
//!   removed afterwards by the flush thread, a few at a time between its syncs: openraft waits for a purge in the
//!   loop that also appends and answers, and removing thousands of entries there would stop it for 0.1 s. What a
//!   crash leaves of them is removed after the next start.
//! - The witness follows the log after each sync, before anything is acknowledged. It is lowered
//!   before entries are truncated.
//! - A failed sync or removal is final: every later callback fails, openraft stops, the member must restart.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};

use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use super::codec;
use super::engine::{LogEngine, MetaKey};
use super::types::{Entry, LogId, TypeConfig, Vote};
use super::verify;
use super::vitals::{Syncer, Vitals};
use super::witness::{Position, Promise, Record, Witness, promise};

/// Flush requests that may wait; more block the sender.
const FLUSH_QUEUE_MAX: usize = 1024;
/// Most bytes of entries returned by one limited read.
const READ_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Most entries removed at a time: about a millisecond.
const REMOVE_STEP: usize = 128;
/// From so many bytes of entries on that are not durable no more are added. Sled writes some five times as much for them, and may write less than 512 KiB.
const UNSYNCED_BYTES_MAX: u64 = 64 * 1024;

/// What is kept under [`MetaKey::Admitted`]: nothing while the member asks, this once it takes part.
const ADMITTED: &[u8] = b"yes";
/// Or this, once it is known to lack what it had confirmed.
const OUTDATED: &[u8] = b"outdated";

enum Waiter {
    Append(IOFlushed<TypeConfig>),
    Call(oneshot::Sender<io::Result<()>>),
    /// [`LogStore::first`] has grown.
    Purged,
}

/// Bytes of the entries that were added since the start.
#[derive(Default)]
struct Added {
    all: AtomicU64,
    durable: AtomicU64,
}

impl Added {
    fn unsynced(&self) -> u64 {
        let durable = self.durable.load(Ordering::Acquire);
        self.all.load(Ordering::Acquire).saturating_sub(durable)
    }
}

/// The observers of a log's progress.
#[derive(Default)]
struct Progress {
    /// What the engine will hold durably after its next sync.
    position: Mutex<Position>,
    witness: Option<Witness>,
    vitals: Arc<Vitals>,
}

impl Progress {
    fn position(&self) -> MutexGuard<'_, Position> {
        self.position.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Syncs the engine, and then moves the witness to what that made durable.
    fn sync(&self, engine: &dyn LogEngine) -> io::Result<()> {
        let position = *self.position();
        self.vitals.sync(Syncer::Log, || engine.sync())?;
        match &self.witness {
            Some(witness) if witness.advance(position)? => {
                self.vitals.sync(Syncer::Log, || witness.sync())
            }
            _ => Ok(()),
        }
    }
}

/// The log, the vote and what is around them.
#[derive(Clone)]
pub struct LogStore {
    engine: Arc<dyn LogEngine>,
    flush: mpsc::SyncSender<Waiter>,
    /// The lowest index that is not purged.
    first: Arc<AtomicU64>,
    added: Arc<Added>,
    progress: Arc<Progress>,
}

impl LogStore {
    /// A log store on an engine; starts its flush thread, which ends with the last clone.
    pub fn new(engine: Arc<dyn LogEngine>) -> io::Result<Self> {
        Self::start(engine, Progress::default())
    }

    /// A log store that keeps a witness, and reports its syncs and votes to `vitals`.
    pub(crate) fn witnessed(
        engine: Arc<dyn LogEngine>,
        witness: Witness,
        vitals: Arc<Vitals>,
    ) -> io::Result<Self> {
        let position = verify::position(&*engine)?;
        vitals.voting.send_modify(|v| v.vote = position.vote);
        if witness.advance(position)? {
            witness.sync()?;
        }
        let progress = Progress {
            position: Mutex::new(position),
            witness: Some(witness),
            vitals,
        };
        Self::start(engine, progress)
    }

    /// Gives an empty engine the vote of a lost log. The log is not admitted, so that a release
    /// without a witness refuses it.
    pub(crate) fn prepare_replacement(
        engine: &dyn LogEngine,
        vote: Option<Promise>,
    ) -> io::Result<()> {
        engine.set_meta(MetaKey::Admitted, Some(Vec::new()))?;
        let vote = vote.map(|(term, member)| codec::encode(&Vote::new(term, member)));
        engine.set_meta(MetaKey::Vote, vote.transpose()?)?;
        engine.sync()
    }

    /// Changes the witness durably. It blocks.
    pub(crate) fn sync_witness(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        self.progress.witness.as_ref().map_or(Ok(()), |witness| {
            witness.update(change)?;
            witness.sync()
        })
    }

    fn start(engine: Arc<dyn LogEngine>, progress: Progress) -> io::Result<Self> {
        let progress = Arc::new(progress);
        let (flush, waiters) = mpsc::sync_channel(FLUSH_QUEUE_MAX);
        let first = match purged(&*engine)? {
            Some(id) => id.index.saturating_add(1),
            None => 0,
        };
        let first = Arc::new(AtomicU64::new(first));
        let added = Arc::new(Added::default());
        let thread = FlushThread {
            engine: engine.clone(),
            first: first.clone(),
            added: added.clone(),
            progress: progress.clone(),
            removed_below: 0,
            removed: false,
            failed: None,
        };
        std::thread::Builder::new()
            .name("raft-flush".to_owned())
            .spawn(move || thread.run(&waiters))?;
        Ok(Self {
            engine,
            flush,
            first,
            added,
            progress,
        })
    }

    /// Whether a member with this log takes part (`rpc::admission`). In a new one it is written down that it does not yet, so that nothing
    /// that is written before it does makes the log look like one that has always been there.
    pub fn is_admitted(&self) -> io::Result<bool> {
        if let Some(said) = self.engine.meta(MetaKey::Admitted)? {
            return Ok(said == ADMITTED);
        }
        let voted = self.engine.meta(MetaKey::Vote)?.is_some();
        if voted || purged(&*self.engine)?.is_some() || self.engine.last()?.is_some() {
            return Ok(true);
        }
        self.engine.set_meta(MetaKey::Admitted, Some(Vec::new()))?;
        self.engine.sync()?;
        Ok(false)
    }

    /// From now on the member takes part, also after a restart.
    pub async fn admit(&self) -> io::Result<()> {
        self.engine
            .set_meta(MetaKey::Admitted, Some(ADMITTED.to_vec()))?;
        self.sync().await
    }

    /// Whether [`Self::exclude`] was called, on this copy of the log.
    pub fn is_outdated(&self) -> io::Result<bool> {
        let said = self.engine.meta(MetaKey::Admitted)?;
        Ok(said.is_some_and(|said| said == OUTDATED))
    }

    /// The member never takes part again with this log, which lacks what it had confirmed.
    pub async fn exclude(&self) -> io::Result<()> {
        self.engine
            .set_meta(MetaKey::Admitted, Some(OUTDATED.to_vec()))?;
        self.sync().await
    }

    /// Whether a leader ever added anything. The first entry of all only names the first members: each of them may write it by itself.
    pub fn has_decisions(&self) -> io::Result<bool> {
        let last = self.engine.last()?;
        Ok(purged(&*self.engine)?.is_some() || last.is_some_and(|(index, _)| index > 0))
    }

    async fn sync(&self) -> io::Result<()> {
        let (done, wait) = oneshot::channel();
        self.flush.send(Waiter::Call(done)).map_err(|_| gone())?;
        wait.await.map_err(|_| gone())?
    }

    /// Entries of a range that are not purged, ascending.
    fn read(&self, start: u64, end: u64) -> io::Result<Vec<(u64, Vec<u8>)>> {
        let start = start.max(self.first.load(Ordering::Acquire));
        if start >= end {
            return Ok(Vec::new());
        }
        self.engine.read(start..end)
    }
}

fn purged(engine: &dyn LogEngine) -> io::Result<Option<LogId>> {
    engine
        .meta(MetaKey::Purged)?
        .map(|b| codec::decode(&b))
        .transpose()
}

fn gone() -> io::Error {
    io::Error::other("the Raft log's flush thread has exited")
}

/// Makes entries durable and removes purged ones.
struct FlushThread {
    engine: Arc<dyn LogEngine>,
    first: Arc<AtomicU64>,
    added: Arc<Added>,
    progress: Arc<Progress>,
    /// No entry below this index is left.
    removed_below: u64,
    /// Something was removed since the last sync.
    removed: bool,
    failed: Option<String>,
}

impl FlushThread {
    /// Runs until the last [`LogStore`] is gone.
    fn run(mut self, waiters: &mpsc::Receiver<Waiter>) {
        let mut batch = Vec::new();
        loop {
            let lags = self.removed_below < self.first.load(Ordering::Acquire);
            let next = match lags && self.failed.is_none() {
                true => waiters.try_recv(),
                false => waiters.recv().map_err(|_| mpsc::TryRecvError::Disconnected),
            };
            match next {
                Ok(first) => {
                    batch.push(first);
                    batch.extend(waiters.try_iter());
                }
                Err(mpsc::TryRecvError::Empty) => {}
                Err(mpsc::TryRecvError::Disconnected) => return,
            }
            self.flush(&mut batch);
            // Also while flushes are asked for all the time: else the log would grow.
            self.remove_some();
        }
    }

    fn flush(&mut self, batch: &mut Vec<Waiter>) {
        let asked = batch.iter().any(|w| !matches!(w, Waiter::Purged));
        if (asked || self.removed) && self.failed.is_none() {
            // What is added meanwhile may not be.
            let added = self.added.all.load(Ordering::Acquire);
            match self.progress.sync(&*self.engine) {
                Ok(()) => self.added.durable.store(added, Ordering::Release),
                Err(error) => {
                    tracing::error!(%error, "cannot sync the Raft log; this member is stopping. Check its disk and restart it");
                    self.failed = Some(error.to_string());
                }
            }
        }
        self.removed = false;
        for waiter in batch.drain(..) {
            let result = match &self.failed {
                None => Ok(()),
                Some(error) => Err(io::Error::other(error.clone())),
            };
            match waiter {
                Waiter::Append(callback) => callback.io_completed(result),
                // A receiver that has gone away no longer cares.
                Waiter::Call(done) => drop(done.send(result)),
                Waiter::Purged => {}
            }
        }
    }

    /// Removes some of what is purged, if anything is left of it.
    fn remove_some(&mut self) {
        let end = self.first.load(Ordering::Acquire);
        if self.removed_below >= end || self.failed.is_some() {
            return;
        }
        match self.engine.remove_lowest(end, REMOVE_STEP) {
            Ok(count) => {
                self.removed = count > 0;
                if count < REMOVE_STEP {
                    self.removed_below = end;
                }
            }
            Err(error) => {
                tracing::error!(%error, "cannot remove purged Raft log entries; this member is stopping. Check its disk and restart it");
                self.failed = Some(error.to_string());
            }
        }
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let start = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(i) => i.saturating_add(1),
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start, end)?
            .iter()
            .map(|(_, bytes)| codec::decode(bytes))
            .collect()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        self.engine
            .meta(MetaKey::Vote)?
            .map(|b| codec::decode(&b))
            .transpose()
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let mut bytes = 0;
        let mut entries = Vec::new();
        for (_, encoded) in self.read(start, end)? {
            bytes += encoded.len();
            if bytes > READ_BYTES_MAX && !entries.is_empty() {
                break;
            }
            entries.push(codec::decode(&encoded)?);
        }
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let purged = purged(&*self.engine)?;
        let last = match self.engine.last()? {
            Some((_, bytes)) => Some(codec::decode::<Entry>(&bytes)?.log_id()),
            None => None,
        };
        // Entries at or below the purged id may still be there.
        let last_log_id = last.max(purged);
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.progress.vitals.begin_vote(vote);
        self.engine
            .set_meta(MetaKey::Vote, Some(codec::encode(vote)?))?;
        self.progress.position().vote = Some(promise(vote));
        self.sync().await?;
        self.progress.vitals.end_vote();
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // Not synced: it becomes durable with the next entry, and a lower one is only a later start.
        let value = committed.map(|id| codec::encode(&id)).transpose()?;
        self.engine.set_meta(MetaKey::Committed, value)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        self.engine
            .meta(MetaKey::Committed)?
            .map(|b| codec::decode(&b))
            .transpose()
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let encoded = entries
            .into_iter()
            .map(|e| Ok((e.log_id(), codec::encode(&e)?)))
            .collect::<io::Result<Vec<_>>>()?;
        for (id, value) in encoded {
            if self.added.unsynced() >= UNSYNCED_BYTES_MAX {
                self.sync().await?;
            }
            let bytes = value.len() as u64;
            self.engine.put(vec![(id.index, value)])?;
            self.progress.position().last = Some(id);
            self.added.all.fetch_add(bytes, Ordering::Release);
        }
        self.flush
            .send(Waiter::Append(callback))
            .map_err(|_| gone())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let first = last_log_id.map_or(0, |id| id.index.saturating_add(1));
        if self.progress.witness.is_some() && self.progress.position().last > last_log_id {
            self.progress.position().last = last_log_id;
            self.sync().await?;
        }
        while let Some((last, _)) = self.engine.last()?
            && last >= first
        {
            let step = last.saturating_sub(REMOVE_STEP as u64 - 1);
            self.engine.remove(step.max(first)..u64::MAX)?;
            self.sync().await?;
        }
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        if purged(&*self.engine)?.is_some_and(|p| p >= log_id) {
            return Ok(());
        }
        self.engine
            .set_meta(MetaKey::Purged, Some(codec::encode(&log_id)?))?;
        let last = self.progress.position().last;
        self.progress.position().last = last.max(Some(log_id));
        self.sync().await?;
        self.first
            .fetch_max(log_id.index.saturating_add(1), Ordering::Release);
        // It may wait for something to do.
        self.flush.send(Waiter::Purged).map_err(|_| gone())
    }
}
