//! The services of `metadata.proto` and `control.proto`. `service` maps each RPC to its handler.
//!
//! Invariants:
//! - A mutation is one Raft command, and a read is confirmed by a quorum (ReadIndex).
//! - Handlers run on the leader (`router`). A caller may act only for itself, and its changes are
//!   audited (`auth`).
//! - Heartbeats and statistics never enter the Raft log.

pub(crate) mod auth;
pub(crate) mod backup_requests;
pub(crate) mod cluster;
pub(crate) mod convert;
pub(crate) mod forward;
pub mod mirror;
pub(crate) mod retention;
pub(crate) mod router;
pub(crate) mod schedules;
pub(crate) mod service;
pub(crate) mod snapshot;
pub(crate) mod tickets;
pub(crate) mod views;
pub(crate) mod volume;

pub use crate::cron::Times;

// Released paths of items that now live elsewhere.
#[doc(hidden)]
pub use crate::leader::liveness;

#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub use crate::server::fuzz as alone;

#[doc(hidden)]
pub use crate::server::{BackupOptions, Member, Options, Running, StartError, TicketTimes};
