//! Evicted clients (R11): the leader evicts an unreachable primary, daemons rebuild its volume, and
//! the client or its next process returns. As the kernel does, the scenario resends unanswered
//! requests in the next session.
//!
//! Invariants:
//! - No new request starts before all resent ones complete. The first copy of a write may be
//!   visible until the second is applied, and only to concurrent requests.
//! - The next flush reports unflushed writes lost in a power cut. A successful flush lost nothing.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{ClientId, Epoch};
use metadata_raft::model::Operation;
use nbd_client::engine::{ClientOp, ClientRequest, Session, SessionEvent, StopReason};

use crate::sim::client::{Client, ClientState};
use crate::sim::cluster::{Cluster, Timer};
use crate::sim::metadata::Metadata;
use crate::sim::schedule::{Away, Fault, MS};

/// Between two looks of a client that wants its volume back.
const LOOK: u64 = 100 * MS;

/// What outlives a session, as a device of the kernel does.
#[derive(Default)]
pub struct Device {
    /// The grant that the next open names; `None`: the client does not come back.
    pub grant: Option<Epoch>,
    /// Requests without an answer.
    asked: BTreeMap<u64, ClientOp>,
    /// Those of them that an earlier session had.
    again: BTreeSet<u64>,
    /// Sessions before this one.
    sessions: u16,
    /// They leave it to the next one to tell of a loss.
    untold_loss: bool,
    /// The process of its client has ended, and the next one has not begun.
    waits: bool,
    /// That one ends, too, so long after it serves.
    ends_after: Option<u64>,
    /// To be closed when all of that is answered.
    closes: bool,
}

impl Device {
    /// A request is made.
    pub fn ask(&mut self, tag: u64, op: &ClientOp) {
        if self.grant.is_some() {
            self.asked.insert(tag, op.clone());
        }
    }

    /// It is answered.
    pub fn answered(&mut self, tag: u64) {
        self.asked.remove(&tag);
        self.again.remove(&tag);
    }

    /// Requests of earlier sessions that have no answer yet. Nothing new may be asked meanwhile.
    pub fn left(&self) -> usize {
        self.again.len()
    }

    /// Whether it is to be closed now.
    pub fn is_to_close(&mut self) -> bool {
        self.left() == 0 && std::mem::take(&mut self.closes)
    }

    /// What a session leaves to the next one.
    pub fn note_loss(&mut self, untold: bool) {
        self.untold_loss = untold;
    }

    /// Its users stay, if they were about to leave: whether they were.
    pub fn stays(&mut self) -> bool {
        std::mem::take(&mut self.closes)
    }

    /// Whether its users go on from an earlier session.
    pub fn is_back(&self) -> bool {
        self.sessions > 0
    }
}

impl Metadata {
    /// Nothing was heard of a client for long, as the leader believes. Whether it held the volume.
    fn set_aside(&mut self, client: ClientId) -> bool {
        let (volume, epoch) = (self.volume, self.volume().epoch);
        let operation = Operation::SetAside {
            volume,
            client,
            epoch,
        };
        self.apply(operation).is_ok()
    }

    /// The grant by which a client has the volume.
    fn grant_of(&self, client: ClientId) -> Option<Epoch> {
        let state = self.state();
        let writer = state.writer(self.volume());
        writer.filter(|w| w.client == client).map(|w| w.epoch)
    }

    fn absent(&self) -> Option<ClientId> {
        self.state().absent(self.volume).map(|a| a.client)
    }
}

impl Cluster {
    /// The newest client reaches nobody, but for a node that is away with it; metadata set it aside, perhaps although it is well.
    pub(in crate::sim) fn away(&mut self, away: Away) {
        let client = self.newest;
        if away.duration > 0 {
            let mut routes = self.routes_of(client);
            if let Some(node) = away.with {
                routes.extend(self.routes_of(node));
                routes.retain(|route| ![(client, node), (node, client)].contains(route));
            }
            self.cut(routes, away.duration);
        }
        self.timer(away.set_aside_after, Timer::SetAside { client });
    }

    pub(in crate::sim) fn set_aside(&mut self, host: u32) {
        let id = self.clients.get(&host).map(|c| c.id);
        if self.metadata_down == 0 && id.is_some_and(|id| self.metadata.set_aside(id)) {
            self.tell(|| format!("k{host} is set aside"));
            if self.rng.coin() {
                self.metadata.await_closed();
            }
            self.metadata_changed();
        }
    }

