//! openraft's own conformance suite on the log store and the state machine, and what it does not ask.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Barrier, Mutex, mpsc};
use std::time::{Duration, Instant};

use ashlar_proto::ids::{ClusterId, SnapshotId};
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _, RaftStateMachine as _};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::{blank_ent, log_id};
use openraft::{EntryPayload, RaftLogReader as _, RaftSnapshotBuilder as _, StorageError};
use tempfile::TempDir;

use super::codec;
use super::engine::{LogEngine, MetaKey};
use super::log_store::LogStore;
use super::sled_engine::SledEngine;
use super::snapshot_file::SnapshotDirectory;
use super::state_machine::StateMachine;
use super::types::{Entry, SnapshotMeta, StoredMembership, TypeConfig};
use crate::model::{Action, Command, Operation, RequestKey, State};

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let directory = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(&directory.path().join("log")).unwrap();
        let store = LogStore::new(Arc::new(engine)).unwrap();
        let snapshots = SnapshotDirectory::open(&directory.path().join("snapshots")).unwrap();
        Ok((directory, store, StateMachine::open(snapshots).unwrap()))
    }
}

#[tokio::test]
async fn conforms_to_openraft() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test]
async fn no_snapshot_covers_an_undecodable_command_or_a_later_one() {
    let (_directory, _, mut machine) = Builder.build().await.unwrap();
    let mut undecodable = Action::RecordEvents(Vec::new()).operation();
    if let Operation::Restore(step) = &mut undecodable {
        step.records = br#"{"Unknown":{}}"#.into();
    }
    let later = Operation::InitializeCluster(ClusterId([1; 16]));
    let operations = [Operation::ForgetGarbage(Vec::new()), undecodable, later];
    let entries = (1..).zip(operations).map(|(index, operation)| {
        let request = RequestKey::generate();
        let entry = Entry {
            payload: EntryPayload::Normal(Command { request, operation }),
            ..blank_ent::<TypeConfig>(1, 1, index)
        };
        Ok((entry, None))
    });
    let error = machine
        .apply(futures::stream::iter(entries))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("log entry 2"), "{error}");
    assert!(machine.shared().state().cluster().is_nil());
    let snapshot = machine.get_snapshot_builder().await.build_snapshot().await;
    assert_eq!(snapshot.unwrap().meta.last_log_id.unwrap().index, 1);
}

/// Sled, and how many entries each removal took; 0: a sync.
struct Noting {
    sled: SledEngine,
    removals: Mutex<Vec<usize>>,
    /// Bytes of entries that are not durable, and the most there were.
    unsynced: Mutex<(usize, usize)>,
}

impl LogEngine for Noting {
    fn put(&self, entries: Vec<(u64, Vec<u8>)>) -> io::Result<()> {
        {
            let mut unsynced = self.unsynced.lock().unwrap();
            unsynced.0 += entries.iter().map(|(_, value)| value.len()).sum::<usize>();
            unsynced.1 = unsynced.1.max(unsynced.0);
        }
        self.sled.put(entries)
    }

    fn remove(&self, indexes: Range<u64>) -> io::Result<()> {
        let count = self.sled.read(indexes.clone())?.len();
        self.removals.lock().unwrap().push(count);
        self.sled.remove(indexes)
    }

    fn remove_lowest(&self, end: u64, most: usize) -> io::Result<usize> {
        // Who sees that they are gone sees their number, too.
        let mut removals = self.removals.lock().unwrap();
        let count = self.sled.remove_lowest(end, most)?;
        removals.push(count);
        Ok(count)
    }

    fn read(&self, indexes: Range<u64>) -> io::Result<Vec<(u64, Vec<u8>)>> {
        self.sled.read(indexes)
    }

    fn last(&self) -> io::Result<Option<(u64, Vec<u8>)>> {
        self.sled.last()
    }

    fn set_meta(&self, key: MetaKey, value: Option<Vec<u8>>) -> io::Result<()> {
        self.sled.set_meta(key, value)
    }

    fn meta(&self, key: MetaKey) -> io::Result<Option<Vec<u8>>> {
        self.sled.meta(key)
    }

