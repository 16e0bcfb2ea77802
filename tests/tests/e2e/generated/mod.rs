//! Seeded pairs of whole operations on real processes, against a byte-exact model
//! (docs/development/testing.md, "Generated operations").
//!
//! Success means exactly the requested bytes. Failure leaves the old bytes, or a reported lock.
//! Nothing stays locked, and nothing reaches the second cluster.
#![expect(clippy::unwrap_used, reason = "tests")]

mod gate;
mod model;
mod trial;
mod world;

use std::ops::RangeInclusive;
use std::sync::Mutex;

use ashlar_platform::testing::rounds;
use ashlar_platform::unstable::ProcessMutant;
use rustix::process::Signal;

use self::gate::Stop;
use self::trial::{Operation, Plan, Trial};
use self::world::World;

const THREADS: usize = 4;
/// Trials on one cluster.
const BATCH: usize = 60;

/// Returns the violations that these seeds find.
fn violations(mutant: Option<ProcessMutant>, seeds: &[u64]) -> Vec<String> {
    let world = World::start(mutant);
    // The older backups get the later times.
    world.adopt_clock(600);
    let prepare = |seed: &u64| (*seed, trial::prepare_older(&world, *seed));
    let prepared: Vec<_> = seeds.iter().map(prepare).collect();
    world.adopt_clock(0);
    let (seeds, world) = (Mutex::new(prepared.into_iter()), &world);
    let mut found: Vec<String> = std::thread::scope(|scope| {
        let run = || {
            let next = std::iter::from_fn(|| seeds.lock().unwrap().next());
            // The waits for rollbacks overlap.
            let start = |(seed, older_backup)| {
                let trial = Trial::run(world, Plan::of(seed), older_backup);
                scope.spawn(|| trial?.finish())
            };
            next.map(start).collect::<Vec<_>>()
        };
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(run)).collect();
        let trials = threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap());
        trials
            .filter_map(|trial| trial.join().unwrap().err())
            .collect()
    });
    let strays = world.stranger.json(&["volume", "list"]);
    found.extend((!strays[0].is_null()).then(|| format!("the second cluster has {strays}")));
    found
}

/// `ASHLAR_SEEDS=3,5` selects the seeds.
fn seeds(default: impl Iterator<Item = u64>) -> Vec<u64> {
    match std::env::var("ASHLAR_SEEDS") {
        Ok(list) => list.split(',').map(|seed| seed.parse().unwrap()).collect(),
        Err(_) => default.collect(),
    }
}

#[test]
fn operations_deliver_the_requested_bytes_or_keep_the_old_ones() {
    // The first two calls ask which cluster the addresses lead to.
    let in_the_vote = [0, 1].into_iter().filter_map(|call| {
        (Plan::SWEEP..).find(|seed| {
            let plan = Plan::of(*seed);
            stops(&plan, Operation::Import, call..=call, Signal::CONT) && plan.second.is_none()
        })
    });
    let sweep = (0..Plan::SWEEP).rev().step_by(rounds(17, 1));
    let seeds = seeds(in_the_vote.chain(sweep));
    let batches = seeds.chunks(BATCH);
    let found: Vec<String> = batches.flat_map(|seeds| violations(None, seeds)).collect();
    assert!(found.is_empty(), "{}", found.join("\n\n"));
}

/// Some of the first plans that fit must find the mutant.
fn assert_caught(mutant: ProcessMutant, count: usize, fits: fn(&Plan) -> bool) {
    let fitting = (0..).filter(|seed| fits(&Plan::of(*seed))).take(count);
    let found = violations(Some(mutant), &seeds(fitting));
    println!("{} violations: {}", found.len(), found.join("\n\n"));
    assert!(!found.is_empty());
}

/// Whether the first operation is stopped before one of these calls, and then gets this signal.
fn stops(plan: &Plan, operation: Operation, calls: RangeInclusive<u32>, signal: Signal) -> bool {
    let (first, stop) = plan.first;
    let is_held = stop.after.is_none() && calls.contains(&stop.call);
    first == operation && is_held && plan.signal == signal && !plan.has_schedule
}

mod mutants {
    use super::*;

    /// The call in which a restore in place takes its lock.
    const LOCK: u32 = 19;

    #[test]
    fn a_lock_without_an_owner_is_caught() {
        assert_caught(ProcessMutant::LockIgnoresOwner, 12, |plan| {
            let has_written = |stop: Stop| (14..=17).contains(&stop.call);
            stops(
                plan,
                Operation::RestoreInPlace,
                LOCK + 1..=LOCK + 1,
                Signal::CONT,
            ) && matches!(plan.second, Some((Operation::RestoreOlder, Some(s))) if has_written(s))
        });
    }

    #[test]
    fn a_rollback_that_discards_a_write_is_caught() {
        assert_caught(ProcessMutant::LockIgnoresEpoch, 3, |plan| {
            stops(plan, Operation::RestoreInPlace, LOCK..=LOCK, Signal::KILL)
                && matches!(plan.second, Some((Operation::Write, _)))
        });
    }

    #[test]
    fn an_abandoned_lock_is_caught() {
        assert_caught(ProcessMutant::AbandonedLocksStay, 2, |plan| {
            stops(plan, Operation::Import, 8..=8, Signal::KILL) && plan.second.is_none()
        });
    }

    #[test]
    fn a_strangers_response_is_caught() {
        assert_caught(ProcessMutant::StrangersAnswer, 1, |plan| {
            plan.first.0 == Operation::Import
        });
    }

    #[test]
    fn a_choice_by_the_clock_is_caught() {
        assert_caught(ProcessMutant::LatestByClock, 1, |plan| {
            stops(plan, Operation::RestoreNew, 0..=0, Signal::CONT) && plan.second.is_none()
        });
    }
}
