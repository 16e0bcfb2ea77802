//! The refusal of a storage daemon whose node id another daemon uses.
//!
//! It travels as FAILED_PRECONDITION with a trailer, so that a daemon can tell it from other
//! refusals without reading the message.

use tonic::Status;
use tonic::metadata::MetadataValue;

const TRAILER: &str = "ashlar-identity-conflict";

/// How certain the leader is that two daemons run with one node id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IdentityConflict {
    /// The other daemon may have just stopped. The caller retries.
    Pending,
    /// The other daemon kept sending heartbeats. The caller is a duplicate.
    Confirmed,
}

impl IdentityConflict {
    /// The refusal as a gRPC status.
    pub fn status(self, message: String) -> Status {
        let mut status = Status::failed_precondition(message);
        let value = MetadataValue::from_static(self.name());
        status.metadata_mut().insert(TRAILER, value);
        status
    }

    /// The conflict that a status reports, if any.
    pub fn of(status: &Status) -> Option<Self> {
        let value = status.metadata().get(TRAILER)?;
        let mut all = [Self::Pending, Self::Confirmed].into_iter();
        all.find(|conflict| value == conflict.name())
    }

    fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Confirmed => "confirmed",
        }
    }
}
