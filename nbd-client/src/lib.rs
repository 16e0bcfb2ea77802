//! The volume client: opens volumes, replicates their writes, and serves them over NBD.
//!
//! - [`engine`]: the volume session (rules R0-R12), sans-IO.
//! - [`nbd`]: the server side of the NBD protocol, sans-IO.
//! - [`client`]: the threads, connections and metadata access that run those two.
//! - [`serve`]: `nbd-client serve`, which exports a fixed list of volumes.
//! - [`node`]: `nbd-client node`, which attaches volumes as kernel block devices.
//! - [`block_io`]: in-process reads and writes of one volume or snapshot.
//! - [`extents`]: allocated and changed ranges of snapshots.
//! - [`revert`]: reverting a volume to a snapshot.
//! - [`metrics`]: metric definitions.
//!
//! Architecture invariant: `engine` and `nbd` do no I/O and use neither tokio nor sockets.

pub mod block_io;
pub mod client;
pub mod engine;
pub mod extents;
#[cfg(test)]
mod fakes;
pub mod metrics;
pub mod nbd;
pub mod node;
pub mod revert;
pub mod serve;
#[doc(hidden)]
pub mod unstable;
