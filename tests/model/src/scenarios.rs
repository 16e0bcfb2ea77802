//! The bounds in which the tests search: small worlds, each with a few kinds of trouble.
//!
//! Invariants:
//! - Each clause is shown by the scenario that it names, and every scenario is also searched with all clauses, in full.
//!   So what a removal breaks is broken by the removal.
//! - The scenarios whose names begin with "all-" show no clause. They are larger, and put together what the others keep
//!   apart.

use crate::bounds::{Bounds, Budget, Geometry};

#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub name: &'static str,
    pub bounds: Bounds,
}

/// A budget, as in `may!(writes 2, opens 1)`.
macro_rules! may {
    ($($kind:ident $times:literal),*) => {
        Budget { $($kind: $times,)* ..Budget::default() }
    };
}

/// Two replicas, both in sync, one block.
fn two(name: &'static str, budget: Budget) -> Scenario {
    let bounds = Bounds::new(2, budget);
    Scenario { name, bounds }
}

/// Three replicas.
fn three(name: &'static str, budget: Budget) -> Scenario {
    let bounds = Bounds::new(3, budget);
    Scenario { name, bounds }
}

/// Two replicas, of which one is stale at the start, which saves an exclusion.
fn one_stale(name: &'static str, budget: Budget) -> Scenario {
    let bounds = Bounds {
        in_sync: 1,
        ..Bounds::new(2, budget)
    };
    Scenario { name, bounds }
}

impl Scenario {
    /// One block with a layer that a snapshot shows, and one above it.
    fn layered(mut self) -> Self {
        self.bounds.geometry = Geometry::TwoLayers;
        self
    }

    fn two_blocks(mut self) -> Self {
        self.bounds.geometry = Geometry::TwoBlocks;
        self
    }

    fn slow_answers(mut self) -> Self {
        self.bounds.slow_reads = true;
        self.bounds.slow_renewals = true;
        self
    }
}

pub fn all() -> Vec<Scenario> {
    let mut all = writes_and_opens();
    all.extend(power());
    all.extend(rebuilds());
    all.extend(time());
    all.extend(absences());
    all.extend(rollbacks());
    all.extend(content());
    all.extend(snapshots());
    all.extend(shared());
    all.extend(together());
    all
}

pub fn named(name: &str) -> Option<Scenario> {
    all().into_iter().find(|scenario| scenario.name == name)
}

fn writes_and_opens() -> Vec<Scenario> {
    vec![
        two("writes", may!(writes 3, duplicates 1)),
        two(
            "takeover",
            may!(writes 2, opens 1, crashes 1, exclusions 1, duplicates 1),
        ),
        two("restart", may!(writes 2, opens 1, restarts 2)),
        two("exclusion", may!(writes 2, exclusions 2)),
        three("exclusion-at-open", may!(writes 1, opens 1, exclusions 1)),
        two(
            "clean-close",
            may!(writes 1, flushes 1, closes 1, opens 2, power_losses 1, crashes 1),
        ),
    ]
}

fn power() -> Vec<Scenario> {
    vec![
        two("power-loss", may!(writes 2, power_losses 1, exclusions 1)),
        two(
            "recovery",
            may!(writes 2, flushes 1, power_losses 2, recoveries 1, opens 1),
        ),
        two(
            "recovery-without-one",
            may!(writes 1, power_losses 2, recoveries 2, exclusions 1, opens 1),
        ),
        two(
            "power-loss-at-open",
            may!(writes 1, flushes 2, opens 1, power_losses 1, exclusions 1, crashes 1),
        ),
        two(
            "exclusion-and-power-loss",
            may!(writes 1, opens 1, power_losses 1, exclusions 1),
        ),
        two(
            "open-twice-and-power-loss",
            may!(writes 1, opens 2, power_losses 1, exclusions 1),
        ),
    ]
}

fn rebuilds() -> Vec<Scenario> {
    vec![
        two("rebuild", may!(writes 2, exclusions 1, rebuilds 1)),
        two(
            "rebuild-and-open",
            may!(writes 2, exclusions 1, rebuilds 1, opens 1),
        ),
        one_stale(
            "rebuild-and-flush",
            may!(writes 2, flushes 3, exclusions 1, rebuilds 1),
        ),
        two(
            "rebuild-and-power-loss",
            may!(writes 1, flushes 1, exclusions 2, rebuilds 1, power_losses 1),
        ),
        one_stale(
            "target-loses-power",
            may!(writes 1, opens 1, exclusions 1, rebuilds 1, power_losses 1),
        ),
        one_stale(
            "promotion-and-power-loss",
            may!(writes 1, flushes 2, opens 1, rebuilds 1, power_losses 1),
        ),
    ]
}

