//! The health model on a cluster of three nodes, at moments that the tests choose.
#![expect(clippy::unwrap_used, reason = "tests")]

use ashlar_proto::ids::{ClientId, DiskId, Incarnation, NodeId, PoolId, VolumeId};

use super::evaluate::{DISK_USED_PERCENT, LATENCY_MS, SUBJECTS_MAX};
use super::waits::Operation as Waiting;
use super::*;
use crate::dashboard::view::ClusterHealth::{Degraded, Impaired};
use crate::leader::liveness::client_trouble::STALLED_AFTER;
use crate::leader::liveness::data_paths::Probe;
use crate::leader::liveness::hosts::Host;
use crate::leader::liveness::{DiskReport, Liveness};
use crate::model::{
    Command, CreateVolume, Disk, FailureDomain, Labels, Node, OpenVolume, Operation, Outcome, Pool,
    PoolSpec, RequestKey, Run, Schedule, ScheduleId, State, Target, ZONE_LABEL, apply,
};
use crate::planner::{placement, relocation};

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
        Self::with_volume_labels(Labels::new())
    }

    fn with_volume_labels(labels: Labels) -> Self {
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
            labels,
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

    fn volume(&self) -> &crate::model::Volume {
        self.state.volume(VOLUME).unwrap()
    }

    fn status(&self) -> Status {
        volume_health(&self.view(), self.volume()).status
    }

    fn reason(&self) -> String {
        volume_health(&self.view(), self.volume()).reason(&self.view())
    }

    /// Each wait of the volume, and what it waits for.
    fn waits(&self) -> Vec<(Waiting, String)> {
        let (view, volume) = (self.view(), self.volume());
        let explained = waits::of(&view, volume).into_iter().map(|wait| {
            let activity = advice::Activity {
                replace_after: Duration::from_secs(600),
                ..Default::default()
            };
            let advice = advice::advise(&view, volume, wait, &activity);
            assert!(advice.way_out.ends_with('.'), "{wait:?}");
            (wait.operation, advice.waits_for)
        });
        explained.collect()
    }

    /// Registers the node `n4` with a disk, and hears it once.
    fn add_spare(&mut self) -> DiskId {
        let (id, owner) = (DiskId([4; 16]), NodeId([4; 16]));
        self.apply(node(4, Labels::new()));
        let like = self.state.disk(DiskId([1; 16])).unwrap().clone();
        self.apply(Operation::RegisterDisk(Disk {
            id,
            node: owner,
            ..like
        }));
        let disks = std::iter::once((id, DiskReport::default()));
        self.liveness.hear(self.now, owner, disks);
        id
    }

    /// Node `n` reports on the file of the first disk.
    fn report_file(&mut self, n: u8, change: impl FnOnce(&mut pb::DiskFileStatus)) {
        let mut file = pb::DiskFileStatus {
            disk_id: vec![1; 16],
            ..Default::default()
        };
        change(&mut file);
        let request = pb::HeartbeatRequest {
            disk_files: vec![file],
            ..Default::default()
        };
        let node = NodeId([n; 16]);
        let host = Host::of(&request, self.state.disks_of(node));
        self.liveness.hosts.insert(node, host);
    }

    fn open(&mut self) {
        self.apply(Operation::OpenVolume(OpenVolume {
            volume: VOLUME,
            client: CLIENT,
            node: NodeId([1; 16]),
            client_name: "host:1".to_owned(),
            force: false,
        }));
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
            other_findings: &[],
            in_touch: self.in_touch,
            repairs: &self.repairs,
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
    world.open();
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
fn a_failed_schedule_degrades_the_cluster_until_a_run_succeeds() {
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
    let two_days = 2 * 24 * 3_600_000;
    assert_led_by(
        &run(two_days, Outcome::Running),
        Degraded,
        &rules::SCHEDULE,
        &["nightly"],
    );
    assert_eq!(run(two_days, Outcome::Done).alerts, []);
    assert_eq!(run(two_days + 3 * 3_600_000, Outcome::Running).alerts, []);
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
fn a_detached_volume_gets_worse_with_each_silent_node() {
    let mut world = World::new();
    assert_eq!((world.status(), world.waits()), (Status::Ok, Vec::new()));
    world.reports[0] = None;
    let report = world.after(5);
    assert_led_by(&report, Degraded, &rules::NODE_SILENT, &["n1"]);
    assert_eq!(report.alerts[1].name, rules::DEGRADED.name);
    assert_eq!(world.status(), Status::Degraded);
    let offline = "/dev/d of n1 is offline (its node sends no heartbeats)";
    assert_eq!(world.reason(), offline);
    let [(Waiting::Replacement, waits_for)] = &world.waits()[..] else {
        panic!("{:?}", world.waits());
    };
    assert!(waits_for.contains("a disk that can take"), "{waits_for}");

    world.reports[1] = None;
    assert_led_by(&world.after(5), Impaired, &rules::WAITS, &["v"]);
    assert_eq!(world.status(), Status::Waiting);
    let (operation, waits_for) = world.waits().remove(0);
    assert_eq!(operation, Waiting::Writes);
    assert!(waits_for.contains(offline) && waits_for.contains("of n2"));

    world.reports[2] = None;
    assert_led_by(&world.after(5), Impaired, &rules::UNAVAILABLE, &["v"]);
    assert_eq!(world.status(), Status::Unavailable);
    assert_eq!(world.waits()[0].0, Waiting::Io);
}

#[test]
fn a_new_leader_proves_nothing_and_blames_nothing_until_it_has_the_reports() {
    let mut world = World::new();
    world.liveness.begin(world.now);
    let third = world.reports[2].take();
    assert_eq!(world.after(1).alerts, []);
    assert_eq!(world.status(), Status::Unknown);
    assert!(world.view().awaits_reports());
    world.reports[2] = third;
    assert_eq!(world.after(1).alerts, []);
    assert_eq!(world.status(), Status::Ok);
    assert!(!world.view().awaits_reports());
}

#[test]
fn a_trashed_volume_counts_but_has_no_writes_that_could_wait() {
    let mut world = World::new();
    world.apply(Operation::RaiseLevel {
        level: 4,
        release: String::new(),
    });
    world.apply(Operation::SetTrashRetention {
        pool: "p".to_owned(),
        seconds: 3600,
    });
    world.apply(Operation::TrashVolume {
        volume: VOLUME,
        now_unix_ms: 1,
    });
    world.reports[..2].fill(None);
    assert_eq!(world.after(5).health, Degraded);
    assert_eq!(world.status(), Status::Degraded);
    world.reports[2] = None;
    let subjects = ["v (in the trash)"];
    assert_led_by(&world.after(5), Impaired, &rules::UNAVAILABLE, &subjects);
}

#[test]
fn a_disk_that_no_node_reaches_is_named_and_takes_no_replicas() {
    let (mut world, disk) = (World::new(), DiskId([3; 16]));
    for (from, other) in [(1, 2), (2, 1)] {
        let failed = Probe::failed(disk, Duration::from_secs(30));
        let probes = vec![Probe::reached(DiskId([other; 16])), failed];
        (world.liveness).hear_probes(world.now, NodeId([from; 16]), probes);
    }
    world.liveness.judge_data_paths(&world.state, world.now);
    let subjects = ["/dev/d of n3 at  (no connection)"];
    let report = world.after(0);
    assert_led_by(&report, Degraded, &rules::DISK_UNREACHABLE, &subjects);
    assert_eq!(
        world.reason(),
        "/dev/d of n3 is unreachable on the data path"
    );
    let record = world.state.disk(disk).unwrap();
    assert!(!placement::takes_replicas(
        &world.state,
        &world.view(),
        record
    ));
}

#[test]
fn a_node_that_reaches_nobody_keeps_its_replicas_and_gets_no_rebuild() {
    use crate::planner::relocation::{self, Caps};
    let disk = |n| DiskId([n; 16]);
    let isolate = |world: &mut World, isolated: u8| {
        for from in 1..=4 {
            let probe = |to| match from == isolated {
                true => Probe::failed(disk(to), Duration::from_secs(600)),
                false => Probe::reached(disk(to)),
            };
            let probes = (1..=4).filter(|to| *to != from).map(probe).collect();
            (world.liveness).hear_probes(world.now, NodeId([from; 16]), probes);
        }
        world.liveness.judge_data_paths(&world.state, world.now);
    };
    let moves = |world: &World| {
        let (view, caps) = (world.view(), Caps::default());
        let plan = relocation::plan(&world.state, &view, caps, |_| false, |_| false, None);
        let moves = plan.moves.iter().map(|one| (one.from, one.to));
        moves.collect::<Vec<_>>()
    };
    let mut world = World::new();
    let spare = world.add_spare();
    world.open();
    isolate(&mut world, 3);
    let subjects = ["n3 reaches no other node (no connection)"];
    assert_led_by(&world.after(0), Degraded, &rules::PATH_BROKEN, &subjects);
    assert_eq!(moves(&world), []);

    let exclusion = crate::model::ReplicaChange {
        group: ashlar_proto::ids::GroupIndex(0),
        disk: disk(3),
        state: ashlar_proto::ids::ReplicaState::Stale,
        incarnation: Incarnation(0),
    };
    world.apply(Operation::ChangeReplicas(crate::model::ChangeReplicas {
        volume: VOLUME,
        client: CLIENT,
        epoch: world.volume().epoch,
        changes: vec![exclusion],
    }));
    let waits_for = "n3 to reach the other nodes".to_owned();
    assert_eq!(world.waits(), [(Waiting::Rebuild, waits_for)]);
    assert_eq!(moves(&world), [(disk(3), spare)]);

    isolate(&mut world, 4);
    let (state, view) = (&world.state, world.view());
    placement::replacement::place_move(state, &view, world.volume(), disk(3)).unwrap_err();
}

#[test]
fn each_step_of_a_drain_says_what_it_waits_for() {
    use crate::model::{Part, Service};
    let (mut world, from) = (World::new(), DiskId([3; 16]));
    world.open();
    world.apply(Operation::SetService {
        part: Part::Disk(from),
        service: Service::Draining { to: None },
    });
    let (operation, waits_for) = world.waits().remove(0);
    assert_eq!(operation, Waiting::Drain);
    assert!(waits_for.contains("no schedulable disk"), "{waits_for}");
    let to = world.add_spare();
    assert_eq!(world.waits()[0].1, "its turn among the moves");
    let volume = VOLUME;
    world.apply(Operation::MoveReplica { volume, from, to });
    let waits = world.waits();
    assert_eq!((waits[0].0, waits[1].0), (Waiting::Rebuild, Waiting::Move));
    assert_eq!(waits[1].1, "its successor on /dev/d of n4 to be rebuilt");
}

#[test]
fn a_client_that_cannot_open_its_volume_names_the_disk_and_replaces_nothing() {
    let (mut world, disk) = (World::new(), DiskId([2; 16]));
    world.open();
    let stuck = pb::VolumeActivity {
        opening: true,
        unconnected_disk_ids: vec![disk.to_vec()],
        ..Default::default()
    };
    let report_after = |world: &mut World, seconds, activity: &pb::VolumeActivity| {
        world.after(seconds);
        (world.liveness.client_trouble).hear(world.now, CLIENT, VOLUME, activity);
        world.after(0)
    };
    assert_eq!(report_after(&mut world, 1, &stuck).alerts, []);
    let subjects = ["client host:1 of v cannot reach /dev/d of n2"];
    let report = report_after(&mut world, 10, &stuck);
    assert_led_by(&report, Degraded, &rules::PATH_BROKEN, &subjects);
    let report = report_after(&mut world, 10, &stuck);
    assert_led_by(&report, Impaired, &rules::STALLED, &["v"]);
    assert_eq!(world.status(), Status::Waiting);
    let waits_for = "a connection from client host:1 to /dev/d of n2".to_owned();
    assert_eq!(world.waits(), [(Waiting::Open, waits_for)]);
    assert!(!world.view().is_lost(disk, Some(Duration::from_secs(5))));
    let report = report_after(&mut world, 2, &pb::VolumeActivity::default());
    assert_eq!((report.alerts, world.status()), (Vec::new(), Status::Ok));
}

#[test]
fn conditions_of_a_client_name_the_claim() {
    use ashlar_proto::labels::{CLAIM_NAME, CLAIM_NAMESPACE};
    let labels = [(CLAIM_NAMESPACE, "shop"), (CLAIM_NAME, "db")];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let mut world = World::with_volume_labels(labels.into());
    world.open();
    let stuck = pb::VolumeActivity {
        opening: true,
        ..Default::default()
    };
    for _ in 0..3 {
        world.after(10);
        (world.liveness.client_trouble).hear(world.now, CLIENT, VOLUME, &stuck);
    }
    let subjects = ["v (claim shop/db)"];
    assert_led_by(&world.after(0), Impaired, &rules::STALLED, &subjects);
}

#[test]
fn an_unknown_replica_raises_a_condition_and_gets_no_order_to_drop() {
    use crate::leader::liveness::replica_gc::{Answers, Remains, garbage};
    let (mut world, disk, unknown) = (World::new(), DiskId([1; 16]), VolumeId([6; 16]));
    let status = pb::DiskStatus {
        volumes: vec![unknown.to_vec(), VOLUME.to_vec()],
        ..Default::default()
    };
    // The replica of a deleted volume is known, as garbage.
    world.apply(Operation::DeleteVolume(VOLUME));
    for _ in 0..3 {
        assert_eq!(world.after(1).alerts, []);
        (world.liveness.unknown_replicas).hear(&world.state, disk, &status.volumes);
    }
    let subject = format!("volume {unknown} on /dev/d of n1");
    let report = world.after(0);
    assert_led_by(&report, Degraded, &rules::UNKNOWN_REPLICAS, &[&subject]);
    let answers = Answers {
        heard: None,
        next: 1,
    };
    let (mut remains, mut drop, mut gone) = (Remains::new(), Vec::new(), Vec::new());
    let state = &world.state;
    garbage(
        state,
        disk,
        &status,
        answers,
        &mut remains,
        &mut drop,
        &mut gone,
    );
    let dropped: Vec<_> = drop.into_iter().map(|order| order.volume_id).collect();
    assert_eq!(dropped, [VOLUME.to_vec()]);
}

#[test]
fn a_wait_keeps_its_start_until_it_ends() {
    let mut world = World::new();
    let longest = |world: &mut World, seconds| {
        world.after(seconds);
        track_waits(&world.onsets, &world.view());
        let waits = world.onsets.waits(world.now);
        ["replacement", "writes"].map(|name| waits.get(name).map(|(n, age)| (*n, age.as_secs())))
    };
    let reports = world.reports.clone();
    world.reports[..2].fill(None);
    assert_eq!(longest(&mut world, 30), [Some((2, 30)), Some((1, 0))]);
    assert_eq!(longest(&mut world, 30), [Some((2, 60)), Some((1, 30))]);
    world.reports = reports;
    assert_eq!(longest(&mut world, 5), [None, None]);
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
        volume_id: VOLUME.to_vec(),
        ..Default::default()
    };
    world.repairs.unplaced = vec![unplaced; 20];
    world.repairs.unplaced_total = 30;
    let first = world.after(1).alerts.remove(0);
    assert_eq!((first.count, first.subjects.len()), (30, SUBJECTS_MAX));
    assert!(!first.firing);
    assert_eq!(
        first.subjects[0],
        status::volume_name(&world.state, world.volume())
    );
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
    assert!(CHART.contains(&format!("{stall} > {}\n", STALLED_AFTER.as_secs())));
}

#[test]
fn a_missing_disk_file_holds_drains_and_is_evacuated_only_if_it_cannot_be_restored() {
    let mut world = World::new();
    world.open();
    let (disk, spare) = (DiskId([1; 16]), world.add_spare());
    let held =
        |w: &World| [1, 2, 4].map(|n| departure::obstacle(&w.view(), NodeId([n; 16])).is_some());
    let moves = |w: &World| {
        let caps = relocation::Caps::default();
        let plan = relocation::plan(&w.state, &w.view(), caps, |_| false, |_| false, None);
        plan.moves
            .iter()
            .map(|m| (m.from, m.to))
            .collect::<Vec<_>>()
    };
    let takes_replicas =
        |w: &World| placement::takes_replicas(&w.state, &w.view(), w.state.disk(disk).unwrap());
    world.report_file(2, |file| file.missing = true);
    assert_eq!(world.after(0).alerts, [], "it is another node's disk");

    world.report_file(1, |file| file.missing = true);
    let subject = "/dev/d of n1 (being restored)";
    assert_led_by(&world.after(0), Degraded, &rules::FILE_MISSING, &[subject]);
    assert_eq!(held(&world), [true, true, false]);
    assert_eq!(moves(&world), []);

    world.report_file(1, |file| {
        (file.missing, file.restore_error) = (true, "full".into())
    });
    assert_eq!(moves(&world), [(disk, spare)]);
    assert!(!takes_replicas(&world));

    world.report_file(1, |_| ());
    assert_eq!(held(&world), [false; 3]);
    assert_eq!(moves(&world), []);
    assert!(takes_replicas(&world));
}

#[test]
fn disk_files_in_memory_or_with_copy_on_write_are_advisories() {
    let mut world = World::new();
    let (ok, subjects) = (ClusterHealth::Ok, ["/dev/d of n1"]);
    world.report_file(1, |file| file.in_memory = true);
    assert_led_by(&world.after(0), ok, &rules::FILE_IN_MEMORY, &subjects);
    world.report_file(1, |file| file.copy_on_write = true);
    assert_led_by(&world.after(0), ok, &rules::FILE_COPY_ON_WRITE, &subjects);
}

#[test]
fn the_veto_of_an_exclusion_is_named() {
    use ashlar_proto::ids::{GroupIndex, ReplicaState};

    use crate::model::{ChangeReplicas, ReplicaChange};

    let mut world = World::new();
    let (volume, client) = (VOLUME, CLIENT);
    world.apply(Operation::OpenVolume(OpenVolume {
        volume,
        client,
        node: NodeId::NIL,
        client_name: String::new(),
        force: false,
    }));
    let states = [
        ReplicaState::InSync,
        ReplicaState::InSync,
        ReplicaState::Stale,
    ];
    let change = |(n, state)| ReplicaChange {
        group: GroupIndex(0),
        disk: DiskId([n; 16]),
        state,
        incarnation: Incarnation(1),
    };
    let (epoch, changes) = (
        world.volume().epoch,
        (1..).zip(states).map(change).collect(),
    );
    world.apply(Operation::ChangeReplicas(ChangeReplicas {
        volume,
        client,
        epoch,
        changes,
    }));
    world.apply(Operation::DetachClient { volume, client });
    world.reports[0] = None;
    world.after(60);
    let rebuild = |world: &World| {
        let mut waits = world.waits().into_iter();
        waits.find(|(wait, _)| *wait == Waiting::Rebuild).unwrap().1
    };
    assert!(rebuild(&world).contains("its turn"), "{}", rebuild(&world));
    world
        .liveness
        .data_paths
        .verdict
        .doubted
        .insert(DiskId([2; 16]));
    let text = rebuild(&world);
    let (doubted, offline) = text.split_once("may be excluded").expect(&text);
    assert!(doubted.contains("n2") && offline.contains("n1"), "{text}");
}
