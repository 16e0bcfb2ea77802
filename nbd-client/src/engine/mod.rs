//! The volume session engine: rules R0-R12 of the replication protocol, sans-IO and synchronous.
//!
//! A [`Session`] is the primary (as in PacificA) of one volume, or a read-only attachment. It takes
//! events with the current time and appends commands. It has no socket, thread or clock, so
//! production and the simulator run the same code.
//!
//! Each module depends only on those below it:
//!
//! | module | job | rules |
//! |---|---|---|
//! | `sharing` | multi-attach client; owns a session while it is the primary | W1-W12 |
//! | `session` | routes events, and coordinates the components below | |
//! | `repair` | reconciliation, power-loss recovery, rebuild, scrub | R2, R5, R7, R8 |
//! | `membership` | open, close, exclusion, floor, snapshot switch | R0, R1, R4, R12, S2 |
//! | `io` | writes, flushes, reads, leases, trims, block status | R3, R5, R6, R8, R9 |
//! | `replicas` | connections, replica health, groups, read selection | R0, R4, R12 |
//! | `common` | attachment state, step context, containers | R10, R11 |
//! | `api` | events, commands, configuration, statistics | |
//! | `timeouts` | the lease, and the timeouts that fail or exclude a replica | |

mod api;
mod common;
mod io;
mod membership;
mod repair;
mod replicas;
mod session;
mod sharing;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests;
mod timeouts;

pub(crate) use self::sharing::Replay;
pub use api::*;
pub use session::Session;
pub use sharing::{CLIENT_ADDRESS, Sharer, holder_link};
pub use timeouts::{ANSWER_TIMEOUT, LEASE, LEASE_DRIFT_MARGIN, REQUEST_TIMEOUT};
