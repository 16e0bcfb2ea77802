//! Backups, restores and schedules.

mod credentials;
mod images;
mod postgres;
mod repositories;
mod schedules;
