//! A limit on load that follows measured latency.
//!
//! The *baseline* of a kind of work is its average latency at a load of at most the floor. The limit
//! grows while latency stays within a tolerance of the baseline, and shrinks otherwise. A minimum
//! would not do as the baseline: cache hits put it far below what an idle device takes.
//!
//! Invariants:
//! - The limit grows only while it holds work back.
//! - If the load has not been low for [`PROBE_ROUNDS`], the limit drops to the floor for a few samples.

use std::time::Duration;

/// Samples that a round needs at least, and that a probe takes.
const SAMPLES: u32 = 6;
const PROBE_ROUNDS: u32 = 48;
const LIMIT_MAX: u64 = 16 << 20;

/// The latency that a limit accepts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    /// A multiple of the baseline.
    pub factor: f64,
    /// An allowance on top of that.
    pub slack: Duration,
}

impl Tolerance {
    /// Shrinks a limit to its floor.
    pub const NONE: Self = Self {
        factor: 0.0,
        slack: Duration::ZERO,
    };
}

#[derive(Default)]
struct Round {
    samples: u32,
    actual: f64,
    accepted: f64,
    load_max: u64,
    was_reached: bool,
}

/// See the module.
pub(super) struct Limit {
    floor: u64,
    value: u64,
    /// In seconds, by kind of work.
    baselines: Vec<Option<f64>>,
    round: Round,
    /// Rounds since the load was last low.
    stale_rounds: u32,
    /// Samples that the running probe still needs.
    probe_left: u32,
}

impl Limit {
    pub fn new(floor: u64, kinds: usize) -> Self {
        Self {
            floor,
            value: floor,
            baselines: vec![None; kinds],
            round: Round::default(),
            stale_rounds: 0,
            probe_left: 0,
        }
    }

    /// The limit outside of probes.
    pub fn value(&self) -> u64 {
        self.value
    }

    pub fn baseline(&self, kind: usize) -> Option<Duration> {
        self.baselines[kind].map(Duration::from_secs_f64)
    }

    /// Whether more may be added to `load`.
    pub fn admits(&self, load: u64) -> bool {
        self.admits_at_least(load, 0)
    }

    /// The same, if the limit is `least` or more outside of probes.
    pub fn admits_at_least(&self, load: u64, least: u64) -> bool {
        match self.probe_left {
            0 => load < self.value.max(least),
            _ => load < self.floor,
        }
    }

    /// Records that the limit held work back.
    pub fn on_reached(&mut self) {
        self.round.was_reached = true;
    }

    /// Takes the latency of work that started at `load`.
    pub fn sample(&mut self, sample: Sample, tolerance: Tolerance) {
        let latency = sample.latency.as_secs_f64();
        let baseline = &mut self.baselines[sample.kind];
        if sample.load < self.floor {
            *baseline = Some(baseline.map_or(latency, |known| known + (latency - known) / 8.0));
            self.stale_rounds = 0;
            self.probe_left = self.probe_left.saturating_sub(1);
        }
        let Some(baseline) = *baseline else {
            self.probe_left = self.probe_left.max(1);
            return;
        };
        let round = &mut self.round;
        round.samples += 1;
        round.actual += latency;
        round.accepted += baseline * tolerance.factor + tolerance.slack.as_secs_f64();
        round.load_max = round.load_max.max(sample.load);
        if round.samples >= SAMPLES.max(sample.concurrency) {
            self.end_round();
        }
    }

    fn end_round(&mut self) {
        let round = std::mem::take(&mut self.round);
        let headroom = round.accepted / round.actual.max(f64::MIN_POSITIVE);
        let next = if headroom < 1.0 {
            self.value.min(round.load_max + self.floor) as f64 * headroom.max(0.5)
        } else if round.was_reached && self.probe_left == 0 {
            self.value as f64 * headroom.min(1.25)
        } else {
            self.value as f64
        };
        self.value = (next as u64).clamp(self.floor, LIMIT_MAX);
        self.stale_rounds += 1;
        if self.stale_rounds >= PROBE_ROUNDS {
            self.probe_left = SAMPLES;
        }
    }
}

/// One measurement.
pub(super) struct Sample {
    pub kind: usize,
    /// The load that the work met.
    pub load: u64,
    /// About how many samples complete before a change of the limit shows.
    pub concurrency: u32,
    pub latency: Duration,
}
