//! openraft's state machine around `model::State`.
//!
//! Invariants:
//! - State, last applied position and membership change together, under one lock.
//! - An entry that this binary cannot apply changes none of them, and ends Raft (X2).
//! - A snapshot is taken from a consistent copy (volumes are shared, not copied) and written to its file
//!   outside of the lock and of the async threads.
//! - Every change is published after it is applied; a subscriber that cannot keep up learns that it lost
//!   some.

use std::io;
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use ashlar_platform::level;
use ashlar_proto::ids::{SnapshotNumber, VolumeId};
use futures::{Stream, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{broadcast, watch};

use super::snapshot_file::{self, SnapshotDirectory, SnapshotHandle};
use super::types::{LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::model::{self, Change, Command, Operation, Proposal, Response, State};

type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotHandle>;

/// Batches of changes that a subscriber may lag behind.
const CHANGES_QUEUE: usize = 1024;

/// Reservations that a subscriber may lag behind. Nothing depends on one that is missed.
const AHEAD_QUEUE: usize = 64;

/// What changed; `None`: too much to list.
pub type Changes = Option<Arc<[Change]>>;
/// Snapshot numbers that are about to be reserved.
pub type Ahead = Arc<[(VolumeId, SnapshotNumber)]>;

#[derive(Default)]
struct Applied {
    state: State,
    last_applied: Option<LogId>,
    membership: StoredMembership,
}

/// The state as the rest of the process reads it.
#[derive(Clone)]
pub struct Shared {
    applied: Arc<RwLock<Applied>>,
    changes: broadcast::Sender<Changes>,
    ahead: broadcast::Sender<Ahead>,
    progress: watch::Sender<()>,
    stop_reason: Arc<OnceLock<String>>,
}

/// Access to the applied state.
pub struct StateGuard<'a>(RwLockReadGuard<'a, Applied>);

impl std::ops::Deref for StateGuard<'_> {
    type Target = State;
    fn deref(&self) -> &State {
        &self.0.state
    }
}

impl Shared {
    fn new(applied: Applied, changes_queue: usize) -> Self {
        Self {
            applied: Arc::new(RwLock::new(applied)),
            changes: broadcast::channel(changes_queue).0,
            ahead: broadcast::channel(AHEAD_QUEUE).0,
            progress: watch::Sender::new(()),
            stop_reason: Arc::default(),
        }
    }

    /// A state that only [`Self::apply`] changes. No watch stream needs its list of changes.
    pub(crate) fn without_raft(state: State) -> Self {
        let applied = Applied {
            state,
            ..Applied::default()
        };
        Self::new(applied, 1)
    }

    /// Applies a command to a state [without Raft](Self::without_raft).
    pub(crate) fn apply(&self, command: &Command) -> Response {
        let mut applied = self.write();
        let response = model::apply(&mut applied.state, command);
        let changes = applied.state.take_changes();
        drop(applied);
        self.publish(changes);
        response
    }

