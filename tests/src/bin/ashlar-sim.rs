//! Command line of the deterministic cluster simulator.
//!
//! - `--seed 42` replays one seed and prints its faults, configurations and serving clients.
//!   `--verbose` adds every message.
//! - `--seed 0 --count 100000` or `--hours 8` searches for seeds that violate an invariant.
//! - `--permanent` runs clusters whose faults never heal.
//! - `--shrink` minimises a failing run and prints the command that replays it.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::num::NonZero;
use std::ops::Range;
use std::process::ExitCode;
use std::thread::available_parallelism;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ashlar_platform::planted::PlantedBug;
use ashlar_tests::sim::cluster::Trace;
use ashlar_tests::sim::node::Backend;
use ashlar_tests::sim::permanent::{self, FaultKind, ObjectKind};
use ashlar_tests::sim::run::{self, Less, Options, REQUESTS, Report, World};
use ashlar_tests::sim::{seeds, shrink};
use clap::{Parser, ValueEnum};

ashlar_platform::override_clock_gettime!();

/// Simulate clusters from seeds and check their invariants
#[derive(Parser)]
struct Args {
    /// First seed [default: 0, or derived from the clock with --hours]
    #[arg(long)]
    seed: Option<u64>,
    /// Number of seeds.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Run for this many hours and continue after failures. Half of the runs use the scenarios that
    /// otherwise require --world
    #[arg(long, conflicts_with = "count", value_parser = hours)]
    hours: Option<Duration>,
    /// Scenario: plain, readers, snapshots, clones, operators, shared, estranged, unpublished,
    /// blackout, moved, onlyread, absent, islands or rollback. By default the seed selects one of
    /// the first five
    #[arg(long, value_parser = world)]
    world: Option<World>,
    /// Never heal faults, and check that the cluster recovers by itself and reports its state
    #[arg(long, conflicts_with_all = [
        "world", "shrink", "store", "no_damage", "no_reverts", "no_full_disks", "no_floors",
        "splits", "without", "requests", "course",
    ])]
    permanent: bool,
    /// With --permanent, draw only these faults
    #[arg(long, requires = "permanent", value_delimiter = ',')]
    faults: Vec<FaultKind>,
    /// With --permanent, draw only these kinds of stored objects
    #[arg(long, requires = "permanent", value_delimiter = ',')]
    objects: Vec<ObjectKind>,
    /// With --permanent, put all volumes into one anti-affinity set
    #[arg(long, requires = "permanent")]
    one_set: bool,
    /// Number of threads [default: one per CPU]
    #[arg(long)]
    threads: Option<NonZero<usize>>,
    /// Print every event of a single seed.
    #[arg(long)]
    verbose: bool,
    /// Continue after failures and list them
    #[arg(long)]
    keep_going: bool,
    /// Minimise the first failing run of each kind of failure
    #[arg(long)]
    shrink: bool,
    /// Chunk store: "memory" (reference) or "disk" (production). By default the seed
    /// selects one
    #[arg(long, value_parser = store)]
    store: Option<Backend>,
    /// Disable data corruption: bit flips, unreadable sectors, and misbehaving or failing disks
    #[arg(long)]
    no_damage: bool,
    /// Disable snapshot reverts
    #[arg(long)]
    no_reverts: bool,
    /// Disable disk-full faults
    #[arg(long)]
    no_full_disks: bool,
    /// Disable floors, as in a cluster below feature level 3
    #[arg(long)]
    no_floors: bool,
    /// Also split replica groups and move them apart. --hours does so in every fourth batch
    #[arg(long)]
    splits: bool,
    /// Skip the faults at these indexes in the schedule
    #[arg(long, value_delimiter = ',')]
    without: Vec<usize>,
    /// Number of client requests
    #[arg(long, default_value_t = REQUESTS)]
    requests: u64,
    /// Select a different execution of the same fault schedule
    #[arg(long, default_value_t = 0)]
    course: u64,
    /// Inject this bug into the engines, for example AckBeforeExclusion
    #[arg(long, value_parser = planted)]
    planted: Option<PlantedBug>,
}

/// Seeds between two looks at another kind of world.
const BATCH: u64 = 2000;

fn hours(text: &str) -> Result<Duration, String> {
    let hours: f64 = text.parse().map_err(|_| "expected a number".to_owned())?;
    // Neither negative nor without end.
    let time = Duration::try_from_secs_f64(hours * 3600.0);
    time.map_err(|error| error.to_string())
}

fn named<T: Copy + std::fmt::Debug>(all: &[T], name: &str) -> Result<T, String> {
    let same = |one: &&T| format!("{one:?}").eq_ignore_ascii_case(name);
    let found = all.iter().find(same).copied();
    found.ok_or_else(|| format!("expected one of {all:?}"))
}

fn world(name: &str) -> Result<World, String> {
    named(&World::ALL, name)
}

fn store(name: &str) -> Result<Backend, String> {
    named(&[Backend::Memory, Backend::Disk], name)
}

