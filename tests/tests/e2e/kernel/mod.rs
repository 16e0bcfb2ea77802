//! Volumes as block devices of a real kernel.

mod congestion;
mod container_nodes;
mod devices;
mod discards;
mod guests;
mod node_shutdown;
mod postgres;
mod ublk;
