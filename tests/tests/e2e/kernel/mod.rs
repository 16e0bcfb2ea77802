//! Volumes as block devices of a real kernel.

mod congestion;
mod devices;
mod discards;
mod postgres;
mod ublk;
