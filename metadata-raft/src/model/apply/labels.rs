//! Changes of volume labels, which usage reports and schedules select by.
//!
//! Invariants:
//! - The CSI driver's labels are immutable here. They identify its volumes and their parameters.
//! - Labels change without a new epoch, even while the volume is attached.

use crate::model::command::{Answer, LabelVolume, Response};
use crate::model::refusal::Refusal;
use crate::model::volume::Volume;
use crate::model::{State, validate};

impl State {
    pub(in crate::model) fn label_volume(&mut self, change: &LabelVolume) -> Response {
        change.check()?;
        let volume = self.require_volume(change.volume)?.clone();
        if volume.is_restoring() {
            return Err(Refusal::precondition(format!(
                "cannot change the labels of volume {}: a backup is being restored to it, and the \
                 restore identifies it by them; retry when it completes",
                volume.name
            )));
        }
        let mut next = Volume::clone(&volume);
        next.labels.retain(|name, _| !change.remove.contains(name));
        next.labels.extend(change.set.clone());
        validate::labels("set", &next.labels)?;
        if next == *volume {
            return Ok(Answer::Volume(volume));
        }
        Ok(Answer::Volume(self.install(next)?))
    }
}
