//! The data path: client requests, writes, reads and flushes.

mod block_status;
mod block_write;
mod commits;
mod extent_map;
mod flush;
mod lease;
mod ops;
mod parts;
mod read;
mod retention;
mod rmw;
mod write;

pub use block_status::StatusTracker;
pub use commits::Forecast;
pub use flush::{FlushTracker, FlushWaiter};
pub use lease::ReadLease;
pub use ops::ClientOps;
pub use parts::{Part, PartQueue, is_larger};
pub use read::{ReadDeps, ReadTracker};
pub use retention::TombstonePins;
pub use write::{WriteDeps, WriteFault, WriteOwner, WriteTracker};
