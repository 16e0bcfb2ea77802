//! Disks that share a device.

/// On a disk: the name of its device. A node's disks with an equal value fail together. The storage
/// daemon sets it on partitions.
pub const LABEL: &str = "ashlar.io/device";
