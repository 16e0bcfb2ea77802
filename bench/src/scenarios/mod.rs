//! One module per subcommand.

pub mod compare;
pub mod costs;
pub mod csi;
pub mod demo;
pub mod multi_attach;
pub mod neighbours;
pub mod overhead;
pub mod rebuild;
pub mod scale;
pub mod snapshots;
pub mod speed;
