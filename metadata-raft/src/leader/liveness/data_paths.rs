//! Reachability of disks on the data path, judged from the probes of storage daemons
//! (docs/internals/health.md, H3 to H6).
//!
//! Invariants:
//! - The verdict is a pure function of the reports, the heartbeats and the time.
//! - A disk is unreachable only if no other node reaches it, two fail to, and one of those two
//!   reaches a third node. One wrong reporter therefore takes no disk out of service.
//! - A daemon probes a bounded number of nodes, whatever the size of the cluster.
//! - Probes of a disk that is offline say nothing about the network, and are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ashlar_proto::ids::{DiskId, NodeId};
use ashlar_proto::rpc::metadata::{self as pb, ProbeFailure};

use super::{DEAD_AFTER, Liveness, View};
use crate::model::State;

/// A failure counts once it has lasted this long.
const CONFIRMED_AFTER: Duration = Duration::from_secs(5);

/// A disk that no probe has reached for this long is doubted, even without a failure.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(30);

/// A daemon probes this many successors in the ring of storage nodes, and at most as many other
/// nodes that it has failed to reach.
const NEIGHBOURS: usize = 4;

/// It also probes one further node, and moves on to the next after this time.
const ROTATION: Duration = Duration::from_secs(60);

/// Disks in the orders and in the report of one daemon.
const PROBES_MAX: usize = 1024;

/// Shortest time between two verdicts, and the time that each disk adds to it.
const VERDICT_PERIOD: (Duration, Duration) =
    (Duration::from_millis(50), Duration::from_micros(100));

/// The current result of one daemon's probes of one disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Probe {
    disk: DiskId,
    failure: Option<Failure>,
}

/// An unbroken series of failed probes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Failure {
    pub lasted: Duration,
    /// The step at which the last probe failed.
    pub step: ProbeFailure,
}

impl Probe {
    /// The last probe succeeded.
    pub fn reached(disk: DiskId) -> Self {
        Self {
            disk,
            failure: None,
        }
    }

    /// All probes have failed to connect for `lasted`.
    pub fn failed(disk: DiskId, lasted: Duration) -> Self {
        let step = ProbeFailure::Connect;
        Self {
            disk,
            failure: Some(Failure { lasted, step }),
        }
    }

    /// The valid results of a heartbeat.
    pub(crate) fn all_of(report: &pb::ProbeReport) -> Vec<Self> {
        let probe = |result: &pb::ProbeResult| {
            let failure = (result.failure != 0).then(|| Failure {
                lasted: Duration::from_millis(result.failing_ms),
                step: result.failure(),
            });
            DiskId::from_slice(&result.disk_id).map(|disk| Self { disk, failure })
        };
        let results = report.results.iter().take(PROBES_MAX);
        results.filter_map(probe).collect()
    }
}

impl Failure {
    /// The symptom, for operators.
    pub fn symptom(self) -> &'static str {
        match self.step {
            ProbeFailure::Connect => "no connection",
            ProbeFailure::Tls => "the TLS handshake fails",
            ProbeFailure::Hello => "no valid response",
            ProbeFailure::Payload => "large packets are lost; check the MTU",
            ProbeFailure::Unspecified => "the probe fails",
        }
    }
}

/// The last report of each daemon that probes, and the last verdict.
#[derive(Default, Debug)]
pub(crate) struct DataPaths {
    reports: BTreeMap<NodeId, (Instant, Vec<Probe>)>,
    pub verdict: Verdict,
}

/// Which side of each failing data path is at fault.
#[derive(Default, Debug)]
pub(crate) struct Verdict {
    /// Disks that no other node reaches.
    pub unreachable: BTreeMap<DiskId, Failure>,
    /// Nodes that reach no other node, although those reach each other.
    pub isolated: BTreeMap<NodeId, Failure>,
    /// The remaining failures, by reporter and target node.
    pub broken: BTreeMap<(NodeId, NodeId), Failure>,
    /// Disks without proof of reachability, and with too few witnesses to be unreachable.
    pub doubted: BTreeSet<DiskId>,
    /// Disks that another node reaches.
    reached: BTreeSet<DiskId>,
    /// Since when each of the other probed disks has lacked that proof.
    unconfirmed: BTreeMap<DiskId, Instant>,
    /// The online storage nodes, by id.
    ring: Vec<NodeId>,
    /// A new leader has yet to hear some storage node.
    is_partial: bool,
    at: Option<Instant>,
}

