//! Simulated clusters whose faults never heal. `make test-long` runs 20,000 seeds.

use ashlar_platform::planted::PlantedBug::{self, *};
use ashlar_tests::e2e::times;
use ashlar_tests::sim::cluster::Trace;
use ashlar_tests::sim::permanent::FaultKind::{self, *};
use ashlar_tests::sim::permanent::ObjectKind::{self, Attached, Detached, Family, Shared};
use ashlar_tests::sim::permanent::{self, Options, Plan, Report};
use ashlar_tests::sim::seeds;

ashlar_platform::override_clock_gettime!();

/// `make test` is meant for two cores.
const THREADS: usize = 2;
/// Failures after which a run ends.
const FAILURES_MAX: usize = 5;
/// Seeds within which a mutant must be caught.
const MUTANT_SEEDS: u64 = 100;

/// A mutant, the faults and the object that expose it, and how its violation begins.
const MUTANTS: &[(PlantedBug, &[FaultKind], ObjectKind, &str)] = &[
    (LostDisksKept, &[BlankDisk], Attached, "liveness"),
    (NoOfflineRebuild, &[BlankDisk], Detached, "liveness"),
    (
        NoEviction,
        &[BlankDisk, AbsentClients],
        Attached,
        "liveness",
    ),
    (
        OfflineReplicasCount,
        &[DeadNode],
        Detached,
        "status: detached",
    ),
    (
        CorruptReplicasUnreported,
        &[DamagedDisk],
        Detached,
        "status: detached",
    ),
    (
        SilentNodesUnreported,
        &[DeadNode],
        Detached,
        "status: no condition",
    ),
    (
        BlockedPathsUnreported,
        &[Firewall],
        Detached,
        "status: no condition",
    ),
    (
        HealthyDisksReported,
        &[NewLeader],
        Detached,
        "status: a healthy",
    ),
    (UnreadableIsCorrupt, &[ReadErrors], Attached, "conservation"),
    (
        PullOverwritesIntact,
        &[CorruptMetadata],
        Attached,
        "conservation",
    ),
];

#[test]
fn each_oracle_catches_its_mutants() {
    for &(bug, faults, object, expected) in MUTANTS {
        let run = |seed, planted| {
            let options = Options {
                faults: faults.to_vec(),
                objects: vec![object],
                planted,
                ..Options::default()
            };
            permanent::run(seed, &options).violations
        };
        let is_caught = |seed: &u64| {
            run(*seed, Some(bug))
                .iter()
                .any(|v| v.starts_with(expected))
        };
        let Some(seed) = (0..MUTANT_SEEDS).find(is_caught) else {
            panic!("{bug:?} is not caught within {MUTANT_SEEDS} seeds");
        };
        println!("{bug:?}: seed {seed}");
        assert_eq!(run(seed, None), Vec::<String>::new(), "without {bug:?}");
    }
}

#[test]
fn clusters_recover_from_permanent_faults_and_report_them() {
    let count = times("ASHLAR_SIM_PERMANENT_SEEDS", 120, 20_000);
    let options = Options::default();
    let (mut failures, mut plans) = (Vec::new(), Vec::new());
    let each = |report: Report| {
        if !report.violations.is_empty() {
            let (seed, violations) = (report.seed, report.violations);
            failures.push(format!(
                "ashlar-sim --permanent --seed {seed}: {violations:#?}"
            ));
        }
        plans.push(report.plan);
        failures.len() < FAILURES_MAX
    };
    seeds::in_parallel(
        0..count,
        THREADS,
        |seed| permanent::run(seed, &options),
        each,
    );
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    for kind in options.faults {
        assert!(plans.iter().any(|plan| plan.has(kind)), "no {kind:?}");
    }
    let without_spare = plans.iter().filter(|plan| plan.nodes == 3).count();
    assert!(without_spare * 2 > plans.len());
}

