//! Metric definitions. A test compares them with `docs/reference/metrics.md`.

use ashlar_platform::observe::{Metric, Unit};

pub const FAILURES: Metric = Metric::counter(
    "ashlar_operator_failures_total",
    Unit::Count,
    &["controller"],
    "Rounds of a controller that ended with an error",
);
pub const SUCCESS_AGE: Metric = Metric::gauge(
    "ashlar_operator_success_age_seconds",
    Unit::Seconds,
    &["controller"],
    "Time since a controller's last round without an error, or since its start",
);
pub const ALL: &[Metric] = &[FAILURES, SUCCESS_AGE];

#[cfg(test)]
mod tests {
    #[test]
    fn the_reference_has_every_metric() {
        let reference = include_str!("../../docs/reference/metrics.md");
        ashlar_platform::observe::check_reference(reference, "operator", super::ALL)
            .unwrap_or_else(|wrong| panic!("{wrong}"));
    }
}
