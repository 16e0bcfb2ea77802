//! The only client of a multi-attach volume crashes with an unanswered write, and the kernel resends
//! that to the next process (W14). Meanwhile another client arrives, and overwrites the block.
//!
//! Invariant: the write takes effect at most once.

use ashlar_platform::sim::{HostId, Rng};
use bytes::Bytes;
use nbd_client::engine::{ClientOp, ClientRequest, SessionEvent, Sharer};
use nbd_client::unstable::replaying;
use smallvec::smallvec;

use crate::sim::client::{Client, ClientState};
use crate::sim::cluster::Cluster;
use crate::sim::history::{Kind, SECTORS_PER_BLOCK, stamped};
use crate::sim::node;
use crate::sim::run::{finish, healthy, judge, settle};
use crate::sim::schedule::MS;
use crate::sim::workload::{Request, Workload};

const SEEDS: std::ops::Range<u64> = 0..40;
const LOOK_MS: u64 = 20;
/// Longer than a lease and an expulsion.
const WAIT_MS_MAX: u64 = 8_000;

fn on_the_block(kind: Kind) -> Request {
    Request {
        kind,
        trim: false,
        first: 0,
        count: SECTORS_PER_BLOCK,
        fua: false,
    }
}

struct Run {
    cluster: Cluster,
    /// When the other client starts.
    arrival_ms: u64,
    other: Option<u32>,
    /// What it has yet to do, last first.
    script: Vec<Kind>,
}

impl Run {
    fn step(&mut self) {
        let cluster = &mut self.cluster;
        cluster.run_until(cluster.in_ms(LOOK_MS));
        healthy(cluster).unwrap();
        assert!(cluster.now().0 < 300_000 * MS, "no progress");
        if cluster.now().0 < self.arrival_ms * MS {
            return;
        }
        // It is expelled if the primary refuses it for long.
        self.other.take_if(|other| !cluster.clients[other].runs());
        let other = *(self.other).get_or_insert_with(|| cluster.start_client(false, false));
        let client = &cluster.clients[&other];
        if client.serving
            && client.in_flight.is_empty()
            && let Some(kind) = self.script.pop()
        {
            cluster.submit(other, on_the_block(kind));
        }
    }

    fn wait_a_while(&mut self) {
        let steps = self.cluster.rng.below(WAIT_MS_MAX / LOOK_MS);
        (0..steps).for_each(|_| self.step());
    }

    fn wait_for(&mut self, host: u32, is_done: impl Fn(&Client) -> bool) {
        while self.cluster.clients[&host].runs() && !is_done(&self.cluster.clients[&host]) {
            self.step();
        }
    }

    /// Starts the next process of `host`, and resends the write. Returns whether that completed.
    fn restart(&mut self, host: u32, write: ClientRequest, has_replay: bool) -> bool {
        let cluster = &mut self.cluster;
        let state = cluster.metadata.state();
        let listed = &state.sharing(cluster.metadata.volume().id).unwrap().sharers;
        let is_alone = listed.iter().all(|s| s.client == cluster.clients[&host].id);
        drop(state);
        if !is_alone {
            return false;
        }
        let client = cluster.clients.get_mut(&host).unwrap();
        let mut config = Client::config(host);
        config.session_number = 1;
        let sharer = Sharer::new(config, client.clock.local(cluster.now));
        let (sharer, end_replay) = replaying(sharer);
        let mut end_replay = Some(end_replay);
        if !has_replay {
            end_replay.take().unwrap()();
        }
        client.replace_session(Box::new(sharer));
        (client.state, client.granted) = (ClientState::Running, false);
        cluster.net.bring_up(cluster.now, HostId(host));
        cluster.session(host, SessionEvent::Start);
        self.wait_for(host, |client| client.serving);
        if self.cluster.rng.chance(1, 3) {
            // The other client may now displace it (W7).
            let routes = vec![(host, 0), (0, host)];
            self.cluster.cut(routes, WAIT_MS_MAX * MS);
        }
        self.wait_a_while();
        self.cluster.session(host, SessionEvent::Client(write));
        self.wait_for(host, |client| client.in_flight.is_empty());
        end_replay.into_iter().for_each(|end| end());
        self.cluster.clients[&host].runs()
    }
}

/// Returns whether the device survived, or the oracle's objection.
fn crash_and_resend(seed: u64, has_replay: bool) -> Result<bool, String> {
    let mut rng = Rng::new(seed);
    let mut setup = node::tests::cluster().setup;
    setup.shared = true;
    let workload = Workload::generate(&mut rng, setup.shape.size_bytes / 512, MS, 1);
    let mut cluster = Cluster::new(setup, workload, 0, rng);
    cluster.heal();
    settle(&mut cluster).unwrap();

    // The replicas apply the write, and their responses are lost.
    let host = cluster.newest;
    cluster.cut((1..=3).map(|node| (node, host)).collect(), LOOK_MS * MS);
    let id = cluster.submit(host, on_the_block(Kind::Write));
    cluster.run_until(cluster.in_ms(LOOK_MS / 2));
    cluster.client_dies(host, false);
    let op = ClientOp::Write {
        offset: 0,
        data: smallvec![Bytes::from(stamped(id, 0, SECTORS_PER_BLOCK))],
        fua: false,
    };
    let tag = u64::from(id.0);

    let mut run = Run {
        arrival_ms: cluster.now().0 / MS + cluster.rng.below(2 * WAIT_MS_MAX),
        cluster,
        other: None,
        script: vec![Kind::Write, Kind::Read],
    };
    run.wait_a_while();
    let survived = run.restart(host, ClientRequest { tag, op }, has_replay);
    for last in [None, Some(Kind::Read)] {
        run.script.extend(last);
        while !run.script.is_empty() {
            run.step();
        }
        run.wait_for(run.other.unwrap(), |client| client.in_flight.is_empty());
    }
    let cluster = &mut run.cluster;
    cluster.newest = run.other.unwrap();
    cluster.heal();
    settle(cluster).unwrap();
    finish(cluster).unwrap();
    judge(cluster).map(|()| survived)
}

#[test]
fn a_resent_write_takes_effect_at_most_once() {
    let run = |seed| crash_and_resend(seed, true).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
    let survived: Vec<bool> = SEEDS.map(run).collect();
    assert!(survived.contains(&true) && survived.contains(&false));
}

#[test]
fn without_the_replay_it_overwrites_a_later_write() {
    assert!(
        SEEDS
            .into_iter()
            .any(|s| crash_and_resend(s, false).is_err())
    );
}
