//! A real cluster under real faults: processes on machines of their own (network namespaces), disks that are files, clients over NBD.
//!
//! [`schedule`] says from a seed what goes wrong, [`faults`] does it, [`ledger`] uses volumes and judges every answer with the
//! simulator's oracle, [`verified`] has fio do the same in its way, [`snapshots`] and [`operator`] act beside them, [`verdict`] looks
//! at what is left, and [`status`] checks what the cluster reports.
//!
//! Invariants:
//! - The seed decides what is done and when, not how the processes' threads interleave: a violation comes with everything that is
//!   needed to understand it without a second run.
//! - Slowness is no violation, however slow the machine. An answer that never comes is one.

mod cluster;
mod faults;
mod ledger;
mod network;
mod operator;
mod process;
mod schedule;
mod snapshots;
mod status;
mod timeline;
mod verdict;
mod verified;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Result, bail};

use cluster::Cluster;
use faults::Driver;
use ledger::{Ledger, STUCK, VOLUME_BYTES, WORKERS};
pub use schedule::Fault;
use snapshots::Photographer;
use timeline::Timeline;

/// Programs that a run needs beside those of the workspace.
pub const PROGRAMS: &[&str] = &["ip", "tc", "nft", "nsenter", "setpriv", "fio", "cc"];
/// Volumes with a history.
const LEDGERS: [&str; 2] = ["alpha", "beta"];
/// Machines of clients that are not a ledger's.
const FIO_HOST: usize = 4;
const SNAPSHOT_HOST: usize = 5;
const BALLAST_HOST: usize = 6;
/// Pause between two looks at what is due.
const TICK: Duration = Duration::from_millis(50);
/// Load goes on for so long after the last fault.
const QUIET: Duration = Duration::from_secs(10);
/// How often the run says that it goes on.
const REPORT_EVERY: Duration = Duration::from_secs(20);

/// What a run is like.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long faults come.
    pub length: Duration,
    /// Decides which.
    pub seed: u64,
    /// Kinds that come.
    pub faults: Vec<Fault>,
    /// Where disks and logs are; it must be there.
    pub directory: PathBuf,
}

/// Whether this machine can make network namespaces and hurt links in them; if not, why.
///
/// # Errors
/// What the machine refuses.
pub fn possible() -> Result<()> {
    network::Network::new(&["probe".to_owned()]).map(|_| ())
}

