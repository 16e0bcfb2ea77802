//! One Ashlar build under test: a cluster, a volume with three replicas, and its client.

use std::path::{Path, PathBuf};

use anyhow::Result;
use ashlar_bench::machine;
use tempfile::TempDir;

use super::plan::Plan;
use crate::harness::cluster::{Cluster, Server, Transport};
use crate::harness::fio::Target;
use crate::harness::programs::Programs;

/// The name of the volume.
pub const VOLUME: &str = "bench";

/// A running cluster. Its fields are dropped in order, so the client stops first.
pub struct Ashlar {
    client: Option<(Transport, Server)>,
    /// The metadata members and storage daemons.
    pub cluster: Cluster,
    client_log: PathBuf,
    client_peak_bytes: u64,
    sockets: TempDir,
    _programs: TempDir,
}

impl Ashlar {
    /// Creates the cluster in `work/name`. Its programs run from `out`, because a tmpfs may forbid
    /// execution.
    pub fn start(
        name: &str,
        build: &Programs,
        plan: Plan,
        work: &Path,
        out: &Path,
    ) -> Result<Self> {
        let directory = TempDir::with_prefix_in("programs.", out)?;
        let programs = build.with_cache(plan.cache_mib, directory.path())?;
        let options = [
            &format!("--disk-size={}", plan.disk_bytes),
            &format!("--log-size={}", plan.wal_bytes),
            "--preallocate",
            "--ready-timeout=120",
        ];
        let mut cluster = Cluster::measured_with(programs, work, name, &options)?;
        if let Some(sector_bytes) = plan.loop_sector_bytes {
            cluster.move_to_loop_devices(sector_bytes)?;
        }
        cluster.ashlar(&["pool", "create", "main"])?;
        let size = format!("--size={}", plan.bytes);
        cluster.ashlar(&["volume", "create", VOLUME, "--replicas=3", &size])?;
        Ok(Self {
            client: None,
            cluster,
            client_log: work.join(format!("{name}-client.log")),
            client_peak_bytes: 0,
            sockets: tempfile::tempdir()?,
            _programs: directory,
        })
    }

    /// Exports the volume. A client with another transport is replaced.
    pub fn serve(&mut self, transport: Transport) -> Result<Target> {
        let socket = self.sockets.path().join("nbd.sock");
        if self.client.as_ref().map(|(current, _)| *current) != Some(transport) {
            self.client_peak_bytes = self.client_peak_bytes()?;
            self.client = None;
            let exports = [(VOLUME.to_owned(), socket.clone())];
            let client = Server::client(&self.cluster, &exports, transport, &[], &self.client_log)?;
            self.client = Some((transport, client));
        }
        let export = VOLUME.into();
        Ok(Target::Nbd { socket, export })
    }

    /// The pid of the running client.
    pub fn client_pid(&self) -> Option<u32> {
        self.client.as_ref().map(|(_, client)| client.pid())
    }

    /// The highest resident memory of any client so far.
    pub fn client_peak_bytes(&self) -> Result<u64> {
        let current = self
            .client_pid()
            .map_or(Ok(0), machine::process_peak_bytes)?;
        Ok(current.max(self.client_peak_bytes))
    }
}
