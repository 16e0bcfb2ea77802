//! Access to the Kubernetes API for Ashlar's controllers.
//!
//! Invariant: a cache may be stale. So each change names the version or UID that it was decided on.

mod cache;
mod client;
pub mod events;
pub mod objects;
#[doc(hidden)]
pub mod unstable;

pub use cache::Cache;
pub use client::{Account, AccountError, ApiError, Client, Object, Objects, delete_uid};
