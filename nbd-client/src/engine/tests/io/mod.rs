//! Tests of the data path.

pub mod backpressure;
pub mod bad_blocks;
pub mod commits;
pub mod congestion;
pub mod cost;
pub mod enospc;
pub mod leases;
pub mod read_selection;
pub mod rmw;
