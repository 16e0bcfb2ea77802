//! One seed from beginning to end: load and faults, healing, convergence, final reads, power cycle,
//! judgement.

use std::hint::black_box;
use std::sync::Once;

use ashlar_platform::planted::PlantedBug;
use ashlar_platform::sim::{NetworkConfig, Rng};

use super::cluster::{Cluster, Setup, Timer, Trace};
use super::history::Kind;
use super::metadata::Shape;
use super::node::{self, Backend, Node};
use super::oracle::convergence::audit;
use super::oracle::{self, conservation, space};
use super::panics::caught;
use super::scenarios::{
    clones, full_disks, growth, isolated_node, multi_attach, read_only, rollbacks, scrubs,
    snapshots, splits,
};
use super::schedule::{self, Fault, MS, Schedule};
use super::workload::{Request as UserRequest, Workload};

/// Once faults stop, everything must be well within this time. The longest chain is: a lease of 2 s, an
/// opener's patience, several exclusions and rebuilds that interrupt each other.
pub(super) const SETTLE_MS: u64 = 40_000;
/// Added for a rebuild: the leader's longest back-off, and its reservation of a volume for a client
/// that took it from a daemon.
pub(super) const REBUILD_DELAY_MS: u64 = 30_000;
/// The time for a rebuild without a client.
pub(super) const OFFLINE_REBUILD_MS: u64 = SETTLE_MS + REBUILD_DELAY_MS;
/// Added after disk faults, because a rebuild waits this long for a block that no source can read.
const CORRUPT_SOURCE_MS: u64 = 60_000;
/// How often the end of settling is looked for.
const LOOK_MS: u64 = 20;
/// Requests right before power is lost everywhere.
const WRITES_BEFORE_POWER_LOSS: u32 = 12;
/// So long a node stays away: longer than a client waits for it whose other nodes lost power, too, and than an answer may take.
const AWAY_MS: u64 = SETTLE_MS + 5_000;
const FLUSH: UserRequest = UserRequest {
    kind: Kind::Flush,
    trim: false,
    first: 0,
    count: 0,
    fua: false,
};
/// Words that tell kinds of failures apart.
const KIND_WORDS: usize = 8;
/// Client requests of a run.
pub const REQUESTS: u64 = 160;
/// Just below the most that counts for [`keep_memory`].
const FREED_BYTES: usize = 31 << 20;

/// What a run is about, besides faults and one client after the other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum World {
    /// Nothing else.
    Plain,
    /// Clients that only read come and go.
    Readers,
    /// Snapshots are taken and deleted, and the volume grows.
    Snapshots,
    /// The same, and the volume is a clone.
    Clones,
    /// There are more nodes than replicas, and operators drain and remove them.
    Operators,
    /// Several clients share the volume. No seed has it unless it is asked for.
    Shared,
    /// The same, under a heavier load, and they lose touch with each other. Likewise.
    Estranged,
    /// As many requests, and their nodes lose the right to the volume. Likewise.
    Unpublished,
    /// In the end all nodes lose power, but not the client, and one of them stays away. Likewise.
    Blackout,
    /// Snapshots are taken and deleted, and the volume grows, while operators do what they do: what moves to other disks has layers. Likewise.
    Moved,
    /// In the end it is only read, and one node after the other is lost. Likewise.
    OnlyRead,
    /// Clients are away, and metadata set them aside until they are back. Likewise.
    Absent,
    /// In the end nobody writes to it, a node is lost, and another one reaches metadata only. Likewise.
    Islands,
    /// One node, or its disk, goes back to an earlier image, with snapshots and readers. Likewise.
    Rollback,
}

impl World {
    /// All of them.
    pub const ALL: [World; 14] = [
        World::Plain,
        World::Readers,
        World::Snapshots,
        World::Clones,
        World::Operators,
        World::Shared,
        World::Estranged,
        World::Unpublished,
        World::Blackout,
        World::Moved,
        World::OnlyRead,
        World::Absent,
        World::Islands,
        World::Rollback,
    ];

    /// Those that no seed has unless they are asked for.
    pub const ASKED_FOR: [World; 9] = [
        World::Shared,
        World::Estranged,
        World::Unpublished,
        World::Blackout,
        World::Moved,
        World::OnlyRead,
        World::Absent,
        World::Islands,
        World::Rollback,
    ];

    /// The one that a seed has unless another one is asked for.
    pub fn of(seed: u64) -> Self {
        match seed % 8 {
            0..=2 => World::Plain,
            3 => World::Readers,
            4 => World::Snapshots,
            5 | 6 => World::Operators,
            _ => World::Clones,
        }
    }

