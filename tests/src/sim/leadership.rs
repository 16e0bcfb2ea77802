//! Runs the production metadata leader on the simulation's time, one term after another.
//!
//! Invariants:
//! - Only the replicated state outlives a term.
//! - The clock belongs to the thread, so a thread runs one cluster at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Waker};
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::os::virtual_clock::VirtualClock;
use ashlar_proto::ids::{ClientId, VolumeId};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use metadata_raft::model::{OpenVolume, State};
use metadata_raft::unstable::SimulatedLeader;
use tonic::Status;

use super::executor::Executor;
use super::schedule::MS;

/// The first leader is elected this long before a run. A new leader orders no maintenance
/// attachment in that time, which is most of a run.
const HEAD_START_NS: u64 = 5_000 * MS;
/// The leader's `--scrub-interval`.
const SCRUB_INTERVAL: Duration = Duration::from_secs(3);

/// Reconcilers that a scenario starts and stops together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loops {
    Rebuilds,
    Relocation,
    Scrubs,
}

/// The current leader and its unfinished futures.
pub(super) struct Leadership {
    pub leader: SimulatedLeader,
    term: u64,
    replace_after: Duration,
    running: BTreeSet<Loops>,
    /// Requests that wait for a daemon to close a volume, by the client that opens it.
    vacating: BTreeMap<Option<ClientId>, BoxFuture<'static, Result<(), Status>>>,
    wall_error_ms: i64,
    executor: Executor,
    /// Last, because the runtime reads the time when it is dropped.
    clock: VirtualClock,
}

impl Leadership {
    /// The first leader of an empty cluster. It gives a disk up after `replace_after`.
    pub fn new(replace_after: Duration) -> Self {
        let clock = VirtualClock::start().expect("the binary must call override_clock_gettime!");
        let mut this = Self {
            leader: SimulatedLeader::new(State::new(), 1, replace_after),
            term: 1,
            replace_after,
            running: BTreeSet::new(),
            vacating: BTreeMap::new(),
            wall_error_ms: 0,
            executor: Executor::new(),
            clock,
        };
        this.start(Loops::Rebuilds);
        this.run();
        this.set_time(Time(0));
        this
    }

    /// Ends the term. The next leader has `state`, and runs the same reconcilers.
    pub fn elect(&mut self, state: State) {
        self.term += 1;
        self.leader = SimulatedLeader::new(state, self.term, self.replace_after);
        self.vacating.clear();
        for loops in self.running.clone() {
            self.start(loops);
        }
    }

    /// Starts reconcilers, or restarts them.
    pub fn start(&mut self, loops: Loops) {
        self.stop(loops);
        self.running.insert(loops);
        let futures = match loops {
            Loops::Rebuilds => self.leader.rebuild_loops(),
            Loops::Relocation => vec![self.leader.relocation_loop()],
            Loops::Scrubs => vec![self.leader.scrub_loop(SCRUB_INTERVAL)],
        };
        let spawner = self.executor.spawner(loops as u32);
        futures.into_iter().for_each(|future| spawner.spawn(future));
    }

    pub fn stop(&mut self, loops: Loops) {
        self.running.remove(&loops);
        self.executor.cancel(loops as u32);
    }

    /// Sets the leader's clocks. Tokio rounds a deadline up to a millisecond, so that a finer time
    /// would make a timer miss the [`Self::run`] that is one period later.
    pub fn set_time(&self, now: Time) {
        self.clock.set(Time(HEAD_START_NS + now.0 / MS * MS));
    }

    /// Steps the leader's wall clock.
    pub fn step_wall_clock(&mut self, ms: i64) {
        self.wall_error_ms += ms;
        self.clock.set_wall_error(self.wall_error_ms / 1000);
    }

    /// Fires the timers, and runs the reconcilers that are due.
    pub fn run(&mut self) {
        self.executor.run();
    }

    /// Completes a request that waits for nothing but its commands.
    pub fn call<T>(&self, request: impl Future<Output = T>) -> T {
        let response = self.executor.enter(|| request.now_or_never());
        response.expect("a command commits at once")
    }

    /// Polls the step that precedes an open or a revert. Returns whether the request may go on.
    pub fn vacate(&mut self, volume: VolumeId, opener: Option<OpenVolume>) -> bool {
        let client = opener.as_ref().map(|open| open.client);
        let waiting = self.vacating.remove(&client);
        let mut request = waiting.unwrap_or_else(|| self.leader.vacate(volume, opener));
        let poll = || request.poll_unpin(&mut Context::from_waker(Waker::noop()));
        let is_done = self.executor.enter(poll).is_ready();
        if !is_done {
            self.vacating.insert(client, request);
        }
        is_done
    }
}
