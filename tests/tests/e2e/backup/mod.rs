//! Backups, restores and schedules.

mod credentials;
mod images;
mod in_place;
mod losses;
mod postgres;
mod repositories;
mod schedules;
