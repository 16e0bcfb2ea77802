//! RWX file systems with real NFS servers and clients, while servers are killed, frozen and stopped.
//!
//! The test plays the RWX controller, and moves the service address as kube-proxy would.
#![expect(clippy::unwrap_used, reason = "tests")]

mod encrypted;

use std::time::{Duration, Instant};

use ashlar_tests::e2e::csi::CsiNode;
use ashlar_tests::e2e::uml::{Network, PROGRAMS};
use ashlar_tests::e2e::{Cluster, have, report_stall, times, wait_until};

use self::encrypted::a_share_outlives_its_servers_and_opens_with_its_key_only;

const MINUTE: Duration = Duration::from_secs(60);
/// Nodes whose pods use a share.
const CLIENTS: u32 = 2;
/// Nodes for its servers: one and its successor's.
const SERVERS: u32 = 2;

struct World {
    /// By number, from 1; a node that lost its power is none.
    nodes: Vec<Option<CsiNode>>,
    cluster: Cluster,
    network: Network,
    /// How many shares there were; all below is of the last one.
    shares: u32,
    volume: String,
    generation: u32,
}

/// Address of the pod that a server runs in.
fn pod(number: u32) -> String {
    format!("10.77.0.2{number}")
}

/// Makes the network namespace of that pod.
fn pod_network(number: u32) -> String {
    format!(
        "ip netns add pod; ip link add link vec0 name eth0 netns pod type macvlan mode bridge\n\
         ip -n pod addr add {}/24 dev eth0; ip -n pod link set lo up; ip -n pod link set eth0 up",
        pod(number)
    )
}

/// A cluster, nodes that use shares, and nodes for their servers; None if the machine lacks something.
fn world() -> Option<World> {
    let mut programs = PROGRAMS.to_vec();
    programs.extend([
        "mkfs.ext4",
        "fio",
        "iptables-legacy",
        "mount.nfs",
        "rpc.mountd",
    ]);
    programs.extend(["nfsdcld", "exportfs", "ganesha.nfsd", "fsfreeze", "flock"]);
    if !have(&programs) {
        return None;
    }
    let count = CLIENTS + SERVERS;
    let network = Network::new(count);
    let cluster = Cluster::up(network.cluster());
    cluster.ok(&["pool", "create", "default"]);
    let nodes = CsiNode::boot_all(&network, &cluster, count);
    let mut world = World {
        nodes: nodes.into_iter().map(Some).collect(),
        cluster,
        network,
        shares: 0,
        volume: String::new(),
        generation: 0,
    };
    for number in 1..=count {
        world.prepare(number);
    }
    Some(world)
}

impl World {
    fn node(&mut self, number: u32) -> &mut CsiNode {
        self.nodes[number as usize - 1].as_mut().unwrap()
    }

    fn ok(&mut self, number: u32, script: &str) -> String {
        self.node(number).ok(script)
    }

    /// Boots a node that has lost its power.
    fn boot(&mut self, number: u32) {
        let node = CsiNode::boot(&self.network, &self.cluster, number);
        self.nodes[number as usize - 1] = Some(node);
        self.prepare(number);
    }

    /// Gives a client a way to the share's address, and another node a network namespace for a pod.
    fn prepare(&mut self, number: u32) {
        let script = match number <= CLIENTS {
            true => "modprobe -a nfsv4 iptable_nat xt_nat; ip route add 10.96.0.0/16 dev vec0"
                .to_owned(),
            false => format!("modprobe -a nfsd macvlan; {}", pod_network(number)),
        };
        self.ok(number, &script);
    }

    /// Makes a volume for the next share, whose servers are in pods of their own.
    fn make(&mut self, name: &str, create: &str) {
        self.shares += 1;
        if self.shares > 1 {
            (CLIENTS + 1..=CLIENTS + SERVERS).for_each(|server| self.renew_pod(server));
        }
        self.volume = self.ok(1, &format!("csi create {name} {create} --mode writer"));
    }

    /// What clients know the share by. No machine has this address: each node translates it, as the ClusterIP of a Service.
    fn address(&self) -> String {
        format!("10.96.0.{}", self.shares)
    }

