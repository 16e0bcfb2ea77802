//! Lookup of a volume by its name or its claim.

use std::sync::Arc;

use tonic::Status;

use crate::model::{State, Volume};

/// Names in the refusal of an ambiguous claim.
const CANDIDATES_MAX: usize = 8;

/// `text` is a name or `NAMESPACE/CLAIM`. No name has a slash.
pub(crate) fn by_name_or_claim<'a>(
    state: &'a State,
    text: &'a str,
) -> Result<Option<&'a Arc<Volume>>, Status> {
    if !text.contains('/') {
        return Ok(state.volume_by_name(text));
    }
    let found: Vec<_> = state.volumes_of_claim(text).take(CANDIDATES_MAX).collect();
    if found.len() < 2 {
        return Ok(found.first().copied());
    }
    let names: Vec<_> = found.iter().map(|volume| volume.name.as_str()).collect();
    Err(Status::failed_precondition(format!(
        "several volumes were provisioned for the claim {text}; select one by its name: {}",
        names.join(", ")
    )))
}
