//! The node service: attaches volumes as kernel block devices that survive restarts of this
//! process.
//!
//! Dependencies run downward in this list:
//! - `run`: startup and the main loop. `command`: the command-line client.
//! - `service`: the gRPC API. `link_monitor`: logging of dead connections.
//! - `restart`: handover, crash recovery, shutdown and standby.
//! - `attachment`: the attachment table, its operations and its supervisors.
//! - `device`: kernel NBD, ublk and loop devices.
//!
//! Invariants:
//! - An exit of this process causes no I/O error on an NBD or ublk device. Connections are dropped,
//!   and the device waits.
//! - If another client may have written the volume since, its device is never served again. It is
//!   disconnected, and its users get I/O errors.
//! - This folder is control plane only. Data flows through the workers of `client`.

pub mod attachment;
mod blocking;
pub mod command;
pub mod device;
mod error;
mod link_monitor;
pub mod restart;
mod run;
mod service;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod test_host;

pub use self::attachment::table::Attachments;
pub use self::error::{NodeError, explain_attach_error};
pub use self::run::{NodeConfig, RunError, run};

// Released paths of modules that have moved.
#[doc(hidden)]
pub use self::{attachment::record, device::netlink, restart::standby};
