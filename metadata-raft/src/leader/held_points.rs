//! The restore points that requests have chosen, and that retention spares (RP6).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Longer than a round of the operator, or its restart.
const LEASE: Duration = Duration::from_secs(300);
/// Further points are not held.
const POINTS_MAX: usize = 10_000;

/// Of a snapshot or a backup.
type Id = [u8; 16];

/// When each point was last named.
#[derive(Default)]
pub(crate) struct HeldPoints(Mutex<BTreeMap<Id, Instant>>);

impl HeldPoints {
    pub fn hold(&self, ids: impl Iterator<Item = Id>, now: Instant) {
        let mut held = self.current(now);
        for id in ids {
            if held.len() < POINTS_MAX || held.contains_key(&id) {
                held.insert(id, now);
            }
        }
    }

    pub fn ids(&self, now: Instant) -> BTreeSet<Id> {
        self.current(now).keys().copied().collect()
    }

    fn current(&self, now: Instant) -> MutexGuard<'_, BTreeMap<Id, Instant>> {
        let mut held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        held.retain(|_, named| now.saturating_duration_since(*named) < LEASE);
        held
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_ends_unless_it_is_renewed() {
        let (points, start) = (HeldPoints::default(), Instant::now());
        points.hold([[1; 16], [2; 16]].into_iter(), start);
        points.hold([[2; 16]].into_iter(), start + LEASE / 2);
        assert_eq!(points.ids(start + LEASE), [[2; 16]].into());
    }
}
