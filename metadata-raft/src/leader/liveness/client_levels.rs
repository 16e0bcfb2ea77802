//! Feature levels of volume clients, which limit the cluster's level.
//!
//! Invariants:
//! - An attached client counts until it has been unreachable for [`CLIENT_GONE_AFTER`]. While its
//!   first report to this leader may still come, the limit is unknown.
//! - A client without volumes counts while it reports, because it may open one at any time.
//! - Storage daemons report their level in heartbeats instead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ashlar_platform::level;
use ashlar_proto::ids::{ClientId, NodeId};

use super::{CLIENT_GONE_AFTER, View};
use crate::leader::sharers::sharers;
use crate::model::State;

/// The same for a client without volumes. All of them report every ten seconds, so that a leader has heard them by then.
const IDLE_GONE_AFTER: Duration = Duration::from_secs(30);

/// Clients remembered: nothing but their own word says that there are so many.
const CLIENTS_MAX: usize = 65_536;

/// What clients said last, and when.
#[derive(Default, Debug)]
pub struct ClientLevels(BTreeMap<ClientId, (Instant, u32)>);

impl ClientLevels {
    /// A client said what it speaks.
    pub fn hear(&mut self, now: Instant, client: ClientId, speaks: u32) {
        let is_recent = |at: Instant| now.saturating_duration_since(at) < CLIENT_GONE_AFTER;
        self.0.retain(|_, (at, _)| is_recent(*at));
        if self.0.len() < CLIENTS_MAX || self.0.contains_key(&client) {
            self.0.insert(client, (now, speaks.max(level::FIRST)));
        }
    }

    /// When clients said it.
    pub fn heard_at(&mut self) -> impl Iterator<Item = &mut Instant> {
        self.0.values_mut().map(|(at, _)| at)
    }

    /// Nobody's silence means anything.
    pub fn forget(&mut self) {
        self.0.clear();
    }
}

/// Clients that have a volume.
fn users(state: &State) -> BTreeSet<ClientId> {
    let mut users = BTreeSet::new();
    for volume in state.volumes() {
        users.extend(state.users(volume).map(|a| a.client));
        users.extend(sharers(state, volume).map(|(client, _)| client));
    }
    users
}

/// A source of client reports.
#[derive(Clone, Copy)]
pub(crate) enum Reporter {
    Client(ClientId),
    /// A node that attaches volumes. Its client is unknown until it reports.
    Node(NodeId),
}

