//! The state of a run, and the loop that alternates between the data plane and the control plane.
//!
//! Invariant: a request to metadata takes simulated time, so a retry loop cannot stop the clock.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::os::virtual_clock::VirtualClock;
use ashlar_platform::sim::{HostId, NetworkConfig, Rng};
use metadata_raft::server::simulated::{Service, SimulatedMember};
use storage_daemon::daemon::simulated::DiskMonitor;
use tempfile::TempDir;
use tonic::{Code, Response, Status};

use super::clients::{Attachment, Launcher};
use super::daemons::Daemon;
use super::objects::Object;
use super::plan::{FaultKind, Plan};
use crate::sim::cluster::external::Upcall;
use crate::sim::cluster::{Cluster, Setup, Trace};
use crate::sim::executor::{Executor, Process};
use crate::sim::metadata::{CLUSTER, Shape, node_id, node_of};
use crate::sim::node::{Backend, DISK_BYTES};
use crate::sim::run::healthy;
use crate::sim::schedule::MS;
use crate::sim::workload::Workload;

/// The leader's `--replace-after`. All other timeouts are those of production.
const REPLACE_AFTER: Duration = Duration::from_secs(10);
/// The resolution of the control plane's timers.
const TICK_NS: u64 = 100 * MS;
/// Time for a request to reach the leader.
const LATENCY_NS: u64 = MS;
/// Time for an operator's request, with its retries.
const CALL_LIMIT_MS: u64 = 30_000;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Enough for the objects of any plan.
const REPLICA_SLOTS: u32 = 16;
/// A disk that is cheap to fill.
pub(super) const SMALL_DISK_BYTES: u64 = 16 << 20;
/// The owners of the executor's futures.
const LEADER: u32 = 0;
const OPERATOR: u32 = u32::MAX;

/// The operator's way to the current leader.
#[derive(Clone, Default)]
pub(super) struct Link {
    leader: Rc<RefCell<Option<Arc<Service>>>>,
}

