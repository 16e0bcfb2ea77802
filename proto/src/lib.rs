//! Protocols of Ashlar: identities, the data protocol's frames, the volume descriptor, gRPC services.
//!
//! Architecture invariant: this crate does no I/O and knows no runtime; it depends on no other crate of
//! the workspace.

pub mod access;
pub mod address;
pub mod backup_request;
pub mod class_schedule;
pub mod crc;
pub mod descriptor;
pub mod disk_secret;
pub mod floor;
pub mod identity_conflict;
pub mod ids;
pub mod labels;
pub mod layers;
pub mod limits;
pub mod mirror;
pub mod placement;
pub mod replica_list;
pub mod scrub;
pub mod ticket;
#[doc(hidden)]
pub mod unstable;
pub mod volume;
pub mod weight;
pub mod wire;

/// Control-plane services generated from `proto/*.proto`.
pub mod rpc;