    fn sync(&self) -> io::Result<()> {
        self.removals.lock().unwrap().push(0);
        let before = self.unsynced.lock().unwrap().0;
        self.sled.sync()?;
        self.unsynced.lock().unwrap().0 -= before;
        Ok(())
    }
}

fn noting(directory: &TempDir) -> Arc<Noting> {
    Arc::new(Noting {
        sled: SledEngine::open(&directory.path().join("log")).unwrap(),
        removals: Mutex::default(),
        unsynced: Mutex::default(),
    })
}

fn entries(indexes: Range<u64>) -> Vec<Entry> {
    indexes.map(|i| blank_ent::<TypeConfig>(1, 1, i)).collect()
}

async fn indexes(store: &mut LogStore) -> Vec<u64> {
    let entries = store.try_get_log_entries(0..u64::MAX).await.unwrap();
    entries.iter().map(|e| e.log_id.index).collect()
}

fn wait_removed(engine: &Noting, below: u64) {
    let begun = Instant::now();
    while !engine.read(0..below).unwrap().is_empty() {
        assert!(begun.elapsed() < Duration::from_secs(30), "not removed");
        std::thread::yield_now();
    }
}

#[tokio::test]
async fn a_purge_hides_entries_at_once_and_removes_them_a_few_at_a_time() {
    let directory = tempfile::tempdir().unwrap();
    let engine = noting(&directory);
    let mut store = LogStore::new(engine.clone()).unwrap();
    store.blocking_append(entries(1..3001)).await.unwrap();
    store.purge(log_id::<TypeConfig>(1, 1, 2900)).await.unwrap();
    assert_eq!(indexes(&mut store).await, (2901..3001).collect::<Vec<_>>());
    let limited = store.limited_get_log_entries(1, 3001).await.unwrap();
    assert_eq!(limited.len(), 100);
    // The log goes on meanwhile.
    store.blocking_append(entries(3001..3002)).await.unwrap();
    wait_removed(&engine, 2901);
    assert_eq!(indexes(&mut store).await, (2901..3002).collect::<Vec<_>>());
    let removals = engine.removals.lock().unwrap();
    assert_eq!(removals.iter().sum::<usize>(), 2900);
    assert!(removals.iter().all(|count| *count <= 128), "{removals:?}");
    // Sled may overwrite what was durable once much was written since.
    let mut pairs = removals.windows(2);
    assert!(pairs.all(|pair| pair.contains(&0)), "{removals:?}");
}

/// Sled may lose everything at a power cut after it wrote a segment without a sync.
#[tokio::test]
async fn a_long_piece_of_the_log_is_added_and_cut_off_a_little_at_a_time() {
    let directory = tempfile::tempdir().unwrap();
    let engine = noting(&directory);
    let mut store = LogStore::new(engine.clone()).unwrap();
    let mut long = entries(1..301);
    for entry in &mut long {
        let operation = Operation::DeleteSnapshots(vec![SnapshotId([7; 16]); 100]);
        let request = RequestKey::generate();
        entry.payload = EntryPayload::Normal(Command { request, operation });
    }
    store.blocking_append(long).await.unwrap();
    let (left, most) = *engine.unsynced.lock().unwrap();
    assert!(left == 0 && most < 70_000, "{left} {most}");

    engine.removals.lock().unwrap().clear();
    let last = log_id::<TypeConfig>(1, 1, 9);
    store.truncate_after(Some(last)).await.unwrap();
    assert_eq!(indexes(&mut store).await, (1..10).collect::<Vec<_>>());
    let removals = engine.removals.lock().unwrap();
    assert_eq!(*removals, [128, 0, 128, 0, 35, 0]);
}

#[tokio::test]
async fn what_a_crash_left_of_a_purge_is_hidden_and_removed() {
    let directory = tempfile::tempdir().unwrap();
    let engine = noting(&directory);
    let encoded = entries(1..501)
        .iter()
        .map(|e| (e.log_id.index, codec::encode(e).unwrap()))
        .collect();
    engine.put(encoded).unwrap();
    let purged = log_id::<TypeConfig>(1, 1, 500);
    let value = codec::encode(&purged).unwrap();
    engine.set_meta(MetaKey::Purged, Some(value)).unwrap();
    let mut store = LogStore::new(engine.clone()).unwrap();
    assert_eq!(indexes(&mut store).await, Vec::<u64>::new());
    let state = store.get_log_state().await.unwrap();
    assert_eq!(state.last_log_id, Some(purged));
    store.blocking_append(entries(501..502)).await.unwrap();
    wait_removed(&engine, 501);
    assert_eq!(indexes(&mut store).await, [501]);
}

