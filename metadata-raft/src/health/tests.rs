//! The health model on a cluster of three nodes, at moments that the tests choose.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_proto::ids::{ClientId, DiskId, Incarnation, NodeId, PoolId, VolumeId};
use ashlar_proto::rpc::metadata as pb;

use super::evaluate::{DISK_USED_PERCENT, LATENCY_MS, STALL_SECONDS, SUBJECTS_MAX};
use super::*;
use crate::dashboard::view::ClusterHealth::{Degraded, Impaired};
use crate::leader::io_stats::IoStats;
use crate::leader::liveness::{DiskReport, Liveness, View};
use crate::model::{
    Command, CreateVolume, Disk, FailureDomain, Labels, Node, OpenVolume, Operation, Outcome, Pool,
    PoolSpec, RequestKey, Run, Schedule, ScheduleId, State, Target, ZONE_LABEL, apply,
};
use crate::planner::placement;

const CAPACITY: u64 = 1 << 30;
const POOL: PoolId = PoolId([9; 16]);
const VOLUME: VolumeId = VolumeId([7; 16]);
const CLIENT: ClientId = ClientId([8; 16]);

/// Nodes `n1` to `n3` with a disk each, the pool `p`, and the volume `v` on all three disks.
struct World {
    state: State,
    liveness: Liveness,
    now: Instant,
    /// What each node reports of its disk. `None`: the node is silent.
    reports: [Option<DiskReport>; 3],
    member_silence: BTreeMap<u64, Option<Duration>>,
    in_touch: bool,
    repairs: pb::Repairs,
    onsets: Onsets,
}

fn node(n: u8, labels: Labels) -> Operation {
    Operation::RegisterNode(Node {
        id: NodeId([n; 16]),
        name: format!("n{n}"),
        labels,
        admin_address: String::new(),
    })
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            state: State::new(),
            liveness: Liveness::default(),
            now: Instant::now(),
            reports: std::array::from_fn(|_| Some(DiskReport::default())),
            member_silence: [(2, Some(Duration::ZERO))].into(),
            in_touch: true,
            repairs: pb::Repairs::default(),
            onsets: Onsets::default(),
        };
        world.liveness.begin(world.now);
        for n in 1..=3 {
            world.apply(node(n, Labels::new()));
            world.apply(Operation::RegisterDisk(Disk {
                id: DiskId([n; 16]),
                node: NodeId([n; 16]),
                path: "/dev/d".to_owned(),
                data_address: String::new(),
                capacity_bytes: CAPACITY,
                incarnation: Incarnation(1),
                labels: Labels::new(),
            }));
        }
        world.apply(Operation::CreatePool(Pool {
            id: POOL,
            name: "p".to_owned(),
            spec: PoolSpec::default(),
        }));
        world.apply(Operation::CreateVolume(CreateVolume {
            volume: VOLUME,
            name: "v".to_owned(),
            size_bytes: 1 << 20,
            pool: POOL,
            replicas: 3,
            min_replicas: 2,
            groups: vec![[1, 2, 3].map(|n| DiskId([n; 16])).into()],
            labels: Labels::new(),
            created_unix_ms: 0,
        }));
        assert_eq!(world.after(0), HealthReport::default());
        world
    }

    fn apply(&mut self, operation: Operation) {
        let request = RequestKey::generate();
        apply(&mut self.state, &Command { request, operation }).unwrap();
    }

    fn report(&mut self, n: usize) -> &mut DiskReport {
        self.reports[n - 1].as_mut().unwrap()
    }

    fn view(&self) -> View<'_> {
        View {
            state: &self.state,
            liveness: &self.liveness,
            now: self.now,
        }
    }

    /// Lets time pass, hears the heartbeats, and evaluates the health.
    fn after(&mut self, seconds: u64) -> HealthReport {
        self.now += Duration::from_secs(seconds);
        for (n, report) in (1..).zip(self.reports.clone()) {
            if let Some(report) = report {
                let disks = std::iter::once((DiskId([n; 16]), report));
                self.liveness.hear(self.now, NodeId([n; 16]), disks);
            }
        }
        let members = [1, 2].map(|id| pb::Member {
            id,
            address: format!("m{id}:1"),
            ..pb::Member::default()
        });
        let conditions = evaluate::judge(&Facts {
            view: &self.view(),
            board: &IoStats::default(),
            members: &members,
            member_silence: &self.member_silence,
            in_touch: self.in_touch,
            repairs: &self.repairs,
            certificate_remaining: None,
            now_unix_ms: 0,
        });
        report(&self.onsets, self.now, conditions)
    }
}

