//! Whole clusters in one process, over real TCP on loopback and real directories.

mod cluster;
mod consensus;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use ashlar_proto::ids::NodeId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use tempfile::TempDir;
use tonic::Code;
use tonic::transport::Channel;

use super::{Options, Running, TicketTimes};
use crate::raft::config::Tuning;
use crate::raft::network::channel;

const PATIENCE: Duration = Duration::from_secs(30);

struct Cluster {
    directory: TempDir,
    addresses: BTreeMap<u64, SocketAddr>,
    members: BTreeMap<u64, Running>,
    initial: u64,
    tuning: Tuning,
    /// The members that start with the hold of the feature level.
    holders: Vec<u64>,
    replace_after: Duration,
}

/// An address that stays free: below the kernel's range for outgoing connections, and given out once.
fn free_address() -> SocketAddr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id() * 64;
    loop {
        let port = 10_000 + (first + NEXT.fetch_add(1, Ordering::Relaxed)) % 10_000;
        let address = SocketAddr::from(([127, 0, 0, 1], port as u16));
        if std::net::TcpListener::bind(address).is_ok() {
            return address;
        }
    }
}

fn id(n: u8) -> Vec<u8> {
    vec![n; 16]
}

fn request() -> Vec<u8> {
    crate::model::RequestKey::generate().0.to_vec()
}

async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, mut f: impl FnMut() -> F) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(value) = f().await {
            return value;
        }
        assert!(Instant::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

impl Cluster {
    async fn start(initial: u64) -> Self {
        Self::tuned(initial, Tuning::default()).await
    }

    /// No member runs yet.
    fn new(initial: u64, tuning: Tuning) -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            addresses: (1..=initial).map(|i| (i, free_address())).collect(),
            members: BTreeMap::new(),
            initial,
            tuning,
            holders: Vec::new(),
            replace_after: Duration::from_secs(600),
        }
    }

    async fn tuned(initial: u64, tuning: Tuning) -> Self {
        Self::new(initial, tuning).started().await
    }

    async fn started(mut self) -> Self {
        for i in 1..=self.initial {
            self.start_member(i).await;
        }
        self.leader().await;
        eventually("all take part", || async {
            let mut members = self.members.keys();
            members.all(|i| self.is_known_to(*i)).then_some(())
        })
        .await;
        self
    }

    /// Whether a member knows the cluster's name.
    fn is_known_to(&self, i: u64) -> bool {
        !self.members[&i]
            .member
            .context
            .consensus
            .state()
            .cluster()
            .is_nil()
    }

    fn options(&mut self, i: u64) -> Options {
        let listen = *self.addresses.entry(i).or_insert_with(free_address);
        let first = self.addresses.iter().filter(|(j, _)| **j <= self.initial);
        let first: BTreeMap<_, _> = first.map(|(j, a)| (*j, a.to_string())).collect();
        let joins = i > self.initial;
        Options {
            id: i,
            listen,
            advertise: None,
            data: self.directory.path().join(i.to_string()),
            join: if joins {
                first.values().cloned().collect()
            } else {
                Vec::new()
            },
            bootstrap: if joins { BTreeMap::new() } else { first },
            replace_after: self.replace_after,
            local_after: Duration::from_secs(600),
            forget_after: None,
            scrub_interval: None,
            tls: None,
            tickets: TicketTimes::default(),
            to_recover: false,
            backups: None,
            tuning: self.tuning,
        }
    }

    async fn start_member(&mut self, i: u64) {
        let options = self.options(i);
        // The database of a member that was just killed may still be locked for a moment.
        let running = eventually("start", || async {
            let started = crate::unstable::start_member(options.clone(), self.holders.contains(&i));
            started.await.ok()
        })
        .await;
        running.member.context.leader.liveness().scripted.expected = true;
        self.members.insert(i, running);
        self.keep_alive(1..=9);
        self.await_slow_holders(true);
    }

    /// Chooses whether snapshots wait for their primaries beyond the usual limit.
    fn await_slow_holders(&self, patient: bool) {
        for running in self.members.values() {
            let snapshots = &running.member.context.leader.snapshots;
            snapshots
                .patient
                .store(patient, std::sync::atomic::Ordering::Relaxed);
        }
    }

    /// Keeps these nodes alive without heartbeats. All others time out.
    fn keep_alive(&self, nodes: impl IntoIterator<Item = u8>) {
        let nodes: BTreeSet<_> = nodes.into_iter().map(|n| NodeId([n; 16])).collect();
        for running in self.members.values() {
            let mut liveness = running.member.context.leader.liveness();
            liveness.scripted.alive.clone_from(&nodes);
        }
    }

    async fn kill(&mut self, i: u64) {
        self.members.remove(&i).unwrap().kill().await;
    }

    /// A leader that a majority confirms.
    async fn leader(&self) -> u64 {
        eventually("leader", || async {
            for (i, running) in &self.members {
                if running.member.context.consensus.is_leader()
                    && running.member.context.consensus.linearize().await.is_ok()
                {
                    return Some(*i);
                }
            }
            None
        })
        .await
    }

    async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self.members.keys().find(|i| **i != leader).unwrap()
    }

    fn client(&self, i: u64) -> MetadataClient<Channel> {
        MetadataClient::new(channel(&self.addresses[&i].to_string(), None).unwrap())
    }

    /// Three nodes with a disk each, and a pool.
    async fn populate(&self) {
        let mut client = self.client(self.leader().await);
        for n in 1..=3 {
            register(&mut client, n).await;
        }
        let pool = pb::CreatePoolRequest {
            request_id: request(),
            name: "p".into(),
            spec: None,
        };
        client.create_pool(pool).await.unwrap();
    }

    /// How many vote, when no change of that is under way: until its end the former majority is needed, too.
    async fn voters(&self) -> usize {
        use openraft::async_runtime::WatchReceiver as _;
        eventually("no change of members", || async {
            let metrics = self.members[&self.leader().await]
                .member
                .context
                .consensus
                .raft()
                .metrics();
            let metrics = metrics.borrow_watched();
            let stored = &metrics.membership_config;
            match &stored.membership().get_joint_config()[..] {
                [voters] if *stored.log_id() <= metrics.last_applied => Some(voters.len()),
                _ => None,
            }
        })
        .await
    }
}