#[test]
fn nodes_that_are_replaced_as_fast_as_drains_allow_take_nothing_with_them() {
    let options = Options {
        faults: vec![DrainTwo, NewLeader, AbsentClients],
        ..Options::default()
    };
    let mut drains = 0;
    for seed in 0..times("ASHLAR_SIM_DRAIN_SEEDS", 30, 3_000) {
        let report = permanent::run(seed, &options);
        assert_eq!(report.violations, Vec::<String>::new(), "seed {seed}");
        drains += u32::from(report.plan.has(DrainTwo));
    }
    assert!(drains > 0);
}

#[test]
fn anti_affinity_delays_no_repair_and_no_drain() {
    let options = Options {
        faults: vec![DeadNode, BlankDisk, ReplaceTwo, FullDisk, DrainTwo],
        objects: vec![Attached, Detached, Family],
        is_one_set: true,
        ..Options::default()
    };
    // In the last two, a clone loses its sharing unless it waits for both groups of its parent.
    for seed in (0..times("ASHLAR_SIM_SET_SEEDS", 15, 1_000)).chain([622, 928]) {
        let violations = permanent::run(seed, &options).violations;
        assert_eq!(violations, Vec::<String>::new(), "seed {seed}");
    }
}

#[test]
fn a_dead_client_does_not_keep_a_corrupt_replica_from_being_rebuilt() {
    assert_survives(&[DamagedDisk, PowerCut, AbsentClients], Attached, 10);
}

/// Runs the seeds that draw all of `faults`, until `count` have passed.
fn assert_survives(faults: &[FaultKind], object: ObjectKind, count: usize) {
    let options = Options {
        faults: faults.to_vec(),
        objects: vec![object],
        ..Options::default()
    };
    let has_all = |seed: &u64| {
        faults
            .iter()
            .all(|kind| Plan::of(*seed, &options).has(*kind))
    };
    for seed in (0..).filter(has_all).take(count) {
        let violations = permanent::run(seed, &options).violations;
        assert_eq!(violations, Vec::<String>::new(), "{faults:?}, seed {seed}");
    }
}

#[test]
fn a_partitioned_daemon_does_not_exclude_a_replica_that_restarts() {
    assert_survives(&[Partition, CorruptMetadata], Detached, 10);
}

#[test]
fn a_multi_attach_volume_leaves_a_primary_that_is_cut_off() {
    assert_survives(&[Partition], Shared, 6);
    assert_survives(&[Firewall], Shared, 6);
}

#[test]
fn a_volume_opens_with_one_corrupt_replica_and_one_that_lost_power() {
    assert_survives(&[CorruptMetadata, AbsentClients, Reboot], Attached, 15);
}

#[test]
fn a_lost_successor_is_replaced_while_its_predecessor_must_stay() {
    let violations = permanent::run(1465, &Options::default()).violations;
    assert_eq!(violations, Vec::<String>::new());
}

#[test]
fn clones_follow_their_parent_to_a_disk_with_few_free_slots() {
    let options = Options {
        faults: vec![DrainTwo, NewLeader, AbsentClients],
        ..Options::default()
    };
    assert_eq!(
        permanent::run(80, &options).violations,
        Vec::<String>::new()
    );
}

#[test]
fn clones_keep_sharing_on_a_replacement_disk() {
    assert_survives(&[BlankDisk], Family, 5);
    assert_survives(&[DrainTwo], Family, 3);
}

#[test]
fn a_seed_replays_to_the_nanosecond() {
    let options = Options {
        trace: Trace::Everything,
        ..Options::default()
    };
    for seed in 0..6 {
        let [first, second] = [(); 2].map(|()| permanent::run(seed, &options).trace);
        assert!(first.len() > 100, "seed {seed} did nothing");
        let differs = first.iter().zip(&second).find(|(a, b)| a != b);
        assert_eq!((differs, first.len()), (None, second.len()), "seed {seed}");
    }
}
