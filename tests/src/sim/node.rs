//! A storage node of the simulation: a daemon process with the real disk engine on a simulated disk.
//!
//! Invariant: what an engine says of its next deadline holds until it takes an event. It is asked once, though everybody is looked at
//! whenever something happens anywhere.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::disk::{DiskCommand, Persistence};
use ashlar_platform::mutants::any_planted;
use ashlar_platform::sim::{
    ConnectionId as NetId, DiskFaults, NetworkEvent, PowerCut, Rng, SimClock, SimDisk,
    SimDiskConfig,
};
use ashlar_proto::ids::{DiskId, Incarnation, Version, VolumeId};
use ashlar_proto::wire::{Request, RequestBody};
use bytes::Bytes;
use storage_daemon::daemon::simulated::DiskMonitor;
use storage_daemon::engine::{
    ChunkStore, ConnectionId, DiskEngine, EngineCommand, EngineEvent, PeerId,
};
use storage_daemon::format::{SECTOR, SUPERBLOCK_OFFSETS, Superblock};
use storage_daemon::store::{BlockRuns, FormatOptions, Store, StoreConfig, StoreIdentity};

use super::frame::Frame;
use super::memory_store::{Media, MemoryStore};
use super::metadata::{CLUSTER, disk_id};
use super::oracle::fences::Fences;

/// Small, since every start of a daemon reads its metadata and its log.
pub const DISK_BYTES: u64 = 64 << 20;
/// Replicas that a disk can hold, unless it is formatted for more.
const REPLICA_SLOTS: u32 = 4;
/// A log that wraps around within a run.
const LOG_BYTES_SMALL: u64 = 1 << 20;

/// What formatting writes, offsets and bytes, by disk, size, replica slots and whether the log is small.
type Plans = BTreeMap<(DiskId, u64, u32, bool), Vec<(u64, Bytes)>>;

thread_local! {
    /// There are a few plans and thousands of clusters, each of which would have half a megabyte made and mapped for every disk.
    static PLANS: RefCell<Plans> = const { RefCell::new(BTreeMap::new()) };
}

/// Which chunk store the nodes run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Backend {
    /// The reference store: simple, in memory.
    Memory,
    /// The real chunk store, on the simulated disk.
    Disk,
}

/// What a node does at the moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeState {
    /// Runs.
    Up,
    /// Stopped by a signal; its kernel still accepts connections and data.
    Frozen,
    /// Killed, or without power.
    Down,
}

/// The engine, whatever store it runs on.
pub trait Engine {
    /// See [`DiskEngine::step`].
    fn step(&mut self, now: Time, event: EngineEvent, out: &mut Vec<EngineCommand>);
    /// See [`DiskEngine::next_deadline`].
    fn next_deadline(&self) -> Option<Time>;
    /// See [`DiskEngine::identity`].
    fn identity(&self) -> Option<StoreIdentity>;
    /// Whether the real store holds a volume's replica as corrupt.
    fn is_corrupt(&self, volume: VolumeId) -> bool;
    /// See [`Store::allow_format_2`].
    fn allow_format_2(&mut self) {}
    /// See [`Store::allow_format_3`].
    fn allow_format_3(&mut self) {}
    /// See [`Store::set_disk_bytes`]. The reference store has no size.
    #[cfg(test)]
    fn set_disk_bytes(&mut self, bytes: u64);
    /// The pulls that it has started.
    #[cfg(test)]
    fn pulls(&self) -> u64;
}

impl<S: ChunkStore + 'static> Engine for DiskEngine<S> {
    fn step(&mut self, now: Time, event: EngineEvent, out: &mut Vec<EngineCommand>) {
        DiskEngine::step(self, now, event, out);
    }

    fn next_deadline(&self) -> Option<Time> {
        DiskEngine::next_deadline(self)
    }

    fn identity(&self) -> Option<StoreIdentity> {
        DiskEngine::identity(self)
    }

    fn is_corrupt(&self, volume: VolumeId) -> bool {
        let store: &dyn std::any::Any = self.store();
        let replica = store
            .downcast_ref::<Store>()
            .and_then(|s| s.replica(volume));
        replica.is_some_and(|replica| replica.damaged)
    }

    fn allow_format_2(&mut self) {
        self.store_mut().allow_format_2();
    }

    fn allow_format_3(&mut self) {
        self.store_mut().allow_format_3();
    }

    #[cfg(test)]
    fn set_disk_bytes(&mut self, bytes: u64) {
        let store: &mut dyn std::any::Any = self.store_mut();
        if let Some(store) = store.downcast_mut::<Store>() {
            store.set_disk_bytes(bytes);
        }
    }

    #[cfg(test)]
    fn pulls(&self) -> u64 {
        self.counters().pulls
    }
}

