//! A single member without network or reconcilers, for the fuzz target `metadata_request`. It runs
//! real Raft on the caller's log.
//!
//! Invariant: each service starts from the given state and fresh leader state. Only the log
//! persists.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata::metadata_server::MetadataServer;
use openraft::{BasicNode, ServerState};
use tokio::sync::watch;

use crate::consensus::peers::Peers;
use crate::consensus::role::Role;
use crate::consensus::{Consensus, Startup};
use crate::context::Context;
use crate::leader::ticket_issuer::{TicketIssuer, TicketTimes};
use crate::model::State;
use crate::raft::config::{Tuning, raft_config};
use crate::raft::engine::LogEngine;
use crate::raft::log_store::LogStore;
use crate::raft::network::NetworkFactory;
use crate::raft::snapshot_file::SnapshotDirectory;
use crate::raft::state_machine::{Shared, StateMachine};
use crate::raft::types::{MemberId, Raft};
use crate::rpc::service::Service;

const ID: MemberId = 1;

/// Never bound.
const ADDRESS: &str = "127.0.0.1:1";

/// Time for the member to elect itself.
const ELECTION_DEADLINE: Duration = Duration::from_secs(60);

/// Keeps the log small.
const TUNING: Tuning = Tuning {
    snapshot_entries: 1024,
    kept_entries: 64,
    compare_for: Duration::ZERO,
};

/// A single-member Raft cluster.
pub struct Alone {
    raft: Raft,
    shared: Shared,
    role: watch::Sender<Role>,
}

fn other(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

impl Alone {
    /// Starts it, with an empty log; it leads when this returns.
    ///
    /// # Errors
    /// If the directory for its snapshots cannot be used, or it does not lead in time.
    pub async fn start(log: Arc<dyn LogEngine>, snapshots: &Path) -> io::Result<Self> {
        let machine = StateMachine::open(SnapshotDirectory::open(snapshots)?)?;
        let shared = machine.shared();
        let network = NetworkFactory::new(shared.clone(), None);
        let config = raft_config(TUNING).map_err(other)?;
        let raft = Raft::new(ID, config, network, LogStore::new(log)?, machine);
        let raft = raft.await.map_err(other)?;
        let members = BTreeMap::from([(ID, BasicNode::new(ADDRESS))]);
        raft.initialize(members).await.map_err(other)?;
        let election = raft.wait(Some(ELECTION_DEADLINE));
        let leads = election.state(ServerState::Leader, "became leader").await;
        let leads = leads.map_err(other)?;
        let (role, _) = watch::channel(Role {
            leader: Some((ID, ADDRESS.to_owned())),
            leading_term: Some(leads.current_term),
            in_touch: true,
            stopping: false,
        });
        Ok(Self { raft, shared, role })
    }

    /// The service of a new leader with this state.
    pub fn service(&self, state: State) -> MetadataServer<Service> {
        self.shared.replace(state);
        let startup = Startup {
            to_recover: false,
            had_empty_log: false,
        };
        let consensus = Consensus::new(
            ID,
            self.raft.clone(),
            self.shared.clone(),
            self.role.subscribe(),
            startup,
        );
        let cx = Context::new(
            consensus,
            Peers::new(None),
            TicketIssuer::new(TicketTimes::default()),
            std::time::Duration::MAX,
        );
        cx.leader.liveness().begin(Instant::now());
        MetadataServer::new(Service(cx))
    }

    /// A copy of the current state.
    pub fn state(&self) -> State {
        self.shared.state().clone()
    }
}
