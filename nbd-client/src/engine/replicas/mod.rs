//! The replicas of a volume: connections, health and group membership.
//!
//! A *peer* is a disk of the volume. A *member* is a peer's replica in one group. A *target* is a
//! rebuilding member that is fenced and receives writes; it is *counted* once acknowledgements wait
//! for it. A *probe* is the Fence request that starts every connection.

mod commit_latency;
mod connection;
mod fence;
mod group;
mod peer;
mod read_stats;
mod requests;
pub mod selection;
mod send_window;
mod set;

pub use commit_latency::SMALL_WRITE_BYTES;
pub use fence::fence_request;
pub use group::{Group, Member, RecoveryStep};
pub use peer::Peer;
pub use requests::{CopyTag, Purpose, TargetTag, WriteTag};
pub use set::{Aborted, ReplicaSet, Timeout};
