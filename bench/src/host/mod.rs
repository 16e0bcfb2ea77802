//! The machine: CPU steal, a busy or stalled disk, and scratch space in memory.

pub mod cpu_steal;
pub mod disk_idle;
pub mod disk_stall;
pub mod loop_device;
pub mod tmpfs;