impl DataPaths {
    /// Drops the report of a node that was removed, or that no longer probes.
    pub fn forget(&mut self, node: NodeId) {
        self.reports.remove(&node);
    }

    /// Whether the reports that would decide on a disk may still be on their way to a new leader.
    pub fn is_pending(&self, disk: DiskId) -> bool {
        let verdict = &self.verdict;
        verdict.is_partial && !self.reports.is_empty() && !verdict.reached.contains(&disk)
    }

    /// Whether the verdict should be renewed. The period keeps its cost linear in the heartbeats.
    pub fn is_due(&self, now: Instant) -> bool {
        let disks = u32::try_from(self.verdict.reached.len()).unwrap_or(u32::MAX);
        let period = VERDICT_PERIOD.0 + VERDICT_PERIOD.1.saturating_mul(disks);
        (self.verdict.at).is_none_or(|at| now.saturating_duration_since(at) >= period)
    }

    /// The times of the reports, which a stall of the leader shifts.
    pub(super) fn heard_at(&mut self) -> impl Iterator<Item = &mut Instant> {
        self.reports.values_mut().map(|(at, _)| at)
    }
}

impl Liveness {
    /// Replaces a daemon's report. It counts from the next [`Self::judge_data_paths`] on.
    pub fn hear_probes(&mut self, now: Instant, node: NodeId, probes: Vec<Probe>) {
        self.data_paths.reports.insert(node, (now, probes));
    }

    /// Renews the verdict that [`View`] uses.
    pub fn judge_data_paths(&mut self, state: &State, now: Instant) {
        let view = View {
            state,
            liveness: self,
            now,
        };
        let verdict = judge(&view);
        self.data_paths.verdict = verdict;
    }
}

/// Whether a disk should respond to probes. A busy or opening disk is missing from heartbeats.
fn is_listening(view: &View<'_>, disk: DiskId) -> bool {
    let reported = view.liveness.served.get(&disk);
    let is_fresh = |at: &Instant| view.now.saturating_duration_since(*at) < DEAD_AFTER;
    reported.is_some_and(is_fresh) && view.is_served(disk)
}

/// The nodes after `node` in the ring, nearest first.
fn successors(ring: &[NodeId], node: NodeId) -> impl Iterator<Item = NodeId> {
    let (before, after) = match ring.binary_search(&node) {
        Ok(at) => (&ring[..at], &ring[at + 1..]),
        Err(_) => (&ring[..0], &ring[..0]),
    };
    after.iter().chain(before).copied()
}

