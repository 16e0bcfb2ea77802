//! CSI driver: translates between Kubernetes, the metadata cluster and nbd-client.
//!
//! Modules depend only on those listed below them, and on the small top-level files.
//!
//! | Module | Job |
//! |---|---|
//! | [`server`] | The CSI socket, service assembly and shutdown |
//! | [`addons`] | The replication and reclaim-space services of csi-addons |
//! | [`controller`] | The Controller, GroupController and SnapshotMetadata services |
//! | [`rwx`], [`failover`] | RWX file systems; pod failover from lost nodes |
//! | [`node`] | The Node service |
//! | [`luks`] | Volume encryption |
//! | [`clients`], [`kubernetes`] | Clients of other services |
//! | [`mounter`] | Mounts, file systems and loop devices |
//! | [`params`] | Parsing and validation of requests |
//!
//! Invariant: the driver holds no state. Volumes, publications and formats are in the metadata
//! cluster, attachments in nbd-client, and mounts in the kernel. So it may restart at any time, and
//! two controllers may overlap.

pub mod addons;
pub mod clients;
mod compat;
pub mod controller;
pub mod error;
pub mod failover;
pub mod identity;
pub mod kubernetes;
pub mod locks;
pub mod luks;
pub mod metrics;
pub mod mounter;
pub mod node;
pub mod params;
pub mod rwx;
pub mod server;

/// Items for this crate's binary. They may change in any release.
#[doc(hidden)]
pub mod unstable {
    use crate::kubernetes::Account;
    use crate::server::{self, Options, ServeError};

    /// As [`server::serve`]. With an account, the controller also follows Kubernetes' objects.
    ///
    /// # Errors
    /// See [`ServeError`].
    pub async fn serve_in_kubernetes(
        options: Options,
        account: Option<Account>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError> {
        server::serve_in_kubernetes(options, account, shutdown).await
    }

    /// The keys of encrypted volumes in the output of `kubectl get secret NAME -o json`.
    ///
    /// # Errors
    /// The input is no such Secret.
    pub fn read_secret(input: impl std::io::Read) -> anyhow::Result<crate::luks::Keys> {
        crate::luks::rotate_command::read(input)
    }
}

pub use ashlar_csi_spec as rpc;
#[doc(hidden)]
pub use compat::*;
