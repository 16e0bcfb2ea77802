//! Cluster administration and upgrades.

mod departures;
mod disk_files;
mod disks;
mod dns_outage;
mod drain;
mod full_member;
mod grown_disks;
mod grown_volumes;
mod install;
mod lost_member;
mod other_cluster;
mod readiness;
mod standalone;
mod tiers;
mod trash;
mod upgrade;
