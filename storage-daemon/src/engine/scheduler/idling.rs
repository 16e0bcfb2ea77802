//! Idle time for light flows.
//!
//! A flow with one request at a time cannot claim its share by queueing: other work fills every gap
//! and then delays its next request. Heavy work therefore pauses, in proportion to the time for which
//! it ran beside a busy light flow.
//!
//! The pauses, and times without heavy flows, show what the light flows achieve alone. The best recent
//! figure counts, because other replicas may be busy during a pause. The proportion rises while the
//! overall rate of the light flows is below their share of that. A rate includes the network and the
//! client, which the latency in the daemon would not.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::wire::MAX_PAYLOAD;

use super::flow::MEMORY;
use super::survey::Survey;

/// Heavy work runs this long between pauses, so that its writes share a few syncs.
const SLICE: Duration = Duration::from_millis(8);
/// A pause is long enough for this many light requests, within the bounds in seconds.
const PAUSE_REQUESTS: f64 = 10.0;
const PAUSE_BOUNDS: (f64, f64) = (0.008, 0.016);
/// Heavy work earns a pause for at most this long, and a factor below 2 counts as 2 in that bound. One
/// step of a scrub takes about as long on a hard disk.
const DELAY_MAX: Duration = Duration::from_millis(100);
/// The lowest factor yields the pauses for measuring. With the highest, heavy flows keep a tenth of
/// the time.
const FACTOR_BOUNDS: (f64, f64) = (0.01, 9.0);
/// The part of its share that a light flow is guaranteed.
const GUARANTEE: f64 = 0.9;
/// Beside requests as long as a slice, the replicas' pauses drift apart, and a commit needs all of them
/// at once. The factor may then reach this multiple of the odds.
const FACTOR_UNALIGNED: f64 = 1.6;
/// The change of the factor per second, if the light flows get nothing of their rate alone.
const GAIN: f64 = 15.0;
/// The periods over which rates are averaged, in seconds: overall, and alone.
const MEMORIES: (f64, f64) = (0.1, 0.03);
/// The best rate alone falls by this part per second.
const DECAY: f64 = 0.03;
/// A light flow counts as busy for this long after a response.
const THINK_TIME: Duration = Duration::from_micros(500);

/// The heavy work on the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Heavy {
    InFlight,
    /// Only its writes are left, for a sync.
    Unsynced,
    None,
}

/// Requests per second in the recent part of some time.
#[derive(Default)]
struct Rate {
    requests: f64,
    seconds: f64,
}

impl Rate {
    fn forget_beyond(&mut self, memory: f64) {
        if self.seconds > memory {
            (self.requests, self.seconds) = (self.requests * memory / self.seconds, memory);
        }
    }