#[tokio::test]
async fn a_member_with_a_new_log_takes_part_only_once_it_was_admitted() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = LogStore::new(noting(&directory)).unwrap();
    assert!(!store.is_admitted().unwrap() && !store.has_decisions().unwrap());
    // Nor by what is written before.
    store.blocking_append(entries(1..3)).await.unwrap();
    assert!(!store.is_admitted().unwrap() && store.has_decisions().unwrap());
    store.admit().await.unwrap();
    assert!(store.is_admitted().unwrap());
    // One of before there was this mark.
    let directory = tempfile::tempdir().unwrap();
    let engine = noting(&directory);
    let entry = codec::encode(&entries(1..2)[0]).unwrap();
    engine.put(vec![(1, entry)]).unwrap();
    assert!(LogStore::new(engine).unwrap().is_admitted().unwrap());
}

/// Whoever waits for the disk is, to sled, a call under way like this one.
#[test]
fn entries_are_added_and_removed_while_others_are_made_durable() {
    let directory = tempfile::tempdir().unwrap();
    let engine = SledEngine::open(&directory.path().join("log")).unwrap();
    let other = sled::open(directory.path().join("other")).unwrap();
    let gate = Arc::new(Barrier::new(2));
    let inside = gate.clone();
    let operator = move |_: &[u8], _: Option<&[u8]>, _: &[u8]| -> Option<Vec<u8>> {
        inside.wait();
        inside.wait();
        None
    };
    other.set_merge_operator(operator);
    let call = std::thread::spawn(move || other.merge("k", "v").map(drop));
    gate.wait();
    let (done, is_done) = mpsc::channel();
    let work = std::thread::spawn(move || {
        let work = || {
            engine.put(vec![(1, vec![1]), (2, vec![2]), (3, vec![3])])?;
            engine.remove(3..u64::MAX)?;
            engine.remove_lowest(2, 10)?;
            engine.read(0..u64::MAX)
        };
        done.send(work()).unwrap();
    });
    let left = is_done.recv_timeout(Duration::from_secs(30));
    gate.wait();
    call.join().unwrap().unwrap();
    work.join().unwrap();
    assert_eq!(left.expect("it waited").unwrap(), [(2, vec![2])]);
}

#[test]
fn snapshots_that_are_published_at_once_remove_the_same_old_ones() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = SnapshotDirectory::open(directory.path()).unwrap();
    // So many that all are still at it.
    for index in 0..5000 {
        let old = directory.path().join(format!("{index:020}.snapshot"));
        std::fs::write(old, "").unwrap();
    }
    let write = |index| {
        let meta = SnapshotMeta {
            last_log_id: Some(log_id::<TypeConfig>(1, 1, index)),
            last_membership: StoredMembership::default(),
        };
        snapshots.write(&meta, &State::new()).map(drop)
    };
    let write = &write;
    std::thread::scope(|scope| {
        let writers = [5001, 5002, 5003, 5004].map(|index| scope.spawn(move || write(index)));
        for writer in writers {
            writer.join().unwrap().unwrap();
        }
    });
    let (newest, ..) = snapshots.load_newest().unwrap().unwrap();
    assert_eq!(newest.last_log_id.unwrap().index, 5004);
}

#[test]
fn nothing_is_left_of_a_snapshot_that_does_not_arrive() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = SnapshotDirectory::open(directory.path()).unwrap();
    let mut incoming = snapshots.receive().unwrap();
    incoming.write(b"the first part").unwrap();
    drop(incoming);
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    let mut incoming = snapshots.receive().unwrap();
    incoming.write(b"all of it").unwrap();
    let handle = incoming.finish();
    assert_eq!(handle.read_at(4, 100).unwrap(), b"of it");
}