/// A node's disk as a hypervisor or a SAN saved it.
pub struct DiskImage {
    disk: SimDisk,
    media: Media,
    /// No replica in the image has a higher watermark.
    pub watermark: Version,
}

/// A node.
pub struct Node {
    /// 1, 2, ..
    pub number: u32,
    /// What it does.
    pub state: NodeState,
    /// Grows with every state change, so that timers of an earlier life do nothing.
    pub generation: u64,
    /// Its clock, the same through all boots.
    pub clock: SimClock,
    /// Its disk.
    pub disk: SimDisk,
    /// The process's engine, while there is one.
    engine: Option<Box<dyn Engine>>,
    /// Its next deadline in true time, if it was asked since its last event.
    deadline: Cell<Option<Option<Time>>>,
    /// The engine said that its disk failed.
    pub failed: bool,
    /// The engine took an event in this round: a Tick ends it.
    pub touched: bool,
    /// Connections that this process opened to other daemons.
    pub peers: BTreeMap<NetId, PeerId>,
    /// Connections whose requests wait, because the engine asked for a pause.
    pub paused: BTreeMap<ConnectionId, VecDeque<Request>>,
    /// Connections that others opened.
    pub accepted: BTreeSet<NetId>,
    /// Revision of the newest layer list that it said to keep.
    pub layers: u64,
    /// Its store once found that its disk had lost something it needs.
    pub damaged: bool,
    /// The blocks that it listed last, and the number of the question.
    pub listed: Option<(u64, BlockRuns)>,
    /// What it promised to clients.
    pub fences: Fences,
    /// Bytes in use on its disk, as it said last.
    pub used_bytes: Option<u64>,
    /// Volumes with a replica there, likewise.
    pub volumes: usize,
    /// The process has closed its disk in good order.
    pub stopped: bool,
    /// What arrived while frozen.
    pub inbox: VecDeque<NetworkEvent<Frame>>,
    /// The image that its disk will be restored to.
    pub image: Option<DiskImage>,
    /// Times that the machine lost power.
    pub power_cuts: u32,
    /// The device completes nothing. Writes into the page cache still work.
    pub is_hung: bool,
    /// The daemon's health checks, if they are simulated.
    pub(super) monitor: Option<DiskMonitor>,
    /// The highest watermark that it was ever sent.
    watermark: Version,
    backend: Backend,
    media: Rc<RefCell<Media>>,
    boots: u64,
    /// Events until this process lets its disk migrate to format 3. Format 2 comes 2,000 earlier.
    migrates_in: u64,
    rng: Rng,
}

impl Node {
    /// Lets the disk migrate to format 3 at its next event.
    pub(super) fn migrate_now(&mut self) {
        self.migrates_in = 1;
    }

    /// Enlarges the disk in place. A running store starts to grow in the next round.
    #[cfg(test)]
    pub(super) fn grow_disk(&mut self, bytes: u64) {
        self.disk.grow(bytes);
        if let Some(engine) = self.engine.as_mut() {
            engine.set_disk_bytes(bytes);
            self.touched = true;
        }
    }

    /// The pulls that the running process has started.
    #[cfg(test)]
    pub(super) fn pulls(&self) -> u64 {
        self.engine.as_ref().map_or(0, |engine| engine.pulls())
    }

    /// A node that is down, with a formatted disk.
    pub fn new(
        number: u32,
        backend: Backend,
        disk_bytes: u64,
        drift_ppm: u32,
        mut rng: Rng,
    ) -> Self {
        let (disk, media) = fresh_disk(number, backend, disk_bytes, REPLICA_SLOTS, &mut rng);
        Self {
            number,
            state: NodeState::Down,
            generation: 0,
            clock: clock(&mut rng, drift_ppm),
            disk,
            engine: None,
            deadline: Cell::new(None),
            failed: false,
            touched: false,
            peers: BTreeMap::new(),
            paused: BTreeMap::new(),
            accepted: BTreeSet::new(),
            layers: 0,
            damaged: false,
            listed: None,
            fences: Fences::default(),
            used_bytes: None,
            volumes: 0,
            stopped: false,
            inbox: VecDeque::new(),
            image: None,
            power_cuts: 0,
            is_hung: false,
            monitor: None,
            watermark: Version::ZERO,
            backend,
            media,
            boots: 1,
            migrates_in: 0,
            rng,
        }
    }

