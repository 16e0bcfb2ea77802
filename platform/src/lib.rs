//! Operating system and network layer: the reactor, aligned buffers, disks and kernel
//! wrappers (`os`); their deterministic counterparts (`sim`); and the control-plane plumbing that
//! all binaries share (`identity`, `grpc`, `http`, `observe`, `telemetry`, `input`, `terminal`).
//!
//! Architecture invariant: on the data path, no other crate opens files or sockets, reads the clock
//! or draws random numbers. Engines receive time as [`os::clock::Time`] and request I/O with
//! commands.

pub mod boolean;
pub mod buffer;
mod compat;
#[cfg(any(feature = "grpc", feature = "observe"))]
mod connection_set;
pub mod disk;
pub mod feature_level;
pub mod fs;
#[cfg(feature = "grpc")]
pub mod grpc;
#[cfg(any(feature = "observe", feature = "web"))]
pub mod http;
#[cfg(feature = "identity")]
pub mod identity;
pub mod input;
pub mod invariant;
#[cfg(feature = "manual")]
pub mod manual;
pub mod mutants;
#[cfg(feature = "observe")]
pub mod observe;
pub mod os;
mod process_mutants;
pub mod reactor;
pub mod sim;
pub mod sizing;
#[cfg(feature = "telemetry")]
pub mod telemetry;
pub mod terminal;
pub mod testing;
pub mod ublk;
#[doc(hidden)]
pub mod unstable;

#[doc(hidden)]
pub use compat::*;
pub use os::boot::boot_id;