async fn register(client: &mut MetadataClient<Channel>, n: u8) {
    let node = pb::RegisterNodeRequest {
        request_id: request(),
        node_id: id(n),
        name: format!("node-{n}"),
        admin_address: "127.0.0.1:1".into(),
        speaks_level: 2,
        ..Default::default()
    };
    client.register_node(node).await.unwrap();
    let disk = pb::RegisterDiskRequest {
        request_id: request(),
        disk_id: id(100 + n),
        node_id: id(n),
        data_address: format!("127.0.0.{n}:2"),
        capacity_bytes: 1 << 30,
        incarnation: 1,
        ..Default::default()
    };
    client.register_disk(disk).await.unwrap();
}

/// Sends a heartbeat for each node.
async fn beat(client: &mut MetadataClient<Channel>) {
    for n in 1..=3 {
        client.heartbeat(heartbeat(n, Vec::new())).await.unwrap();
    }
}

fn heartbeat(n: u8, volumes: Vec<Vec<u8>>) -> pb::HeartbeatRequest {
    let disk = pb::DiskStatus {
        disk_id: id(100 + n),
        used_bytes: 4096,
        capacity_bytes: 1 << 30,
        incarnation: 1,
        volumes,
        ..Default::default()
    };
    pb::HeartbeatRequest {
        node_id: id(n),
        disks: vec![disk],
        speaks_level: 2,
        ..Default::default()
    }
}