    /// Starts the process.
    pub fn start(&mut self, now: Time) {
        self.state = NodeState::Up;
        self.generation += 1;
        self.failed = false;
        self.stopped = false;
        self.fences.restarted();
        self.monitor = self.monitor.take().map(|_| DiskMonitor::default());
        self.deadline.set(None);
        self.engine = Some(match self.backend {
            Backend::Memory => {
                Box::new(DiskEngine::new(MemoryStore::open(self.media.clone()))) as Box<dyn Engine>
            }
            Backend::Disk => {
                let mut boot = [0xb0; 16];
                boot[8..].copy_from_slice(&self.boots.to_be_bytes());
                let (size, now) = (self.disk.size_bytes(), self.clock.local(now));
                // Most disks migrate at once, and the others under load or never.
                self.migrates_in = 1 + self.rng.below(12_000).saturating_sub(8000);
                let mut store = Store::open(small_store(), size, boot, now);
                // The seeds that catch mutants depend on the order of disk commands.
                if any_planted() {
                    store.disable_metadata_scrub();
                } else if (self.migrates_in + self.boots).is_multiple_of(2) {
                    store.force_sweeps();
                }
                Box::new(DiskEngine::new(store))
            }
        });
    }

    /// Its engine takes an event, if there is one.
    pub fn step(&mut self, now: Time, event: EngineEvent, out: &mut Vec<EngineCommand>) {
        let Some(engine) = self.engine.as_mut() else {
            return;
        };
        let event = match (&mut self.monitor, event) {
            (Some(monitor), EngineEvent::Disk(done)) => {
                monitor.completed(now, done).unwrap_or(EngineEvent::Tick)
            }
            (_, event) => event,
        };
        self.touched = true;
        if let EngineEvent::Request { conn, request } = &event {
            self.fences.ask(*conn, request);
            self.watermark = self.watermark.max(match &request.body {
                RequestBody::Flush(flush) => flush.watermark,
                RequestBody::Seal(watermark) => *watermark,
                _ => Version::ZERO,
            });
        }
        match self.migrates_in {
            1 => engine.allow_format_3(),
            2001 => engine.allow_format_2(),
            _ => {}
        }
        self.migrates_in = self.migrates_in.saturating_sub(1);
        engine.step(self.clock.local(now), event, out);
        self.deadline.set(None);
    }

    /// Passes a command to the disk.
    pub fn submit(&mut self, now: Time, command: DiskCommand) {
        if let Some(monitor) = &mut self.monitor {
            monitor.submitted(&command);
        }
        let is_cached =
            matches!(&command, DiskCommand::Write { until, .. } if *until == Persistence::Process);
        if is_cached || !self.is_hung {
            self.disk.submit(now, command);
        }
    }

    /// Runs the health checks of an open disk.
    pub(super) fn poll_health(&mut self, now: Time) {
        if self.identity().is_some()
            && let Some(read) = self.monitor.as_mut().and_then(|monitor| monitor.tick(now))
        {
            self.submit(now, read);
        }
    }

    /// Whether the health checks have found the disk hung.
    pub(super) fn reports_hung(&self) -> bool {
        self.monitor.as_ref().is_some_and(DiskMonitor::is_hung)
    }

    /// The engine said so. Like the daemon, whoever opens the disk next does it under another boot: a failed sync took what was not
    /// flushed.
    pub fn disk_failed(&mut self) {
        self.failed = true;
        self.boots += 1;
    }

    fn drop_process(&mut self) {
        self.state = NodeState::Down;
        self.generation += 1;
        self.engine = None;
        self.peers.clear();
        self.paused.clear();
        self.accepted.clear();
        self.inbox.clear();
    }

    /// The process is killed.
    pub fn kill(&mut self) {
        self.drop_process();
        self.disk.crash_process();
    }

    /// The machine loses power.
    pub fn lose_power(&mut self) {
        self.drop_process();
        self.boots += 1;
        self.power_cuts += 1;
        self.disk.power_cut(PowerCut::Random);
        self.media.borrow_mut().power_cut(&mut self.rng);
    }

    /// The process ends, and another disk is put in place of this one.
    pub fn replace_disk(&mut self) {
        self.reformat(REPLICA_SLOTS);
    }

    /// Ends the process, and formats the disk for this many replicas.
    pub(super) fn reformat(&mut self, slots: u32) {
        self.drop_process();
        self.fences.dropped();
        let bytes = self.disk.size_bytes();
        (self.disk, self.media) =
            fresh_disk(self.number, self.backend, bytes, slots, &mut self.rng);
    }

