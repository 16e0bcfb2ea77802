//! The `ashlar` binary against a real metadata member: output, JSON, exit codes and failover.
#![expect(clippy::unwrap_used, reason = "tests")]

mod attachments;
mod backups;
mod cluster;
mod connection;
mod harness;
mod input;
mod input_files;
mod maintenance;
mod replicas;
mod scrubs;
mod snapshots;
mod standalone;
mod top;
mod trash;
mod volumes;