/// Runs a cluster and hurts it. What must never happen and did; empty if all is well.
///
/// # Errors
/// If the cluster cannot be made, or the machine fails.
pub fn run(options: &Options) -> Result<Vec<String>> {
    let timeline = Arc::new(Timeline::default());
    let cluster = Arc::new(Cluster::new(&options.directory)?);
    let mut driver = Driver::new(&cluster, &timeline)?;
    wait_ready(&cluster, &timeline)?;
    let full = Arc::new(AtomicBool::new(false));
    let mut ledgers = Vec::new();
    for (index, name) in LEDGERS.iter().enumerate() {
        let seed = options.seed ^ ((index as u64 + 1) << 56);
        let size = VOLUME_BYTES.to_string();
        cluster.ashlar(&["volume", "create", name, "--size", &size])?;
        let ledger = Ledger::new(name, seed, options.length, &timeline, &full);
        ledgers.push(Arc::new(ledger));
    }
    cluster.ashlar(&["volume", "create", verified::VOLUME, "--size", "64MiB"])?;
    for ledger in &ledgers {
        driver.serve(ledger)?;
    }
    let fio_host = cluster.client_host(FIO_HOST);
    let mut fio_client = verified::serve(&cluster, fio_host)?;
    status::check_healthy(&cluster, &timeline, &mut driver, false)?;
    timeline.say(format!("the cluster works; seed {}", options.seed));

    let allowed = |fault| options.faults.contains(&fault);
    let mut photographer = Photographer::new(
        &cluster,
        &timeline,
        &ledgers[0],
        cluster.client_host(SNAPSHOT_HOST),
    );
    std::thread::scope(|scope| {
        let mut others = Vec::new();
        for ledger in &ledgers {
            others.extend((0..WORKERS).map(|worker| scope.spawn(move || ledger.work(worker))));
            others.push(scope.spawn(|| ledger.audit()));
        }
        let (cluster, timeline, full, seed) = (&cluster, &timeline, &full, options.seed);
        let tell = |what: Result<()>| {
            if let Err(error) = what {
                timeline.violation(format!("the run cannot go on: {error:#}"));
            }
        };
        others.push(scope.spawn(move || tell(verified::work(cluster, timeline, full, seed))));
        if allowed(Fault::Snapshots) {
            let photographer = &mut photographer;
            others.push(scope.spawn(move || photographer.work(seed ^ 1)));
        }
        if allowed(Fault::Operator) {
            let ledgers = &ledgers;
            others.push(scope.spawn(move || operator::work(cluster, timeline, ledgers, seed ^ 2)));
        }
        if allowed(Fault::Full) {
            let host = cluster.client_host(BALLAST_HOST);
            let fill = move || tell(operator::fill(cluster, timeline, full, host, seed ^ 3));
            others.push(scope.spawn(fill));
        }
        tell(hurt(options, &mut driver, timeline, &ledgers));
        timeline.end();
        // What still waits needs a whole cluster to end.
        while others.iter().any(|thread| !thread.is_finished()) {
            tell(driver.tend_for(TICK));
        }
    });
    timeline.say("nothing is wrong any more, and nobody makes requests");
    verdict::settle(
        &cluster,
        &timeline,
        &mut driver,
        &ledgers,
        &mut photographer,
    )?;
    status::check_healthy(&cluster, &timeline, &mut driver, true)?;
    status::check_outages(&cluster, &timeline, &mut driver, &ledgers)?;
    verdict::close(&cluster, &timeline, driver, &mut fio_client)?;
    println!(
        "\nlongest waits for an answer:\n{}",
        timeline.longest_waits()
    );
    Ok(timeline.violations())
}

/// Carries out the schedule.
fn hurt(
    options: &Options,
    driver: &mut Driver,
    timeline: &Timeline,
    ledgers: &[Arc<Ledger>],
) -> Result<()> {
    let start = timeline.now();
    let mut plan = schedule::plan(options.seed, options.length, &options.faults)
        .into_iter()
        .peekable();
    let mut reported = start;
    while timeline.now() < start + options.length && !timeline.is_over() {
        while let Some(planned) = plan.next_if(|p| start + p.at <= timeline.now()) {
            driver.begin(&planned)?;
        }
        driver.tend()?;
        if timeline.now() > reported + REPORT_EVERY {
            reported = timeline.now();
            let each = ledgers.iter();
            let each = each.map(|l| format!("{} {}", l.name, l.answered()));
            let each = each.collect::<Vec<_>>().join(", ");
            timeline.say(format!("requests answered: {each}"));
        }
        std::thread::sleep(TICK);
    }
    timeline.say("no more faults");
    driver.heal()?;
    // Load goes on while the cluster recovers.
    driver.tend_for(QUIET)
}

/// Waits until all daemons and their disks are there, and makes the pool.
fn wait_ready(cluster: &Cluster, timeline: &Timeline) -> Result<()> {
    let mut missing = String::new();
    while timeline.now() < STUCK {
        match cluster.ashlar(&["cluster", "status"]) {
            Ok(status) if status["disks_alive"] == cluster::DAEMONS => {
                return cluster.ashlar(&["pool", "create", "default"]).map(|_| ());
            }
            Ok(status) => missing = status.to_string(),
            Err(error) => missing = format!("{error:#}"),
        }
        std::thread::sleep(TICK);
    }
    bail!("the cluster does not come up: {missing}")
}
