//! A member for the simulator: the production handlers and volume reconcilers on a single-member
//! Raft with its log in memory.
//!
//! Invariants:
//! - It starts no thread and opens no socket. On a virtual clock, its behaviour depends only on the
//!   order in which the caller polls its futures.
//! - Only the replicated state outlives a term.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ashlar_platform::level;
use ashlar_proto::ids::ClusterId;
use futures::future::BoxFuture;
use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{BasicNode, LogState, OptionalSend, RaftLogReader, ServerState};
use tokio::sync::watch;

use crate::consensus::log::Log;
use crate::consensus::peers::Peers;
use crate::consensus::role::Role;
use crate::consensus::{Consensus, Startup};
use crate::context::Context;
use crate::leader::liveness::LOOK_PERIOD;
use crate::leader::ticket_issuer::{TicketIssuer, TicketTimes};
use crate::model::{Command, Operation, RequestKey};
use crate::raft::config::{Tuning, raft_config};
use crate::raft::network::NetworkFactory;
use crate::raft::snapshot_file::SnapshotDirectory;
use crate::raft::state_machine::{Shared, StateGuard, StateMachine};
use crate::raft::types::{Entry, LogId, MemberId, Raft, TypeConfig, Vote};
use crate::reconcilers::volume::{
    evict, idle, offline_rebuild, rebuild, relocate, scrub, snapshot_gc, trash,
};
pub use crate::rpc::service::Service;

const ID: MemberId = 1;

/// Never bound.
const ADDRESS: &str = "127.0.0.1:1";

/// No simulation lasts long enough for a replica to follow its client.
pub(super) const LOCAL_AFTER: Duration = Duration::from_secs(24 * 3600);

/// A metadata cluster that always has its quorum.
pub struct SimulatedMember {
    raft: Raft,
    shared: Shared,
    role: watch::Sender<Role>,
    term: u64,
    volume_numbers: Arc<AtomicU64>,
}

impl SimulatedMember {
    /// Starts an empty cluster at the newest feature level.
    ///
    /// # Errors
    /// If the snapshot directory cannot be used, or Raft does not start.
    pub async fn start(snapshots: &Path, cluster: ClusterId) -> io::Result<Self> {
        let machine = StateMachine::open(SnapshotDirectory::open(snapshots)?)?;
        let shared = machine.shared();
        let network = NetworkFactory::new(shared.clone(), None);
        let config = raft_config(Tuning::default()).map_err(other)?;
        let raft = Raft::new(ID, config, network, MemoryLog::default(), machine);
        let raft = raft.await.map_err(other)?;
        let members = BTreeMap::from([(ID, BasicNode::new(ADDRESS))]);
        raft.initialize(members).await.map_err(other)?;
        let election = raft.wait(None);
        let leads = election.state(ServerState::Leader, "became leader").await;
        leads.map_err(other)?;
        // A single voter needs no heartbeats or elections, which would cost a third of a run's time.
        raft.runtime_config().tick(false);
        let raise = Operation::RaiseLevel {
            level: level::LEVEL,
            release: level::RELEASE.to_owned(),
        };
        for operation in [Operation::InitializeCluster(cluster), raise] {
            let request = RequestKey::generate();
            let written = raft.client_write(Command { request, operation }).await;
            written.map_err(other)?;
        }
        Ok(Self {
            raft,
            shared,
            role: watch::Sender::default(),
            term: 0,
            volume_numbers: Arc::default(),
        })
    }

    /// Ends the current term and begins the next. Returns the new leader's service, and its
    /// reconcilers for the caller to poll.
    pub fn lead(&mut self, replace_after: Duration) -> (Service, Vec<BoxFuture<'static, ()>>) {
        self.role.send_replace(Role {
            stopping: true,
            ..Role::default()
        });
        self.term += 1;
        let log = Log::Raft(self.raft.clone());
        let (cx, role) = begin_term(log, self.shared.clone(), self.term, replace_after);
        self.role = role;
        cx.volume_numbers
            .get_or_init(|| self.volume_numbers.clone());
        let reconcilers: Vec<BoxFuture<'static, ()>> = vec![
            Box::pin(keep_looking(cx.clone())),
            Box::pin(rebuild::run(cx.clone())),
            Box::pin(relocate::run(cx.clone(), replace_after, LOCAL_AFTER)),
            Box::pin(idle::run(cx.clone())),
            Box::pin(offline_rebuild::run(cx.clone())),
            Box::pin(evict::run(cx.clone(), replace_after)),
            Box::pin(scrub::run(cx.clone(), None)),
            Box::pin(snapshot_gc::run(cx.clone())),
            Box::pin(trash::run(cx.clone(), None)),
        ];
        (Service(cx), reconcilers)
    }

    /// The replicated state.
    pub fn state(&self) -> StateGuard<'_> {
        self.shared.state()
    }
}

/// The components of a member that leads from now on, and the sender of its role.
pub(super) fn begin_term(
    log: Log,
    shared: Shared,
    term: u64,
    replace_after: Duration,
) -> (Arc<Context>, watch::Sender<Role>) {
    let role = watch::Sender::new(Role {
        leader: Some((ID, ADDRESS.to_owned())),
        leading_term: Some(term),
        in_touch: true,
        ..Role::default()
    });
    let startup = Startup {
        to_recover: false,
        had_empty_log: false,
    };
    let consensus = Consensus::new(ID, log, shared, role.subscribe(), startup);
    let tickets = TicketIssuer::new(TicketTimes::default());
    let cx = Context::new(consensus, Peers::new(None), tickets, replace_after);
    cx.leader.liveness().begin(Instant::now());
    (cx, role)
}

/// Shows liveness that the process has not stalled, as `role_tracker` does.
pub(super) async fn keep_looking(cx: Arc<Context>) {
    while !cx.consensus.role().stopping {
        drop(cx.leader.liveness());
        tokio::time::sleep(LOOK_PERIOD).await;
    }
}

fn other(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

#[derive(Default)]
struct Stored {
    entries: BTreeMap<u64, Entry>,
    vote: Option<Vote>,
    purged: Option<LogId>,
}

/// A Raft log whose writes complete at once. The production log has a flush thread.
#[derive(Clone, Default)]
struct MemoryLog(Arc<Mutex<Stored>>);

impl MemoryLog {
    fn lock(&self) -> MutexGuard<'_, Stored> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RaftLogReader<TypeConfig> for MemoryLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let log = self.lock();
        Ok(log.entries.range(range).map(|(_, e)| e.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.lock().vote)
    }
}

impl RaftLogStorage<TypeConfig> for MemoryLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let log = self.lock();
        let last = log.entries.values().next_back().map(Entry::log_id);
        Ok(LogState {
            last_purged_log_id: log.purged,
            last_log_id: last.max(log.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.lock().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let indexed = entries.into_iter().map(|e| (e.log_id().index, e));
        self.lock().entries.extend(indexed);
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let end = last.map_or(0, |id| id.index + 1);
        self.lock().entries.retain(|index, _| *index < end);
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        let mut log = self.lock();
        log.entries.retain(|index, _| *index > last.index);
        log.purged = Some(last);
        Ok(())
    }
}
