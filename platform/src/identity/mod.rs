//! Who a process is, and who talks to it: certificates of the cluster's own authority, and TLS 1.3 made of them.
//!
//! A directory holds `ca.crt`, `tls.crt` and `tls.key` (PEM; the names of a Kubernetes secret of type TLS). A certificate
//! names its owner in one DNS name of its subjectAltName, `NAME.ROLE.ashlar.internal`: `a.node.ashlar.internal` is the storage
//! daemon of node `a`, `*.node.ashlar.internal` that of any node. (DNS names, because every tool that makes certificates
//! can write them, Helm's included; `.internal` is never given to anybody.) Other names in it mean nothing here.
//!
//! Invariants:
//! - Both ends show a certificate and check the other's: signed by one in `ca.crt`, valid now, of an expected role. Host names and
//!   addresses do not count.
//! - New files are taken up without a restart, when they fit together; until then the old identity stays. They are looked at when
//!   somebody connects, or asks for the metrics.
//! - Private keys and their text are in no error, log or `Debug`.

#[cfg(feature = "authority")]
pub mod authority;
mod files;
mod name;
mod tls;
mod verify;

pub use files::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, LoadError};
pub use name::{ANY, DOMAIN, Identity, NameError};
pub use tls::{Credentials, Tls, lifetime, remaining, validity_report};
pub use verify::{PeerError, Validity};

#[cfg(test)]
pub(crate) mod tests;
