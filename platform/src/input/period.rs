//! Durations that people think of in hours or days, where a bare number is easily misread.

use std::time::Duration;

use super::duration;
use crate::terminal::warn;

/// Parses a duration of at least `MIN` seconds. A bare number is in seconds, with a warning if it is
/// above 0 and below `DOUBTFUL_BELOW`.
///
/// # Errors
/// As [`duration::seconds_at_least`].
pub fn period<const MIN: u64, const DOUBTFUL_BELOW: u64>(text: &str) -> Result<u64, String> {
    let seconds = duration::seconds_at_least::<MIN>(text)?;
    if text.trim().parse::<u64>().is_ok() && (1..DOUBTFUL_BELOW).contains(&seconds) {
        let understood = humantime::format_duration(Duration::from_secs(seconds));
        warn(&format!(
            "the duration {seconds} has no unit, and so means seconds: {understood}; write \
             {seconds}s to confirm that, or a unit such as {seconds}h or {seconds}d"
        ));
    }
    Ok(seconds)
}
