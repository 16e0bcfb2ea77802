//! The test harness: a deterministic network of fake disks, fake metadata, and an oracle.

pub mod faults;
pub mod metadata;
pub mod oracle;
pub mod requests;
pub mod world;