    /// The state as applied by this member. Never hold it across an await.
    pub fn state(&self) -> StateGuard<'_> {
        StateGuard(self.applied.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Another state from now on, at the same place of the log.
    #[cfg(feature = "fuzzing")]
    pub fn replace(&self, state: State) {
        self.write().state = state;
    }

    /// Changes from now on.
    pub fn subscribe(&self) -> broadcast::Receiver<Changes> {
        self.changes.subscribe()
    }

    /// A receiver that is marked as changed after every applied entry and installed snapshot.
    pub fn watch_applied(&self) -> watch::Receiver<()> {
        self.progress.subscribe()
    }

    /// A command is on its way into the log. If it reserves snapshots, their holders hear of it before it is durable, and have that time to
    /// do what a snapshot needs of them (S2).
    pub fn announce(&self, operation: &Operation) {
        let Some(wish) = operation.reservation() else {
            return;
        };
        let numbers = self.state().numbers_ahead(wish);
        if !numbers.is_empty() {
            // No subscriber is no error.
            drop(self.ahead.send(numbers.into()));
        }
    }

    /// Numbers that are about to be reserved, from now on.
    pub fn subscribe_ahead(&self) -> broadcast::Receiver<Ahead> {
        self.ahead.subscribe()
    }

    /// Why this binary cannot apply the next entry, once it has reached such an entry.
    pub(crate) fn stop_reason(&self) -> Option<&str> {
        self.stop_reason.get().map(String::as_str)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Applied> {
        self.applied.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish(&self, changes: Option<Vec<Change>>) {
        self.progress.send_replace(());
        match changes {
            Some(changes) if changes.is_empty() => {}
            // No subscriber is no error.
            Some(changes) => drop(self.changes.send(Some(changes.into()))),
            None => drop(self.changes.send(None)),
        }
    }
}

/// The level that applying a command takes. After a rise, old commands follow the new rules (U5).
fn required_level(operation: &Operation) -> u32 {
    match operation {
        Operation::RaiseLevel { level, .. } => *level,
        other => other.level(),
    }
}

fn check_level(needed: u32, what: &str) -> io::Result<()> {
    if needed <= level::spoken() {
        return Ok(());
    }
    let message = format!(
        "{what} needs feature level {needed}, but this binary supports {}; start the release that \
         the cluster runs",
        level::spoken()
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, message))
}

/// Fails on a command that this binary does not know. Skipping it would lead to another state than
/// that of the other members.
fn decode(command: Command, index: u64) -> io::Result<Proposal> {
    check_level(required_level(&command.operation), "the log")?;
    Proposal::decode(command).map_err(|error| {
        let message = format!(
            "release {} cannot decode the command in log entry {index}: {error}; start the release \
             that the cluster runs",
            level::RELEASE
        );
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

/// See the module.
pub struct StateMachine {
    shared: Shared,
    directory: SnapshotDirectory,
    current: Arc<RwLock<Option<(SnapshotMeta, SnapshotHandle)>>>,
}

impl StateMachine {
    /// Loads the newest snapshot of a directory.
    pub fn open(directory: SnapshotDirectory) -> io::Result<Self> {
        let mut applied = Applied::default();
        let mut current = None;
        if let Some((meta, state, handle)) = directory.load_newest()? {
            check_level(state.level().0, "the snapshot")?;
            applied = Applied {
                state,
                last_applied: meta.last_log_id,
                membership: meta.last_membership.clone(),
            };
            current = Some((meta, handle));
        }
        Ok(Self {
            shared: Shared::new(applied, CHANGES_QUEUE),
            directory,
            current: Arc::new(RwLock::new(current)),
        })
    }

    /// Whether there was a snapshot to begin with.
    pub fn has_snapshot(&self) -> bool {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        current.is_some()
    }

    /// Access for readers.
    pub fn shared(&self) -> Shared {
        self.shared.clone()
    }
}

/// Writes a snapshot of the state that it was created with.
pub struct SnapshotBuilder {
    meta: SnapshotMeta,
    state: Option<State>,
    directory: SnapshotDirectory,
    current: Arc<RwLock<Option<(SnapshotMeta, SnapshotHandle)>>>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let state = self
            .state
            .take()
            .ok_or_else(|| io::Error::other("the snapshot builder was already used"))?;
        let (meta, directory) = (self.meta.clone(), self.directory.clone());
        let handle = tokio::task::spawn_blocking(move || directory.write(&meta, &state))
            .await
            .map_err(io::Error::other)??;
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        // A newer one may have been installed meanwhile.
        if current
            .as_ref()
            .is_none_or(|(m, _)| m.last_log_id <= self.meta.last_log_id)
        {
            *current = Some((self.meta.clone(), handle.clone()));
        }
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: handle,
        })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.shared.write();
        Ok((applied.last_applied, applied.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let log_id = entry.log_id();
            let (proposal, membership) = match entry.payload {
                EntryPayload::Blank => (None, None),
                EntryPayload::Normal(command) => {
                    let decoded = decode(command, log_id.index).inspect_err(|error| {
                        self.shared.stop_reason.get_or_init(|| error.to_string());
                    });
                    (Some(decoded?), None)
                }
                EntryPayload::Membership(membership) => (None, Some(membership)),
            };
            let (response, changes) = {
                let mut applied = self.shared.write();
                applied.last_applied = Some(log_id);
                if let Some(membership) = membership {
                    applied.membership = StoredMembership::new(Some(log_id), membership);
                }
                let response = proposal.map(|proposal| proposal.apply(&mut applied.state));
                (response, applied.state.take_changes())
            };
            self.shared.publish(changes);
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        let applied = self
            .shared
            .applied
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        SnapshotBuilder {
            meta: SnapshotMeta {
                last_log_id: applied.last_applied,
                last_membership: applied.membership.clone(),
            },
            state: Some(applied.state.for_image()),
            directory: self.directory.clone(),
            current: self.current.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotHandle,
    ) -> Result<(), io::Error> {
        let (directory, expected) = (self.directory.clone(), meta.clone());
        let received = snapshot.clone();
        let state = tokio::task::spawn_blocking(move || {
            let (inner, state) = snapshot_file::read(&received)?;
            check_level(state.level().0, "a snapshot")?;
            if inner != expected {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the snapshot's log position does not match",
                ));
            }
            directory.adopt(&expected, &received)?;
            Ok(state)
        })
        .await
        .map_err(io::Error::other)??;
        {
            let mut applied = self.shared.write();
            *applied = Applied {
                state,
                last_applied: meta.last_log_id,
                membership: meta.last_membership.clone(),
            };
        }
        *self.current.write().unwrap_or_else(PoisonError::into_inner) =
            Some((meta.clone(), snapshot));
        self.shared.publish(None);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let current = self
            .current
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let Some((meta, snapshot)) = current else {
            return Ok(None);
        };
        // A follower stops on a corrupt snapshot, and would get the same one after its restart.
        let file = snapshot.clone();
        let verified = tokio::task::spawn_blocking(move || file.is_intact()).await?;
        if verified.unwrap_or(false) {
            return Ok(Some(Snapshot { meta, snapshot }));
        }
        tracing::warn!(
            "the Raft snapshot is corrupt or unreadable; writing a new one from memory. Check this member's disk"
        );
        let mut builder = self.get_snapshot_builder().await;
        builder.build_snapshot().await.map(Some)
    }
}
