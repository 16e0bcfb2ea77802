//! The last verification of each backup schedule (J11).

use super::command::{Answer, Response};
pub use super::stored::schedule::Verification;
use super::{ScheduleId, State, validate};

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
