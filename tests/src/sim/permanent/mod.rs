//! Clusters whose faults never heal (docs/development/simulation.md, "Permanent faults").
//!
//! The data plane is that of the other mode. The control plane is production code on a virtual clock:
//! a metadata member, and the control loops of daemons and clients.
//!
//! `plan` draws a run, `world` executes it, `daemons`, `clients` and `network` connect the control
//! loops to the engines, and `objects`, `users` and `faults` act on it. `recovery`, `status`,
//! `copies` and `sharing` are the oracles.
//!
//! Invariants:
//! - Between a fault and the recovery, no operator calls the metadata service.
//! - The metadata cluster keeps its quorum.

mod clients;
mod copies;
mod daemons;
mod faults;
mod ledger;
mod network;
mod objects;
mod plan;
mod recovery;
mod sharing;
mod status;
mod users;
mod world;

use ashlar_platform::planted::{PlantedBug, plant};
use ashlar_platform::sim::Rng;
use clap::ValueEnum as _;

pub use self::plan::{FaultKind, ObjectKind, Plan};
use self::world::World;
use super::cluster::Trace;
use super::panics::caught;
use super::run::keep_memory;

/// How to run seeds.
#[derive(Clone, Debug)]
pub struct Options {
    /// The faults that a seed draws from.
    pub faults: Vec<FaultKind>,
    /// The objects that a seed draws from.
    pub objects: Vec<ObjectKind>,
    /// Whether all volumes form one anti-affinity set, which the nodes are too few for.
    pub is_one_set: bool,
    /// A mutant to switch on.
    pub planted: Option<PlantedBug>,
    /// Lines to keep.
    pub trace: Trace,
}

impl Default for Options {
    fn default() -> Self {
        // A drain needs an orchestrator, which the other faults must do without.
        let faults = FaultKind::value_variants().iter().copied();
        Self {
            faults: faults.filter(|kind| *kind != FaultKind::DrainTwo).collect(),
            objects: ObjectKind::value_variants().to_vec(),
            is_one_set: false,
            planted: None,
            trace: Trace::Nothing,
        }
    }
}

/// The outcome of a seed.
#[derive(Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// What the seed drew.
    pub plan: Plan,
    /// Each begins with the name of its oracle: `liveness`, `status`, `conservation`, `sharing` or `data`.
    pub violations: Vec<String>,
    /// The lines that [`Options::trace`] asked for.
    pub trace: Vec<String>,
}

/// Runs a seed.
pub fn run(seed: u64, options: &Options) -> Report {
    keep_memory();
    let _planted = options.planted.map(plant);
    let mut rng = Rng::new(seed);
    let plan = Plan::draw(&mut rng, options);
    let mut world = None;
    let result = caught(|| {
        let world = world.insert(World::new(&plan, options.trace, rng)?);
        execute(world, &plan, options.is_one_set)
    });
    let (mut violations, trace) = world.map(World::into_output).unwrap_or_default();
    violations.extend(result.err());
    Report {
        seed,
        plan,
        violations,
        trace,
    }
}

/// An error is a violation after which the run cannot go on.
fn execute(world: &mut World, plan: &Plan, is_one_set: bool) -> Result<(), String> {
    world.cluster.tell(|| plan.to_string());
    objects::create_all(world, plan)?;
    status::check_healthy(world)?;
    if is_one_set {
        objects::join_one_set(world)?;
    }
    for faults in &plan.episodes {
        for fault in faults {
            let pause_ms = world.cluster.rng.between(0, 2_000);
            world.work_for(pause_ms)?;
            // A loss since the last fault is Ashlar's, and must not be blamed on this one.
            copies::check_conserved(world);
            faults::inject(world, *fault)?;
        }
        let recovered = recovery::wait(world)?;
        copies::check_conserved(world);
        if !recovered {
            return Ok(());
        }
    }
    if plan.is_harmless() && !is_one_set {
        status::check_healthy(world)?;
    }
    copies::check_replicas(world);
    sharing::check(world, plan);
    objects::use_all(world)?;
    copies::check_conserved(world);
    Ok(())
}
