//! Retention of a schedule's snapshots and backups, by count and by age (docs/internals/backup.md, J15).
//!
//! Invariants:
//! - [`expired`] is pure. It never returns the newest point, or one that is in use.
//! - The caller orders the points. Their times only give periods and ages.
//! - Ages are sums of the gaps between points, and a gap counts for about one period at most. So
//!   neither an outage nor a clock that jumps expires the history.

use std::fmt;
use std::str::FromStr;

use chrono::{DateTime, Datelike as _};
use serde::{Deserialize, Serialize};

/// First feature level with retention by age, and with changes of a volume's class schedules.
pub const LEVEL: u32 = 10;
/// With the largest count, a volume still stays below its limit of snapshots.
const PERIODS_MAX: u64 = 480;
/// The newest outages or forward steps of the clock that do not count as time at all. Further ones
/// count as a period, so that points expire even if most runs fail. Each step back frees one more.
const JUMPS_FREE: usize = 3;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// A unit of the calendar, in UTC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Period {
    Hour,
    Day,
    Week,
    Month,
    Year,
}

impl Period {
    const ALL: [Self; 5] = [Self::Hour, Self::Day, Self::Week, Self::Month, Self::Year];

    fn name(self) -> &'static str {
        ["hourly", "daily", "weekly", "monthly", "yearly"][self as usize]
    }

    /// The shortest and the longest such period.
    fn length_ms(self) -> (u64, u64) {
        match self {
            Self::Hour => (HOUR_MS, HOUR_MS),
            Self::Day => (DAY_MS, DAY_MS),
            Self::Week => (7 * DAY_MS, 7 * DAY_MS),
            Self::Month => (28 * DAY_MS, 31 * DAY_MS),
            Self::Year => (365 * DAY_MS, 366 * DAY_MS),
        }
    }

    /// Equal for the times of one period.
    fn number(self, unix_ms: u64) -> u64 {
        let date = || {
            let time = i64::try_from(unix_ms).ok();
            (time.and_then(DateTime::from_timestamp_millis)).unwrap_or_default()
        };
        match self {
            Self::Hour => unix_ms / HOUR_MS,
            Self::Day => unix_ms / DAY_MS,
            // The epoch was a Thursday, and a week starts on Monday.
            Self::Week => (unix_ms / DAY_MS + 3) / 7,
            Self::Month => u64::from(date().year_ce().1 * 12 + date().month0()),
            Self::Year => u64::from(date().year_ce().1),
        }
    }
}

/// For how many hours the first point of each hour, day, week, month and year is kept. Its text is
/// `hourly=2d,daily=30d`, or `none`. The metadata stores it, so its fields are frozen.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeepFor([u32; 5]);

impl KeepFor {
    /// Whether only the count decides.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Each period that is in use, with its age in milliseconds.
    fn tiers(self) -> impl Iterator<Item = (Period, u64)> {
        let ages = self.0.map(|hours| u64::from(hours) * HOUR_MS);
        (Period::ALL.into_iter().zip(ages)).filter(|(_, age)| *age > 0)
    }
}

impl FromStr for KeepFor {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut hours = [0; 5];
        if text.trim() == "none" {
            return Ok(Self(hours));
        }
        let mut periods = 0;
        for part in text.split(',') {
            let (name, age) = part.split_once('=').unwrap_or_default();
            let period = Period::ALL.into_iter().find(|p| p.name() == name.trim());
            let period = period.ok_or(
                "expected PERIOD=AGE,... such as hourly=2d,daily=30d, with the periods hourly, \
                 daily, weekly, monthly and yearly",
            )?;
            let name = period.name();
            let age = humantime::parse_duration(age.trim())
                .map_err(|_| format!("{name}: expected an age such as 36h, 30d, 8w or 1y"))?;
            let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            if age_ms < period.length_ms().0 {
                return Err(format!(
                    "{name}: the age must be at least one period (m means minutes, M months)"
                ));
            }
            periods += age_ms / period.length_ms().1;
            if periods > PERIODS_MAX {
                return Err(format!(
                    "this keeps more than {PERIODS_MAX} points per volume; use a longer period for \
                     the older ones"
                ));
            }
            let unit = if age_ms < 20 * DAY_MS { 1 } else { 24 };
            let rounded = age_ms.div_ceil(unit * HOUR_MS) * unit;
            if std::mem::replace(&mut hours[period as usize], rounded as u32) > 0 {
                return Err(format!("{name} is given twice"));
            }
        }
        Ok(Self(hours))
    }
}

