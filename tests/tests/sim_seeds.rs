//! Simulated clusters from fixed seeds. `make test-long` runs ten times as many, and adds seeds that
//! change daily; it prints the first of those, and `ASHLAR_SIM_FIRST` repeats them.

use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_tests::e2e::times;
use ashlar_tests::sim::mirror::{self, Mistake};
use ashlar_tests::sim::run::{self, Options, World};
use ashlar_tests::sim::seeds::{self, Summary};

ashlar_platform::override_clock_gettime!();

/// Seeds that are others each day.
const VARYING: u64 = 2_000;
/// Other tests run at the same time.
const THREADS: usize = 1;
/// Failures after which a run ends.
const FAILURES_MAX: usize = 5;

/// Seeds that once failed. What they draw changes with the simulator; the scenarios that they found are in the tests of the engines.
const FAILED_ONCE: [(World, u64); 2] = [(World::Absent, 795), (World::Rollback, 305)];

/// Seeds that are always run, and as many of shared volumes.
fn fixed() -> u64 {
    times("ASHLAR_SIM_SEEDS", 1_000, 10_000)
}

/// Runs seeds, none of which may fail.
fn all_pass(first: u64, count: u64) -> Summary {
    let mut failures = Vec::new();
    let options = Options::default();
    let summary = seeds::many(first..first + count, THREADS, &options, |report| {
        if let Some(failure) = &report.failure {
            failures.push(format!("seed {}: {failure}", report.seed));
        }
        failures.len() < FAILURES_MAX
    });
    println!("{summary:?}");
    assert!(
        failures.is_empty(),
        "{}\nreplay with: ashlar-sim --seed N (--verbose, --shrink)",
        failures.join("\n")
    );
    summary
}

#[test]
fn fixed_seeds_keep_every_promise() {
    let summary = all_pass(0, fixed());
    assert_eq!(summary.seeds, fixed());
    assert!(
        summary.answered * 10 > summary.requests * 8,
        "{summary:?}: too few requests answered"
    );
    assert!(
        summary.snapshots > fixed() / 4
            && summary.resizes > fixed() / 10
            && summary.reverts > fixed() / 100
            && summary.refused > fixed() / 100,
        "{summary:?}: too little happens"
    );
    let of = |world: World| summary.worlds.get(&world).copied().unwrap_or(0);
    assert!(of(World::Snapshots) + of(World::Clones) >= fixed() / 5);
    assert!(
        summary.on_disk * 3 > summary.seeds,
        "{summary:?}: the real store runs too seldom"
    );
}

#[test]
fn daily_seeds_keep_every_promise() {
    let given = std::env::var("ASHLAR_SIM_FIRST").ok();
    let given = given.map(|first| first.parse().expect("ASHLAR_SIM_FIRST: a number"));
    let first = given.unwrap_or_else(|| {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let days = since.map_or(0, |t| t.as_secs() / 86_400);
        days * VARYING
    });
    println!("ASHLAR_SIM_FIRST={first}");
    all_pass(first, VARYING);
}

#[test]
fn clusters_below_the_feature_level_of_floors_keep_every_promise() {
    let options = Options {
        floors: false,
        ..Options::default()
    };
    seeds::many(0..fixed() / 50, THREADS, &options, |report| {
        assert_eq!(
            report.failure, None,
            "ashlar-sim --no-floors --seed {}",
            report.seed
        );
        true
    });
}

#[test]
fn groups_split_and_move_apart_among_faults() {
    let mut moves = 0;
    for world in World::ALL {
        let options = Options {
            world: Some(world),
            splits: true,
            ..Options::default()
        };
        let summary = seeds::many(0..fixed() / 50, THREADS, &options, |report| {
            assert_eq!(
                report.failure, None,
                "ashlar-sim --splits --world {world:?} --seed {}",
                report.seed
            );
            true
        });
        moves += summary.group_moves;
    }
    assert!(moves >= fixed() / 5, "only {moves} groups moved");
}

