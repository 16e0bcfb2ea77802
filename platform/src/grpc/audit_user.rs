//! The person for whom a process with a shared certificate acts, as audit records name them.
//!
//! The name travels as a product token in `User-Agent`, the one header that a channel adds to all
//! its requests.
//!
//! Invariants:
//! - The caller states the name, so it grants nothing. Only an administrator's is recorded.
//! - It is bounded, and has only visible ASCII characters. Other bytes are percent-encoded.

use ashlar_proto::access::Role;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;

use super::{Caller, Standing};

const HEADER: &str = "user-agent";
const PRODUCT: &str = "ashlar-user/";
const BYTES_MAX: usize = 200;

/// A person's name. See the module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuditUser(String);

impl AuditUser {
    /// The environment variable with the name that this process sends.
    pub const VARIABLE: &str = "ASHLAR_AUDIT_USER";

    fn new(name: &[u8]) -> Option<Self> {
        let mut text = String::new();
        for &byte in name.iter().take(BYTES_MAX) {
            match byte.is_ascii_graphic() {
                true => text.push(byte.into()),
                false => text.push_str(&format!("%{byte:02X}")),
            }
        }
        text.truncate(BYTES_MAX);
        (!text.is_empty()).then_some(Self(text))
    }

    /// The person for whom this process acts.
    pub fn own() -> Option<Self> {
        Self::new(std::env::var_os(Self::VARIABLE)?.as_encoded_bytes())
    }

    /// Makes all requests to `endpoint` name [`Self::own`].
    ///
    /// # Errors
    /// If tonic rejects the header.
    pub fn announce(endpoint: Endpoint) -> Result<Endpoint, tonic::transport::Error> {
        match Self::own_product() {
            Some(product) => endpoint.user_agent(product),
            None => Ok(endpoint),
        }
    }

    /// The product token of [`Self::own`].
    pub(super) fn own_product() -> Option<String> {
        Self::own().map(|Self(name)| format!("{PRODUCT}{name}"))
    }

    /// The person that a request of `caller` names.
    pub fn of(caller: &Caller, headers: &MetadataMap) -> Option<Self> {
        let is_believed = match &caller.standing {
            Standing::Unchecked => true,
            Standing::Known(identity) => identity.role == Role::Admin,
            Standing::Refused(_) => false,
        };
        let agent = headers.get(HEADER).filter(|_| is_believed)?.to_str().ok()?;
        Self::new(agent.strip_prefix(PRODUCT)?.split(' ').next()?.as_bytes())
    }

    /// Adds the name to a request that is forwarded.
    pub fn put(&self, headers: &mut MetadataMap) {
        if let Ok(value) = format!("{PRODUCT}{}", self.0).parse() {
            headers.insert(HEADER, value);
        }
    }

    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
