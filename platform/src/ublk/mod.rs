//! Linux ublk: block devices whose requests arrive through io_uring (docs/internals/ublk.md).
//!
//! - `control`: commands that create, recover, resize and remove devices.
//! - `queue`: the handle through which a consumer takes requests and completes them.
//! - `server`: the thread behind that handle. `mailbox`: what the two exchange.
//! - `abi`: the kernel's structures and constants.

mod abi;
mod control;
mod mailbox;
mod queue;
mod server;

pub use control::{CONTROL_PATH, Control, DeviceInfo, DeviceSpec, DeviceState};
pub use mailbox::{Completion, Operation, ReadData, Request, Tag};
pub use queue::Queue;

/// Tags of a device's only queue.
pub const QUEUE_DEPTH: u16 = 256;
/// Largest read, write or write of zeroes. Reads and writes cross no multiple of it.
pub const REQUEST_BYTES_MAX: u32 = 1024 * 1024;
