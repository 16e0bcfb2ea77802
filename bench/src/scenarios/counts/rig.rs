//! The cluster of `counts`: one storage daemon, and a client with one volume of one replica.

use std::path::Path;

use anyhow::{Context as _, Result};
use tempfile::TempDir;

use super::WRITE_BACK_TIME;
use crate::harness::cluster::{Cluster, Server};
use crate::harness::fio::{self, Target};
use crate::harness::programs::Programs;

/// A cluster with one full volume. The client stops first.
pub struct Rig {
    pub client: Server,
    cluster: Cluster,
    target: Target,
    _sockets: TempDir,
}

impl Rig {
    /// Starts a daemon with `stores` disk files, and stripes the volume across them.
    pub fn start(programs: Programs, work: &Path, name: &str, stores: u32) -> Result<Self> {
        println!("{name}");
        let options = format!(
            "--daemons=1 --members=1 --disks-per-daemon={stores} --disk-size=1GiB --log-size=64MiB \
             --preallocate --scrub-interval=0 --ready-timeout=120"
        );
        let mut cluster =
            Cluster::measured_with(programs, work, name, &Vec::from_iter(options.split(' ')))?;
        cluster.run("pool create main --replicas=1")?;
        cluster.run(&format!("volume create v --size=256MiB --groups={stores}"))?;
        let sockets = tempfile::tempdir()?;
        let (export, socket) = ("v".to_owned(), sockets.path().join("v"));
        let exports = [(export.clone(), socket.clone())];
        let client = Server::nbd_client(&cluster, &exports, &work.join(format!("{name}.log")))?;
        let target = Target::Nbd { socket, export };
        fio::run(
            work,
            "fill",
            &fio::job(&target, "--rw=write --bs=1M --iodepth=4"),
        )?;
        std::thread::sleep(WRITE_BACK_TIME);
        cluster.discard_data();
        Ok(Self {
            client,
            cluster,
            target,
            _sockets: sockets,
        })
    }

    pub fn daemon_pid(&self) -> Result<u32> {
        let pid = self.cluster.pids("daemon-")?.pop();
        pid.context("the daemon is not running")
    }

    /// Sends random 4 KiB requests.
    pub fn request(&self, work: &Path, job: &str, depth: u32, requests: u32) -> Result<()> {
        let bytes = u64::from(requests) * 4096;
        let options =
            format!("--rw={job} --bs=4k --iodepth={depth} --io_size={bytes} --norandommap");
        fio::run(work, "counted", &fio::job(&self.target, &options)).map(drop)
    }
}
