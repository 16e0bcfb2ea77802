//! The components that RPC handlers and reconcilers work with.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;

use crate::consensus::Consensus;
use crate::consensus::peers::Peers;
use crate::leader::LeaderState;
use crate::leader::liveness::View;
use crate::leader::ticket_issuer::TicketIssuer;
use crate::model::{State, Volume, view};

/// One per member. Handlers and reconcilers are functions that take it; they add no methods to it.
pub struct Context {
    pub consensus: Consensus,
    pub leader: LeaderState,
    pub peers: Peers,
    pub tickets: TicketIssuer,
    /// How long a disk may be offline before the leader gives it up.
    pub replace_after: Duration,
    /// This member holds the feature level (U2). It is set before the member serves or leads.
    pub holds_level: AtomicBool,
    /// The simulator numbers its volumes, because an id chooses the source of a rebuild.
    pub volume_numbers: OnceLock<Arc<AtomicU64>>,
}

impl Context {
    pub fn new(
        consensus: Consensus,
        peers: Peers,
        tickets: TicketIssuer,
        replace_after: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            consensus,
            leader: LeaderState::default(),
            peers,
            tickets,
            replace_after,
            holds_level: AtomicBool::new(false),
            volume_numbers: OnceLock::new(),
        })
    }

    pub fn new_volume_id(&self) -> VolumeId {
        self.volume_numbers
            .get()
            .map_or_else(VolumeId::generate, |last| {
                let number = last.fetch_add(1, Ordering::Relaxed) + 1;
                VolumeId(u128::from(number).to_be_bytes())
            })
    }

    /// Calls `f` with the replicated state and the liveness data, locked in that order.
    pub fn with_view<T>(&self, f: impl FnOnce(&State, &View<'_>) -> T) -> T {
        let state = self.consensus.state();
        let liveness = self.leader.liveness();
        let view = View {
            state: &state,
            liveness: &liveness,
            now: Instant::now(),
        };
        f(&state, &view)
    }

    /// The endpoints of a volume's disks. A follower gets no heartbeats and reports all as alive.
    pub fn endpoints(&self, state: &State, volume: &Volume) -> Vec<pb::DiskEndpoint> {
        let is_alive = |disk| !self.consensus.is_leader() || self.leader.is_disk_alive(state, disk);
        view::endpoints(state, volume, is_alive)
    }
}
