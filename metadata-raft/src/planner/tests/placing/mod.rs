//! Choice of disks for replicas.

pub(super) mod free_space;
pub(super) mod groups;
mod offline;
pub(super) mod replacement;
pub(super) mod replica_count;
pub(super) mod spread;

use super::*;