impl fmt::Display for KeepFor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.tiers().map(|(period, age_ms)| {
            let (name, days) = (period.name(), age_ms / DAY_MS);
            // A year has 365.25 days.
            let years = days * 4 / 1461;
            match age_ms % DAY_MS {
                0 if (years * 1461).div_ceil(4) == days => format!("{name}={years}y"),
                0 => format!("{name}={days}d"),
                _ => format!("{name}={}h", age_ms / HOUR_MS),
            }
        });
        match self.is_none() {
            true => f.write_str("none"),
            false => f.write_str(&Vec::from_iter(parts).join(",")),
        }
    }
}

/// What a schedule keeps of each volume. A point stays if any part keeps it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Rule {
    /// The number of newest points.
    pub keep: u32,
    /// The points by age.
    pub keep_for: KeepFor,
    /// The shortest time between two runs. A gap of this length is no outage.
    pub interval_ms: u64,
}

impl Rule {
    /// A rule without ages.
    pub fn count(keep: u32) -> Self {
        Self {
            keep,
            ..Self::default()
        }
    }

    /// Whether a point of this age is too old for every period.
    pub fn is_beyond(&self, age_ms: u64) -> bool {
        let mut tiers = self.keep_for.tiers();
        tiers.all(|(period, span)| age_ms >= span.saturating_add(self.gap_ms_max(period)))
    }

    /// The longest regular gap between the first points of two periods. It allows for late runs
    /// and for daylight saving time.
    fn gap_ms_max(&self, period: Period) -> u64 {
        let usual = period.length_ms().1.max(self.interval_ms);
        usual.saturating_add(usual / 8)
    }
}

/// A snapshot or backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Point {
    /// When its snapshot was taken, by the cluster time.
    pub taken_unix_ms: u64,
    /// It must stay, whatever the rule says.
    pub is_in_use: bool,
}

/// The positions of the points to delete. `points` are those of one volume and schedule, oldest
/// first. `idle_ms` is the age of the newest, if the schedule takes no more of the volume.
pub fn expired(rule: &Rule, points: &[Point], idle_ms: u64) -> Vec<usize> {
    let Some(newest) = points.last() else {
        return Vec::new();
    };
    let mut is_kept = Vec::from_iter(points.iter().map(|point| point.is_in_use));
    is_kept[points.len().saturating_sub(rule.keep.max(1) as usize)..].fill(true);
    for (period, span_ms) in rule.keep_for.tiers() {
        let number = |at: usize| period.number(points[at].taken_unix_ms);
        let firsts = (0..points.len()).filter(|at| *at == 0 || number(*at) != number(at - 1));
        let gap_max = i128::from(rule.gap_ms_max(period));
        let time = |point: &Point| i128::from(point.taken_unix_ms);
        let steps_back = (points.windows(2)).filter(|pair| time(&pair[0]) > time(&pair[1]));
        let jumps_free = JUMPS_FREE + steps_back.count();
        let (mut age, mut later, mut jumps) = (i128::from(idle_ms), time(newest), 0);
        for at in firsts.rev() {
            let gap = later - time(&points[at]);
            jumps += usize::from(gap > gap_max);
            age += match gap {
                // A small step back undoes the step forward that it corrects.
                _ if gap.abs() <= gap_max => gap,
                _ if gap > 0 && jumps > jumps_free => gap_max,
                _ => 0,
            };
            // The extra gap covers a step forward that is too small to be seen.
            if age >= i128::from(span_ms) + gap_max {
                break;
            }
            (is_kept[at], later) = (true, time(&points[at]));
        }
    }
    (0..points.len()).filter(|at| !is_kept[*at]).collect()
}

/// The value of a class schedule's label (J10): `CRON;KEEP[,KEEP_FOR];NAMESPACE`. Without ages it
/// is a [`crate::class_schedule::ClassSchedule`]. With them an older release cannot parse it, and so
/// never applies the count alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClassRule<'a> {
    /// A cron expression, not yet validated.
    pub cron: &'a str,
    /// The number of newest points to keep.
    pub keep: u32,
    /// The points to keep by age.
    pub keep_for: KeepFor,
    /// The namespace of the claim.
    pub namespace: &'a str,
}

impl<'a> ClassRule<'a> {
    /// Parses a label's value.
    pub fn parse(value: &'a str) -> Option<Self> {
        let (rest, namespace) = value.rsplit_once(';')?;
        let (cron, kept) = rest.rsplit_once(';')?;
        let (keep, keep_for) = kept.split_once(',').unwrap_or((kept, "none"));
        Some(Self {
            cron,
            keep: keep.parse().ok()?,
            keep_for: keep_for.parse().ok()?,
            namespace,
        })
    }
}

impl fmt::Display for ClassRule<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{};{}", self.cron, self.keep)?;
        if !self.keep_for.is_none() {
            write!(f, ",{}", self.keep_for)?;
        }
        write!(f, ";{}", self.namespace)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests;