/// Asserts the health, and the rule and subjects of the most urgent condition.
#[track_caller]
fn assert_led_by(
    report: &HealthReport,
    health: ClusterHealth,
    rule: &rules::Rule,
    subjects: &[&str],
) {
    assert_eq!(report.health, health, "{report:?}");
    assert_eq!(report.alerts[0].name, rule.name, "{report:?}");
    assert_eq!(report.alerts[0].subjects, subjects);
}

#[test]
fn a_dead_member_degrades_the_cluster_and_a_lost_quorum_impairs_it() {
    let mut world = World::new();
    world.member_silence.insert(2, None);
    world.in_touch = false;
    assert_eq!(world.after(1).alerts, [], "just elected");
    world.in_touch = true;
    assert_led_by(
        &world.after(10),
        Degraded,
        &rules::MEMBER_DOWN,
        &["member 2 at m2:1"],
    );
    world.in_touch = false;
    assert_led_by(&world.after(1), Impaired, &rules::NO_QUORUM, &[""]);
}

#[test]
fn a_nearly_full_disk_is_an_advisory_and_a_full_pool_degrades_the_cluster() {
    let mut world = World::new();
    world.report(2).used_bytes = CAPACITY / 100 * 87;
    assert_led_by(
        &world.after(1),
        ClusterHealth::Ok,
        &rules::DISK_FULL,
        &["/dev/d of n2"],
    );
    world.report(2).used_bytes = CAPACITY / 100 * 91;
    assert_led_by(&world.after(1), Degraded, &rules::POOL_FULL, &["p"]);
    let spec = PoolSpec {
        replicas: 2,
        ..PoolSpec::default()
    };
    world.apply(Operation::UpdatePool {
        name: "p".to_owned(),
        spec,
    });
    assert_eq!(
        world.after(1).health,
        ClusterHealth::Ok,
        "two disks suffice"
    );
}

#[test]
fn a_silent_primary_degrades_the_cluster_although_its_node_lives() {
    let mut world = World::new();
    world.apply(Operation::OpenVolume(OpenVolume {
        volume: VOLUME,
        client: CLIENT,
        node: NodeId([1; 16]),
        client_name: "host:1".to_owned(),
        force: false,
    }));
    assert_eq!(world.after(60).alerts, []);
    assert_led_by(
        &world.after(20 * 60),
        Degraded,
        &rules::STUCK,
        &["v (attached by host:1)"],
    );
    world.liveness.hear_client(world.now, CLIENT);
    assert_eq!(world.after(1).alerts, []);
}

#[test]
fn a_failed_schedule_degrades_the_cluster_until_its_next_run() {
    let (mut world, id) = (World::new(), ScheduleId([5; 16]));
    world.apply(Operation::CreateSchedule(Schedule {
        id,
        name: "nightly".to_owned(),
        cron: "0 3 * * *".to_owned(),
        target: Target::Volume(VOLUME),
        keep: 7,
        backup: None,
        paused: false,
        created_unix_ms: 1,
        dealt_unix_ms: 1,
        last: None,
        skipped: None,
        succeeded_unix_ms: 0,
        runs: 0,
        failures: 0,
        skips: 0,
    }));
    let mut run = |due_unix_ms, outcome| {
        for (ended_unix_ms, outcome) in [(0, Outcome::Running), (due_unix_ms + 1, outcome)] {
            let run = Run {
                due_unix_ms,
                began_unix_ms: due_unix_ms,
                ended_unix_ms,
                outcome,
            };
            world.apply(Operation::RecordRun { schedule: id, run });
        }
        world.after(1)
    };
    let failed = run(1000, Outcome::Failed("no space".to_owned()));
    assert_led_by(&failed, Degraded, &rules::SCHEDULE, &["nightly"]);
    assert_eq!(run(2000, Outcome::Done).alerts, []);
}

#[test]
fn a_volume_without_enough_replica_slots_impairs_the_cluster() {
    let mut world = World::new();
    let take_only_slot = |report: &mut DiskReport, volume| {
        report.replicas_max = 1;
        report.volumes = vec![(volume, 0)];
    };
    take_only_slot(world.report(1), VOLUME);
    take_only_slot(world.report(2), VolumeId([1; 16]));
    assert_eq!(world.after(1).alerts, [], "two replicas can be written");
    take_only_slot(world.report(3), VolumeId([1; 16]));
    assert_led_by(&world.after(1), Impaired, &rules::NO_SLOTS, &["v"]);
}

