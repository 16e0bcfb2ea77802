//! The original caller of a request.
//!
//! Invariant: a forwarded request has the rights of its original caller. Only a member is trusted to
//! name that caller.

use ashlar_platform::grpc::{AuditUser, Caller, Standing};
use ashlar_proto::access::Role;
use tonic::Request;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// The header of a forwarded request. Its value is the original caller.
const FORWARDED: &str = "ashlar-forwarded";

/// Where a request came from.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    /// The original caller.
    pub caller: Caller,
    /// The person for whom it acts.
    pub user: Option<AuditUser>,
    /// Whether another member forwarded the request.
    pub forwarded: bool,
}

impl Origin {
    pub fn of<T>(request: &Request<T>) -> Self {
        let peer = Caller::of(request);
        let believed = match &peer.standing {
            Standing::Unchecked => true,
            Standing::Known(identity) => identity.role == Role::Metadata,
            Standing::Refused(_) => false,
        };
        let said = request.metadata().get(FORWARDED).filter(|_| believed);
        let caller = match said {
            None => peer,
            Some(said) => {
                let caller = said.to_str().ok().and_then(|text| text.parse().ok());
                caller.unwrap_or_else(|| unnamed(peer))
            }
        };
        Self {
            user: AuditUser::of(&caller, request.metadata()),
            caller,
            forwarded: said.is_some(),
        }
    }

    /// Adds the original caller to the headers for the leader.
    pub fn forward(&self, metadata: &mut MetadataMap) {
        if let Some(user) = &self.user {
            user.put(metadata);
        }
        let text = MetadataValue::<Ascii>::try_from(self.caller.to_string());
        metadata.insert(
            FORWARDED,
            text.unwrap_or_else(|_| MetadataValue::from_static("-")),
        );
    }
}

/// The caller of a request that was forwarded without one. It gets none of the member's rights.
/// Without TLS no caller is checked.
fn unnamed(member: Caller) -> Caller {
    let standing = match member.standing {
        Standing::Unchecked => Standing::Unchecked,
        _ => Standing::Refused("the forwarding member did not identify the caller; check that all members run the same release".into()),
    };
    Caller { standing, ..member }
}
