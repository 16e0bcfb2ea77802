//! Simulation and end-to-end tests of Ashlar: what they share.

pub mod chaos;
pub mod e2e;
pub mod sim;
pub mod views;

#[cfg(test)]
ashlar_platform::override_clock_gettime!();
