//! The last report of a mirror worker.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata as pb;

/// A worker reports every second, or every 10 seconds if its peer hangs.
const REPORT_LIFETIME: Duration = Duration::from_secs(30);
const PROBLEM_CHARS_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct MirrorReports(Mutex<Option<(Instant, pb::ReportMirrorsRequest)>>);

impl MirrorReports {
    pub fn hear(&self, report: pb::ReportMirrorsRequest, now: Instant) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((now, report));
    }

    /// Adds the problem and the state of the link to a mirror's message.
    pub fn annotate(&self, mirror: &mut pb::Mirror, now: Instant) {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((_, report)) = last.as_ref().filter(|(at, _)| now - *at < REPORT_LIFETIME) else {
            mirror.problem = "no mirror worker is running in this cluster".to_owned();
            return;
        };
        mirror.peer_silence_ms = Some(report.peer_silence_ms);
        let problem = report
            .problems
            .get(&mirror.name)
            .unwrap_or(&report.link_problem);
        mirror.problem = problem.chars().take(PROBLEM_CHARS_MAX).collect();
    }
}