#[test]
fn a_zone_pool_is_degraded_until_all_of_its_nodes_have_a_zone() {
    let mut world = World::new();
    let zone = |n: u8| node(n, [(ZONE_LABEL.to_owned(), format!("z{n}"))].into());
    let spec = PoolSpec {
        failure_domain: FailureDomain::Zone,
        ..PoolSpec::default()
    };
    world.apply(Operation::UpdatePool {
        name: "p".to_owned(),
        spec,
    });
    world.apply(zone(1));
    let nodes = ["n2 in pool p", "n3 in pool p"];
    assert_led_by(&world.after(1), Degraded, &rules::NO_ZONES, &nodes);
    world.apply(zone(2));
    world.apply(zone(3));
    assert_eq!(world.after(1).alerts, []);
}

#[test]
fn a_detached_volume_whose_nodes_are_all_silent_impairs_the_cluster() {
    let mut world = World::new();
    world.reports[..2].fill(None);
    assert_led_by(
        &world.after(5),
        Degraded,
        &rules::NODE_SILENT,
        &["n1", "n2"],
    );
    world.reports[2] = None;
    assert_led_by(&world.after(5), Impaired, &rules::UNAVAILABLE, &["v"]);
}

#[test]
fn a_hung_disk_takes_no_replicas_and_is_lost_unless_it_recovers() {
    let (mut world, disk) = (World::new(), DiskId([2; 16]));
    let takes_and_is_lost = |world: &World| {
        let (view, record) = (world.view(), world.state.disk(disk).unwrap());
        let takes = placement::takes_replicas(&world.state, &view, record);
        (takes, view.is_lost(disk, Some(Duration::from_secs(600))))
    };
    world.liveness.hear_hung(world.now, disk, true);
    assert_led_by(
        &world.after(599),
        Degraded,
        &rules::DISK_DOWN,
        &["/dev/d of n2 (hung)"],
    );
    assert_eq!(takes_and_is_lost(&world), (false, false));
    world.liveness.hear_hung(world.now, disk, true);
    world.after(1);
    assert_eq!(takes_and_is_lost(&world), (false, true));
    world.liveness.hear_hung(world.now, disk, false);
    assert_eq!(world.after(1).alerts, []);
    assert_eq!(takes_and_is_lost(&world), (true, false));
}

#[test]
fn a_condition_counts_all_objects_fires_after_its_wait_and_restarts_after_a_gap() {
    let mut world = World::new();
    let unplaced = pb::Unplaced {
        volume_name: "v".to_owned(),
        ..Default::default()
    };
    world.repairs.unplaced = vec![unplaced; 20];
    world.repairs.unplaced_total = 30;
    let first = world.after(1).alerts.remove(0);
    assert_eq!((first.count, first.subjects.len()), (30, SUBJECTS_MAX));
    assert!(!first.firing);
    assert!(world.after(rules::UNPLACED.wait.as_secs()).alerts[0].firing);
    let repairs = std::mem::take(&mut world.repairs);
    assert_eq!(world.after(1).alerts, []);
    world.repairs = repairs;
    assert!(!world.after(1).alerts[0].firing);
}

#[test]
fn the_rules_agree_with_the_chart_and_the_documentation() {
    const CHART: &str = include_str!("../../../charts/ashlar/rules.yaml");
    const VALUES: &str = include_str!("../../../charts/ashlar/values.yaml");
    const PAGE: &str = include_str!("../../../docs/runbooks/README.md");
    for rule in rules::ALL {
        let name = rule.name;
        let text = CHART.split_once(&format!("- alert: {name}\n"));
        let text = text.unwrap_or_else(|| panic!("the chart has no {name}")).1;
        let text = text.split("- alert: ").next().unwrap();
        let minutes = rule.wait.as_secs() / 60;
        let waits = [
            format!("for: {}s\n", rule.wait.as_secs()),
            format!("for: {minutes}m\n"),
            format!("for: {}h\n", minutes / 60),
        ];
        assert!(waits.iter().any(|w| text.contains(w)), "{name}: for");
        let severity = format!("severity: {}", rule.severity);
        assert!(text.contains(&severity), "{name}: severity");
        let impact = match rule.impact {
            ClusterHealth::Ok => "advisory".to_owned(),
            impact => format!("`{}`", impact.name()),
        };
        assert!(
            PAGE.contains(&format!("{name}.md) | {impact} |")),
            "{name}: impact"
        );
    }
    assert!(VALUES.contains(&format!("diskUsedRatio: 0.{DISK_USED_PERCENT}\n")));
    assert!(VALUES.contains(&format!("latencySeconds: {}\n", LATENCY_MS / 1000.0)));
    let stall = r#"ashlar_volume_stall_seconds{namespace="{{ .Release.Namespace }}"})"#;
    assert!(CHART.contains(&format!("{stall} > {STALL_SECONDS}\n")));
}