    fn get(&self) -> f64 {
        self.requests / self.seconds.max(1e-6)
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct Idling {
    /// Whether both light and heavy flows are active.
    is_on: bool,
    /// Idle time per time of delay.
    factor: f64,
    falls_short: bool,
    exceeds_share: bool,
    configured_at: Time,
    overall: Rate,
    alone: Rate,
    /// The best rate alone, without and with commits, whose rates differ too much to compare.
    best: [f64; 2],
    commits: bool,
    /// A volume has sent such requests whole, as clients without windows do.
    unsplit_until: Time,
    light_requests: u32,
    light_until: Time,
    owed: Duration,
    pause: Duration,
    is_paused: bool,
    since: Time,
}

impl Idling {
    /// Adjusts the factor to the weights of the weightiest light flow and of all heavy flows.
    pub fn configure(&mut self, now: Time, survey: &Survey) {
        let Survey {
            light_weight,
            heavy_weight,
            commits,
            ..
        } = *survey;
        let elapsed = now.since(std::mem::replace(&mut self.configured_at, now));
        let decay = (-DECAY * elapsed.as_secs_f64()).exp();
        self.best = self.best.map(|best| best * decay);
        if std::mem::replace(&mut self.commits, commits) != commits {
            self.alone = Rate::default();
        }
        let best = &mut self.best[usize::from(commits)];
        if !self.is_on {
            self.alone.seconds += elapsed.as_secs_f64();
        }
        if self.alone.seconds >= MEMORIES.1 / 2.0 {
            *best = best.max(self.alone.get());
        }
        let best = *best;
        self.overall.forget_beyond(MEMORIES.0);
        self.alone.forget_beyond(MEMORIES.1);
        self.is_on = light_weight > 0 && heavy_weight > 0;
        if !self.is_on {
            (self.owed, self.is_paused, self.falls_short) = (Duration::ZERO, false, false);
            self.exceeds_share = false;
            return;
        }
        let odds = light_weight as f64 / heavy_weight as f64;
        let target = GUARANTEE * odds / (odds + 1.0);
        let achieved = if best > 0.0 {
            self.overall.get() / best
        } else {
            0.0
        };
        self.falls_short = achieved < target;
        self.exceeds_share = achieved > target / GUARANTEE;
        let step = GAIN * elapsed.min(2 * SLICE).as_secs_f64() * (target - achieved.min(1.0));
        let most = if now < self.unsplit_until {
            FACTOR_UNALIGNED
        } else {
            GUARANTEE
        };
        // Heavy flows that weigh less than the light one get only their share of the time.
        let factor = (self.factor + step).min(most * odds).max(odds - 1.0);
        self.factor = factor.clamp(FACTOR_BOUNDS.0, FACTOR_BOUNDS.1);
        let measurable = (PAUSE_REQUESTS / best).clamp(PAUSE_BOUNDS.0, PAUSE_BOUNDS.1);
        let measurable = Duration::from_secs_f64(measurable);
        self.pause = SLICE.mul_f64(self.factor).max(measurable);
    }

    /// Accounts for the time since the last call.
    #[inline]
    pub fn advance(&mut self, now: Time, heavy: Heavy) {
        let since = std::mem::replace(&mut self.since, now);
        if self.is_on {
            self.account(now, now.since(since), heavy);
        }
    }

    fn account(&mut self, now: Time, elapsed: Duration, heavy: Heavy) {
        self.overall.seconds += elapsed.as_secs_f64();
        if self.is_idle(heavy) {
            if self.is_paused {
                self.alone.seconds += elapsed.min(self.owed).as_secs_f64();
            }
            self.owed = self.owed.saturating_sub(elapsed);
        } else if self.light_requests > 0 || now < self.light_until {
            let most = DELAY_MAX.mul_f64(self.factor.max(2.0));
            self.owed = (self.owed + elapsed.mul_f64(self.factor)).min(most);
        }
        self.is_paused = self.owed >= self.pause || (self.is_paused && !self.owed.is_zero());
    }

    /// Notes the end of a heavy request of a volume.
    #[inline]
    pub fn on_heavy_ended(&mut self, now: Time, bytes: u32, took: Duration) {
        if bytes as usize >= MAX_PAYLOAD && took >= SLICE {
            self.unsplit_until = now.after(MEMORY);
        }
    }

    #[inline]
    pub fn on_light_started(&mut self) {
        self.light_requests += 1;
    }

    #[inline]
    pub fn on_light_ended(&mut self, now: Time, heavy: Heavy) {
        self.overall.requests += f64::from(self.is_on);
        self.alone.requests += f64::from(!self.is_on || (self.is_paused && self.is_idle(heavy)));
        self.light_requests -= 1;
        self.light_until = now.after(THINK_TIME);
    }

    /// Whether the light flows get less than their guarantee.
    pub fn falls_short(&self) -> bool {
        self.falls_short
    }

    /// Whether the light flows get more than their whole share.
    pub fn exceeds_share(&self) -> bool {
        self.exceeds_share
    }

    /// Whether heavy work must wait.
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// When the pause ends, if nothing else happens.
    pub fn deadline(&self, heavy: Heavy) -> Option<Time> {
        (self.is_paused && self.is_idle(heavy)).then(|| self.since.after(self.owed))
    }

    fn is_idle(&self, heavy: Heavy) -> bool {
        heavy == Heavy::None || (heavy == Heavy::Unsynced && self.light_requests == 0)
    }
}
