//! gRPC between the parts of a cluster: over TLS if the process has an identity, and then only for whom the table of procedures
//! names (`ashlar_proto::access`).
//!
//! Invariants:
//! - A server with an identity answers nothing but refusals to whoever has not shown a valid certificate of a role that may call.
//!   They are told why by a status, as they would learn nothing from a connection that breaks.
//! - A server without one (`--insecure`) answers everybody, and knows nobody.
//! - Connections are kept by whoever calls: a handshake is rare.

mod audit_user;
mod caller;
mod client;
pub(crate) mod cluster_id;
mod guard;
mod incoming;
pub(crate) mod metadata_client;
mod names;
mod options;

pub use audit_user::AuditUser;
pub use caller::{Caller, NoCaller, Standing};
pub use client::{ConnectFailure, connect, connect_lazy, failure_text, member_channel};
pub use guard::{Guard, GuardLayer};
pub use incoming::{Connection, Incoming};
pub use metadata_client::{
    BadAddress, CallError, ConnectOptions, FailoverClient, RetryLimit, RetryPolicy, is_transient,
};
pub use names::remember_addresses_in;
pub use options::{Security, SecurityError};

/// What both ends agree on in the handshake, so that no other protocol's connection is taken for one of gRPC.
const PROTOCOL: &[u8] = b"h2";
