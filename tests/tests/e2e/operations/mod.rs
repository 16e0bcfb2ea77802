//! Cluster administration and upgrades.

mod disks;
mod drain;
mod full_member;
mod grown_disks;
mod grown_volumes;
mod install;
mod readiness;
mod tiers;
mod trash;
mod upgrade;
