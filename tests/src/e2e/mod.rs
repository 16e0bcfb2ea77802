//! End-to-end tests: real processes, real sockets, real disks (files), real clients.
//!
//! Invariants: everything a test starts lives in its own temporary directory and dies with the test;
//! nothing listens beyond loopback or the test's own network namespace; a tool that is missing skips
//! its test with a loud line, and fails it under CI=true.

mod attach;
mod cluster;
pub mod csi;
mod export;
pub mod exposition;
mod kubernetes;
mod lost_writes;
mod nbd;
mod ports;
pub mod postgres;
mod s3;
mod s3_proxy;
mod sts;
mod tls;
mod tools;
pub mod uml;
mod watchdog;

pub use attach::AttachNode;
pub use cluster::{Cluster, ClusterSpec};
pub use export::Export;
pub use kubernetes::Kubernetes;
pub use lost_writes::lose_writes;
pub use nbd::{BlockNumber, NbdClient};
pub use ports::{free_address, free_port};
pub use s3::S3Server;
pub use s3_proxy::{S3_ARCHIVED, faulty_s3};
pub use sts::StsMock;
pub use tls::{Authority, RestartedDaemon, wait_data_tls};
pub use tools::{
    Helper, binary, catch, go_tool, have, place, report_stall, run, run_ok, skipped, times,
    wait_until,
};
