//! The chunk store on a simulated disk, in one program: as one for each file the tests would link the daemon ten times.
//!
//! A new file `store_x.rs` gets its line here (`tests/tests/tidy.rs` says so if it has none). Its tests alone:
//! `cargo test -p storage-daemon --test store store_x::`. They look at no clock, so that they may run beside anything.

mod store_block_list;
mod store_clones;
mod store_corruption;
mod store_crash;
mod store_golden;
mod store_layers;
mod store_layers_crash;
mod store_limits;
mod store_model;
mod store_planted;
mod store_requests;
mod store_semantics;
mod store_support;