    /// Whether somebody is about to come back to the volume.
    pub(in crate::sim) fn is_expected(&self) -> bool {
        let absent = self.metadata.absent();
        let mut clients = self.clients.values();
        clients.any(|c| c.device.waits || Some(c.id) == absent && (c.lives() || returns(c)))
    }

    /// The process of the newest client ends, and so does the next one, so long after it serves.
    pub(in crate::sim) fn restart(&mut self, ends_after: Option<u64>) {
        let host = self.newest;
        let client = self.clients.get_mut(&host);
        if let Some(client) = client.filter(|c| c.runs() && c.serving && !c.closing)
            && client.device.grant.is_some()
        {
            (client.device.waits, client.device.ends_after) = (true, ends_after);
            self.tell(|| format!("k{host} ends"));
            self.stop_client(host, ClientState::Dead);
        }
    }

    /// Whether a client's process has ended, and the next one is about to start.
    pub(in crate::sim) fn is_restarting(&self, host: u32) -> bool {
        self.clients.get(&host).is_some_and(|c| c.device.waits)
    }

    /// A client serves.
    pub(in crate::sim) fn serves_again(&mut self, host: u32) {
        let client = self.clients.get_mut(&host);
        if let Some(after) = client.and_then(|c| c.device.ends_after.take()) {
            self.timer(after, Timer::Fault(Fault::Restart { ends_after: None }));
        }
    }

    fn served_before_loss(&self, host: u32) -> bool {
        let mut serving = self.history.serving.iter();
        serving.any(|(h, at)| *h == host && self.total_loss.is_some_and(|loss| *at < loss))
    }

    /// Whether it is open what a loss of power took: who comes back tells.
    pub(in crate::sim) fn leaves_loss_open(&self, host: u32) -> bool {
        let client = self.clients.get(&host);
        client.is_some_and(|c| match c.care {
            Some(_) => self.metadata.absent().is_some(),
            // Users who came later have lost nothing.
            None => c.device.is_back() && self.served_before_loss(host),
        })
    }

    /// A session has ended.
    pub(in crate::sim) fn ended(&mut self, host: u32) {
        if self.clients.get(&host).is_some_and(returns) {
            let soon = self.rng.between(1, 50) * MS;
            self.timer(soon, Timer::ComeBack { client: host });
        }
    }

    /// Its client looks whether the volume is still its own, and opens it anew.
    pub(in crate::sim) fn come_back(&mut self, host: u32) {
        let Some(client) = self.clients.get(&host).filter(|c| returns(c)) else {
            return;
        };
        let is_cut = [(host, 0), (0, host)].map(|route| self.cuts.contains_key(&route));
        if self.metadata_down > 0 || is_cut.contains(&true) {
            return self.timer(LOOK, Timer::ComeBack { client: host });
        }
        let grant = self.metadata.grant_of(client.id);
        let Some(client) = self.clients.get_mut(&host) else {
            return;
        };
        client.device.waits = false;
        if grant.is_none() {
            client.state = ClientState::Stopped(StopReason::Superseded);
            return self.tell(|| format!("k{host} has lost the volume"));
        }
        let device = &mut client.device;
        device.grant = grant;
        device.sessions += 1;
        device.again = device.asked.keys().copied().collect();
        let asked = device.asked.clone();
        // Once faults have stopped its users stay.
        let closing = client.closing && self.loading;
        client.closing = closing;
        device.closes = closing && !asked.is_empty();
        let closes = closing && asked.is_empty();
        let mut config = Client::config(host);
        config.session_number = device.sessions;
        config.resumed = true;
        config.untold_loss = device.untold_loss;
        let session = Session::new(config, client.clock.local(self.now));
        client.replace_session(Box::new(session));
        client.state = ClientState::Running;
        client.granted = false;
        self.tell(|| format!("k{host} comes back"));
        self.session(host, SessionEvent::Start);
        for (tag, op) in asked {
            self.session(host, SessionEvent::Client(ClientRequest { tag, op }));
        }
        if closes {
            self.close(host);
        }
    }
}

/// Whether a client whose session has ended wants the volume back.
fn returns(client: &Client) -> bool {
    match client.state {
        ClientState::Stopped(StopReason::SetAside) => true,
        ClientState::Dead => client.device.waits,
        // Somebody was quicker, or the volume has changed since it looked.
        ClientState::Stopped(StopReason::OpenRefused(_)) => client.device.is_back(),
        _ => false,
    }
}