fn time() -> Vec<Scenario> {
    vec![
        two(
            "lease-of-targets",
            may!(writes 1, exclusions 2, rebuilds 1, opens 1),
        ),
        two(
            "readers",
            may!(writes 2, flushes 1, closes 1, opens 1, exclusions 1, readers 1),
        ),
        two(
            "unpublishing",
            may!(writes 2, closes 1, opens 1, exclusions 1, readers 1, unpublishes 1),
        ),
        two(
            "care-beside-readers",
            may!(writes 1, closes 2, opens 2, exclusions 1, readers 1, cares 1),
        ),
        one_stale(
            "all-care-beside-readers",
            may!(writes 1, flushes 1, closes 1, opens 1, rebuilds 1, readers 1, cares 1),
        ),
        two(
            "all-readers",
            may!(writes 2, flushes 1, closes 1, opens 1, exclusions 1, readers 1, drifts 1),
        ),
        two("slow-answers", may!(writes 1, opens 1, exclusions 1)).slow_answers(),
        two("drift", may!(writes 1, opens 1, exclusions 1, drifts 1)),
        two(
            "all-clocks",
            may!(writes 1, opens 1, exclusions 1, drifts 1),
        )
        .slow_answers(),
    ]
}

fn absences() -> Vec<Scenario> {
    vec![
        two("absence", may!(writes 2, opens 2, absences 1)),
        two(
            "absence-and-power-loss",
            may!(writes 1, flushes 2, opens 2, power_losses 2, absences 1),
        ),
        two(
            "all-suspects",
            may!(writes 1, flushes 2, opens 1, power_losses 1, abandons 1, absences 1),
        ),
        two(
            "all-absences",
            may!(writes 2, flushes 1, closes 1, opens 2, exclusions 1, absences 1),
        ),
    ]
}

fn rollbacks() -> Vec<Scenario> {
    vec![
        two(
            "rollback",
            may!(writes 1, flushes 2, closes 1, opens 1, exclusions 1, rollbacks 1),
        ),
        two(
            "rollback-and-reader",
            may!(writes 1, flushes 1, closes 1, readers 1, rollbacks 1),
        ),
        two(
            "rollback-and-trim",
            may!(writes 2, trims 1, flushes 2, opens 1, rollbacks 1),
        ),
    ]
}

fn content() -> Vec<Scenario> {
    vec![
        two(
            "rot",
            may!(writes 2, rot 1, repairs 1, exclusions 1, rebuilds 1),
        ),
        two(
            "all-rot",
            may!(writes 2, rot 1, repairs 1, opens 1, duplicates 1),
        ),
        two("trim", may!(writes 2, trims 1, flushes 3, duplicates 1)),
        two(
            "all-trims",
            may!(writes 2, trims 1, flushes 3, exclusions 1, rebuilds 1),
        ),
    ]
}

fn snapshots() -> Vec<Scenario> {
    vec![
        two(
            "snapshot",
            may!(writes 2, flushes 1, snapshots 1, duplicates 1),
        )
        .layered(),
        two(
            "snapshot-and-trim",
            may!(writes 2, trims 1, flushes 3, snapshots 1),
        )
        .layered(),
        two(
            "snapshot-and-power-loss",
            may!(writes 2, flushes 1, snapshots 1, power_losses 1),
        )
        .layered(),
        two(
            "snapshot-and-open",
            may!(writes 2, flushes 1, snapshots 1, opens 1, crashes 1),
        )
        .layered(),
        two(
            "snapshot-and-rebuild",
            may!(writes 2, flushes 1, snapshots 1, exclusions 1, rebuilds 1),
        )
        .layered(),
    ]
}

fn shared() -> Vec<Scenario> {
    vec![
        two(
            "forwarding",
            may!(writes 1, forwards 1, flushes 2, opens 1, crashes 1),
        ),
        two("all-forwarding", may!(writes 1, forwards 1, opens 2)),
    ]
}

fn together() -> Vec<Scenario> {
    vec![
        one_stale(
            "all-recovery",
            may!(writes 2, flushes 2, power_losses 2, recoveries 1, rebuilds 1),
        ),
        two(
            "all-opens",
            may!(writes 1, flushes 1, opens 2, exclusions 1, power_losses 1),
        ),
        three(
            "all-exclusions",
            may!(writes 1, opens 1, exclusions 1, rebuilds 1, power_losses 1),
        ),
        two(
            "all-two-blocks",
            may!(writes 2, flushes 1, opens 1, exclusions 1, power_losses 1),
        )
        .two_blocks(),
        one_stale(
            "all-snapshot-rebuild-open",
            may!(writes 2, flushes 1, snapshots 1, rebuilds 1, opens 1, power_losses 1),
        )
        .layered(),
    ]
}
