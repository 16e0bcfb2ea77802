//! Commands for volumes, snapshots, clones and schedules.

pub(super) mod clones;
pub(super) mod labels;
mod locks;
mod mirrors;
pub(super) mod modify;
pub(super) mod recovery_of_unfinished;
pub(super) mod reverts;
pub(super) mod schedules;
pub(super) mod snapshots;
pub(super) mod trash;

use super::*;
