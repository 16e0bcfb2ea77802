//! The metadata cluster: decides where volumes are stored, which client may write, and which
//! replicas are in sync.
//!
//! Modules depend only on those later in this list:
//! - [`server`]: the member process.
//! - `reconcilers`: background loops.
//! - [`rpc`]: routing, authorization and one handler per RPC.
//! - `workflows`, `health`: procedures and evaluations that handlers and reconcilers share.
//! - `context`: the components that all of these work with.
//! - [`leader`]: the leader's in-memory state.
//! - `consensus`: proposals, linearizable reads and leadership.
//! - [`raft`]: log, snapshots and network for openraft.
//! - [`planner`]: the leader's decisions, pure.
//! - [`model`]: the replicated state machine, pure.
//!
//! Beside them are [`audit_log`], [`backup`] (metadata backup files), [`dashboard`],
//! [`reports`] and [`metrics`].
//!
//! Architecture invariant: user data never passes through this crate, and a volume's I/O does not
//! need it while all replicas respond.

#![cfg_attr(test, expect(clippy::unwrap_used, reason = "tests"))]

pub mod audit_log;
pub mod backup;
mod clock;
mod consensus;
mod context;
mod cron;
pub mod dashboard;
pub mod health;
pub mod leader;
pub mod metrics;
pub mod model;
pub mod planner;
pub mod raft;
mod reconcilers;
pub mod reports;
pub mod rpc;
pub mod server;
#[doc(hidden)]
pub mod unstable;
mod workflows;