    fn has_snapshots(self) -> bool {
        matches!(
            self,
            World::Snapshots | World::Clones | World::Moved | World::Rollback
        )
    }

    fn has_operators(self) -> bool {
        matches!(self, World::Operators | World::Moved)
    }

    /// Whether there are more nodes than replicas, and lost disks are replaced.
    fn has_spares(self) -> bool {
        let asked_for = matches!(self, World::OnlyRead | World::Absent | World::Islands);
        self.has_operators() || asked_for
    }
}

/// How to run seeds.
#[derive(Clone, Debug)]
pub struct Options {
    /// `None`: the seed chooses.
    pub world: Option<World>,
    /// The chunk store; `None`: the seed chooses.
    pub backend: Option<Backend>,
    /// Whether schedules may damage data.
    pub damage: bool,
    /// Whether volumes may be reverted to snapshots.
    pub reverts: bool,
    /// Whether disks may be full.
    pub full_disks: bool,
    /// Whether clients keep floors (R12), as they do from feature level 3 on.
    pub floors: bool,
    /// Whether replica groups split and move apart.
    pub splits: bool,
    /// A mistake for the engines to make.
    pub planted: Option<PlantedBug>,
    /// What is left out: to make a failing run smaller.
    pub less: Less,
    /// Lines to keep.
    pub trace: Trace,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            world: None,
            backend: None,
            damage: true,
            reverts: true,
            full_disks: true,
            floors: true,
            splits: false,
            planted: None,
            less: Less::default(),
            trace: Trace::Nothing,
        }
    }
}

/// What a run has less than its seed says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Less {
    /// Faults that do not happen, by their place in the schedule.
    pub without: Vec<usize>,
    /// Client requests.
    pub requests: u64,
    /// Another course of the same plan: delays and the like are drawn anew. 0 is the seed's own.
    pub course: u64,
}

impl Default for Less {
    fn default() -> Self {
        Self {
            without: Vec::new(),
            requests: REQUESTS,
            course: 0,
        }
    }
}

/// What came of a seed.
#[derive(Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// What it was about.
    pub world: World,
    /// What is wrong; `None`: nothing.
    pub failure: Option<String>,
    /// Digest of the history.
    pub digest: u64,
    /// Client requests made, and those answered.
    pub requests: (usize, usize),
    /// Snapshots committed.
    pub snapshots: u64,
    /// Times that the volume grew.
    pub resizes: u64,
    /// Moves of single groups that were started.
    pub group_moves: u64,
    /// Times that it was brought back to a snapshot.
    pub reverts: u64,
    /// Times that a disk went back to an image.
    pub rollbacks: u64,
    /// Client requests that failed for want of space.
    pub refused: u64,
    /// Which store the nodes ran.
    pub backend: Backend,
    /// The faults, as planned by the seed.
    pub schedule: Schedule,
    /// As asked for.
    pub trace: Vec<String>,
}

impl Report {
    /// What is wrong in few words, without numbers: two runs that say the same most likely fail for one reason.
    pub fn kind(&self) -> Option<String> {
        let line = self.failure.as_ref()?.lines().next().unwrap_or_default();
        let words = line.split(|c: char| !c.is_alphanumeric());
        let words = words.filter(|w| !w.is_empty() && w.chars().all(char::is_alphabetic));
        Some(words.take(KIND_WORDS).collect::<Vec<_>>().join(" "))
    }
}

/// Has the allocator keep the memory of a run for the next one. What glibc gives back to the kernel, it has again page by page; and it keeps twice
/// as much as was ever freed in one piece (mallopt(3), `M_MMAP_THRESHOLD`).
pub(super) fn keep_memory() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| drop(black_box(Vec::<u8>::with_capacity(FREED_BYTES))));
}

