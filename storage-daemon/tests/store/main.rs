//! Tests of the chunk store on a simulated disk, in one binary so that the daemon is linked once.
//!
//! Run one file with `cargo test -p storage-daemon --test store crash::`. No test reads a clock.

mod block_list;
mod classes;
mod clones;
mod commits;
mod corruption;
mod costs;
mod crash;
mod format_2;
mod golden;
mod layers;
mod layers_crash;
mod limits;
mod losses;
mod metadata_scrub;
mod model;
mod planted;
mod read_errors;
mod requests;
mod semantics;
mod shedding;
mod support;
mod sweeps;
mod tombstones;
