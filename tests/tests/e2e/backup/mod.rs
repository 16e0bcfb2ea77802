//! Backups, restores and schedules.

mod images;
mod postgres;
mod repositories;
mod schedules;
