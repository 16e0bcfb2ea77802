//! Volumes, attachments, snapshots and schedules.

pub(super) mod clones;
pub(super) mod creation;
pub(super) mod force_promote;
pub(super) mod idle;
pub(super) mod modify;
pub(super) mod offline_rebuild;
pub(super) mod publications;
pub(super) mod rebuild;
pub(super) mod schedules;
pub(super) mod settings;
pub(super) mod snapshots;
pub(super) mod watches;

use super::*;
