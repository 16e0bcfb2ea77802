//! Backups, restores and schedules.

mod credentials;
mod images;
mod in_place;
mod losses;
mod mixed_workers;
mod open;
pub(crate) mod overwrites;
mod postgres;
mod removals;
mod repositories;
mod retention;
mod schedules;
