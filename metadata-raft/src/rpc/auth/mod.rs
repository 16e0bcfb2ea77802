//! Authorization and auditing of requests.

pub(crate) mod audit;
pub(crate) mod authorize;
pub(crate) mod origin;
pub(crate) mod request_scope;
mod subjects;
mod wording;
pub(crate) mod worker_roles;
