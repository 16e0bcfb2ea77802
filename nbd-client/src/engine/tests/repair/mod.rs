//! Tests of power-loss recovery and scrubs.

pub mod power_loss;
pub mod scrub;
pub mod scrub_resume;