/// Runs a seed.
pub fn run(seed: u64, options: &Options) -> Report {
    keep_memory();
    let _planted = options.planted.map(ashlar_platform::planted::plant);
    let world = options.world.unwrap_or(World::of(seed));
    let mut rng = Rng::new(seed);
    let mut shape = shape(&mut rng, world);
    if options.splits {
        // Groups need a disk to move to.
        shape.nodes = shape.nodes.max(4);
    }
    let drawn = if rng.chance(1, 4) {
        Backend::Memory
    } else {
        Backend::Disk
    };
    // The reference store knows no links.
    let backend = match world {
        World::Clones => Backend::Disk,
        _ => options.backend.unwrap_or(drawn),
    };
    let estranged = world == World::Estranged;
    let published = world == World::Unpublished;
    let shared = estranged || published || world == World::Shared;
    let is_whole = world.has_spares() && !world.has_operators();
    let spared = shared || is_whole || matches!(world, World::Blackout | World::Rollback);
    let damage = options.damage && !spared && backend != Backend::Memory && shape.replicas == 3;
    let operators = world.has_operators();
    let mut schedule = schedule::generate(&mut rng, shape.nodes, damage, operators);
    if matches!(world, World::Readers | World::Rollback) {
        schedule::add_readers(&mut rng, &mut schedule);
    }
    if operators {
        // By numbers of its own: everything else of a seed stays as it is without it.
        let mut own = Rng::new(!seed);
        schedule::add_changes(&mut own, shape.nodes, &mut schedule);
        schedule::add_migrations(&mut own, &mut schedule);
    }
    // The reference store knows no space. A revert that found none would not end, and damage is enough trouble.
    let mut other = Rng::new(!seed).fork(1);
    let is_full = options.full_disks
        && world == World::Snapshots
        && backend == Backend::Disk
        && !schedule.damages
        && other.chance(1, 3);
    if is_full {
        schedule::add_room(&mut other, shape.nodes, &mut schedule);
    }
    // The reference store does not list what differs.
    let reverts =
        options.reverts && world.has_snapshots() && !operators && world != World::Rollback;
    if reverts && backend == Backend::Disk && !is_full {
        schedule::add_reverts(&mut Rng::new(!seed), &mut schedule);
    }
    if shared {
        schedule = multi_attach::without_power_losses(schedule);
    }
    if estranged {
        schedule::add_estrangement(&mut Rng::new(!seed), &mut schedule);
    }
    if published {
        schedule::add_unpublications(&mut Rng::new(!seed), &mut schedule);
    }
    if world == World::Absent {
        schedule::add_absences(&mut Rng::new(!seed), shape.nodes, &mut schedule);
    }
    if world == World::Rollback {
        rollbacks::plan(&mut Rng::new(!seed), shape.nodes, &mut schedule);
    }
    if options.splits {
        splits::plan(&mut Rng::new(!seed).fork(2), &mut schedule);
    }
    let grows = if world.has_snapshots() {
        growth::sizes(&mut rng, shape.size_bytes)
    } else {
        Vec::new()
    };
    let last_size = grows.last().copied().unwrap_or(shape.size_bytes);
    let workload = Workload::generate(&mut rng, last_size / 512, schedule.duration, REQUESTS);
    let setup = Setup {
        shape,
        backend,
        use_codec: rng.chance(1, 4),
        clones: world == World::Clones,
        grows,
        disk_bytes: if is_full {
            full_disks::DISK_BYTES
        } else {
            node::DISK_BYTES
        },
        operators: world.has_spares(),
        // The lease's margin is for twice as much.
        drift_ppm: if rng.chance(1, 8) { 45_000 } else { 200 },
        network: network(&mut rng),
        shared,
        published,
        absent: world == World::Absent,
        trace: options.trace,
    };
    let less = &options.less;
    let course = rng.fork(3 + less.course);
    // As many of each client that is there from the start: what one sees of another's write takes several on one block.
    let users = if estranged || published {
        u64::from(multi_attach::FIRST)
    } else {
        1
    };
    let mut cluster = Cluster::new(setup, workload, less.requests * users, course);
    cluster.metadata.has_floors = options.floors;
    let prepared = match is_full {
        true => caught(|| full_disks::prepare(&mut cluster, &mut other)),
        false => Ok(()),
    };
    if world.has_snapshots() {
        // Planted mistakes are looked for in the other world, from seeds where they were found without.
        cluster.metadata.snapshots.ahead = world == World::Clones;
        for _ in 0..rng.between(2, 12) {
            cluster.timer(rng.between(50 * MS, schedule.duration), Timer::Snapshot);
        }
        for _ in 0..cluster.setup.grows.len() {
            cluster.timer(rng.between(50 * MS, schedule.duration), Timer::Grow);
        }
    }
    if rng.chance(1, 4) {
        cluster.timer(schedule.duration / 4, Timer::Scrub);
    }
    let happens = schedule.without(&less.without);
    let result = caught(|| {
        prepared?;
        if world == World::Clones {
            clones::prepare(&mut cluster, &mut rng)?;
        }
        execute(&mut cluster, &happens, world)
    });
    let operations = &cluster.history.operations;
    Report {
        seed,
        world,
        failure: result.err(),
        digest: cluster.history.digest() ^ cluster.now().0,
        requests: (
            operations.len(),
            operations.iter().filter(|op| op.done().is_some()).count(),
        ),
        snapshots: cluster.metadata.snapshots.taken,
        resizes: cluster.resizes,
        group_moves: cluster.group_moves,
        reverts: cluster.history.reverts.len() as u64,
        rollbacks: cluster.rollbacks,
        refused: cluster.refused,
        backend,
        schedule,
        trace: std::mem::take(&mut cluster.trace),
    }
}

