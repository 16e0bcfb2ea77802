//! Items for the other crates of this workspace. They may change in any release.

pub mod affinity;
pub mod backup_order;
pub mod claims;
pub mod device;
pub mod lock;
pub mod retention;
pub mod settings;
pub mod size;
pub mod unresponsive;
pub mod upgrade;

pub use self::ashlar::control::v1 as control;

/// The generated code names imported messages by their package path.
#[expect(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    reason = "generated code; the .proto file is the documentation"
)]
mod ashlar {
    mod metadata {
        pub use crate::rpc::metadata as v1;
    }

    pub mod control {
        /// `ashlar.control.v1`: the generated code of services and messages that may still grow.
        pub mod v1 {
            tonic::include_proto!("ashlar.control.v1");
        }
    }
}
