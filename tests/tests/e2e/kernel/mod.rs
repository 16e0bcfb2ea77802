//! Volumes as block devices of a real kernel.

mod congestion;
mod container_nodes;
mod devices;
mod discards;
mod postgres;
mod ublk;
