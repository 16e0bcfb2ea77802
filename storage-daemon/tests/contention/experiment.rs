//! The steps that the scenarios share.

use ashlar_proto::weight::Weight;
use storage_daemon::engine::AdminRequest;

use crate::load::{Job, LARGE_WRITES, Load};
use crate::volume::Volume;
use crate::world::World;

/// What a workload achieved in a measurement.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    pub per_second: f64,
    /// Latencies in nanoseconds.
    pub p99: u64,
    pub max: u64,
}

impl World {
    /// Creates and attaches a volume, and returns its user.
    pub fn create(&mut self, host: usize, size: u64, replicas: usize) -> usize {
        let volume = self.volumes.len();
        self.volumes.push(Volume::new(volume, size, replicas));
        self.attach(volume, host, |config| {
            config.scrub_bytes_per_second = 1 << 40
        })
    }

    /// Like [`Self::create`], with every block written.
    pub fn create_full(&mut self, host: usize, size: u64, replicas: usize) -> usize {
        let user = self.create(host, size, replicas);
        self.run_once(user, LARGE_WRITES);
        user
    }

    /// Runs a sequential job over the whole volume.
    pub fn run_once(&mut self, user: usize, job: Job) {
        let requests = self.volume_of(user).view.size_bytes / job.stride;
        self.start(user, Load::new(job, requests));
        self.run_until(|w| w.is_done(user));
    }

    pub fn is_done(&self, user: usize) -> bool {
        let load = self.users[user].load.as_ref();
        load.is_none_or(|load| load.left == 0 && load.in_flight == 0)
    }

    /// Waits for write-back to finish.
    pub fn settle(&mut self) {
        self.run_for(3000 * crate::MS);
        self.run_until(|w| w.nodes.iter().all(|n| !n.engine.store().wants_tick()));
    }

    pub fn begin(&mut self, user: usize, job: Job) {
        self.start(user, Load::new(job, u64::MAX));
    }

    pub fn end(&mut self, user: usize) {
        self.users[user].load.as_mut().unwrap().left = 0;
        self.run_until(|w| w.is_done(user));
    }

    pub fn volume_of(&self, user: usize) -> &Volume {
        &self.volumes[self.users[user].volume]
    }

    pub fn set_weights(&mut self, weights: &[(usize, u32)]) {
        let weights = weights.iter().map(|(user, weight)| {
            let volume = self.volume_of(*user).view.volume;
            (volume, Weight::new(*weight).unwrap())
        });
        self.order(&AdminRequest::SetWeights(weights.collect()));
    }

    /// The requests that have completed in this measurement.
    pub fn completed(&self) -> usize {
        let loads = self.users.iter().filter_map(|user| user.load.as_ref());
        loads.map(|load| load.latencies.len()).sum()
    }

    /// The outcome of each user while `run` runs.
    pub fn measure_while(&mut self, run: impl FnOnce(&mut Self)) -> Vec<Outcome> {
        let loads = self.users.iter_mut().filter_map(|user| user.load.as_mut());
        loads.for_each(|load| load.latencies.clear());
        let began = self.now;
        run(self);
        let seconds = (self.now - began) as f64 / 1e9;
        let outcomes = self.users.iter().map(|user| {
            let load = user.load.as_ref();
            let mut latencies = load.map(|l| l.latencies.clone()).unwrap_or_default();
            latencies.sort_unstable();
            Outcome {
                per_second: latencies.len() as f64 / seconds,
                p99: (latencies.get(latencies.len() * 99 / 100).copied()).unwrap_or(u64::MAX),
                max: latencies.last().copied().unwrap_or(u64::MAX),
            }
        });
        outcomes.collect()
    }

    /// The outcome of each user in one period, after a warm-up.
    pub fn measure(&mut self) -> Vec<Outcome> {
        let period = self.hardware.period;
        self.run_for(period / 2);
        self.measure_while(|w| w.run_for(period))
    }

    /// The outcome of a job on an otherwise idle cluster.
    pub fn alone(&mut self, user: usize, job: Job) -> Outcome {
        self.begin(user, job);
        let outcome = self.measure()[user];
        self.end(user);
        self.settle();
        outcome
    }
}
