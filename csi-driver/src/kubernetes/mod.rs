//! Access to the Kubernetes API for the driver's controllers: RWX file systems and pod failover.
//!
//! Invariant: a cache only tells a controller when to act. Each action follows a fresh read and
//! names the version or UID that was read.

mod cache;
mod client;
mod leader;
pub(crate) mod objects;

pub(crate) use cache::Cache;
pub use client::{Account, AccountError};
pub(crate) use client::{ApiError, Client, Object, delete_uid};
pub(crate) use leader::{Leader, Tenure};
