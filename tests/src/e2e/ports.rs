//! Ports for processes that bind them later, or again after a restart.
//!
//! Invariant: they lie below the kernel's ephemeral range, so no connection takes one meanwhile, and
//! a lock file keeps other tests away.

use std::fs::File;
use std::net::TcpListener;
use std::ops::Range;

const CLUSTERS: Range<u16> = 20_000..32_000;
const SINGLE: Range<u16> = 12_000..20_000;

/// Consecutive ports, reserved until this is dropped.
pub(super) struct Ports {
    pub(super) first: u16,
    _lock: File,
}

impl Ports {
    /// Of each cluster.
    pub(super) const COUNT: u16 = 100;

    /// Reserves the ports of a cluster.
    pub(super) fn take(address: &str) -> Self {
        Self::reserve(address, CLUSTERS, Self::COUNT)
    }

    fn reserve(address: &str, range: Range<u16>, count: u16) -> Self {
        let locks = std::env::temp_dir().join("ashlar-test-ports");
        std::fs::create_dir_all(&locks).expect("a directory for locks");
        let mut firsts: Vec<u16> = range.step_by(count.into()).collect();
        // Others begin elsewhere.
        let others = std::process::id() as usize % firsts.len();
        firsts.rotate_left(others);
        let taken = firsts.into_iter().find_map(|first| {
            let lock = File::create(locks.join(first.to_string())).ok()?;
            lock.try_lock().ok()?;
            let mut ports = first..first + count;
            let are_free = ports.all(|port| TcpListener::bind((address, port)).is_ok());
            are_free.then(|| Self { first, _lock: lock })
        });
        taken.expect("free ports")
    }
}

/// Reserves a port of 127.0.0.1 until this process ends.
///
/// # Panics
/// If none is free.
pub fn free_port() -> u16 {
    Box::leak(Box::new(Ports::reserve("127.0.0.1", SINGLE, 1))).first
}

/// A [`free_port`] with its address.
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_port_goes_to_no_connection_and_no_other_caller() {
        let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
        let range = range.expect("the ephemeral range");
        let first = range.split_whitespace().next().expect("its first port");
        let ports = [free_port(), free_port()];
        assert_ne!(ports[0], ports[1]);
        assert!(ports[0].max(ports[1]) < first.parse().expect("a number"));
    }
}
