//! The cluster id on every metadata call (docs/internals/metadata.md, I1 to I3).
//!
//! A request carries it as a product token in `User-Agent`, the one header that a channel adds to
//! all its requests. A response carries it in a header.

mod binding;
mod server;

use ashlar_proto::ids::ClusterId;

pub use self::binding::ClusterBinding;
pub(super) use self::binding::Responder;
pub use self::server::{ClusterCheckLayer, MemberOf};

const PRODUCT: &str = "ashlar-cluster/";
/// `ID LEVEL`. The id is all zero while the member has none.
pub(super) const RESPONSE_HEADER: &str = "ashlar-cluster";
/// From this feature level on, every member of a cluster sends the header.
const HEADER_LEVEL: u32 = 9;

/// The token that a client of `cluster` adds to `User-Agent`.
pub(super) fn product(cluster: ClusterId) -> String {
    format!("{PRODUCT}{cluster}")
}
