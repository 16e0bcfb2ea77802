//! One module per subcommand.

pub mod backups;
pub mod compare;
pub mod costs;
pub mod counts;
pub mod csi;
pub mod data_tls;
pub mod demo;
pub mod disks;
pub mod fairness;
pub mod multi_attach;
pub mod neighbours;
pub mod overhead;
pub mod rebuild;
pub mod scale;
pub mod snapshots;
pub mod speed;
pub mod sustained;

/// The longest I/O stalls: when a process dies, and when a node becomes unreachable.
const STALL_DEATH_SECONDS_MAX: f64 = 0.5;
const STALL_SILENCE_SECONDS_MAX: f64 = 3.0;
