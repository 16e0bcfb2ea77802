//! A command as the leader and the state machine handle it (docs/internals/metadata.md, X1).
//!
//! Invariant: an action that a released `Operation` holds in full becomes that operation. So a
//! mutation has the same level and kind before it is logged and after.

use super::{Action, Command, Operation, RequestKey};

/// What a command does. `stored` encodes and decodes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Mutation {
    Released(Operation),
    Action(Action),
}

/// A [`Command`] before it is encoded, or after it is decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Proposal {
    pub request: RequestKey,
    pub mutation: Mutation,
}

impl Mutation {
    /// The feature level from which on it may be in the log.
    pub fn level(&self) -> u32 {
        match self {
            Self::Released(operation) => operation.level(),
            Self::Action(action) => action.level(),
        }
    }

    /// A retry must have the kind of its first attempt.
    pub fn kind(&self) -> u8 {
        match self {
            Self::Released(operation) => operation.kind(),
            Self::Action(action) => action.kind(),
        }
    }

    /// Whether its answer is kept for retries.
    pub(super) fn is_remembered(&self) -> bool {
        match self {
            Self::Released(operation) => operation.is_remembered(),
            Self::Action(_) => true,
        }
    }
}

impl From<Operation> for Mutation {
    fn from(operation: Operation) -> Self {
        Self::Released(operation)
    }
}

impl From<Action> for Mutation {
    fn from(action: Action) -> Self {
        match action.released() {
            Some(operation) => Self::Released(operation),
            None => Self::Action(action),
        }
    }
}

impl Proposal {
    pub fn new(request: RequestKey, mutation: impl Into<Mutation>) -> Self {
        let mutation = mutation.into();
        Self { request, mutation }
    }
}

impl From<Command> for Proposal {
    fn from(command: Command) -> Self {
        Self::new(command.request, command.operation)
    }
}
