//! Code shared by `ashlar-bench` and the end-to-end tests: the CSI load generator, its leak check,
//! offline disk I/O and process resource usage.

pub mod csi_inventory;
pub mod csi_load;
pub mod disk_file;
pub mod machine;
