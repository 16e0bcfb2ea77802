//! The member process: start-up, shutdown, and the metrics and dashboard endpoints.

mod backup_key_record;
mod bootstrap;
mod dashboard;
mod data_directory;
#[cfg(feature = "fuzzing")]
pub mod fuzz;
mod large_probes;
pub(crate) mod lifecycle;
mod member;
mod metrics;
mod monitor;
mod options;
mod overviews;
mod rejoin;
mod role_tracker;
#[doc(hidden)]
pub mod simulated;
pub(crate) mod simulated_leader;
#[cfg(test)]
mod tests;

pub use self::lifecycle::{Running, StartError};
pub use self::options::Options;

pub use self::member::Member;

pub use crate::reconcilers::cluster::metadata_backup::BackupOptions;

pub use crate::leader::ticket_issuer::TicketTimes;

/// Makes a member's GetCluster fail as unavailable unless it reaches a leader that has a quorum.
pub fn require_leader<T>(request: &mut tonic::Request<T>) {
    crate::rpc::auth::origin::Origin::of(request).forward(request.metadata_mut());
}
