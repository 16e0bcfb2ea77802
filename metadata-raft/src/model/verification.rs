//! The last verification of each backup schedule (J11).

use serde::{Deserialize, Serialize};

use super::command::{Answer, Response};
use super::{ScheduleId, State, validate};

/// A run's check of a share of its backups' data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Verification {
    /// Where the next run's share begins.
    pub(crate) until_ms: u64,
    /// The leader's clock.
    pub(crate) unix_ms: u64,
    pub(crate) bytes: u64,
    /// Empty if no kept backup is known to be corrupt.
    pub(crate) problem: String,
}

impl State {
    pub(crate) fn verification(&self, schedule: ScheduleId) -> Option<&Verification> {
        self.verifications.get(&schedule)
    }

    pub(crate) fn has_corrupt_backups(&self, schedule: ScheduleId) -> bool {
        self.verification(schedule)
            .is_some_and(|found| !found.problem.is_empty())
    }

    pub(super) fn record_verification(&mut self, id: ScheduleId, found: &Verification) -> Response {
        validate::text("problem", &found.problem)?;
        if self.schedules.by_id(id).is_some() {
            self.verifications.insert(id, found.clone());
        }
        Ok(Answer::Done)
    }
}