fn planted(name: &str) -> Result<PlantedBug, String> {
    named(PlantedBug::ALL, name)
}

impl Args {
    fn options(&self) -> Options {
        let single = self.count == 1 && self.hours.is_none();
        Options {
            world: self.world,
            backend: self.store,
            damage: !self.no_damage,
            reverts: !self.no_reverts,
            full_disks: !self.no_full_disks,
            floors: !self.no_floors,
            splits: self.splits,
            planted: self.planted,
            less: Less {
                without: self.without.clone(),
                requests: self.requests,
                course: self.course,
            },
            trace: match (single, self.verbose) {
                (false, _) => Trace::Nothing,
                (true, false) => Trace::Story,
                (true, true) => Trace::Everything,
            },
        }
    }

    fn first(&self) -> u64 {
        let now = || SystemTime::now().duration_since(UNIX_EPOCH);
        match (self.seed, self.hours) {
            (Some(seed), _) => seed,
            (None, Some(_)) => now().map_or(0, |t| t.as_secs()) << 20,
            (None, None) => 0,
        }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let options = args.options();
    let first = args.first();
    if args.permanent {
        return run_permanent(&args, first, options.trace);
    }
    if options.trace > Trace::Nothing {
        return one(&args, first, &options);
    }
    println!("starting at seed {first}");
    let mut search = Search {
        args: &args,
        started: Instant::now(),
        told: BTreeSet::new(),
        seeds: 0,
        failed: 0,
        requests: (0, 0),
    };
    if args.hours.is_some() {
        search.all_night(first, &options);
    } else {
        search.look(first..first.saturating_add(args.count), &options);
    }
    let (asked, answered) = search.requests;
    println!(
        "{} seeds, {} failed, {answered} of {asked} requests answered, {:.1} s",
        search.seeds,
        search.failed,
        search.started.elapsed().as_secs_f64()
    );
    exit(search.failed == 0)
}

/// Runs or replays seeds with permanent faults.
fn run_permanent(args: &Args, first: u64, trace: Trace) -> ExitCode {
    let mut options = permanent::Options {
        is_one_set: args.one_set,
        planted: args.planted,
        trace,
        ..permanent::Options::default()
    };
    let mut flags = String::new();
    if !args.faults.is_empty() {
        options.faults.clone_from(&args.faults);
        flags += &format!(" --faults {}", value_names(&args.faults));
    }
    if !args.objects.is_empty() {
        options.objects.clone_from(&args.objects);
        flags += &format!(" --objects {}", value_names(&args.objects));
    }
    if args.one_set {
        flags += " --one-set";
    }
    if let Some(bug) = args.planted {
        flags += &format!(" --planted {bug:?}");
    }
    let count = args.hours.map_or(args.count, |_| u64::MAX);
    let threads = args.threads.or_else(|| available_parallelism().ok());
    let (started, mut seeds, mut failed) = (Instant::now(), 0, 0);
    let each = |report: permanent::Report| {
        let seed = report.seed;
        let mut lines = report.trace;
        let violations = report.violations.iter();
        lines.extend(violations.map(|text| format!("seed {seed} FAILED: {text}")));
        seeds += 1;
        if !report.violations.is_empty() {
            failed += 1;
            lines.push(format!("  {}", report.plan));
            lines.push(format!("  ashlar-sim --permanent --seed {seed}{flags}"));
        }
        let is_read = (lines.iter()).all(|line| writeln!(std::io::stdout(), "{line}").is_ok());
        let goes_on = match args.hours {
            Some(hours) => started.elapsed() < hours,
            None => failed == 0 || args.keep_going,
        };
        is_read && goes_on
    };
    seeds::in_parallel(
        first..first.saturating_add(count),
        threads.map_or(1, NonZero::get),
        |seed| permanent::run(seed, &options),
        each,
    );
    let seconds = started.elapsed().as_secs_f64();
    // The reader may have closed the pipe.
    let _ = writeln!(
        std::io::stdout(),
        "{seeds} seeds, {failed} failed, {seconds:.1} s"
    );
    exit(failed == 0)
}

fn value_names(values: &[impl ValueEnum]) -> String {
    let values = values.iter().filter_map(ValueEnum::to_possible_value);
    let names: Vec<_> = values.map(|value| value.get_name().to_owned()).collect();
    names.join(",")
}

/// Looks for seeds that fail.
struct Search<'a> {
    args: &'a Args,
    started: Instant,
    /// Kinds of failures of which a run was made smaller: once is enough, and takes as long as hundreds of runs.
    told: BTreeSet<String>,
    seeds: u64,
    failed: u64,
    /// Made, and answered.
    requests: (usize, usize),
}