    /// A stopped node with a copy of this disk, as if the process had been killed. Corruption is
    /// copied, but temporary faults are not.
    pub(super) fn twin(&self) -> Self {
        let mut twin = Self::new(self.number, Backend::Memory, DISK_BYTES, 0, Rng::new(0));
        twin.disk = self.disk.clone();
        twin.disk.set_faults(DiskFaults::NONE);
        twin.media = Rc::new(RefCell::new(self.media.borrow().clone()));
        (twin.backend, twin.boots) = (self.backend, self.boots);
        twin.kill();
        twin
    }

    /// Saves the disk, with what the kernel has cached for it.
    pub fn take_image(&mut self) {
        self.image = Some(DiskImage {
            disk: self.disk.clone(),
            media: self.media.borrow().clone(),
            watermark: self.watermark,
        });
    }

    /// Ends the process and puts the saved disk in place. The node forgets its fences, too.
    pub fn restore_image(&mut self) {
        if let Some(image) = self.image.take() {
            self.disk = image.disk;
            self.disk.set_faults(DiskFaults::NONE);
            self.media = Rc::new(RefCell::new(image.media));
            self.fences.dropped();
            self.kill();
        }
    }

    /// The identity of the open store.
    pub fn identity(&self) -> Option<StoreIdentity> {
        self.engine.as_ref()?.identity()
    }

    /// The incarnation that the open store has.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.identity().map(|identity| identity.incarnation)
    }

    /// Whether the open store holds a volume's replica as corrupt.
    pub fn is_corrupt(&self, volume: VolumeId) -> bool {
        self.incarnation().is_some() && self.engine.as_ref().is_some_and(|e| e.is_corrupt(volume))
    }

    /// Whether its disk serves, or has failed.
    pub fn is_opened(&self) -> bool {
        self.failed || self.incarnation().is_some()
    }

    /// When the process has something to do, in true time.
    pub fn next_time(&self) -> Option<Time> {
        if self.state != NodeState::Up {
            return None;
        }
        let engine = self.engine.as_ref()?;
        let timer = self.deadline.get().unwrap_or_else(|| {
            let deadline = engine.next_deadline().map(|t| self.clock.true_time(t));
            self.deadline.set(Some(deadline));
            deadline
        });
        [timer, self.disk.next_completion()]
            .into_iter()
            .flatten()
            .min()
    }
}

/// A process's clock: it shows anything, and goes too fast or too slow by up to so many parts per million.
pub fn clock(rng: &mut Rng, drift_ppm: u32) -> SimClock {
    clock_after(Time(0), rng, drift_ppm)
}

/// Likewise, but it never shows less than `start`.
pub fn clock_after(start: Time, rng: &mut Rng, drift_ppm: u32) -> SimClock {
    let drift = rng.between(0, 2 * u64::from(drift_ppm)) as i32 - drift_ppm as i32;
    SimClock::new(start.0 + rng.below(1 << 40), drift)
}

/// Small bounds, so that runs of a few hundred requests reach them.
fn small_store() -> StoreConfig {
    StoreConfig {
        write_back_stride_min: 16,
        write_back_slice_pages: 1,
        checkpoint_step_bytes: 1,
        cache_bytes: 64 << 10,
        batches_in_flight_max: 3,
        batch_bytes_max: 64 << 10,
        write_back_burst_bytes: 128 << 10,
        idle_write_back: Duration::from_millis(400),
        discard_after: Some(Duration::from_millis(100)),
        ..StoreConfig::default()
    }
}

fn fresh_disk(
    number: u32,
    backend: Backend,
    bytes: u64,
    slots: u32,
    rng: &mut Rng,
) -> (SimDisk, Rc<RefCell<Media>>) {
    let config = SimDiskConfig::with_size(bytes);
    let mut disk = SimDisk::new(config, rng.fork(1));
    let identity = StoreIdentity {
        cluster: CLUSTER,
        disk: disk_id(number),
        incarnation: Incarnation(rng.next_u64() >> 1 | 1),
        incarnation_changed: false,
        damaged: false,
        bad_blocks: 0,
    };
    if backend == Backend::Disk {
        format(&mut disk, &identity, slots, rng);
    }
    (disk, Rc::new(RefCell::new(Media::new(identity))))
}

