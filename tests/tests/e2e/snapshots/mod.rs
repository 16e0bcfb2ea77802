//! Snapshots and clones.

mod clones;
mod exports;
mod groups;
mod online;
mod reads;
mod space_limit;
