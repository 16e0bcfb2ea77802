//! The hold of the feature level, as members and their callers see it (docs/internals/metadata.md,
//! U1 to U5).

use tonic::Response;
use tonic::metadata::MetadataValue;

use crate::rpc::metadata::Cluster;

/// The next step in every refusal for lack of a feature level. It covers both cases, because the
/// state machine and the callers do not know the members' flags.
pub const FINISH_UPGRADE: &str =
    "finish the upgrade, with `ashlar cluster finalize` if `ashlar status` shows a hold";

/// A header of the response to `GetCluster`. One response thus has a process's level and its hold.
const HOLD_HEADER: &str = "ashlar-hold-feature-level";

/// A member's response to `GetCluster`.
pub fn cluster_response(cluster: Cluster, holds_level: bool) -> Response<Cluster> {
    let mut response = Response::new(cluster);
    if holds_level {
        let value = MetadataValue::from_static("true");
        response.metadata_mut().insert(HOLD_HEADER, value);
    }
    response
}

/// Whether the member that responded holds the feature level.
pub fn holds_level(response: &Response<Cluster>) -> bool {
    response.metadata().contains_key(HOLD_HEADER)
}
