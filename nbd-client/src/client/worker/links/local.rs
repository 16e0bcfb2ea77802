//! Selection of a local disk's unix socket.
//!
//! The socket only replaces TCP to this machine. A local daemon may serve a copy of a disk that is
//! registered on another node, with the same id and incarnation. Writes to that copy would be
//! missing from the real replica, so the registered address decides.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use ashlar_proto::address::DataAddress;
use ashlar_proto::ids::DiskId;

/// The disk's socket in `directory`, if it exists and `address` belongs to this machine.
pub(super) fn socket(directory: &Path, disk: DiskId, address: &str) -> Option<PathBuf> {
    let address = DataAddress::parse(address).host_port.parse().ok()?;
    let socket = directory.join(format!("{disk}.sock"));
    (socket.exists() && is_own(address)).then_some(socket)
}

/// Whether the route to `address` starts at that address. No packet is sent. Binding to it would
/// prove nothing under `ip_nonlocal_bind`.
fn is_own(address: SocketAddr) -> bool {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let source = || {
        let probe = UdpSocket::bind((any, 0))?;
        probe.connect(address)?;
        probe.local_addr()
    };
    address.ip().is_loopback() || source().is_ok_and(|source| source.ip() == address.ip())
}
