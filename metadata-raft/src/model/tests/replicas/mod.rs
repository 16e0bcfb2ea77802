//! Commands that change replicas and their disks.

pub(super) mod disks;
pub(super) mod drain;
pub(super) mod floors;
pub(super) mod force_promote;
pub(super) mod kept_for_clones;
pub(super) mod migration;
pub(super) mod moves;
mod reinstalled;
pub(super) mod scrubs;

use super::*;
