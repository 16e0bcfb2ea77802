//! Process metrics that every daemon exports, read from /proc at each scrape.

use procfs::FromRead as _;
use procfs::process::Status;

use super::Scrape;
use super::metric::{Metric, Unit};

/// Which program this is.
const BUILD_INFO: Metric = Metric::gauge(
    "ashlar_build_info",
    Unit::Count,
    &["component", "version"],
    "Always 1; the labels identify the component and its version",
);
/// Memory.
const RESIDENT_BYTES: Metric = Metric::gauge(
    "ashlar_process_resident_memory_bytes",
    Unit::Bytes,
    &[],
    "Resident memory of the process",
);
/// Threads.
const THREADS: Metric = Metric::gauge(
    "ashlar_process_threads",
    Unit::Count,
    &[],
    "Number of threads in the process",
);

/// Certificate.
const CERTIFICATE_SECONDS: Metric = Metric::gauge(
    "ashlar_certificate_remaining_seconds",
    Unit::Seconds,
    &[],
    "Time until the process's certificate expires; 0 if expired, absent without TLS",
);

const CERTIFICATE_LIFETIME: Metric = Metric::gauge(
    "ashlar_certificate_lifetime_seconds",
    Unit::Seconds,
    &[],
    "Whole validity period of the process's certificate; absent without TLS",
);

const INVARIANT_VIOLATIONS: Metric = Metric::counter(
    "ashlar_invariant_violations_total",
    Unit::Count,
    &[],
    "Failed internal checks; each is a bug, and failed one disk or volume session",
);

const IO_BACKEND: Metric = Metric::gauge(
    "ashlar_io_backend_info",
    Unit::Count,
    &["backend", "reason"],
    "Always 1; the labels name the I/O back end and why it runs; absent without volume I/O",
);

/// The metrics common to all daemons.
pub const PROCESS: &[Metric] = &[
    BUILD_INFO,
    RESIDENT_BYTES,
    THREADS,
    CERTIFICATE_SECONDS,
    CERTIFICATE_LIFETIME,
    INVARIANT_VIOLATIONS,
    IO_BACKEND,
];

pub(super) fn collect(scrape: &Scrape, component: &str, version: &str) {
    scrape.set(&BUILD_INFO, &[component, version], 1_u64);
    scrape.set(&INVARIANT_VIOLATIONS, &[], crate::invariant::violations());
    if let Some(selection) = crate::reactor::backend::in_use() {
        let labels = [selection.backend().name(), selection.cause()];
        scrape.set(&IO_BACKEND, &labels, 1_u64);
    }
    if let Some(bytes) = resident_bytes() {
        scrape.set(&RESIDENT_BYTES, &[], bytes);
    }
    if let Some(status) = status() {
        scrape.set(&THREADS, &[], status.threads);
    }
    #[cfg(feature = "identity")]
    if let Some(remaining) = crate::identity::remaining() {
        scrape.set(&CERTIFICATE_SECONDS, &[], remaining.as_secs());
    }
    #[cfg(feature = "identity")]
    if let Some(lifetime) = crate::identity::lifetime() {
        scrape.set(&CERTIFICATE_LIFETIME, &[], lifetime.as_secs());
    }
}

/// Resident memory of this process; `None` if /proc is unavailable.
pub fn resident_bytes() -> Option<u64> {
    Some(status()?.vmrss? * 1024)
}

fn status() -> Option<Status> {
    Status::from_file("/proc/self/status").ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_reported_in_bytes_and_threads_are_counted() {
        assert!(resident_bytes().is_some_and(|bytes| bytes > 1 << 20));
        assert!(status().is_some_and(|status| status.threads >= 1));
    }
}
