//! Refusals: the errors of the state machine, with their gRPC codes.

use serde::{Deserialize, Serialize};

/// Why a command was refused, as the gRPC codes of `metadata.proto`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RefusalCode {
    /// A field is out of range.
    InvalidArgument,
    /// No such thing.
    NotFound,
    /// The name is taken by something with other arguments.
    AlreadyExists,
    /// State or epoch does not allow it.
    FailedPrecondition,
    /// No room.
    ResourceExhausted,
    /// An invariant would have been broken: a bug; nothing was changed.
    Internal,
    /// Something that lasts moments is in the way: try again.
    Aborted,
}

/// A refused command: nothing changed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// Kind.
    pub code: RefusalCode,
    /// For people: what is wrong and what to do.
    pub message: String,
}

macro_rules! refusal_constructors {
    ($($(#[$doc:meta])* $name:ident => $code:ident),*) => {
        impl Refusal {
            $($(#[$doc])*
            pub fn $name(message: impl Into<String>) -> Self {
                Self { code: RefusalCode::$code, message: message.into() }
            })*
        }
    };
}

refusal_constructors! {
    /// A field is out of range.
    invalid => InvalidArgument,
    /// No such thing.
    not_found => NotFound,
    /// Taken.
    exists => AlreadyExists,
    /// Not allowed now.
    precondition => FailedPrecondition,
    /// No room.
    exhausted => ResourceExhausted,
    /// A bug.
    internal => Internal,
    /// Try again.
    aborted => Aborted
}
