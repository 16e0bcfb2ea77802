//! Items for the other crates of this workspace. They may change in any release.

use rustls::crypto::CryptoProvider;

#[cfg(feature = "grpc")]
pub use crate::grpc::cluster_id::{ClusterBinding, ClusterCheckLayer, MemberOf};
#[cfg(feature = "grpc")]
pub use crate::grpc::metadata_client::{call_any_service, outlast_pauses};
pub use crate::input::period::period;
pub use crate::process_mutants::ProcessMutant;
use crate::reactor::{DiskIndex, Reactor};

/// Starts to write a disk's buffered writes to the device, so that a later sync takes less time.
pub fn start_write_out(reactor: &mut Reactor, disk: DiskIndex) {
    reactor.start_write_out(disk);
}

/// The cryptography of all TLS connections.
#[expect(deprecated, reason = "all TLS uses ring (deny.toml)")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Makes [`crypto_provider`] the default, which HTTP clients need. One that is installed stays.
pub fn install_crypto_provider() {
    let _ = crypto_provider().install_default();
}

/// The feature level of the previous release. The upgrade test compares it with that release.
pub const PREVIOUS_LEVEL: u32 = 8;

/// The reference semantics of a replica's blocks, for tests.
#[cfg(feature = "planted-bugs")]
pub mod blocks {
    pub use crate::sim::blocks::*;
}
