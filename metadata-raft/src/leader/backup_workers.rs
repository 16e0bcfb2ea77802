//! The backup workers that poll this leader, and the order in which they get a run (J12).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Further workers still claim runs, but no run waits for them.
const EXTERNAL_MAX: usize = 1024;
const LOCAL_PREFIX: &str = "member-";

/// A new name for a member's local worker.
pub(crate) fn local_name(member: u64) -> String {
    format!("{LOCAL_PREFIX}{member}/{}", uuid::Uuid::new_v4())
}

/// The name of an external worker has a shorter suffix, whatever its host is called.
fn is_local(worker: &str) -> bool {
    let parts = worker
        .strip_prefix(LOCAL_PREFIX)
        .and_then(|rest| rest.split_once('/'));
    parts.is_some_and(|(_, suffix)| uuid::Uuid::parse_str(suffix).is_ok())
}

/// The eligible workers.
#[derive(Default)]
pub(super) struct Workers {
    /// When each counts as lost, unless it polls again.
    external: BTreeMap<String, Instant>,
    /// When an external worker last appeared or returned.
    pub arrived: Option<Instant>,
    /// This member starts a worker on demand.
    pub has_local: bool,
    pub local_seen: Option<Instant>,
}

/// The workers that have declined one run.
#[derive(Default)]
pub(super) struct Declines {
    external: BTreeSet<String>,
    local: bool,
    reasons: Vec<String>,
}

impl Declines {
    pub fn add(&mut self, worker: &str, reason: &str) {
        match is_local(worker) {
            true => self.local = true,
            false => _ = self.external.insert(worker.to_owned()),
        }
        if !self.reasons.iter().any(|known| known == reason) {
            self.reasons.push(reason.to_owned());
        }
    }

    /// `None` if no worker has declined.
    pub fn reasons(&self) -> Option<String> {
        (!self.reasons.is_empty()).then(|| self.reasons.join("; another worker: "))
    }
}

impl Workers {
    pub fn note_poll(&mut self, worker: &str, now: Instant, lease: Duration) {
        self.external.retain(|_, lost| now < *lost);
        if is_local(worker) {
            self.local_seen = Some(now);
        } else if let Some(lost) = self.external.get_mut(worker) {
            *lost = now + lease;
        } else if self.external.len() < EXTERNAL_MAX {
            self.external.insert(worker.to_owned(), now + lease);
            self.arrived = Some(now);
        }
    }

    pub fn may_claim(&self, worker: &str, declines: &Declines, now: Instant) -> bool {
        match is_local(worker) {
            true => !declines.local && !self.has_external_candidate(declines, now),
            false => !declines.external.contains(worker),
        }
    }

    /// Whether any worker has yet to try a run.
    pub fn has_candidate(&self, declines: &Declines, now: Instant) -> bool {
        (self.has_local && !declines.local) || self.has_external_candidate(declines, now)
    }

    fn has_external_candidate(&self, declines: &Declines, now: Instant) -> bool {
        let mut workers = self.external.iter();
        workers.any(|(name, lost)| now < *lost && !declines.external.contains(name))
    }
}
