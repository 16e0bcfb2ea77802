//! Snapshots and clones.

mod clones;
mod groups;
mod online;
mod reads;
mod space_limit;