fn judge(view: &View<'_>) -> Verdict {
    let (state, liveness, now) = (view.state, view.liveness, view.now);
    let mut verdict = Verdict {
        at: Some(now),
        ..Verdict::default()
    };
    for node in state.nodes().map(|node| node.id) {
        if state.has_disks(node) && liveness.node_alive(now, node) {
            verdict.ring.push(node);
            verdict.is_partial |= !liveness.nodes.contains_key(&node);
        }
    }
    verdict.ring.sort_unstable();

    // Reporters that reach another node, which shows that their own network works.
    let mut credible = BTreeSet::new();
    let mut failures = BTreeMap::<(DiskId, NodeId), BTreeMap<NodeId, Failure>>::new();
    let mut probed = BTreeSet::new();
    for (&reporter, (at, probes)) in &liveness.data_paths.reports {
        if now.saturating_duration_since(*at) >= DEAD_AFTER {
            continue;
        }
        probed.extend(successors(&verdict.ring, reporter).take(NEIGHBOURS));
        for probe in probes.iter().filter(|p| is_listening(view, p.disk)) {
            let owner = state.disk(probe.disk).map(|disk| disk.node);
            let Some(owner) = owner.filter(|owner| *owner != reporter) else {
                continue;
            };
            match probe.failure {
                None => {
                    credible.insert(reporter);
                    verdict.reached.insert(probe.disk);
                }
                Some(failure) if failure.lasted >= CONFIRMED_AFTER => {
                    let witnesses = failures.entry((probe.disk, owner)).or_default();
                    witnesses.insert(reporter, failure);
                }
                Some(_) => {}
            }
        }
    }
    verdict.blame(&failures, &credible);

    let before = &liveness.data_paths.verdict.unconfirmed;
    for disk in probed.into_iter().flat_map(|node| state.disks_of(node)) {
        if is_listening(view, disk) && !verdict.reached.contains(&disk) {
            let since = before.get(&disk).copied().unwrap_or(now);
            verdict.unconfirmed.insert(disk, since);
            if now.saturating_duration_since(since) >= UNCONFIRMED_MAX {
                verdict.doubted.insert(disk);
            }
        }
    }
    verdict
}

impl Verdict {
    /// Assigns each failure to its disk, to its reporter, or to the pair. `failures` has the
    /// reporters by disk and its node.
    fn blame(
        &mut self,
        failures: &BTreeMap<(DiskId, NodeId), BTreeMap<NodeId, Failure>>,
        credible: &BTreeSet<NodeId>,
    ) {
        // By reporter: the nodes that it misses and others reach.
        let mut missed = BTreeMap::<NodeId, BTreeMap<NodeId, Failure>>::new();
        for (&(disk, owner), witnesses) in failures {
            let is_reached = self.reached.contains(&disk);
            if !is_reached {
                let mut longest: Vec<Failure> = witnesses.values().copied().collect();
                longest.sort_by_key(|failure| std::cmp::Reverse(failure.lasted));
                let is_credible = witnesses.keys().any(|node| credible.contains(node));
                // The second longest failure says for how long two witnesses have agreed.
                if let Some(agreed) = longest.get(1).filter(|_| is_credible) {
                    self.unreachable.insert(disk, *agreed);
                    continue;
                }
                self.doubted.insert(disk);
            }
            for (&reporter, &failure) in witnesses {
                self.broken.insert((reporter, owner), failure);
                if is_reached && !credible.contains(&reporter) {
                    missed.entry(reporter).or_default().insert(owner, failure);
                }
            }
        }
        for (reporter, nodes) in missed.into_iter().filter(|(_, nodes)| nodes.len() >= 2) {
            let shortest = nodes.into_values().min_by_key(|failure| failure.lasted);
            self.isolated.extend(shortest.map(|f| (reporter, f)));
        }
        let isolated = &self.isolated;
        self.broken
            .retain(|(reporter, _), _| !isolated.contains_key(reporter));
    }
}

