//! The main benchmark (`make bench`): the I/O comparison on disk and on tmpfs, then the other
//! benchmarks, each on its own cluster. The timing targets are judged on disk.

mod upkeep;

use std::path::Path;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use ashlar_bench::machine;
use clap::Args;
use serde::Serialize;

use crate::host::tmpfs;
use crate::report::{self, Options, Row, chart, table};
use crate::scenarios::compare::ashlar::Ashlar;
use crate::scenarios::compare::plan::{Medium, Plan, Settings};
use crate::scenarios::{
    compare, csi, fairness, multi_attach, neighbours, overhead, rebuild, scale, snapshots,
    sustained,
};

/// A higher load before the start gets a warning.
const LOAD_MAX: f64 = 0.7;

/// Arguments of `run`.
#[derive(Args, Debug)]
pub struct RunArgs {
    #[command(flatten)]
    settings: Settings,
    /// Measure only I/O performance, memory, failover and idle CPU
    #[arg(long, conflicts_with = "only_baselines")]
    only_speed: bool,
}

#[derive(Serialize)]
struct Results {
    machine: String,
    unix_time: u64,
    /// Its rows include those of `further`.
    #[serde(flatten)]
    disk: compare::Report,
    tmpfs: Option<compare::Report>,
    #[serde(flatten)]
    further: Option<Further>,
}

/// What has a command of its own.
#[derive(Serialize)]
struct Further {
    csi: csi::Report,
    snapshots: snapshots::Report,
    healing: rebuild::Report,
    sharing: multi_attach::Report,
    fairness: fairness::Report,
    sustained: sustained::Report,
    neighbours: neighbours::Report,
    overhead: overhead::Report,
    scale: scale::Report,
}

impl Further {
    /// One after the other; says how long each took.
    fn measure(options: &Options, work: &Path) -> Result<Self> {
        let quick = options.quick;
        Ok(Self {
            csi: timed(|| csi::measure(&csi::Size::of_bench(quick), work))?,
            snapshots: timed(|| {
                let size = snapshots::Size::of_bench(quick);
                snapshots::measure(&size, snapshots::Part::all(), work)
            })?,
            healing: timed(|| rebuild::measure(rebuild::Size::of_bench(quick), work))?,
            sharing: timed(|| multi_attach::measure(multi_attach::Size::of_bench(quick), work))?,
            fairness: timed(|| fairness::measure(quick, None, work))?,
            sustained: timed(|| sustained::measure(options, work))?,
            neighbours: timed(|| neighbours::measure(neighbours::Size::of_bench(quick), work))?,
            overhead: timed(|| overhead::measure(overhead::Size::of_bench(quick), work))?,
            scale: timed(|| scale::measure(scale::Size::of_bench(quick)))?,
        })
    }

    fn rows(&self) -> Vec<Row> {
        [
            self.csi.rows(),
            self.snapshots.rows(),
            self.healing.rows(),
            self.sharing.rows(),
            self.fairness.rows(),
            self.sustained.rows(),
            self.neighbours.rows(),
            self.overhead.rows(),
            self.scale.rows(),
        ]
        .concat()
    }

    fn tables(&self) -> [String; 8] {
        [
            self.csi.table(),
            self.snapshots.table(),
            self.healing.table(),
            self.sharing.table(),
            self.fairness.table(),
            self.neighbours.table(),
            self.overhead.table(),
            self.scale.table(),
        ]
    }
}

fn timed<T>(measure: impl FnOnce() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    let measured = measure()?;
    println!("  (took {:.0} s)", began.elapsed().as_secs_f64());
    Ok(measured)
}

/// Runs the measurements; true unless strict and a row falls short.
pub fn run(args: &RunArgs) -> Result<bool> {
    let work = report::begin(&args.settings.options)?;
    let result = measure_all(args, &work);
    // Gigabytes that nobody needs afterwards.
    let cleared = report::clear(&work, false);
    result.and_then(|passed| cleared.map(|()| passed))
}

fn measure_all(args: &RunArgs, work: &Path) -> Result<bool> {
    let settings = &args.settings;
    let plan = settings.plan(Medium::Disk);
    warn_if_busy(plan);
    let upkeep = |ashlar: &mut Ashlar| upkeep::measure(ashlar, plan, work);
    let mut results = Results {
        machine: machine::description(),
        unix_time: SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs(),
        disk: timed(|| compare::measure(settings, plan, work, upkeep))?,
        tmpfs: None,
        further: None,
    };
    // The results so far are reported even if the rest fails.
    let rest = results.complete(args, work);
    results.publish(&settings.options.out)?;
    rest?;
    Ok(!settings.options.strict || results.disk.rows.iter().all(|row| row.passes))
}

fn warn_if_busy(plan: Plan) {
    if plan.load_average > LOAD_MAX {
        println!(
            "WARNING: the load average was {:.1} at the start; results are unreliable",
            plan.load_average
        );
    }
}

impl Results {
    fn complete(&mut self, args: &RunArgs, work: &Path) -> Result<()> {
        let settings = &args.settings;
        report::clear(work, false)?;
        let plan = settings.plan(Medium::Tmpfs);
        match tmpfs::directory(work, plan.total_bytes) {
            Ok(memory) => {
                let measure =
                    || compare::measure(settings, plan, memory.path(), |_| Ok(Vec::new()));
                self.tmpfs = Some(timed(measure)?);
            }
            Err(error) => println!("SKIPPED the comparison on tmpfs: {error:#}"),
        }
        if !settings.only_baselines && !args.only_speed {
            let further = Further::measure(&settings.options, work)?;
            self.disk.rows.extend(further.rows());
            self.further = Some(further);
        }
        Ok(())
    }

    fn publish(&self, out: &Path) -> Result<()> {
        let rows = &self.disk.rows;
        let (json, svg) = (out.join("bench.json"), out.join("bench.svg"));
        std::fs::write(&json, serde_json::to_string_pretty(self)?)?;
        chart::draw(rows, &self.machine, &svg)?;
        println!("\n{}\n{}", table(rows), self.disk.table());
        match &self.tmpfs {
            Some(tmpfs) => println!("{}", tmpfs.table()),
            None => println!("NOT MEASURED on tmpfs\n"),
        }
        for table in self.further.iter().flat_map(Further::tables) {
            println!("{table}");
        }
        let missed = rows.iter().filter(|row| !row.passes).count();
        if missed > 0 {
            let targets = rows.iter().filter(|row| row.has_target()).count();
            println!("{missed} of {targets} targets missed.");
        }
        warn_if_busy(self.disk.plan);
        println!("Results: {}, {}", json.display(), svg.display());
        Ok(())
    }
}
