//! The parser of every option that takes a point in time.

use std::time::{Duration, SystemTime};

use ashlar_platform::unstable::period;
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime};

const EXPECTED: &str = "expected an age such as 2h, a date such as 2026-01-02, or a time such as \
                        2026-01-02T03:04:05Z or \"2026-01-02 05:04 +02:00\"";

/// The first millisecond of a time, since 1970.
///
/// # Errors
/// If the text is no age, date or time.
pub fn first_ms(text: &str) -> Result<u64, String> {
    span(text).map(|(first, _)| first)
}

/// Like [`first_ms`], but the last: a date includes its whole day, and a second its milliseconds.
///
/// # Errors
/// As [`first_ms`].
pub fn last_ms(text: &str) -> Result<u64, String> {
    span(text).map(|(first, length)| first + length - 1)
}

/// The start and the length of a time, in milliseconds. Without a zone it is in UTC.
fn span(text: &str) -> Result<(u64, u64), String> {
    let text = text.trim();
    if let Ok(age) = period::<0, { u64::MAX }>(text) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let then = now.saturating_sub(Duration::from_secs(age));
        return Ok((then.as_millis() as u64, 1));
    }
    let text = text.to_ascii_uppercase();
    let text = text
        .trim_end_matches("UTC")
        .trim_end_matches('Z')
        .trim_end();
    let text = text.replacen('T', " ", 1);
    let seconds_ms = if text.contains('.') { 1 } else { 1000 };
    let with_time = [("%F %T%.f", seconds_ms), ("%F %R", 60_000)].into_iter();
    let mut times = with_time.filter_map(|(format, length)| {
        let zoned = DateTime::parse_from_str(&text, &format!("{format} %#z"));
        let time = zoned.map(|time| time.naive_utc());
        Some((
            time.or(NaiveDateTime::parse_from_str(&text, format)).ok()?,
            length,
        ))
    });
    let date = NaiveDate::parse_from_str(&text, "%F").ok();
    let day = date.map(|date| (date.and_time(NaiveTime::MIN), 24 * 3600 * 1000));
    let (time, length) = times.next().or(day).ok_or(EXPECTED)?;
    let first = u64::try_from(time.and_utc().timestamp_millis());
    Ok((first.map_err(|_| "the time is before 1970")?, length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_zones_and_the_printed_format_are_read() {
        const NOON: u64 = 36 * 3600 * 1000;
        for (text, first, length) in [
            ("1970-01-02 12:00:00 UTC", NOON, 1000),
            ("1970-01-02T12:00:00Z", NOON, 1000),
            ("1970-01-02T12:00:00.250Z", NOON + 250, 1),
            ("1970-01-02T14:00:00+02:00", NOON, 1000),
            ("1970-01-02 07:00 -0500", NOON, 60_000),
            ("1970-01-02 12:00:00", NOON, 1000),
            ("1970-01-02", NOON * 2 / 3, 86_400_000),
        ] {
            assert_eq!(span(text), Ok((first, length)), "{text}");
        }
        for invalid in [
            "",
            "monday",
            "1970-13-01",
            "1969-12-31",
            "1970-01-02 12:00 CET",
        ] {
            assert!(span(invalid).is_err(), "{invalid}");
        }
    }
}
