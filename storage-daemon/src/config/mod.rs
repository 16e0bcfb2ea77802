//! Settings of `storage-daemon serve`, and the node's persistent state.

mod node_file;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use ashlar_platform::identity::Tls;
use ashlar_proto::address::DataAddress;

pub use self::node_file::{DiskEntry, NodeFile};

/// Where the data protocol listens: an address, and the port of the first disk (0: any port).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DataListen {
    /// The address.
    pub ip: IpAddr,
    /// Port of the first disk; the others follow. 0: any.
    pub port_base: u16,
}

impl FromStr for DataListen {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Ok(Self {
                ip: address.ip(),
                port_base: address.port(),
            });
        }
        let bare = text.trim_start_matches('[').trim_end_matches(']');
        bare.parse::<IpAddr>()
            .map(|ip| Self { ip, port_base: 0 })
            .map_err(|_| format!("{text:?} is neither an IP address nor IP:PORT"))
    }
}

/// Whether space that becomes free is given back to the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum DiscardPolicy {
    /// Discard on block devices and sparse files. Preallocated files stay allocated.
    #[default]
    Auto,
    /// Discard on every disk that supports it.
    On,
    /// Disable discards.
    Off,
}

/// A label, `key=value`.
pub fn parse_label(text: &str) -> Result<(String, String), String> {
    ashlar_platform::input::labels::pair(text)
}

/// Settings of `serve`.
#[derive(Clone, Debug)]
pub struct ServeConfig {
    /// `host:port` of the metadata members.
    pub metadata: Vec<String>,
    /// Who this daemon is to others; `None`: it speaks without TLS, with everybody.
    pub tls: Option<Arc<Tls>>,
    /// Unique name of the node.
    pub node_name: String,
    /// Labels of the node.
    pub labels: BTreeMap<String, String>,
    /// Where identity and list of disks are kept.
    pub data_dir: PathBuf,
    /// Where the administration listens.
    pub admin_listen: SocketAddr,
    /// Where the data protocol listens.
    pub data_listen: DataListen,
    /// The address that others reach this node by, where it listens on all.
    pub advertise: Option<IpAddr>,
    /// Where each disk has a unix socket as well.
    pub local_sockets: Option<PathBuf>,
    /// The data protocol is served with TLS, which needs `tls`.
    pub data_tls: bool,
    /// Disks of the command line.
    pub disks: Vec<PathBuf>,
    /// Cache of page metadata per disk, in bytes.
    pub cache_bytes: usize,
    /// What becomes of free space.
    pub discard: DiscardPolicy,
    /// Most bytes per second that rebuilds bring to a disk; 0: no limit.
    pub rebuild_bytes_per_second: u64,
}

impl ServeConfig {
    /// An address as others reach it.
    pub fn advertised(&self, listening: SocketAddr) -> SocketAddr {
        match self.advertise {
            Some(ip) => SocketAddr::new(ip, listening.port()),
            None => listening,
        }
    }

    /// The address of a disk, as the others are to know it.
    pub fn data_address(&self, listening: SocketAddr) -> String {
        DataAddress {
            host_port: &self.advertised(listening).to_string(),
            node: self.data_tls.then_some(&self.node_name),
        }
        .to_string()
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {

    use super::*;

    #[test]
    fn addresses_parse_with_and_without_a_port() {
        let any: DataListen = "10.0.0.1".parse().unwrap();
        assert_eq!(any.port_base, 0);
        let v6: DataListen = "[::1]:80".parse().unwrap();
        assert_eq!(v6.port_base, 80);
        assert!("host:80".parse::<DataListen>().is_err());
        assert_eq!(parse_label("a=b=c").unwrap(), ("a".into(), "b=c".into()));
        assert!(parse_label("=x").is_err());
    }
}
