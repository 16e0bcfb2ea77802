//! Mirroring between two clusters of real processes.
#![expect(clippy::unwrap_used, reason = "tests")]

mod addons;
mod changes;
mod image;
mod interruptions;
mod memory;
mod postgres;
mod relay;
mod roles;
mod security;
mod site;
