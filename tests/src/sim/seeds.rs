//! Many seeds on several threads.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::sync_channel;

use super::node::Backend;
use super::run::{Options, Report, World, run};

/// What came of many seeds.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Seeds run.
    pub seeds: u64,
    /// Of each world.
    pub worlds: BTreeMap<World, u64>,
    /// Those that ran the real chunk store.
    pub on_disk: u64,
    /// Client requests made.
    pub requests: usize,
    /// Client requests answered.
    pub answered: usize,
    /// Snapshots committed.
    pub snapshots: u64,
    /// Times that volumes grew.
    pub resizes: u64,
    /// Moves of single groups that were started.
    pub group_moves: u64,
    /// Times that volumes were brought back to a snapshot.
    pub reverts: u64,
    /// Times that a disk went back to an image.
    pub rollbacks: u64,
    /// Client requests that failed for want of space.
    pub refused: u64,
}

impl Summary {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        *self.worlds.entry(report.world).or_default() += 1;
        self.on_disk += u64::from(report.backend == Backend::Disk);
        self.requests += report.requests.0;
        self.answered += report.requests.1;
        self.snapshots += report.snapshots;
        self.resizes += report.resizes;
        self.group_moves += report.group_moves;
        self.reverts += report.reverts;
        self.rollbacks += report.rollbacks;
        self.refused += report.refused;
    }
}

/// Runs seeds on several threads. `each` gets every report, in no particular order, and says whether to go on: also those of runs
/// that were under way when it said no.
pub fn many(
    seeds: Range<u64>,
    threads: usize,
    options: &Options,
    mut each: impl FnMut(&Report) -> bool,
) -> Summary {
    let mut summary = Summary::default();
    let count = |report: Report| {
        summary.add(&report);
        each(&report)
    };
    in_parallel(seeds, threads, |seed| run(seed, options), count);
    summary
}

/// Calls `run` for seeds on several threads, and `each` for the results, until it returns false.
pub fn in_parallel<R: Send>(
    seeds: Range<u64>,
    threads: usize,
    run: impl Fn(u64) -> R + Sync,
    mut each: impl FnMut(R) -> bool,
) {
    let next = AtomicU64::new(seeds.start);
    let stop = AtomicBool::new(false);
    let (send, receive) = sync_channel(16);
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            let (send, next, stop, run, end) = (send.clone(), &next, &stop, &run, seeds.end);
            scope.spawn(move || {
                while !stop.load(Relaxed) {
                    let seed = next.fetch_add(1, Relaxed);
                    if seed >= end || send.send(run(seed)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(send);
        for report in receive {
            if !each(report) {
                stop.store(true, Relaxed);
            }
        }
    });
}
