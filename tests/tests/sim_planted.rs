//! The simulator sees: each of the mistakes in [`CAUGHT`] breaks a promise in a cluster of at most 10,000.
//!
//! `ashlar_platform::planted` says of each what the engines do instead, and which rule that breaks. Each has a seed whose faults
//! provoke it. A change of the simulator alters that seed's timing, so the search tries its other courses before other seeds. The whole search:
//! `ashlar-sim --planted NAME --no-damage --no-reverts --no-full-disks --no-floors --count 10000` (with floors in the world
//! `rollback`).

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

use ashlar_platform::planted::PlantedBug::{self, *};
use ashlar_tests::sim::run::{self, Options, Report, World};
use ashlar_tests::sim::shrink;

ashlar_platform::override_clock_gettime!();

/// Seeds within which each must show.
const SEEDS: u64 = 10_000;
/// Courses of the given seed that are tried first.
const COURSES: u64 = 300;
/// Threads: `make test` is meant for two cores.
const THREADS: usize = 2;

/// A mistake, the world that shows it soon, and a seed whose faults provoke it.
const CAUGHT: &[(PlantedBug, World, u64)] = &[
    (AckBeforeExclusion, World::Plain, 121),
    (AckAfterOne, World::Plain, 45),
    (SkipReconcile, World::Plain, 38),
    (ReconcileOlder, World::Plain, 2),
    (IgnoreSuccessor, World::Plain, 0),
    (CloseWithoutFlush, World::Plain, 1),
    (FlushAnsweredByOne, World::Snapshots, 424),
    (FlushWithoutAsking, World::Plain, 9),
    (WatermarkTooEarly, World::Plain, 2762),
    (ForgetUnflushed, World::Plain, 53),
    (TrustAnyLife, World::Plain, 53),
    (TargetsMissWrites, World::Plain, 275),
    (PartialWritesOverlap, World::Plain, 5),
    (SwitchWithoutDrain, World::Snapshots, 1193),
    (BelievesBadData, World::Plain, 429),
    (FenceAnsweredAtOnce, World::Plain, 310),
    (LowerEpochsAdmitted, World::Plain, 0),
    (PullByVersion, World::Plain, 566),
    (PullSkipsTrims, World::Plain, 42),
    (PullKeepsExtra, World::Plain, 2155),
    (LastArrivalWins, World::Plain, 7),
    (FlushWithoutSync, World::Plain, 2),
    (TrimsIgnored, World::Plain, 0),
    (TombstonesForgotten, World::Snapshots, 1),
    (MergeKeepsOlder, World::Snapshots, 1),
    (PagesLeak, World::Plain, 9),
    (GrantKeepsCleanness, World::Plain, 0),
    (RebuildKeepsEpoch, World::Plain, 1),
    (UnpublishedAtOnce, World::Unpublished, 0),
    (RemainsForgotten, World::Plain, 0),
    (TrustRolledBack, World::Rollback, 9),
    (ReconcileFromHighest, World::Rollback, 369),
];

/// Random schedules provoke them too seldom, or other replicas make up for them: tests of the engines catch them, in these files.
const ELSEWHERE: &[(&str, &[PlantedBug])] = &[
    (
        "tests/tests/sim_permanent.rs",
        &[
            LostDisksKept,
            NoOfflineRebuild,
            NoEviction,
            OfflineReplicasCount,
            CorruptReplicasUnreported,
            SilentNodesUnreported,
            BlockedPathsUnreported,
            HealthyDisksReported,
        ],
    ),
    ("nbd-client/src/engine/tests/random.rs", &[ReadWithoutLease]),
    (
        "tests/src/sim/scenarios/corrupt_sources.rs",
        &[PullCopiesCorruption],
    ),
    (
        "tests/src/sim/scenarios/returning_replicas.rs",
        &[PullOverwritesIntact, PullKeepsUnproved],
    ),
    (
        "storage-daemon/src/engine/tests/pull/space.rs",
        &[PullNeverFreesFirst, PullTakesReserve],
    ),
    (
        "nbd-client/src/engine/tests/membership/read_only.rs",
        &[ReadWithoutConfirmation],
    ),
    (
        "nbd-client/src/engine/tests/scenarios.rs",
        &[SkipExclusionFlush, PromoteWithoutTargetAcks],
    ),
    (
        "nbd-client/src/engine/tests/planted.rs",
        &[
            ReadInFlight,
            ReconcileIntoHead,
            OpenWithoutWait,
            WatermarkToTargets,
            PullBeforeDrain,
            SwitchWithoutFlush,
            LossForgotten,
            FlushesForgotten,
            CareEndsSuspicion,
            ServeUnsettled,
            OldAnswersCount,
        ],
    ),
    (
        "nbd-client/src/engine/sharing/order/tests.rs",
        &[ComePastUnconfirmed],
    ),
    (
        "storage-daemon/tests/store/planted.rs",
        &[
            AnswerBeforeLog,
            TableKeepsRemoved,
            TailBeforeHomes,
            PullUndoesNewer,
            SectorsBeforeIntent,
            PackSlotFreedEarly,
            FingerprintKept,
            ShedsInheritedChunks,
            UnreadableIsCorrupt,
        ],
    ),
    (
        "metadata-raft/src/model/tests/planted.rs",
        &[
            AnyoneChangesReplicas,
            OpenKeepsRebuilds,
            CareEndsReaders,
            SnapshotOfFormerHolder,
            RetriesRunAgain,
            ReturnAfterOthers,
        ],
    ),
    (
        "metadata-raft/src/planner/tests/rebuilding/attempts.rs",
        &[CareExcludesLiving],
    ),
];

