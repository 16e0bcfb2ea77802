//! Items for the other crates of this workspace. They may change in any release.

pub mod affinity;
pub mod backup_order;
pub mod claims;
pub mod device;
pub mod lock;
pub mod settings;
pub mod size;
pub mod unresponsive;
pub mod upgrade;

/// `ashlar.control.v1`: the generated code of services and messages that may still grow.
#[expect(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    reason = "generated code; the .proto file is the documentation"
)]
pub mod control {
    tonic::include_proto!("ashlar.control.v1");
}