fn format(disk: &mut SimDisk, identity: &StoreIdentity, slots: u32, rng: &mut Rng) {
    // Drawn in any case, so that what follows is the same.
    let has_small_log = rng.coin() || disk.size_bytes() < DISK_BYTES;
    let options = FormatOptions {
        cluster: identity.cluster,
        disk: identity.disk,
        size_bytes: disk.size_bytes(),
        incarnation: identity.incarnation,
        log_bytes: has_small_log.then_some(LOG_BYTES_SMALL),
        replica_slots: Some(slots),
    };
    PLANS.with_borrow_mut(|plans| {
        let key = (options.disk, options.size_bytes, slots, has_small_log);
        let plan = plans
            .entry(key)
            .or_insert_with(|| match Store::format_plan(&options) {
                Ok(plan) => plan,
                Err(error) => panic!("a simulated disk cannot be formatted: {error}"),
            });
        for (offset, data) in plan.iter() {
            disk.poke(*offset, data);
        }
    });
    // The plan may have been made for another incarnation, which only the superblock knows.
    match Superblock::decode(&disk.peek(SUPERBLOCK_OFFSETS[0], SECTOR)) {
        Ok(mut superblock) => {
            superblock.incarnation = options.incarnation;
            let bytes = Bytes::copy_from_slice(&superblock.encode());
            for offset in SUPERBLOCK_OFFSETS {
                disk.poke(offset, &bytes);
            }
            disk.lies_from(superblock.geometry.pages_offset);
        }
        Err(error) => panic!("a simulated disk has no superblock: {error}"),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
pub(super) mod tests {
    use ashlar_platform::sim::NetworkConfig;

    use super::super::cluster::{Cluster, Setup, Trace};
    use super::super::metadata::Shape;
    use super::super::schedule::{Fault, MS};
    use super::super::workload::Workload;
    use super::*;

    /// Three nodes on healthy disks, and nobody who asks anything of them.
    pub(in crate::sim) fn cluster() -> Cluster {
        let mut rng = Rng::new(1);
        let shape = Shape {
            nodes: 3,
            replicas: 3,
            min_replicas: 2,
            groups: 1,
            size_bytes: 8 << 20,
        };
        let setup = Setup {
            shape,
            backend: Backend::Disk,
            use_codec: false,
            network: NetworkConfig {
                latency_ns: 20_000,
                jitter_ns: 20_000,
                spike_one_in: 0,
                spike_ns: 0,
            },
            clones: false,
            grows: Vec::new(),
            disk_bytes: DISK_BYTES,
            operators: false,
            drift_ppm: 200,
            shared: false,
            published: false,
            absent: false,
            trace: Trace::Nothing,
        };
        let workload = Workload::generate(&mut rng, shape.size_bytes / 512, MS, 1);
        Cluster::new(setup, workload, 0, rng)
    }

    /// The first node's process is killed, and another one opens its disk.
    fn restart(cluster: &mut Cluster, sync_errors: u32) -> Option<Incarnation> {
        let faults = DiskFaults {
            sync_errors,
            ..DiskFaults::NONE
        };
        cluster.nodes.get_mut(&1).unwrap().disk.set_faults(faults);
        cluster.fault(Fault::Crash { node: 1, down: MS });
        cluster.run_until(cluster.in_ms(500));
        assert_eq!(cluster.problems, Vec::<String>::new());
        cluster.nodes[&1].incarnation()
    }

    #[test]
    fn a_disk_that_failed_begins_another_life_although_the_machine_did_not() {
        let mut cluster = cluster();
        cluster.errors_allowed = true;
        cluster.run_until(cluster.in_ms(500));
        let first = cluster.nodes[&1].incarnation().unwrap();
        assert_eq!(restart(&mut cluster, 0), Some(first));
        assert_eq!(restart(&mut cluster, DiskFaults::ALWAYS), None);
        assert!(cluster.nodes[&1].failed);
        assert_ne!(restart(&mut cluster, 0).unwrap(), first);
    }

    /// Whichever disk the plan was made for.
    #[test]
    fn a_disk_is_formatted_as_by_a_plan_of_its_own() {
        let mut rng = Rng::new(1);
        for _ in 0..8 {
            let (disk, media) = fresh_disk(1, Backend::Disk, DISK_BYTES, REPLICA_SLOTS, &mut rng);
            let superblock = disk.peek(SUPERBLOCK_OFFSETS[0], SECTOR);
            let geometry = Superblock::decode(&superblock).unwrap().geometry;
            let plan = Store::format_plan(&FormatOptions {
                cluster: CLUSTER,
                disk: disk_id(1),
                size_bytes: DISK_BYTES,
                incarnation: media.borrow().identity.incarnation,
                log_bytes: Some(geometry.log_bytes),
                replica_slots: Some(4),
            });
            for (offset, data) in plan.unwrap() {
                assert!(disk.peek(offset, data.len()) == data, "at {offset}");
            }
        }
    }
}
