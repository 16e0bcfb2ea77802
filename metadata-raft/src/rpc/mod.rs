//! The metadata service of `metadata.proto`, and the member process around it.
//!
//! Architecture invariants:
//! - A mutation is one Raft command; a read is confirmed by the leader (ReadIndex; `read_barrier` shares confirmations). Followers forward the
//!   request as it came, once; a forwarded request is never forwarded again.
//! - Heartbeats and statistics live in the leader's memory only (`liveness`).
//! - The leader's loops are level-triggered, and none pauses without a bound (`reconciler`).
//! - Who asks may act for itself only (`authority`), and what it changes is in the audit log.
//! - Nothing holds the lock of the state across an await.

mod about;
mod activity;
mod address_loop;
mod admission;
#[cfg(feature = "fuzzing")]
pub mod alone;
mod authority;
mod backup_loop;
mod care_loop;
mod carried;
mod client_levels;
mod clones;
mod cluster;
mod convert;
mod dashboard;
mod floors;
mod garbage;
mod health;
mod identity;
mod layers;
mod level_loop;
pub mod liveness;
mod member;
mod members;
mod migrate;
mod modify;
mod move_loop;
mod node_loop;
mod observe;
mod part_service;
mod promotion;
mod publications;
mod read_barrier;
mod recent;
mod reconciler;
mod recovery;
mod repair_loop;
mod rollbacks;
mod running;
mod schedule_loop;
mod scheduled_backup;
mod schedules;
mod scrubs;
mod service;
mod sharing;
mod silence_loop;
mod snapshot_loop;
mod snapshot_view;
mod snapshots;
mod taking;
mod tickets;
mod views;
mod volumes;
mod watch;

#[cfg(test)]
mod tests;

pub use backup_loop::BackupOptions;
pub use member::Member;
pub use running::{Options, Running, StartError};
pub use schedules::Times;
pub use tickets::TicketTimes;
