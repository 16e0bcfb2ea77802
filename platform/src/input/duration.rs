//! Durations in whole seconds. A bare number is in seconds; `90s`, `1h30m` and `1w` also work.

/// About 136 years. Adding it to a clock cannot overflow.
const TIMEOUT_SECONDS_MAX: u64 = u32::MAX as u64;

/// Parses a duration.
///
/// # Errors
/// If it is invalid, or not a whole number of seconds.
pub fn seconds(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if let Ok(seconds) = text.parse() {
        return Ok(seconds);
    }
    match humantime::parse_duration(text) {
        Ok(duration) if duration.subsec_nanos() == 0 => Ok(duration.as_secs()),
        Ok(_) => Err("the duration must be a whole number of seconds".to_owned()),
        Err(error) => Err(format!("{error}; use a duration such as 90s, 10m or 2h")),
    }
}

/// Like [`seconds`], with inclusive bounds.
///
/// # Errors
/// As [`seconds`], or if the duration is out of bounds.
pub fn seconds_between<const MIN: u64, const MAX: u64>(text: &str) -> Result<u64, String> {
    match seconds(text)? {
        seconds if seconds < MIN => Err(format!("the duration must be at least {MIN}s")),
        seconds if seconds > MAX => Err(format!("the duration must be at most {MAX}s")),
        seconds => Ok(seconds),
    }
}

/// Like [`seconds`], with a lower bound.
///
/// # Errors
/// As [`seconds_between`].
pub fn seconds_at_least<const MIN: u64>(text: &str) -> Result<u64, String> {
    seconds_between::<MIN, { u64::MAX }>(text)
}

/// Like [`seconds_at_least`], for 32-bit settings.
///
/// # Errors
/// As [`seconds_between`].
pub fn seconds_u32<const MIN: u64>(text: &str) -> Result<u32, String> {
    seconds_between::<MIN, { u32::MAX as u64 }>(text).map(|seconds| seconds as u32)
}

/// Parses a timeout. One of centuries is shortened, so that its deadline can be computed.
///
/// # Errors
/// As [`seconds`], or if no clock could represent it.
pub fn timeout_seconds(text: &str) -> Result<u64, String> {
    let seconds = seconds_between::<0, { i64::MAX as u64 }>(text)?;
    Ok(seconds.min(TIMEOUT_SECONDS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_take_units_and_default_to_seconds() {
        for (text, expected) in [
            ("0", 0),
            ("90\n", 90),
            ("+5", 5),
            ("1h30m", 5400),
            ("1w", 604_800),
        ] {
            assert_eq!(seconds(text), Ok(expected));
        }
        for invalid in ["", "-1", "1.5", "500ms", "soon"] {
            assert!(seconds(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn bounds_are_enforced() {
        assert_eq!(seconds_at_least::<10>("10s"), Ok(10));
        assert!(seconds_at_least::<10>("9").is_err());
        assert!(seconds_u32::<0>("4294967296").is_err());
        assert_eq!(timeout_seconds("99999999999"), Ok(TIMEOUT_SECONDS_MAX));
        assert!(timeout_seconds(&u64::MAX.to_string()).is_err());
    }
}