impl Link {
    /// Calls the leader, and retries while it is unavailable.
    pub async fn call<T>(
        &self,
        request: impl AsyncFn(&Service) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        loop {
            let leader = self.leader.borrow().clone();
            if let Some(leader) = leader {
                match request(&leader).await {
                    Err(status) if matches!(status.code(), Code::Unavailable | Code::Aborted) => {}
                    result => return result.map(Response::into_inner),
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// Sends a request through a [`Link`]: `rpc!(link, method, message)` is a future.
macro_rules! rpc {
    ($link:expr, $method:ident, $request:expr) => {{
        use ashlar_proto::rpc::metadata::metadata_server::Metadata as _;
        let (link, request) = ($link.clone(), $request);
        async move {
            let send = async |leader: &metadata_raft::server::simulated::Service| {
                leader
                    .$method(tonic::Request::new(Clone::clone(&request)))
                    .await
            };
            link.call(send).await
        }
    }};
}
pub(super) use rpc;

/// A cluster with its control plane, and the ground truth about its faults.
pub(super) struct World {
    pub link: Link,
    /// By host.
    pub daemons: BTreeMap<u32, Daemon>,
    /// By host.
    pub attachments: BTreeMap<u32, Attachment>,
    /// By host.
    pub user_processes: BTreeMap<u32, Process>,
    pub launcher: Launcher,
    pub objects: Vec<Object>,
    pub user_node: u32,
    /// Whether the users of attached volumes keep writing.
    pub is_loaded: bool,
    pub next_stamp: u32,
    /// Hosts that are gone for ever, with their disks.
    pub dead: BTreeSet<u32>,
    /// Hosts whose disk was filled.
    pub full: BTreeSet<u32>,
    /// Hosts whose disk was corrupted.
    pub corrupt: BTreeSet<u32>,
    violations: Vec<String>,
    /// The last traced state of the volumes.
    traced: String,
    next_control: Time,
    member: Option<SimulatedMember>,
    executor: Executor,
    _snapshots: TempDir,
    /// These are last, because they stop the clock, which a runtime reads when it is dropped.
    pub cluster: Cluster,
    pub clock: VirtualClock,
}

impl World {
    /// Starts the metadata member and the first nodes.
    pub fn new(plan: &Plan, trace: Trace, rng: Rng) -> Result<Self, String> {
        let cluster = data_plane(plan, trace, rng);
        // This takes the clock from the cluster's own leader, which never runs again.
        let clock = VirtualClock::start();
        let clock = clock.ok_or("this binary has not called override_clock_gettime!")?;
        let snapshots = TempDir::new().map_err(|e| format!("cannot create a directory: {e}"))?;
        let directory = snapshots.path().to_owned();
        let mut world = Self {
            cluster,
            link: Link::default(),
            daemons: BTreeMap::new(),
            attachments: BTreeMap::new(),
            user_processes: BTreeMap::new(),
            launcher: Launcher::default(),
            objects: Vec::new(),
            user_node: plan.user_node,
            is_loaded: false,
            next_stamp: 0,
            dead: BTreeSet::new(),
            full: BTreeSet::new(),
            corrupt: BTreeSet::new(),
            violations: Vec::new(),
            traced: String::new(),
            next_control: Time(0),
            member: None,
            executor: Executor::new(),
            _snapshots: snapshots,
            clock,
        };
        let start = async move { Ok(SimulatedMember::start(&directory, CLUSTER).await?) };
        world.member = Some(world.operate("start the metadata member", start)?);
        world.elect();
        for host in 1..=plan.nodes {
            world.install(host, node_id(host), format!("node{host}"));
        }
        Ok(world)
    }

    /// The violations and the trace.
    pub fn into_output(mut self) -> (Vec<String>, Vec<String>) {
        let trace = std::mem::take(&mut self.cluster.trace);
        (std::mem::take(&mut self.violations), trace)
    }

    /// Records a violation once. The run goes on.
    pub fn violation(&mut self, text: String) {
        if !self.violations.contains(&text) {
            self.cluster.tell(|| format!("VIOLATION {text}"));
            self.violations.push(text);
        }
    }

    /// Looks at the replicated state.
    pub fn with_state<T>(&self, look: impl FnOnce(&metadata_raft::model::State) -> T) -> T {
        match &self.member {
            Some(member) => look(&member.state()),
            None => look(&metadata_raft::model::State::new()),
        }
    }

    /// Replaces the leader by one that has heard nobody.
    pub fn elect(&mut self) {
        let Some(member) = &mut self.member else {
            return;
        };
        self.clock.set(self.cluster.now());
        let (service, reconcilers) = member.lead(REPLACE_AFTER);
        let (service, spawner) = (Arc::new(service), self.executor.spawner(LEADER));
        self.link.leader.replace(Some(service.clone()));
        self.executor.cancel(LEADER);
        reconcilers.into_iter().for_each(|task| spawner.spawn(task));
        self.launcher.network.serve(service, &spawner);
        self.wake_control();
    }

    /// Stops the leader until [`Self::elect`].
    pub fn stop_leader(&mut self) {
        self.link.leader.replace(None);
        self.executor.cancel(LEADER);
    }

    /// Runs the control plane when a message that is sent now arrives.
    pub fn wake_control(&mut self) {
        let arrival = Time(self.cluster.now().0 + LATENCY_NS);
        self.next_control = self.next_control.min(arrival);
    }

    /// Runs the cluster until an operator's request completes.
    pub fn operate<T: 'static>(
        &mut self,
        what: &str,
        request: impl Future<Output = Result<T, Status>> + 'static,
    ) -> Result<T, String> {
        let result = Rc::new(RefCell::new(None));
        let slot = result.clone();
        let request = async move { drop(slot.replace(Some(request.await))) };
        self.executor.spawner(OPERATOR).spawn(request);
        self.wake_control();
        self.run_until(CALL_LIMIT_MS, |_| result.borrow().is_some())?;
        self.executor.cancel(OPERATOR);
        match result.take() {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => Err(format!("liveness: cannot {what}: {}", status.message())),
            None => Err(format!("liveness: cannot {what}: the request never ends")),
        }
    }

    /// Lets time pass while the users write.
    pub fn work_for(&mut self, ms: u64) -> Result<(), String> {
        self.is_loaded = true;
        let result = self.run_until(ms, |_| false);
        self.is_loaded = false;
        result.map(drop)
    }

    /// Runs for at most `limit_ms`. Returns whether `is_done` became true.
    pub fn run_until(
        &mut self,
        limit_ms: u64,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<bool, String> {
        let end = self.cluster.in_ms(limit_ms);
        while !is_done(self) {
            if self.cluster.now() >= end {
                return Ok(false);
            }
            self.step(end);
            healthy(&self.cluster)?;
        }
        Ok(true)
    }

    fn step(&mut self, end: Time) {
        self.cluster.run_until(self.next_control.min(end));
        for upcall in std::mem::take(&mut self.cluster.external().upcalls) {
            match upcall {
                Upcall::Session(host, command) => self.on_session_command(host, *command),
                Upcall::Admin(host, tag, reply) => self.on_admin_reply(host, tag, *reply),
            }
        }
        let now = self.cluster.now();
        if now < self.next_control {
            return;
        }
        self.next_control = Time(now.0 + TICK_NS);
        self.clock.set(now);
        self.executor.run();
        self.run_daemons();
        self.run_clients();
        if self.executor.has_work() {
            self.wake_control();
        }
        self.tick_users();
        if self.cluster.setup.trace > Trace::Nothing {
            self.trace_volumes();
        }
    }

    fn trace_volumes(&mut self) {
        let volumes = self.with_state(|state| {
            let volumes = state.volumes().map(|volume| {
                let replicas = volume.all_replicas();
                let replicas =
                    replicas.map(|(g, r)| format!("g{g}n{} {:?}", node_of(r.disk), r.state));
                let replicas = replicas.collect::<Vec<_>>().join(", ");
                let primary = volume.holder.as_ref().map(|h| &h.client_name);
                format!(
                    "{} e{} {primary:?} [{replicas}]",
                    volume.name, volume.epoch.0
                )
            });
            volumes.collect::<Vec<_>>().join("; ")
        });
        if volumes != self.traced {
            self.cluster.tell(|| format!("metadata: {volumes}"));
            self.traced = volumes;
        }
    }
}

/// A cluster in which every host is off and has an empty disk.
fn data_plane(plan: &Plan, trace: Trace, mut rng: Rng) -> Cluster {
    let setup = Setup {
        // Only the number of nodes has an effect.
        shape: Shape {
            nodes: plan.hosts,
            replicas: 3,
            min_replicas: 2,
            groups: 1,
            size_bytes: 8 << 20,
        },
        backend: Backend::Disk,
        use_codec: false,
        network: NetworkConfig {
            latency_ns: 20_000,
            jitter_ns: 200_000,
            spike_one_in: 0,
            spike_ns: 0,
        },
        clones: false,
        grows: Vec::new(),
        disk_bytes: match plan.has(FaultKind::FullDisk) {
            true => SMALL_DISK_BYTES,
            false => DISK_BYTES / 2,
        },
        operators: false,
        drift_ppm: if rng.chance(1, 8) { 45_000 } else { 200 },
        shared: false,
        published: false,
        absent: false,
        trace,
    };
    let unused = Workload::generate(&mut rng, setup.shape.size_bytes / 512, MS, 1);
    let mut cluster = Cluster::new(setup, unused, 0, rng);
    cluster.external();
    cluster.trace.clear();
    for (host, node) in &mut cluster.nodes {
        node.reformat(REPLICA_SLOTS);
        node.monitor = Some(DiskMonitor::default());
        cluster.net.lose_silently(HostId(*host));
    }
    cluster
}
