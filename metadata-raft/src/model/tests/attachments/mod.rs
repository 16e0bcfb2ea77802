//! Commands that grant and revoke access to volumes.

pub(super) mod eviction;
pub(super) mod exploration;
mod handover;
pub(super) mod maintenance;
pub(super) mod publications;
pub(super) mod readers;
pub(super) mod sharing;
pub(super) mod tickets;

use super::*;