fn shape(rng: &mut Rng, world: World) -> Shape {
    let (replicas, min_replicas) = match rng.below(20) {
        // The replica that went back in time must not become the only one before it is found out.
        _ if world == World::Rollback => (3, 2),
        0 => (1, 1),
        1..=3 => (2, 1),
        4 => (3, 1),
        _ => (3, 2),
    };
    let size_bytes = rng.between(1, 4) * (4 << 20) + rng.between(8, 600) * 4096;
    Shape {
        nodes: match world.has_spares() {
            true => rng.between(4, 5) as u32,
            false => 3,
        },
        replicas,
        min_replicas,
        groups: rng.between(1, 2) as u32,
        size_bytes,
    }
}

fn network(rng: &mut Rng) -> NetworkConfig {
    NetworkConfig {
        latency_ns: 20_000,
        jitter_ns: *rng.pick(&[20_000, 200_000, 2_000_000]).unwrap_or(&20_000),
        spike_one_in: if rng.coin() { rng.between(20, 200) } else { 0 },
        spike_ns: 100_000_000,
    }
}

/// What a world ends with, once faults have stopped.
type Ending = fn(&mut Cluster) -> Result<(), String>;

fn execute(cluster: &mut Cluster, schedule: &Schedule, world: World) -> Result<(), String> {
    // What went before (the origin of a clone, what takes up disks) does not count.
    let begin = if cluster.setup.clones || cluster.may_be_full {
        cluster.now().0
    } else {
        0
    };
    cluster.arm(schedule);
    cluster.run_until(cluster.in_ms(50));
    cluster.new_client(false);
    if cluster.setup.shared {
        (1..multi_attach::FIRST).for_each(|_| cluster.new_client(false));
    }
    cluster.run_until(ashlar_platform::clock::Time(begin + schedule.duration));
    healthy(cluster)?;
    cluster.heal();
    full_disks::check(cluster)?;
    settle(cluster)?;
    finish(cluster)?;
    let ending: Option<Ending> = match world {
        World::Blackout => Some(write_and_lose_nodes),
        World::OnlyRead => Some(read_only::lose_all_nodes),
        World::Islands => Some(isolated_node::lose_a_node_and_reach_another),
        _ => None,
    };
    if let Some(ending) = ending.filter(|_| cluster.setup.shape.replicas > 1) {
        ending(cluster)?;
        settle(cluster)?;
        finish(cluster)?;
    }
    // After damage to one replica the others must not become suspect: an opener would wait for a person.
    if !schedule.damages && !cluster.setup.shared && cluster.rng.coin() {
        write_and_lose_power(cluster)?;
        settle(cluster)?;
        finish(cluster)?;
    }
    judge(cluster)?;
    conservation::check(cluster)?;
    if cluster.setup.shared {
        // Nobody else is let in as long as they are there.
        return Ok(());
    }
    splits::check(cluster)?;
    scrubs::check(cluster)?;
    clones::check(cluster)?;
    space::check(cluster)
}

/// Writes, and waits for the answers.
fn write(cluster: &mut Cluster, host: u32) -> Result<(), String> {
    cluster.everything_durable = false;
    for _ in 0..WRITES_BEFORE_POWER_LOSS {
        let request = cluster.workload.next(&mut cluster.rng);
        if matches!(request.kind, Kind::Write | Kind::Zero) {
            cluster.submit(host, request);
        }
    }
    answered(cluster, host)
}

/// Writes, and all nodes lose power under the client. It goes on without the one that stays away, and nothing may be gone (R5).
fn write_and_lose_nodes(cluster: &mut Cluster) -> Result<(), String> {
    let (host, nodes) = (cluster.newest, cluster.setup.shape.nodes);
    write(cluster, host)?;
    if cluster.group_moves > 0 {
        // The retained writes must follow their chunks (G2).
        cluster.split_groups();
    }
    let missing = cluster.rng.between(1, u64::from(nodes)) as u32;
    let returns = cluster.in_ms(AWAY_MS);
    for node in 1..=nodes {
        let soon = cluster.rng.between(1, 1_000);
        let down_ms = if node == missing { AWAY_MS } else { soon };
        cluster.fault(Fault::PowerLoss {
            nodes: vec![node],
            down: down_ms * MS,
            with_client: false,
        });
    }
    cluster.run_until(cluster.in_ms(1));
    cluster.submit(host, FLUSH);
    answered(cluster, host)?;
    cluster.run_until(returns);
    Ok(())
}