/// Runs seeds of a world that none has by itself, none of which may fail.
fn all_of(world: World, count: u64) -> Summary {
    let options = Options {
        world: Some(world),
        ..Options::default()
    };
    let mut failures = Vec::new();
    let summary = seeds::many(0..count, THREADS, &options, |report| {
        if let Some(failure) = &report.failure {
            failures.push(format!("seed {}: {failure}", report.seed));
        }
        failures.len() < FAILURES_MAX
    });
    println!("{summary:?}");
    assert!(
        failures.is_empty(),
        "{}\nreplay with: ashlar-sim --world {world:?} --seed N (--verbose, --shrink)",
        failures.join("\n")
    );
    summary
}

#[test]
fn clients_that_share_a_volume_see_one_order() {
    let summary = all_of(World::Shared, fixed());
    assert!(
        summary.answered * 10 > summary.requests * 8,
        "{summary:?}: too few requests answered"
    );
}

#[test]
fn clients_that_lose_touch_with_each_other_see_one_order() {
    all_of(World::Estranged, fixed() / 20);
}

#[test]
fn replicas_with_snapshots_move_to_other_disks() {
    let summary = all_of(World::Moved, fixed() / 10);
    assert!(summary.snapshots > summary.seeds / 2, "{summary:?}");
}

#[test]
fn nobody_is_served_who_has_lost_a_shared_volume() {
    all_of(World::Unpublished, fixed() / 10);
}

#[test]
fn a_client_goes_on_without_a_disk_that_stays_away_after_all_lost_power() {
    all_of(World::Blackout, fixed() / 50);
}

#[test]
fn a_volume_that_is_only_read_outlives_all_nodes_that_had_it() {
    all_of(World::OnlyRead, fixed() / 50);
}

#[test]
fn a_daemon_that_reaches_only_metadata_leaves_a_volume_to_others() {
    all_of(World::Islands, fixed() / 50);
}

#[test]
fn a_client_that_was_away_finds_all_that_it_wrote() {
    all_of(World::Absent, fixed() / 10);
}

#[test]
fn a_replica_that_went_back_in_time_serves_no_old_data() {
    let summary = all_of(World::Rollback, fixed() / 10);
    assert!(summary.rollbacks > summary.seeds / 2, "{summary:?}");
}

#[test]
fn what_failed_once_does_not_fail_again() {
    for (world, seed) in FAILED_ONCE {
        let options = Options {
            world: Some(world),
            ..Options::default()
        };
        let failure = run::run(seed, &options).failure;
        assert_eq!(failure, None, "ashlar-sim --seed {seed} --world {world:?}");
    }
}

#[test]
fn the_same_seed_gives_the_same_history() {
    let digest = |seed| run::run(seed, &Options::default()).digest;
    for seed in 0..16 {
        assert_eq!(digest(seed), digest(seed), "seed {seed}");
    }
    assert_ne!(digest(1), digest(2));
}

#[test]
fn mirrors_change_roles_among_faults() {
    let (mut runs, mut failed) = (Vec::new(), Vec::new());
    for seed in 0..fixed() / 2 {
        match std::panic::catch_unwind(|| mirror::run(seed, None)) {
            Ok(counts) => runs.push(counts),
            Err(_) => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "these mirror seeds failed: {failed:?}");
    let totals = runs.iter().fold([0; 8], |totals, c| {
        let counts = [
            c.transfers,
            c.resumptions,
            c.promotions,
            c.rollbacks,
            c.splits,
            c.resyncs,
            c.damages,
            c.successions,
        ];
        std::array::from_fn(|i| totals[i] + counts[i])
    });
    println!("{totals:?}");
    assert!(
        totals.iter().all(|total| *total > fixed() / 20),
        "too little happens: {totals:?}"
    );
}

#[test]
fn a_mirror_seed_repeats_its_run() {
    for seed in 0..10 {
        assert_eq!(mirror::run(seed, None), mirror::run(seed, None), "{seed}");
    }
}

#[test]
fn the_mirror_oracle_detects_a_faulty_worker() {
    for mistake in [
        Mistake::CheckpointWithoutFlush,
        Mistake::KeepAbandonedTransfer,
        Mistake::PromoteWithoutRollback,
        Mistake::ResumeWithoutRewind,
    ] {
        let fails = |seed| std::panic::catch_unwind(|| mirror::run(seed, Some(mistake))).is_err();
        assert!((0..1000).any(fails), "{mistake:?}");
    }
}
