//! Volumes as block devices of a real kernel.

mod congestion;
mod devices;
mod postgres;
mod ublk;
