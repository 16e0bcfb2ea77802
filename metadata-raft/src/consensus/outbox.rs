//! Observations that wait to be committed to the event log (docs/internals/events.md, E1).
//!
//! Invariants:
//! - It holds at most [`WAITING_MAX`] observations beside one batch, and drops the oldest.
//! - A batch keeps its request id until it is committed, so that a retry is counted once.

use std::collections::VecDeque;

use crate::model::RequestKey;
use crate::model::events::{EventLog, KEPT, Kind, Observation};

const WAITING_MAX: usize = 2 * KEPT;

/// The JSON of a batch stays below this, which is half of what a command may have.
const BATCH_BYTES: usize = 64 << 10;

/// See the module.
#[derive(Default)]
pub(crate) struct Outbox {
    batch: Option<(RequestKey, Vec<Observation>)>,
    waiting: VecDeque<Observation>,
}

impl Outbox {
    pub fn add(&mut self, seen: Observation) {
        if self.waiting.len() >= WAITING_MAX {
            // A dropped fault would not be observed again.
            let other = self
                .waiting
                .iter()
                .position(|o| o.topic.kind != Kind::Fault);
            self.waiting.remove(other.unwrap_or(0));
        }
        self.waiting.push_back(seen);
    }

    /// The batch to commit next. It is the same until [`Self::on_committed`].
    pub fn batch(&mut self) -> Option<(RequestKey, Vec<Observation>)> {
        if self.batch.is_none() && !self.waiting.is_empty() {
            let mut bytes = 0;
            let fitting = self.waiting.iter().take_while(|seen| {
                bytes += serde_json::to_vec(seen).map_or(0, |json| json.len());
                bytes <= BATCH_BYTES
            });
            let count = fitting.count().max(1);
            let batch = self.waiting.drain(..count).collect();
            self.batch = Some((RequestKey::generate(), batch));
        }
        self.batch.clone()
    }

    pub fn on_committed(&mut self, request: RequestKey) {
        self.batch.take_if(|(key, _)| *key == request);
    }

    /// Drops the faults of an earlier term, which other leaders have observed since.
    pub fn forget_faults(&mut self) {
        let is_kept = |seen: &Observation| seen.topic.kind != Kind::Fault;
        self.waiting.retain(is_kept);
        if let Some((_, batch)) = &mut self.batch {
            batch.retain(is_kept);
        }
    }

    /// Records everything in `log`, which must not be the replicated one. `is_applied` says whether
    /// that already has the batch with a request id.
    pub fn preview(&self, log: &mut EventLog, is_applied: impl Fn(&RequestKey) -> bool) {
        let batch = self.batch.iter().filter(|(key, _)| !is_applied(key));
        let all = batch.flat_map(|(_, batch)| batch).chain(&self.waiting);
        all.for_each(|seen| log.record(seen));
    }
}
