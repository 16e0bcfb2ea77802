//! Cron expressions of schedules: five fields, in UTC unless they follow `CRON_TZ=ZONE`.

use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};

use crate::model::Feature;
use crate::model::validate::TEXT_BYTES_MAX;

/// The due times of a schedule.
#[derive(Debug)]
pub struct Times {
    cron: Cron,
    zone: TimeZone,
    is_extended: bool,
}

impl Times {
    /// Parses an expression.
    ///
    /// # Errors
    /// A message with the cause and an example.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(format!("longer than {TEXT_BYTES_MAX} bytes"));
        }
        let (zone, fields) = split_zone(text)?;
        let parse = |sloppy_ranges| {
            let parser = CronParser::builder()
                .seconds(Seconds::Disallowed)
                .year(Year::Disallowed)
                .sloppy_ranges(sloppy_ranges);
            parser.build().parse(fields)
        };
        let strict = parse(false);
        let is_basic = strict.is_ok() && zone.is_none();
        let cron = strict.or_else(|_| parse(true)).map_err(|e| {
            format!(
                "invalid expression {text:?} ({e}); give minute, hour, day of month, month and day \
                 of week, such as \"0 3 * * *\" for 03:00 UTC daily"
            )
        })?;
        Ok(Self {
            cron,
            zone: zone.unwrap_or(TimeZone::UTC),
            is_extended: !is_basic,
        })
    }

    /// Whether it has a time zone or a step without a range (`0/6`).
    pub(crate) fn is_extended(&self) -> bool {
        self.is_extended
    }

    /// The feature level that the expression needs.
    pub fn level(&self) -> u32 {
        match self.is_extended {
            true => Feature::CronExtensions.level(),
            false => ashlar_platform::level::FIRST,
        }
    }

    /// The first due time after a time.
    pub fn next(&self, after_unix_ms: u64) -> Option<u64> {
        let after = self.minute(after_unix_ms)?;
        unix_ms(&self.cron.find_next_occurrence(&after, false).ok()?)
    }

    /// The newest due time that is not after a time.
    pub fn newest(&self, now_unix_ms: u64) -> Option<u64> {
        let now = self.minute(now_unix_ms)?;
        unix_ms(&self.cron.find_previous_occurrence(&now, true).ok()?)
    }

    /// The shortest time between two of the next due times, or 0 if there is one at most.
    pub(crate) fn shortest_gap_ms(&self, after_unix_ms: u64) -> u64 {
        self.gaps_ms(after_unix_ms).into_iter().min().unwrap_or(0)
    }

    /// Their mean, likewise.
    pub(crate) fn mean_gap_ms(&self, after_unix_ms: u64) -> u64 {
        let gaps = self.gaps_ms(after_unix_ms);
        gaps.iter().sum::<u64>() / gaps.len().max(1) as u64
    }

    fn gaps_ms(&self, after_unix_ms: u64) -> Vec<u64> {
        const SAMPLES: usize = 32;
        let times = std::iter::successors(self.next(after_unix_ms), |at| self.next(*at));
        let times = Vec::from_iter(times.take(SAMPLES));
        Vec::from_iter(times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])))
    }

    /// The start of the minute. Due times are whole minutes, so searches can start there.
    fn minute(&self, unix_ms: u64) -> Option<Zoned> {
        let seconds = i64::try_from(unix_ms / 60_000 * 60).ok()?;
        let time = Timestamp::from_second(seconds).ok()?;
        Some(time.to_zoned(self.zone.clone()))
    }
}

fn unix_ms(time: &Zoned) -> Option<u64> {
    u64::try_from(time.timestamp().as_millisecond()).ok()
}

fn split_zone(text: &str) -> Result<(Option<TimeZone>, &str), String> {
    let text = text.trim_start();
    let Some(rest) = text.strip_prefix("CRON_TZ=").or(text.strip_prefix("TZ=")) else {
        return Ok((None, text));
    };
    let (name, fields) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
    let zone = zone.ok_or_else(|| {
        format!("unknown time zone {name:?}; use an IANA name such as Europe/Berlin")
    })?;
    Ok((Some(zone), fields))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn ms(text: &str) -> u64 {
        let time: Timestamp = text.parse().unwrap();
        time.as_millisecond().try_into().unwrap()
    }

    /// Asserts the consecutive due times after `start`, searching in both directions.
    #[track_caller]
    fn assert_due(expression: &str, start: &str, expected: &[&str]) {
        let times = Times::parse(expression).unwrap();
        let mut now = ms(start);
        for (index, due) in expected.iter().map(|text| ms(text)).enumerate() {
            assert_eq!(times.next(now), Some(due), "{}", expected[index]);
            assert_eq!(times.newest(due + 1), Some(due));
            if index > 0 {
                assert_eq!(times.newest(due - 1), Some(now));
            }
            now = due;
        }
    }

    #[test]
    fn times_are_in_utc_and_due_at_whole_minutes() {
        let nights = ["2026-11-27T03:00Z", "2026-11-28T03:00Z"];
        assert_due("0 3 * * *", "2026-11-27T02:59:59.999Z", &nights);
        assert_due("30 12 29 2 *", "2026-11-27T00:00Z", &["2028-02-29T12:30Z"]);
        let steps = ["2026-11-27T18:00Z", "2026-11-28T00:00Z"];
        assert_due("0 0/6 * * *", "2026-11-27T12:00Z", &steps);
    }

    #[test]
    fn a_daily_run_happens_once_when_the_clocks_change() {
        let nightly = "CRON_TZ=Europe/Berlin 30 2 * * *";
        // 02:30 is skipped, so the run starts at 03:00.
        let spring = [
            "2026-03-28T01:30Z",
            "2026-03-29T01:00Z",
            "2026-03-30T00:30Z",
        ];
        assert_due(nightly, "2026-03-28T00:00Z", &spring);
        // 02:30 occurs twice.
        let autumn = ["2026-10-25T00:30Z", "2026-10-26T01:30Z"];
        assert_due(nightly, "2026-10-25T00:00Z", &autumn);
    }

    #[test]
    fn only_new_syntax_needs_a_feature_level() {
        for (text, level) in [
            ("*/5 0-23/6 * * MON", 1),
            ("@daily", 1),
            ("0 0/6 * * *", 4),
            ("TZ=UTC 0 3 * * *", 4),
        ] {
            assert_eq!(Times::parse(text).unwrap().level(), level, "{text}");
        }
    }

    /// A stored schedule whose expression no longer parses would never run again.
    #[test]
    fn the_odd_expressions_that_releases_accepted_still_run() {
        for text in [
            "0 3,15, * * *",
            "0 0 * * jan",
            "0 0 * * 1,L",
            "0 0 * * 5#2L",
        ] {
            assert!(Times::parse(text).unwrap().next(0).is_some(), "{text}");
        }
    }

    #[test]
    fn invalid_expressions_are_refused() {
        for wrong in ["", "* * * *", "61 * * * *", "0 0 3 * * *", "x", "TZ=UTC"] {
            assert!(Times::parse(wrong).is_err(), "{wrong}");
        }
        let error = Times::parse("CRON_TZ=Mars/Base 0 3 * * *").unwrap_err();
        assert!(error.contains("Mars/Base"), "{error}");
    }
}