    /// Ends a share in order: its clients first.
    fn end(&mut self, number: u32, server: u32) {
        for client in 1..=CLIENTS {
            let r#use = self.r#use(client);
            self.ok(client, &format!("csi down {}", r#use));
        }
        self.stop(number, server);
    }

    /// Gives the volume to a node and starts a server there; number of its script.
    fn serve(&mut self, number: u32, how: &str) -> u32 {
        let volume = self.volume.clone();
        self.ok(1, &format!("csi attach {volume} --node node-{number}"));
        self.start(number, how)
    }

    fn start(&mut self, number: u32, how: &str) -> u32 {
        let server = self.launch(number, how);
        let generation = self.generation;
        // Seen from here: whoever asked in the node would take the time of its only processor from the server.
        wait_until("serving the RWX file system", 5 * MINUTE, || {
            let log = self.share_log(number);
            let (status, output) = self.node(number).attach.peek(server);
            assert_eq!(status, None, "{output}\n{log}");
            // There may be the log of an older one.
            let (_, own) = log.split_once(&format!("generation={generation} "))?;
            own.contains("serving the RWX file system").then_some(())
        });
        server
    }

    /// Starts a server and does not wait for it; number of its script.
    fn launch(&mut self, number: u32, how: &str) -> u32 {
        self.generation += 1;
        let (volume, generation) = (self.volume.clone(), self.generation);
        let metadata = self.cluster.metadata();
        let script = format!(
            "exec ip netns exec pod /share/csi-driver share-server --volume {volume} --generation {generation} \
             --node node-{number} --insecure --metadata {metadata} {how} 2>/share/share.log"
        );
        self.node(number).attach.background(&script)
    }

    /// Ends all processes of a server's pod, as kubelet does in the end, then its network. nfsd is none of them, and goes on.
    fn kill(&mut self, number: u32, server: u32) {
        self.ok(
            number,
            "kill -9 $(pgrep -f 'share-server --volume') $(pgrep rpc.mountd) $(pgrep nfsdcld)",
        );
        let (status, _) = self.node(number).attach.finish(server, MINUTE);
        assert_ne!(status, 0);
        self.renew_pod(number);
    }

    /// Gives the next server on a node another pod's network.
    fn renew_pod(&mut self, number: u32) {
        let network = pod_network(number);
        self.ok(
            number,
            &format!("ip -n pod link del eth0; ip netns del pod\n{network}"),
        );
    }

    /// Ends a server in order.
    fn stop(&mut self, number: u32, server: u32) {
        self.ok(number, "kill $(pgrep -f 'share-server --volume' | head -1)");
        let (status, output) = self.node(number).attach.finish(server, MINUTE);
        assert_eq!(status, 0, "{output}\n{}", self.share_log(number));
    }

    /// A script that translates the share's address to the pod on a node, for new connections.
    fn translation(&self, number: u32) -> String {
        format!(
            "iptables-legacy -t nat -F OUTPUT && iptables-legacy -t nat -A OUTPUT -d {} -j DNAT --to-destination {}",
            self.address(),
            pod(number)
        )
    }

    /// Does that on all clients at once.
    fn point(&mut self, number: u32) {
        let rules = self.translation(number);
        let scripts = (1..=CLIENTS).map(|client| self.node(client).attach.node.start(&rules));
        let scripts: Vec<u32> = scripts.collect();
        for (client, script) in (1..=CLIENTS).zip(scripts) {
            self.node(client).attach.node.finish(script, MINUTE);
        }
    }

    /// What the controller does when a server is gone.
    fn fail_over(&mut self, from: u32, to: u32, how: &str) -> u32 {
        let server = self.replace(from, to, how);
        self.point(to);
        server
    }

    /// The first part of it: there is a successor, and clients know nothing of it yet.
    fn replace(&mut self, from: u32, to: u32, how: &str) -> u32 {
        let volume = self.volume.clone();
        self.ok(
            1,
            &format!(
                "csi detach {volume} --node node-{from}; csi attach {volume} --node node-{to}"
            ),
        );
        self.start(to, how)
    }

    /// Arguments with which a client uses the share.
    fn r#use(&self, client: u32) -> String {
        format!(
            "{} --node node-{client} --mode rwx --context shareAddress={}",
            self.volume,
            self.address()
        )
    }

    /// Mounts the share for a pod; its path.
    fn up(&mut self, client: u32) -> String {
        let r#use = self.r#use(client);
        self.ok(client, &format!("csi up {}", r#use))
    }

    fn share_log(&self, number: u32) -> String {
        let log = self
            .cluster
            .scratch(&format!("node{number}"))
            .join("share.log");
        std::fs::read_to_string(log).unwrap_or_default()
    }
}

/// fio that writes files in a directory directly, verifies them, and stops at the first error.
fn fio(directory: &str, seconds: u32) -> String {
    format!(
        "mkdir -p {directory} && cd {directory} && fio --name=v --size=8m --nrfiles=2 --rw=randwrite --bs=4k-64k --ioengine=psync \
         --direct=1 --fsync=16 --verify=crc32c --verify_fatal=1 --verify_backlog=64 --rate_iops=100 --time_based --runtime={seconds} \
         --output-format=json --output=/share/fio.json"
    )
}

/// The longest time that a request of a finished fio took, in seconds.
fn longest(node: &CsiNode) -> f64 {
    let text = std::fs::read_to_string(node.attach.share("fio.json")).unwrap();
    let report: serde_json::Value = serde_json::from_str(&text).unwrap();
    let job = &report["jobs"][0];
    assert_eq!(job["error"], 0, "{text}");
    assert!(job["write"]["total_ios"].as_u64() > Some(50), "{text}");
    [
        "/read/clat_ns/max",
        "/write/clat_ns/max",
        "/sync/lat_ns/max",
    ]
    .iter()
    .filter_map(|at| job.pointer(at)?.as_f64())
    .fold(0.0, f64::max)
        / 1e9
}

/// Prints the MiB that the processes of a share's server have for themselves. (The kernel's has 8 MiB besides, for requests.)
const MEMORY: &str = "for p in $(pgrep -f 'share-server --volume') $(pgrep 'rpc.mountd|nfsdcld|ganesha.nfsd'); do \
    grep -s RssAnon /proc/$p/status; done | awk '{ n += $2 } END { print int(n / 1024) }'";
/// What the chart asks for a server's pod, and what it allows it (`csi.shares.resources`). NFS-Ganesha keeps what the kernel does elsewhere.
const MEMORY_MIB_MAX: [(&str, u32); 2] = [("kernel", 64), ("ganesha", 512)];

/// The longest stall that a failover may cause an application.
const STALL_MAX: Duration = Duration::from_secs(10);
/// What the controller needs to notice a death: it asks every second, and waits for an answer for another one.
const NOTICE: Duration = Duration::from_secs(2);

/// Whose end clients outlive: the kernel's server, or what `ASHLAR_SHARE_SERVER` names.
fn tested_server() -> String {
    let named = std::env::var("ASHLAR_SHARE_SERVER");
    format!("--server {}", named.as_deref().unwrap_or("kernel"))
}

#[test]
fn writes_and_locks_outlive_the_death_of_the_servers_node() {
    let rounds = times("ASHLAR_SHARE_ROUNDS", 1, 20);
    let Some(mut world) = world() else { return };
    world.make("shared", "$((512<<20))");
    let (mut serving, mut spare) = (3, 4);
    let how = tested_server();
    world.serve(serving, &how);
    world.point(serving);
    let paths: Vec<String> = (1..=CLIENTS).map(|client| world.up(client)).collect();
    // One client has the lock all the time and writes through it; the other one tries to get it.
    let holder = format!(
        "exec 9>{0}/lock; flock 9; touch /share/locked\n\
         while [ ! -e /share/release ]; do echo held >&9 || exit 8; sleep 0.2; done",
        paths[0]
    );
    let holder = world.node(1).attach.background(&holder);
    world.ok(
        1,
        "for i in $(seq 300); do [ -e /share/locked ] && exit 0; sleep 0.1; done; exit 1",
    );
    let thief = format!(
        "while [ ! -e /share/release ]; do flock -n {0}/lock true && exit 7; sleep 0.1; done\n\
         touch /share/waits; flock -w 30 {0}/lock true",
        paths[1]
    );
    let thief = world.node(2).attach.background(&thief);
    let mut stalls = Vec::new();
    for round in 1..=rounds {
        let runs: Vec<u32> = (1..=CLIENTS)
            .map(|client| {
                let directory = format!("{}/{client}", paths[client as usize - 1]);
                let node = world.node(client);
                node.attach.background(&fio(&directory, 35))
            })
            .collect();
        std::thread::sleep(Duration::from_secs(8));
        let dead = world.nodes[serving as usize - 1].take().unwrap();
        let died = Instant::now();
        dead.attach.node.power_off();
        std::thread::sleep(NOTICE.saturating_sub(died.elapsed()));
        world.fail_over(serving, spare, &how);
        for (client, run) in (1..=CLIENTS).zip(runs) {
            let (status, output) = world.node(client).attach.finish(run, MINUTE * 3);
            assert_eq!(
                status,
                0,
                "client {client}: {output}\n{}",
                world.share_log(spare)
            );
            let stall = longest(world.node(client));
            println!("round {round}, client {client}: longest request {stall:.1} s");
            stalls.push(stall);
        }
        world.boot(serving);
        (serving, spare) = (spare, serving);
    }
    // Who waits for the lock may have it only after that: first it must have stopped trying.
    world.ok(2, "touch /share/release");
    wait_until("client 2 waits for the lock", MINUTE, || {
        let (status, output) = world.node(2).attach.peek(thief);
        assert_eq!(status, None, "it had the lock too early: {output}");
        let waits = world.node(2).attach.share("waits").exists();
        waits.then_some(())
    });
    world.ok(1, "touch /share/release");
    for (client, script) in [(1, holder), (2, thief)] {
        let (status, output) = world.node(client).attach.finish(script, MINUTE);
        assert_eq!(status, 0, "the lock of client {client}: {output}");
    }
    stalls.sort_by(f64::total_cmp);
    let (median, worst) = (stalls[stalls.len() / 2], stalls[stalls.len() - 1]);
    println!("{rounds} deaths: median stall {median:.1} s, worst {worst:.1} s");
    report_stall("a failover", Duration::from_secs_f64(worst), STALL_MAX);
}

scenarios! {
    mod shares in world();
    a_share_lives_on_the_kernels_server,
    a_share_lives_on_ganesha,
    a_mount_waits_until_the_address_leads_to_the_server,
    a_frozen_server_that_wakes_up_after_its_successor_cannot_write,
    a_server_that_is_killed_has_a_successor_on_the_same_node,
    a_share_outlives_its_servers_and_opens_with_its_key_only,
    a_client_gets_rid_of_a_share_whose_server_is_gone_for_good,
}

fn a_frozen_server_that_wakes_up_after_its_successor_cannot_write(world: &mut World) {
    world.make("frozen", "$((256<<20))");
    let old = world.serve(3, "--server kernel");
    world.point(3);
    let path = world.up(1);
    world.ok(1, &format!("echo before >{path}/f; sync {path}/f"));
    // It is in the middle of writing when it freezes.
    let writer = world.node(1).attach.background(&format!(
        "for n in $(seq 150); do echo $n >{path}/n && sync {path}/n || exit 1; sleep 0.05; done"
    ));
    std::thread::sleep(Duration::from_secs(3));
    world.node(3).attach.node.freeze();
    let successor = world.replace(3, 4, "--server kernel");
    // Its client is still connected, and must not hear of the errors that it has now.
    world.node(3).attach.node.thaw();
    let (status, output) = world.node(3).attach.finish(old, MINUTE);
    let log = world.share_log(3);
    assert_ne!(status, 0, "{output}\n{log}");
    assert!(log.contains("exiting immediately"), "{log}");
    world.point(4);
    world.ok(1, &format!("echo after >{path}/f; sync {path}/f"));
    let (status, output) = world.node(1).attach.finish(writer, MINUTE * 4);
    assert_eq!(status, 0, "{output}");
    world.ok(
        1,
        &format!("test $(cat {path}/f) = after; test $(cat {path}/n) = 150"),
    );
    let other = world.up(2);
    world.ok(
        2,
        &format!("test $(cat {other}/f) = after; test $(cat {other}/n) = 150"),
    );
    // Nothing of the volume is left on the old node.
    let list = world.node(3).attach.json("list");
    assert_eq!(list, serde_json::json!([]), "{log}");
    world.end(4, successor);
}

/// Through the whole life of a share, by either server.
fn live(world: &mut World, name: &str) {
    world.make(name, "$((256<<20))");
    let volume = world.volume.clone();
    let how = &format!("--server {name}");
    let server = world.serve(3, how);
    world.point(3);
    let first = world.up(1);
    // With options, as of a StorageClass.
    let second = format!(
        "t=$(csi up {} --flag noatime,rsize=65536)\ngrep \" $t \" /proc/self/mountinfo | grep noatime | grep -q rsize=65536; echo $t",
        world.r#use(2)
    );
    let second = world.ok(2, &second);
    world.ok(
        1,
        &format!("echo hello >{first}/f; chown 1000:2000 {first}/f; test ! -e {first}/.ashlar-nfs"),
    );
    world.ok(
        2,
        &format!("test \"$(stat -c %u:%g {second}/f)\" = 1000:2000"),
    );
    // For a pod that only reads.
    let r#use = world.r#use(2);
    world.ok(
        2,
        &format!(
            "r=$(csi publish {0} --pod reader --readonly); test $(cat $r/f) = hello; if touch $r/x 2>/dev/null; then exit 9; fi\n\
             csi unpublish {0} --pod reader; csi stats {0}",
            r#use
        ),
    );
    let ask = |what: &str| format!("/share/ashlar-csi-call share {}:2050 {what}", pod(3));
    let status = world.ok(1, &ask("status"));
    assert!(status.contains("clients=2"), "{status}");
    let memory: u32 = world.ok(3, MEMORY).parse().unwrap();
    println!("a server of a share ({how}) has {memory} MiB");
    let most = MEMORY_MIB_MAX.iter().find(|(server, _)| *server == name);
    assert!((1..most.unwrap().1).contains(&memory), "{memory} MiB");
    // Writes wait while it is frozen, also if only one of two who asked for that thaws it, and go on by themselves.
    let frozen = world.ok(
        1,
        &format!(
            "{0}; {0}; {1} >/dev/null\nbegun=$(date +%s%N); echo x >{first}/g; sync {first}/g; echo $((($(date +%s%N)-begun)/1000000))\n{1}",
            ask("freeze 6000"),
            ask("thaw")
        ),
    );
    let (waited, was_frozen) = frozen.split_once('\n').unwrap();
    assert!(waited.parse::<u32>().unwrap() > 1500, "{frozen}");
    assert_eq!(was_frozen, "false", "{frozen}");
    // It grows while it is in use.
    world.cluster.ok(&["volume", "resize", name, "512MiB"]);
    world.ok(1, &ask("grow $((512<<20))"));
    let grown = world.ok(
        2,
        &format!(
            "csi stats {} | awk 'NR == 1 {{ print $2 }}'",
            world.r#use(2)
        ),
    );
    assert!(grown.parse::<u64>().unwrap() > 440 << 20, "{grown}");
    let log = world.share_log(3);
    for method in ["Freeze", "Thaw", "Grow"] {
        let told = format!("method=\"{method}\"");
        assert!(log.contains(&told), "{method} is not in the audit log");
    }
    // Its end is clean also with clients, who find their files with the next one.
    world.stop(3, server);
    assert_eq!(world.node(3).attach.json("list"), serde_json::json!([]));
    let server = world.serve(3, how);
    world.ok(1, &format!("test $(cat {first}/f) = hello"));
    for client in 1..=CLIENTS {
        let r#use = world.r#use(client);
        world.ok(client, &format!("csi down {0}; csi down {0}", r#use));
    }
    world.stop(3, server);
    // One node alone sees the same files.
    world.ok(
        1,
        &format!(
            "csi detach {volume} --node node-3; t=$(csi up {volume} --node node-1)\ntest $(cat $t/f) = hello; test ! -e $t/data\n\
             csi down {volume} --node node-1"
        ),
    );
}

fn a_share_lives_on_the_kernels_server(world: &mut World) {
    live(world, "kernel");
}

fn a_share_lives_on_ganesha(world: &mut World) {
    live(world, "ganesha");
}

/// As where kube-proxy is late: for longer than one try of the kernel takes, nobody answers.
fn a_mount_waits_until_the_address_leads_to_the_server(world: &mut World) {
    world.make("late", "$((256<<20))");
    let server = world.serve(3, "--server kernel");
    let (rules, r#use) = (world.translation(3), world.r#use(1));
    let script = format!(
        "(sleep 6; {rules}) &\nt=$(csi up {}); echo x >$t/f; sync $t/f",
        r#use
    );
    world.ok(1, &script);
    world.end(3, server);
}

fn a_server_that_is_killed_has_a_successor_on_the_same_node(world: &mut World) {
    world.make("killed", "$((256<<20))");
    let old = world.serve(4, "--server kernel");
    world.point(4);
    let path = world.up(1);
    world.ok(1, &format!("echo x >{path}/f; sync {path}/f"));
    world.kill(4, old);
    let successor = world.serve(4, "--server kernel");
    world.ok(
        1,
        &format!("test $(cat {path}/f) = x; echo y >{path}/f; sync {path}/f"),
    );
    world.end(4, successor);
}

fn a_client_gets_rid_of_a_share_whose_server_is_gone_for_good(world: &mut World) {
    world.make("lost", "$((256<<20))");
    world.serve(3, "--server auto");
    world.point(3);
    let path = world.up(1);
    world.ok(1, &format!("echo x >{path}/f; sync {path}/f"));
    let dead = world.nodes[2].take().unwrap();
    dead.attach.node.power_off();
    let r#use = world.r#use(1);
    // Kubelet's request for statistics blocks in the kernel, and keeps the pod's mount busy.
    world.ok(
        1,
        &format!(
            "timeout 3 /share/ashlar-csi-call stats {} || test $? = 124",
            r#use
        ),
    );
    world.ok(1, &format!("csi down {}; test ! -e {path}", r#use));
    wait_until("no mount is left", MINUTE, || {
        let mounts = world.ok(1, "grep -c ' nfs4 ' /proc/self/mountinfo || true");
        (mounts == "0").then_some(())
    });
}
