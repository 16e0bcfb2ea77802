//! Nodes that stay offline: a volume is first opened without one, is rebuilt without a client, or
//! is down to its last replica.
//!
//! Invariant: no original replica that was offline is needed to read the data afterwards.

use ashlar_platform::sim::Rng;
use ashlar_proto::ids::ReplicaState;
use metadata_raft::model::{AttachMode, Operation};

use crate::sim::cluster::Cluster;
use crate::sim::history::Kind;
use crate::sim::leadership::Loops;
use crate::sim::metadata::{VOLUME, disk_id};
use crate::sim::node;
use crate::sim::run::{REQUESTS, answered, finish, healthy, judge, settle};
use crate::sim::scenarios::read_only::{FOR_GOOD, LOOK_MS};
use crate::sim::schedule::{Fault, MS};
use crate::sim::workload::{Request, Workload};

const SEEDS: std::ops::Range<u64> = 0..3;

/// Far below the default replacement time.
const LIMIT_MS: u64 = 60_000;

/// The volume is on nodes 1 to 3. With `replaces`, the leader replaces offline disks in seconds.
fn cluster(seed: u64, nodes: u32, replaces: bool) -> Cluster {
    let mut rng = Rng::new(seed);
    let mut setup = node::tests::cluster().setup;
    (setup.shape.nodes, setup.operators) = (nodes, replaces);
    let workload = Workload::generate(&mut rng, setup.shape.size_bytes / 512, MS, 1);
    Cluster::new(setup, workload, REQUESTS, rng)
}

fn write(cluster: &mut Cluster) {
    for (first, count) in cluster.workload.everything() {
        let write = Request {
            kind: Kind::Write,
            trim: false,
            first,
            count,
            fua: true,
        };
        cluster.submit(cluster.newest, write);
    }
}

fn open_and_write(cluster: &mut Cluster) {
    cluster.heal();
    settle(cluster).unwrap();
    write(cluster);
    settle(cluster).unwrap();
}

fn lose(cluster: &mut Cluster, node: u32) {
    let down = FOR_GOOD;
    cluster.fault(Fault::Crash { node, down });
}

fn apply(cluster: &mut Cluster, operation: Operation) {
    cluster.metadata.must(operation);
    cluster.metadata_changed();
}

fn run_until(cluster: &mut Cluster, what: &str, is_done: impl Fn(&mut Cluster) -> bool) {
    let end = cluster.in_ms(LIMIT_MS);
    while !is_done(cluster) {
        assert!(cluster.now() < end, "timed out waiting for {what}");
        cluster.run_until(cluster.in_ms(LOOK_MS));
        healthy(cluster).unwrap();
    }
}

fn is_idle(cluster: &Cluster) -> bool {
    let client = &cluster.clients[&cluster.newest];
    client.serving && client.in_flight.is_empty()
}

/// Brings all nodes back, and checks the data through a client and on every replica.
fn verify(cluster: &mut Cluster, offline: &[u32]) {
    offline.iter().for_each(|node| cluster.start_node(*node));
    cluster.heal();
    settle(cluster).unwrap();
    finish(cluster).unwrap();
    judge(cluster).unwrap();
}

/// Closes the volume, applies `before`, loses every original node in turn, and applies `after`.
fn survives_without_a_client(seed: u64, before: &[Operation], after: Operation) {
    let cluster = &mut cluster(seed, 6, true);
    open_and_write(cluster);
    let client = cluster.newest;
    cluster.close(client);
    answered(cluster, client).unwrap();
    before.iter().for_each(|o| apply(cluster, o.clone()));
    for node in 1..=3 {
        lose(cluster, node);
        run_until(cluster, "the rebuild", |cluster| {
            let volume = cluster.metadata.volume();
            !volume.disks().contains(&disk_id(node)) && volume.is_at_rest()
        });
    }
    apply(cluster, after);
    cluster.new_client(false);
    verify(cluster, &[1, 2, 3]);
}

#[test]
fn a_published_volume_without_a_client_outlives_its_nodes() {
    let (volume, node) = (VOLUME, "node1".to_owned());
    let publish = [Operation::PublishVolume {
        volume,
        node: node.clone(),
        mode: AttachMode::Exclusive,
    }];
    let unpublish = Operation::UnpublishVolume { volume, node };
    SEEDS.for_each(|seed| survives_without_a_client(seed, &publish, unpublish.clone()));
}

#[test]
fn a_volume_in_the_trash_outlives_its_nodes() {
    let trash = [
        Operation::SetTrashRetention {
            pool: "pool".to_owned(),
            seconds: 3600,
        },
        Operation::TrashVolume {
            volume: VOLUME,
            now_unix_ms: 1,
        },
    ];
    let restore = Operation::RestoreVolume {
        volume: VOLUME,
        name: String::new(),
    };
    SEEDS.for_each(|seed| survives_without_a_client(seed, &trash, restore.clone()));
}

#[test]
fn a_volume_that_is_first_opened_without_a_node_is_completed_when_it_returns() {
    for seed in SEEDS {
        let cluster = &mut cluster(seed, 3, false);
        lose(cluster, 3);
        cluster.new_client(false);
        run_until(cluster, "the open", |cluster| is_idle(cluster));
        write(cluster);
        run_until(cluster, "the writes", |cluster| is_idle(cluster));
        // It is stale, or rebuilding if the leader had not yet missed the node's heartbeats.
        let third = cluster.metadata.volume().groups[0][2];
        assert_ne!(third.state, ReplicaState::InSync);
        verify(cluster, &[3]);
    }
}

#[test]
fn writes_resume_on_a_copy_of_the_last_replica() {
    for seed in SEEDS {
        let cluster = &mut cluster(seed, 5, false);
        open_and_write(cluster);
        lose(cluster, 1);
        lose(cluster, 2);
        write(cluster);
        // No disk reaches the replacement time.
        cluster.metadata.leadership.start(Loops::Relocation);
        run_until(cluster, "the writes", |cluster| is_idle(cluster));
        verify(cluster, &[1, 2]);
    }
}
