//! Errors of request handling, and their gRPC statuses.

use openraft::errors::{ClientWriteError, RaftError};
use tonic::Status;

use crate::model::{Answer, Refusal, RefusalCode};
use crate::raft::types::TypeConfig;

/// Percent-encoding can triple a message, and clients accept 16 KiB of headers.
const MESSAGE_BYTES_MAX: usize = 4096;

/// Why a request could not be served here.
pub enum Fault {
    /// This member is not the leader; the router retries.
    NotLeader,
    /// An error for the caller.
    Status(Box<Status>),
}

impl From<Status> for Fault {
    fn from(status: Status) -> Self {
        Self::Status(Box::new(shortened(status)))
    }
}

/// Removes the middle of a message that quotes a long input. The message travels in an HTTP/2
/// header, and a client that receives an oversized header reports only a protocol error.
fn shortened(status: Status) -> Status {
    let message = status.message();
    if message.len() <= MESSAGE_BYTES_MAX {
        return status;
    }
    let half = MESSAGE_BYTES_MAX / 2;
    let start = String::from_utf8_lossy(&message.as_bytes()[..half]);
    let end = String::from_utf8_lossy(&message.as_bytes()[message.len() - half..]);
    let (details, metadata) = (status.details().to_vec().into(), status.metadata().clone());
    Status::with_details_and_metadata(status.code(), format!("{start}...{end}"), details, metadata)
}

impl From<crate::model::Refusal> for Fault {
    fn from(refusal: crate::model::Refusal) -> Self {
        refusal_status(refusal).into()
    }
}

impl From<Unconfirmed> for Fault {
    fn from(why: Unconfirmed) -> Self {
        match why {
            Unconfirmed::NotLeader => Self::NotLeader,
            Unconfirmed::NoMajority => no_quorum().into(),
            Unconfirmed::Stopped(error) => stopped(error).into(),
        }
    }
}

/// Why a read could not be confirmed.
#[derive(Clone, Debug)]
pub(crate) enum Unconfirmed {
    NotLeader,
    NoMajority,
    Stopped(String),
}

pub(crate) fn no_quorum() -> Status {
    Status::unavailable(
        "no quorum: a majority of the metadata members did not respond. The outcome is unknown; \
         retry with the same request_id",
    )
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this member has stopped: {error}"))
}

/// Classifies a failed Raft write for the router.
pub(crate) fn write_fault(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Fault {
    match error {
        RaftError::APIError(
            ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_),
        ) => Fault::NotLeader,
        RaftError::APIError(error) => Status::failed_precondition(error.to_string()).into(),
        RaftError::Fatal(error) => stopped(error).into(),
    }
}

/// A refusal as a gRPC status.
pub fn refusal_status(refusal: Refusal) -> Status {
    let code = match refusal.code {
        RefusalCode::InvalidArgument => tonic::Code::InvalidArgument,
        RefusalCode::NotFound => tonic::Code::NotFound,
        RefusalCode::AlreadyExists => tonic::Code::AlreadyExists,
        RefusalCode::FailedPrecondition => tonic::Code::FailedPrecondition,
        RefusalCode::ResourceExhausted => tonic::Code::ResourceExhausted,
        RefusalCode::Internal => tonic::Code::Internal,
        RefusalCode::Aborted => tonic::Code::Aborted,
    };
    Status::new(code, refusal.message)
}

pub(crate) fn unexpected(answer: &Answer) -> Fault {
    tracing::error!(?answer, "unexpected response from the state machine");
    Status::internal("unexpected response from the state machine").into()
}