/// The disks that a daemon is to probe. `None` keeps its orders, and with them its results: a new
/// leader needs those.
pub(crate) fn orders(view: &View<'_>, node: NodeId) -> Option<pb::ProbeOrders> {
    let paths = &view.liveness.data_paths;
    let verdict = &paths.verdict;
    if verdict.is_partial || verdict.at.is_none() {
        return None;
    }
    let ring = || successors(&verdict.ring, node);
    let mut nodes: BTreeSet<NodeId> = ring().take(NEIGHBOURS).collect();
    let others = verdict.ring.len().saturating_sub(NEIGHBOURS + 1) as u64;
    let turn = view.liveness.led_for(view.now).as_secs() / ROTATION.as_secs();
    if let Some(turn) = turn.checked_rem(others) {
        nodes.extend(ring().nth(NEIGHBOURS + turn as usize));
    }
    // A failing path stays under observation when the rotation moves on.
    let probes = paths.reports.get(&node).into_iter().flat_map(|(_, p)| p);
    let failing = probes.filter(|p| p.failure.is_some());
    let failing = failing.filter_map(|p| Some(view.state.disk(p.disk)?.node));
    let failing: BTreeSet<_> = failing.filter(|n| *n != node).collect();
    nodes.extend(failing.into_iter().take(NEIGHBOURS));

    let disks = nodes.into_iter().flat_map(|n| view.state.disks_of(n));
    let disks = disks.filter(|disk| is_listening(view, *disk));
    let targets = disks.filter_map(|id| view.state.disk(id));
    let targets = targets.take(PROBES_MAX).map(|disk| pb::ProbeTarget {
        disk_id: disk.id.to_vec(),
        data_address: disk.data_address.clone(),
        echoes: paths.reports.contains_key(&disk.node),
    });
    Some(pb::ProbeOrders {
        targets: targets.collect(),
    })
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use ashlar_proto::ids::Incarnation;

    use super::*;
    use crate::leader::liveness::DiskReport;
    use crate::model::{Command, Disk, Labels, Node, Operation, RequestKey, apply};
    use crate::planner::DiskView as _;

    const SECOND: Duration = Duration::from_secs(1);

    /// Nodes `1..=count` with one disk each, which probe what the leader orders.
    struct Cluster {
        state: State,
        liveness: Liveness,
        now: Instant,
        online: BTreeSet<u8>,
        failing_since: BTreeMap<(u8, u8), Instant>,
    }

    impl Cluster {
        fn new(count: u8) -> Self {
            let mut state = State::new();
            for n in 1..=count {
                let node = Operation::RegisterNode(Node {
                    id: NodeId([n; 16]),
                    name: format!("n{n}"),
                    labels: Labels::new(),
                    admin_address: String::new(),
                });
                let disk = Operation::RegisterDisk(Disk {
                    id: DiskId([n; 16]),
                    node: NodeId([n; 16]),
                    path: "/dev/d".to_owned(),
                    data_address: String::new(),
                    capacity_bytes: 1 << 30,
                    incarnation: Incarnation(1),
                    labels: Labels::new(),
                });
                for operation in [node, disk] {
                    let request = RequestKey::generate();
                    apply(&mut state, &Command { request, operation }).unwrap();
                }
            }
            let (now, mut liveness) = (Instant::now(), Liveness::default());
            liveness.begin(now);
            Self {
                state,
                liveness,
                now,
                online: (1..=count).collect(),
                failing_since: BTreeMap::new(),
            }
        }

        fn view(&self) -> View<'_> {
            View {
                state: &self.state,
                liveness: &self.liveness,
                now: self.now,
            }
        }

        fn targets(&self, n: u8) -> Vec<u8> {
            let orders = orders(&self.view(), NodeId([n; 16])).unwrap_or_default();
            orders.targets.iter().map(|t| t.disk_id[0]).collect()
        }

        /// Runs one round of heartbeats per second. `blocks(from, to)` is the network.
        fn run(&mut self, seconds: u32, blocks: impl Fn(u8, u8) -> bool) {
            for _ in 0..seconds {
                self.now += SECOND;
                for n in self.online.clone() {
                    let mut probes = Vec::new();
                    for to in self.targets(n) {
                        probes.push(if blocks(n, to) || !self.online.contains(&to) {
                            let since = self.failing_since.entry((n, to)).or_insert(self.now);
                            Probe::failed(DiskId([to; 16]), self.now - *since)
                        } else {
                            self.failing_since.remove(&(n, to));
                            Probe::reached(DiskId([to; 16]))
                        });
                    }
                    let disks = std::iter::once((DiskId([n; 16]), DiskReport::default()));
                    self.liveness.hear(self.now, NodeId([n; 16]), disks);
                    self.liveness.hear_probes(self.now, NodeId([n; 16]), probes);
                }
                self.liveness.judge_data_paths(&self.state, self.now);
            }
        }

        /// Unreachable disks, isolated nodes and broken pairs.
        fn blamed(&self) -> (Vec<u8>, Vec<u8>, Vec<(u8, u8)>) {
            let verdict = &self.liveness.data_paths.verdict;
            let pairs = verdict.broken.keys().map(|(a, b)| (a.0[0], b.0[0]));
            (
                verdict.unreachable.keys().map(|d| d.0[0]).collect(),
                verdict.isolated.keys().map(|n| n.0[0]).collect(),
                pairs.collect(),
            )
        }

        fn lost(&self) -> Vec<u8> {
            let is_lost = |n: &u8| self.view().is_lost(DiskId([*n; 16]), Some(60 * SECOND));
            self.online.iter().copied().filter(is_lost).collect()
        }
    }

    #[test]
    fn a_disk_that_nobody_reaches_is_offline_then_lost_and_recovers() {
        for count in [3, 4, 40] {
            let mut cluster = Cluster::new(count);
            cluster.run(4, |_, to| to == 3);
            assert!(cluster.view().alive(DiskId([3; 16])), "not confirmed yet");
            cluster.run(4, |_, to| to == 3);
            assert_eq!(cluster.blamed(), (vec![3], vec![], vec![]));
            assert!(!cluster.view().alive(DiskId([3; 16])));
            assert_eq!(cluster.lost(), [0; 0]);
            cluster.run(60, |_, to| to == 3);
            assert_eq!(cluster.lost(), [3]);
            cluster.run(1, |_, _| false);
            assert_eq!(cluster.blamed(), Default::default());
            assert!(cluster.view().alive(DiskId([3; 16])));
        }
    }

    #[test]
    fn a_node_that_reaches_nobody_is_blamed_and_no_disk_is_lost() {
        for count in [3, 40] {
            let mut cluster = Cluster::new(count);
            cluster.run(100, |from, _| from == 2);
            assert_eq!(cluster.blamed(), (vec![], vec![2], vec![]));
            assert_eq!(cluster.lost(), [0; 0]);
        }
    }

    #[test]
    fn a_node_that_is_cut_off_both_ways_loses_only_its_own_disk() {
        let mut cluster = Cluster::new(3);
        cluster.run(100, |from, to| from == 1 || to == 1);
        assert_eq!(cluster.blamed(), (vec![1], vec![1], vec![]));
        assert_eq!(cluster.lost(), [1]);
    }

    #[test]
    fn without_a_credible_witness_disks_are_only_doubted() {
        let mut all_blocked = Cluster::new(3);
        all_blocked.run(100, |_, _| true);
        assert_eq!(all_blocked.blamed().2.len(), 6);
        assert_eq!(all_blocked.liveness.data_paths.verdict.doubted.len(), 3);
        assert_eq!(all_blocked.lost(), [0; 0]);

        let mut one_dead = Cluster::new(3);
        one_dead.run(3, |_, _| false);
        one_dead.online.remove(&3);
        one_dead.run(100, |_, to| to == 2);
        assert_eq!(one_dead.blamed(), (vec![], vec![], vec![(1, 2)]));
        assert_eq!(one_dead.lost(), [0; 0]);
    }

    #[test]
    fn a_broken_pair_of_a_large_cluster_is_found_with_bounded_work() {
        let mut cluster = Cluster::new(12);
        cluster.run(8 * 60, |from, to| (from, to) == (1, 8));
        assert_eq!(cluster.blamed(), (vec![], vec![], vec![(1, 8)]));
        assert_eq!(cluster.targets(2).len(), NEIGHBOURS + 1);
        cluster.run(12 * 60, |from, _| from == 1);
        assert!(cluster.targets(1).len() <= 2 * NEIGHBOURS + 1);
    }

    #[test]
    fn a_new_leader_keeps_the_orders_until_it_has_heard_every_node() {
        let mut cluster = Cluster::new(3);
        cluster.online.remove(&3);
        cluster.run(1, |_, _| false);
        assert_eq!(orders(&cluster.view(), NodeId([1; 16])), None);
        assert!(cluster.liveness.data_paths.is_pending(DiskId([1; 16])));
        cluster.run(2, |_, _| false);
        assert_eq!(cluster.targets(1), [2]);
    }
}
