//! Access to the Kubernetes API for the driver's controllers.
//!
//! Invariant: a cache only tells a controller when to act. Each action follows a fresh read and
//! names the version or UID that was read.

mod leader;

use std::fmt;
use std::sync::Arc;

use ashlar_kube::events::EventQueue;
pub use ashlar_kube::{Account, AccountError};
pub(crate) use ashlar_kube::{ApiError, Cache, Client, Object, delete_uid, objects};
pub(crate) use leader::{Leader, Tenure};
use tonic::Status;

use crate::error::Error;

/// The API as the Controller service uses it.
#[derive(Clone)]
pub(crate) struct Kubernetes {
    pub api: Client,
    pub events: Arc<EventQueue>,
    pub driver_name: String,
}

impl Kubernetes {
    pub async fn open(account: &Account, driver_name: String) -> Result<Self, AccountError> {
        let api = Client::open(account).await?;
        Ok(Self {
            events: Arc::new(EventQueue::start(&api, "ashlar.io/csi", "Reconcile")),
            api,
            driver_name,
        })
    }
}

impl fmt::Debug for Kubernetes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kubernetes({})", self.driver_name)
    }
}

/// Conversion of a failed request into the driver's error.
pub(crate) trait When {
    /// The error for a failure during the operation `doing`. Only a refusal is final.
    fn when(self, doing: impl Into<String>) -> Error;
}

impl When for ApiError {
    fn when(self, doing: impl Into<String>) -> Error {
        let text = self.to_string();
        let status = match self {
            Self::Refused { .. } => Status::failed_precondition(text),
            _ => Status::unavailable(text),
        };
        Error::remote(doing, status)
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn only_a_refusal_is_final() {
        let (code, message) = (403, String::new());
        let refusal = ApiError::Refused { code, message };
        assert_eq!(refusal.when("x").code(), Code::FailedPrecondition);
        assert_eq!(ApiError::Conflict.when("x").code(), Code::Unavailable);
    }
}
