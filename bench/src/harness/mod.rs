//! The cluster, the clients and the fio jobs that the scenarios use.

pub mod ceph;
pub mod cluster;
pub mod device;
pub mod fio;
pub mod matrix;
pub mod programs;
pub mod s3;
pub mod series;