impl View<'_> {
    /// The lowest feature level that a client speaks, and one that does. `None`: somebody may not have said it yet to this leader, which has listened for
    /// so long without a gap.
    pub fn oldest_client(&self, listened: Duration) -> Option<(u32, ClientId)> {
        let mut oldest = (u32::MAX, ClientId::NIL);
        for (reporter, level) in self.client_levels(listened) {
            if let (level, Reporter::Client(client)) = (level?, reporter) {
                oldest = oldest.min((level, client));
            }
        }
        Some(oldest)
    }

    /// The level of each client that counts, or `None` while its first report may still come.
    pub(crate) fn client_levels(&self, listened: Duration) -> Vec<(Reporter, Option<u32>)> {
        let heard = &self.liveness.client_levels.0;
        let users = users(self.state);
        let mut levels = Vec::new();
        if listened < CLIENT_GONE_AFTER {
            let unheard = users.iter().filter(|user| !heard.contains_key(*user));
            levels.extend(unheard.map(|user| (Reporter::Client(*user), None)));
        }
        if listened < IDLE_GONE_AFTER {
            let nodes = self.state.attachers().map(|node| node.id);
            let unheard = nodes.filter(|node| !self.liveness.has_heard_attacher(*node));
            levels.extend(unheard.map(|node| (Reporter::Node(node), None)));
        }
        for (&client, &(at, speaks)) in heard {
            let patience = match users.contains(&client) {
                true => CLIENT_GONE_AFTER,
                false => IDLE_GONE_AFTER,
            };
            if self.now.saturating_duration_since(at) < patience {
                levels.push((Reporter::Client(client), Some(speaks)));
            }
        }
        levels
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::ids::{DiskId, PoolId, VolumeId};

    use super::*;
    use crate::leader::liveness::Liveness;
    use crate::leader::liveness::tests::registered;
    use crate::model::{
        Attacher, Command, CreateVolume, Labels, OpenVolume, Operation, Pool, PoolSpec, RequestKey,
        apply,
    };

    const USER: ClientId = ClientId([1; 16]);
    const IDLE: ClientId = ClientId([2; 16]);
    const NOBODY: (u32, ClientId) = (u32::MAX, ClientId::NIL);

    fn after(mut state: State, operations: Vec<Operation>) -> State {
        for operation in operations {
            let request = RequestKey::generate();
            apply(&mut state, &Command { request, operation }).unwrap();
        }
        state
    }

    /// A volume that [`USER`] has.
    fn in_use() -> State {
        let (node, disk, pool) = (NodeId([1; 16]), DiskId([2; 16]), PoolId([3; 16]));
        let volume = VolumeId([4; 16]);
        let operations = vec![
            Operation::CreatePool(Pool {
                id: pool,
                name: "p".to_owned(),
                spec: PoolSpec::default(),
            }),
            Operation::CreateVolume(CreateVolume {
                volume,
                name: "v".to_owned(),
                size_bytes: 1 << 20,
                pool,
                replicas: 1,
                min_replicas: 1,
                groups: vec![vec![disk]],
                labels: Labels::new(),
                created_unix_ms: 1,
            }),
            Operation::OpenVolume(OpenVolume {
                volume,
                client: USER,
                node: NodeId::NIL,
                client_name: "c".to_owned(),
                force: false,
            }),
        ];
        after(registered(node, disk), operations)
    }

    /// What a leader finds that has listened since it began to lead, so many seconds ago.
    fn look(state: &State, liveness: &Liveness, seconds: u64) -> Option<(u32, ClientId)> {
        let listened = Duration::from_secs(seconds);
        let now = liveness.listening_since().unwrap() + listened;
        let view = View {
            state,
            liveness,
            now,
        };
        view.oldest_client(listened)
    }

    #[test]
    fn who_has_a_volume_counts_until_it_is_gone_and_others_while_they_report() {
        let (state, began) = (in_use(), Instant::now());
        let mut liveness = Liveness::default();
        liveness.begin(began);
        assert_eq!(look(&state, &liveness, 149), None, "it may tell yet");
        assert_eq!(look(&state, &liveness, 150), Some(NOBODY));
        liveness.client_levels.hear(began, IDLE, 0);
        assert_eq!(look(&state, &liveness, 1), None, "the other one did");
        liveness.client_levels.hear(began, USER, 2);
        assert_eq!(look(&state, &liveness, 29), Some((1, IDLE)));
        assert_eq!(look(&state, &liveness, 30), Some((2, USER)));
        assert_eq!(look(&state, &liveness, 149), Some((2, USER)));
        assert_eq!(look(&state, &liveness, 150), Some(NOBODY));
        // The leader was cut off, and heard nobody.
        liveness.resume(began + Duration::from_secs(200));
        assert_eq!(look(&state, &liveness, 1), None);
        // It stood still, and the client may be of another release by now.
        let stopped = began + Duration::from_secs(201);
        liveness.client_levels.hear(stopped, USER, 2);
        assert_eq!(look(&state, &liveness, 1), Some((2, USER)));
        liveness.look(stopped + Duration::from_secs(3600));
        assert_eq!(look(&state, &liveness, 1), None);
    }

    #[test]
    fn a_new_leader_waits_for_nodes_that_attach_volumes() {
        let attacher = Operation::RegisterAttacher(Attacher {
            name: "worker".to_owned(),
            labels: Labels::new(),
            address: String::new(),
        });
        let state = after(State::new(), vec![attacher]);
        let mut liveness = Liveness::default();
        liveness.begin(Instant::now());
        assert_eq!(look(&state, &liveness, 29), None);
        assert_eq!(look(&state, &liveness, 30), Some(NOBODY));
        let node = state.attachers().next().unwrap().id;
        liveness.hear_attacher(Instant::now(), node);
        assert_eq!(look(&state, &liveness, 1), Some(NOBODY));
    }
}