/// Writes, and then either flushes or closes the volume. The moment that is answered power is lost everywhere: nothing may be gone.
fn write_and_lose_power(cluster: &mut Cluster) -> Result<(), String> {
    let host = cluster.newest;
    write(cluster, host)?;
    if cluster.rng.coin() {
        cluster.submit(host, FLUSH);
    } else {
        cluster.close(host);
    }
    answered(cluster, host)?;
    cluster.everything_durable = true;
    cluster.power_cycle();
    Ok(())
}

/// Waits until a client has answered everything, and is closed if it was asked for that.
pub(super) fn answered(cluster: &mut Cluster, host: u32) -> Result<(), String> {
    let end = cluster.in_ms(SETTLE_MS);
    let waits = |cluster: &Cluster| {
        let client = cluster.clients.get(&host);
        client.is_some_and(|c| !c.in_flight.is_empty() || (c.closing && c.runs()))
    };
    while waits(cluster) {
        if cluster.now() > end {
            return Err(format!("client {host} does not answer on healthy disks"));
        }
        cluster.run_until(cluster.in_ms(1));
        healthy(cluster)?;
    }
    Ok(())
}

pub(super) fn healthy(cluster: &Cluster) -> Result<(), String> {
    match cluster.problems.first() {
        Some(problem) => Err(problem.clone()),
        None => Ok(()),
    }
}

/// Rule "liveness": every request of the living client is answered, zombies have stopped, and the volume
/// is fully redundant, within a bound.
pub(super) fn settle(cluster: &mut Cluster) -> Result<(), String> {
    let limit_ms = SETTLE_MS + u64::from(cluster.errors_allowed) * CORRUPT_SOURCE_MS;
    let began = cluster.now();
    loop {
        cluster.run_until(cluster.in_ms(LOOK_MS));
        healthy(cluster)?;
        cluster.follow_holder();
        let Some(client) = cluster.clients.get(&cluster.newest) else {
            return Err("no client".into());
        };
        let zombies = cluster
            .clients
            .values()
            .filter(|c| c.host != cluster.newest && c.lives() && !cluster.shares_well(c))
            .count();
        let redundant = cluster.metadata.fully_redundant() && cluster.layers_are_known();
        let grown = client.size_bytes == cluster.metadata.volume().size_bytes;
        // One with unreadable places takes its time.
        let opened = cluster.nodes.values().all(Node::is_opened);
        let is_served = client.serving
            && cluster.revert.is_none()
            && grown
            && opened
            && client.in_flight.is_empty()
            && zombies == 0;
        if is_served && redundant {
            return Ok(());
        }
        let limit_ms = limit_ms + u64::from(is_served) * REBUILD_DELAY_MS;
        if cluster.now().0 > began.0 + limit_ms * MS {
            let unanswered: Vec<_> = client.in_flight.values().collect();
            return Err(format!(
                "not settled {limit_ms} ms after the last fault: serving {}, unanswered {unanswered:?}, \
                 {zombies} zombies, fully redundant {redundant}, reverting {}",
                client.serving,
                cluster.revert.is_some()
            ));
        }
    }
}

/// Flushes, asks for holes, reads everything, compares the replicas.
pub(super) fn finish(cluster: &mut Cluster) -> Result<(), String> {
    let host = cluster.newest;
    cluster.submit(host, FLUSH);
    settle(cluster)?;
    cluster.everything_durable = true;
    cluster.ask_for_holes(host);
    for (first, count) in cluster.workload.everything() {
        cluster.submit(
            host,
            UserRequest {
                kind: Kind::Read,
                first,
                count,
                ..FLUSH
            },
        );
    }
    settle(cluster)?;
    audit(cluster)?;
    snapshots::read_back(cluster)?;
    clones::read_back(cluster)
}

pub(super) fn judge(cluster: &Cluster) -> Result<(), String> {
    oracle::check(&cluster.history).map_err(|violation| {
        format!(
            "{violation}\n{}",
            oracle::sector_history(&cluster.history, violation.sector)
        )
    })
}
