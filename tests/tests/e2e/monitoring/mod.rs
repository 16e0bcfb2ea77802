//! Health, metrics, traces and the dashboard.

mod cache_hint;
mod dashboard;
mod events;
mod evidence;
mod health;
mod metrics;
pub mod traces;