fn options(bug: PlantedBug, world: World) -> Options {
    Options {
        world: Some(world),
        planted: Some(bug),
        // Damaged data spare the nodes that are well, and mistakes need trouble.
        damage: bug == BelievesBadData,
        // The seeds above were found without.
        reverts: false,
        full_disks: false,
        // Their flushes and checks hide other mistakes.
        floors: world == World::Rollback,
        ..Options::default()
    }
}

/// The first run that fails, with its options: a course of the seed `first`, or else another seed.
fn first_caught(bug: PlantedBug, world: World, first: u64) -> Option<(Report, Options)> {
    let courses = (0..COURSES).map(|course| (first, course));
    let seeds = (1..SEEDS).map(|n| ((first + n) % SEEDS, 0));
    courses.chain(seeds).find_map(|(seed, course)| {
        let mut options = options(bug, world);
        options.less.course = course;
        let report = run::run(seed, &options);
        report.failure.is_some().then_some((report, options))
    })
}

#[test]
fn every_planted_mistake_is_caught() {
    let (next, missed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some(&(bug, world, first)) = CAUGHT.get(next.fetch_add(1, Relaxed)) {
                    match first_caught(bug, world, first) {
                        Some((report, options)) => {
                            let (rule, seed, course) =
                                (bug.rule(), report.seed, options.less.course);
                            let how = report.kind().unwrap_or_default();
                            println!("{rule:5} {bug:?}: {world:?} {seed}, course {course}: {how}");
                        }
                        None => missed
                            .lock()
                            .unwrap_or_else(PoisonError::into_inner)
                            .push(bug),
                    }
                }
            });
        }
    });
    let missed = missed.into_inner().unwrap_or_else(PoisonError::into_inner);
    assert!(
        missed.is_empty(),
        "not caught within {SEEDS} seeds: {missed:?}"
    );
}

#[test]
fn a_smaller_run_fails_in_the_same_way_and_can_be_replayed() {
    let (bug, world, first) = CAUGHT[0];
    let (Report { seed, .. }, options) = first_caught(bug, world, first).expect("it is caught");
    let (less, smaller) = shrink::shrink(seed, &options).expect("it fails again");
    assert_eq!(smaller.kind(), run::run(seed, &options).kind());
    assert!(less.requests < run::REQUESTS || !less.without.is_empty());
    let again = run::run(seed, &Options { less, ..options });
    assert_eq!(again.failure, smaller.failure);
}

#[test]
fn every_mistake_is_listed_once() {
    let caught = CAUGHT.iter().map(|(bug, _, _)| *bug);
    let elsewhere = ELSEWHERE.iter().flat_map(|(_, bugs)| bugs.iter().copied());
    let mut listed: Vec<_> = caught.chain(elsewhere).collect();
    listed.sort();
    let mut all = PlantedBug::ALL.to_vec();
    all.sort();
    assert_eq!(listed, all);
    assert!(CAUGHT.len() >= 30, "only {}", CAUGHT.len());
}

#[test]
fn tests_elsewhere_make_their_mistake() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for (file, bugs) in ELSEWHERE {
        let text = std::fs::read_to_string(root.join(file)).expect("a file of tests");
        for bug in *bugs {
            assert!(text.contains(&format!("{bug:?}")), "{file}: no {bug:?}");
        }
    }
}
