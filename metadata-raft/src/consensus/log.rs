//! The log that orders a member's commands: Raft, or the simulator's queue.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::model::{Command, Response};
use crate::raft::state_machine::Shared;
use crate::raft::types::Raft;

/// See the module.
pub enum Log {
    Raft(Raft),
    Immediate(Arc<ImmediateLog>),
}

impl From<Raft> for Log {
    fn from(raft: Raft) -> Self {
        Self::Raft(raft)
    }
}

/// A log without replication, whose commands commit at once.
#[derive(Default)]
pub struct ImmediateLog(Mutex<Vec<Command>>);

impl ImmediateLog {
    /// Applies a command, and keeps it for [`Self::take`].
    pub fn commit(&self, shared: &Shared, command: Command) -> Response {
        let response = shared.apply(&command);
        self.lock().push(command);
        response
    }

    /// The commands since the last call, in order.
    pub fn take(&self) -> Vec<Command> {
        std::mem::take(&mut self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Command>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
