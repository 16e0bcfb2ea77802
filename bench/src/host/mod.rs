//! The machine: CPU steal, a busy or stalled disk, scratch space, and modelled disks and links.

pub mod cpu_steal;
pub mod delay;
pub mod disk_idle;
pub mod disk_stall;
pub mod loop_device;
pub mod modelled_disk;
pub mod profile;
pub mod tmpfs;