impl Search<'_> {
    /// Runs seeds, and tells of those that fail. Whether to go on.
    fn look(&mut self, seeds: Range<u64>, options: &Options) -> bool {
        let threads = self.args.threads.or_else(|| available_parallelism().ok());
        let mut goes_on = !self.is_over();
        seeds::many(seeds, threads.map_or(1, NonZero::get), options, |report| {
            self.seeds += 1;
            self.requests.0 += report.requests.0;
            self.requests.1 += report.requests.1;
            if report.failure.is_some() {
                self.tell(report, options);
                goes_on &= self.args.keep_going || self.args.hours.is_some();
            }
            goes_on &= !self.is_over();
            goes_on
        });
        goes_on
    }

    fn is_over(&self) -> bool {
        let hours = self.args.hours;
        hours.is_some_and(|hours| self.started.elapsed() >= hours)
    }

    /// Until the time is over. Half of the runs are in worlds that no seed has unless it is asked to, one of them after the other.
    fn all_night(&mut self, first: u64, options: &Options) {
        let firsts = (0..).map(|n| first.saturating_add(n * BATCH));
        for (first, world) in firsts.zip(World::ASKED_FOR.into_iter().cycle()) {
            let worlds = match options.world {
                Some(_) => vec![options.world],
                None => vec![None, Some(world)],
            };
            for world in worlds {
                let options = Options {
                    world,
                    splits: options.splits || first / BATCH % 4 == 3,
                    ..options.clone()
                };
                if !self.look(first..first.saturating_add(BATCH), &options) {
                    return;
                }
            }
        }
    }

    fn tell(&mut self, report: &Report, options: &Options) {
        self.failed += 1;
        let failure = report.failure.as_deref().unwrap_or_default();
        println!("seed {} FAILED: {}", report.seed, first_line(failure));
        println!("  {}", replay(options, report.seed, &options.less));
        let is_new = report.kind().is_some_and(|kind| self.told.insert(kind));
        if self.args.shrink && is_new {
            tell_smaller(report.seed, options);
        }
    }
}

fn exit(good: bool) -> ExitCode {
    if good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

/// Replays a seed and tells what happened.
fn one(args: &Args, seed: u64, options: &Options) -> ExitCode {
    let report = run::run(seed, options);
    let mut text = format!(
        "scenario {:?}, store {:?}, fault schedule:\n",
        report.world, report.backend
    );
    for (place, (at, fault)) in report.schedule.faults.iter().enumerate() {
        let out = match args.without.contains(&place) {
            true => " (skipped)",
            false => "",
        };
        let at = *at as f64 / 1e6;
        text.push_str(&format!("  {place:2} at {at:9.3} ms {fault:?}{out}\n"));
    }
    text.push('\n');
    for line in &report.trace {
        text.push_str(line);
        text.push('\n');
    }
    let (asked, answered) = report.requests;
    let digest = report.digest;
    text.push_str(&format!(
        "\n{answered} of {asked} requests answered, digest {digest:016x}\n"
    ));
    match &report.failure {
        None => text.push_str("no violations\n"),
        Some(failure) => text.push_str(&format!("FAILED: {failure}\n")),
    }
    // Whoever reads only the beginning closes the pipe.
    let _ = std::io::stdout().write_all(text.as_bytes());
    if report.failure.is_some() && args.shrink {
        tell_smaller(seed, options);
    }
    exit(report.failure.is_none())
}

fn tell_smaller(seed: u64, options: &Options) {
    let quiet = Options {
        trace: Trace::Nothing,
        ..options.clone()
    };
    let Some((less, report)) = shrink::shrink(seed, &quiet) else {
        return println!("  the failure did not reproduce");
    };
    let left = report.schedule.without(&less.without).faults;
    println!(
        "  fails with {} requests and {} faults:",
        less.requests,
        left.len()
    );
    for (at, fault) in left {
        println!("    at {:9.3} ms {fault:?}", at as f64 / 1e6);
    }
    println!(
        "  {}",
        first_line(report.failure.as_deref().unwrap_or_default())
    );
    println!("  {}", replay(options, seed, &less));
}

/// The command that shows a run again.
fn replay(options: &Options, seed: u64, less: &Less) -> String {
    let mut command = format!("ashlar-sim --seed {seed}");
    let mut add = |flag: &str, value: Option<String>| {
        if let Some(value) = value {
            command.push_str(&format!(" --{flag} {value}"));
        }
    };
    let places: Vec<String> = less.without.iter().map(usize::to_string).collect();
    add("world", options.world.map(|w| format!("{w:?}")));
    add("store", options.backend.map(|s| format!("{s:?}")));
    add("planted", options.planted.map(|p| format!("{p:?}")));
    add("without", (!places.is_empty()).then(|| places.join(",")));
    add(
        "requests",
        (less.requests != REQUESTS).then(|| less.requests.to_string()),
    );
    add(
        "course",
        (less.course != 0).then(|| less.course.to_string()),
    );
    if !options.damage {
        command.push_str(" --no-damage");
    }
    if !options.reverts {
        command.push_str(" --no-reverts");
    }
    if options.splits {
        command.push_str(" --splits");
    }
    if !options.floors {
        command.push_str(" --no-floors");
    }
    if !options.full_disks {
        command.push_str(" --no-full-disks");
    }
    command
}
