//! Cluster administration and upgrades.

mod disks;
mod drain;
mod full_member;
mod grown_disks;
mod grown_volumes;
mod readiness;
mod tiers;
mod upgrade;
