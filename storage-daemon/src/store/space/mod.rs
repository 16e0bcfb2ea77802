//! Free space: allocation, reclamation, the high-water mark, growth, shedding and discards.

pub(super) mod allocator;
pub(super) mod discard;
pub(super) mod high_water;
pub(super) mod layout;
pub(super) mod reclaim;
pub(super) mod shed;
pub(super) mod usage;