async fn create(
    client: &mut MetadataClient<Channel>,
    name: &str,
) -> Result<pb::Volume, tonic::Status> {
    let create = pb::CreateVolumeRequest {
        request_id: request(),
        name: name.into(),
        size_bytes: 1 << 20,
        pool: "p".into(),
        ..Default::default()
    };
    client
        .create_volume(create)
        .await
        .map(tonic::Response::into_inner)
}

async fn get(
    client: &mut MetadataClient<Channel>,
    name: &str,
) -> Result<pb::Volume, tonic::Status> {
    let get = pb::GetVolumeRequest {
        name: name.into(),
        ..Default::default()
    };
    client
        .get_volume(get)
        .await
        .map(tonic::Response::into_inner)
}

fn open(volume: &pb::Volume, client: u8) -> pb::OpenVolumeRequest {
    pb::OpenVolumeRequest {
        request_id: request(),
        volume_id: volume.volume_id.clone(),
        client_id: id(client),
        client_name: "test".into(),
        speaks_level: 2,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_heartbeat_through_a_follower_revives_only_its_node() {
    let cluster = Cluster::start(3).await;
    cluster.populate().await;
    let follower = cluster.follower().await;
    let alive = || async {
        let listed = cluster
            .client(follower)
            .list_nodes(pb::ListNodesRequest {})
            .await
            .ok()?;
        let alive = listed
            .into_inner()
            .nodes
            .into_iter()
            .filter(|node| node.alive);
        Some(alive.map(|node| node.node_id[0]).collect::<Vec<_>>())
    };
    cluster.keep_alive([]);
    eventually("all nodes time out", || async {
        alive().await?.is_empty().then_some(())
    })
    .await;
    eventually("node 1 is alive", || async {
        cluster
            .client(follower)
            .heartbeat(heartbeat(1, Vec::new()))
            .await
            .ok()?;
        (alive().await? == [1]).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_forwards_mutations_reads_and_heartbeats() {
    let cluster = Cluster::start(3).await;
    cluster.populate().await;
    let mut follower = cluster.client(cluster.follower().await);
    let volume = create(&mut follower, "v").await.unwrap();
    assert_eq!(volume.groups[0].replicas.len(), 3);
    assert_eq!(get(&mut follower, "v").await.unwrap(), volume);
    assert_eq!(
        get(&mut follower, "w").await.unwrap_err().code(),
        Code::NotFound
    );
    let beat = follower
        .heartbeat(heartbeat(1, Vec::new()))
        .await
        .unwrap()
        .into_inner();
    assert!(beat.known && beat.drop.is_empty());
    let unknown = follower
        .heartbeat(heartbeat(77, Vec::new()))
        .await
        .unwrap()
        .into_inner();
    assert!(!unknown.known);
    // Of a disk that failed while it was opened only the name is known; the first was never registered.
    let mut without = heartbeat(2, Vec::new());
    let failed = |disk| pb::DiskStatus {
        disk_id: id(disk),
        failed: true,
        ..Default::default()
    };
    without.disks = vec![failed(99), failed(102)];
    let answer = follower.heartbeat(without).await.unwrap().into_inner();
    assert!(answer.known, "it would register for ever");
    let disks = follower
        .list_disks(pb::ListDisksRequest::default())
        .await
        .unwrap()
        .into_inner()
        .disks;
    assert_eq!(disks.len(), 3);
    assert!(disks.iter().any(|d| d.alive && d.used_bytes == 4096));
    let failed = disks.iter().filter(|d| d.failed);
    let failed: Vec<_> = failed.map(|d| d.disk_id.clone()).collect();
    assert_eq!(failed, [id(102)], "its replicas get other disks at once");
    // An exclusive hold, a retry with the same request, a takeover refused.
    let first = open(&volume, 1);
    let granted = follower
        .open_volume(first.clone())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(granted.volume.as_ref().unwrap().epoch, 1);
    assert!(
        granted.previous_clean && granted.disks.len() == 3 && granted.cluster_id != vec![0; 16]
    );
    assert_eq!(
        follower
            .open_volume(first)
            .await
            .unwrap()
            .into_inner()
            .volume,
        granted.volume
    );
    let refused = follower.open_volume(open(&volume, 2)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_survives_its_leader_and_takes_it_back() {
    let mut cluster = Cluster::start(3).await;
    cluster.populate().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    create(&mut cluster.client(follower), "before")
        .await
        .unwrap();
    cluster.kill(leader).await;
    let killed = Instant::now();
    // Routed until a new leader is there: the client sees no error.
    create(&mut cluster.client(follower), "during")
        .await
        .unwrap();
    println!("served again after {:?}", killed.elapsed());
    cluster.start_member(leader).await;
    eventually("the old leader serves", || async {
        get(&mut cluster.client(leader), "during").await.ok()
    })
    .await;
    eventually("the old leader catches up", || async {
        cluster.members[&leader]
            .member
            .context
            .consensus
            .state()
            .volume_by_name("during")
            .map(|_| ())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_nothing_is_answered() {
    let mut cluster = Cluster::start(3).await;
    cluster.populate().await;
    let leader = cluster.leader().await;
    create(&mut cluster.client(leader), "v").await.unwrap();
    let others: Vec<u64> = (1..=3).filter(|i| *i != leader).collect();
    for i in &others {
        cluster.kill(*i).await;
    }
    let mut client = cluster.client(leader);
    assert_eq!(
        get(&mut client, "v").await.unwrap_err().code(),
        Code::Unavailable
    );
    assert_eq!(
        create(&mut client, "w").await.unwrap_err().code(),
        Code::Unavailable
    );
    // Nor heartbeats: the others may have another leader, which has to hear them.
    assert!(!hears(&cluster, leader).await);
    cluster.start_member(others[0]).await;
    eventually("majority is back", || async {
        get(&mut cluster.client(leader), "v").await.ok()
    })
    .await;
}

/// Whether a member answers a heartbeat at once.
async fn hears(cluster: &Cluster, i: u64) -> bool {
    let mut client = cluster.client(i);
    let beat = client.heartbeat(heartbeat(1, Vec::new()));
    let answered = tokio::time::timeout(Duration::from_secs(1), beat).await;
    answered.is_ok_and(|answer| answer.is_ok())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_write_says_so_and_hears_nobody_any_more() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    beat(&mut cluster.client(1)).await;
    let failed = &cluster.members[&1];
    // As an error of its disk ends it.
    failed
        .member
        .context
        .consensus
        .raft()
        .shutdown()
        .await
        .unwrap();
    let why = tokio::time::timeout(PATIENCE, failed.ended()).await;
    let why = why.expect("its process goes on").to_string();
    assert!(why.contains("start it again"), "{why}");
    eventually("nobody is heard", || async {
        (!hears(&cluster, 1).await).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_survives_a_restart_of_all() {
    let mut cluster = Cluster::start(3).await;
    cluster.populate().await;
    let volume = create(&mut cluster.client(1), "v").await.unwrap();
    cluster
        .client(2)
        .open_volume(open(&volume, 1))
        .await
        .unwrap();
    for i in 1..=3 {
        cluster.kill(i).await;
    }
    // As a power loss soon after the first start may leave it.
    std::fs::write(cluster.directory.path().join("2/id"), "").unwrap();
    for i in 1..=3 {
        cluster.start_member(i).await;
    }
    cluster.leader().await;
    let found = get(&mut cluster.client(3), "v").await.unwrap();
    assert_eq!((found.epoch, found.holder.unwrap().client_id), (1, id(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_member_gets_a_snapshot() {
    let tuning = Tuning {
        snapshot_entries: 50,
        kept_entries: 5,
        ..Tuning::default()
    };
    let mut cluster = Cluster::tuned(3, tuning).await;
    cluster.populate().await;
    let lagging = cluster.follower().await;
    cluster.kill(lagging).await;
    let mut client = cluster.client(cluster.leader().await);
    for i in 0..200 {
        beat(&mut client).await;
        create(&mut client, &format!("v{i}")).await.unwrap();
    }
    let leader = cluster.leader().await;
    eventually("log purged", || async {
        use openraft::async_runtime::WatchReceiver;
        let purged = cluster.members[&leader]
            .member
            .context
            .consensus
            .raft()
            .metrics()
            .borrow_watched()
            .purged;
        purged.filter(|id| id.index > 100)
    })
    .await;
    cluster.start_member(lagging).await;
    eventually("caught up", || async {
        (cluster.members[&lagging]
            .member
            .context
            .consensus
            .state()
            .volume_count()
            == 200)
            .then_some(())
    })
    .await;
    // And it starts from that snapshot.
    cluster.kill(lagging).await;
    cluster.start_member(lagging).await;
    assert!(
        cluster.members[&lagging]
            .member
            .context
            .consensus
            .state()
            .volume_count()
            > 100
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_join_and_leave() {
    let mut cluster = Cluster::start(3).await;
    cluster.populate().await;
    for i in 4..=5 {
        cluster.start_member(i).await;
        let expected = i as usize;
        eventually("joined", || async {
            (cluster.voters().await == expected).then_some(())
        })
        .await;
    }
    let mut client = cluster.client(5);
    beat(&mut client).await;
    create(&mut client, "v").await.unwrap();
    // The leader itself leaves: it hands over first.
    let leader = cluster.leader().await;
    let mut client = cluster.client(cluster.follower().await);
    let remove = pb::RemoveMemberRequest {
        request_id: request(),
        id: leader,
    };
    let left = client.remove_member(remove).await.unwrap().into_inner();
    assert!(left.members.iter().all(|m| m.id != leader));
    cluster.kill(leader).await;
    assert_eq!(cluster.voters().await, 4);
    get(&mut cluster.client(cluster.follower().await), "v")
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_replica_is_rebuilt_when_its_disk_is_heard_of() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    // Nobody sends heartbeats: all die.
    cluster.keep_alive([]);
    eventually("node 1 is dead", || async {
        let nodes = cluster
            .client(1)
            .list_nodes(pb::ListNodesRequest {})
            .await
            .unwrap()
            .into_inner()
            .nodes;
        nodes.iter().all(|n| !n.alive).then_some(())
    })
    .await;
    let epoch = client
        .open_volume(open(&volume, 1))
        .await
        .unwrap()
        .into_inner()
        .volume
        .unwrap()
        .epoch;
    let change = pb::ChangeReplicasRequest {
        request_id: request(),
        volume_id: volume.volume_id.clone(),
        client_id: id(1),
        epoch,
        changes: vec![pb::ReplicaChange {
            group: 0,
            disk_id: id(101),
            state: pb::ReplicaState::Stale.into(),
            incarnation: 0,
            silent_ms: 0,
        }],
        ticket: Vec::new(),
    };
    assert!(
        client
            .change_replicas(change)
            .await
            .unwrap()
            .into_inner()
            .applied
    );
    beat(&mut client).await;
    let rebuilding = eventually("rebuild begins", || async {
        let volume = get(&mut cluster.client(1), "v").await.unwrap();
        volume.groups[0]
            .replicas
            .iter()
            .find(|r| r.state() == pb::ReplicaState::Rebuilding)
            .copied_epoch()
    })
    .await;
    assert_eq!(rebuilding, epoch + 2);
}

trait RebuildEpoch {
    fn copied_epoch(self) -> Option<u64>;
}

impl RebuildEpoch for Option<&pb::Replica> {
    fn copied_epoch(self) -> Option<u64> {
        self.map(|r| r.rebuild_epoch)
    }
}
