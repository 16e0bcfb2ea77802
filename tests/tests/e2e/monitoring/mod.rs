//! Health, metrics, traces and the dashboard.

mod dashboard;
mod events;
mod evidence;
mod health;
mod metrics;
pub mod traces;
