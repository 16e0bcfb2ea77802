//! The systems that run on modelled disks.

use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tempfile::{TempDir, TempPath};

use crate::harness::ceph::{Ceph, Packages};
use crate::harness::cluster::{Cluster, Server, Transport};
use crate::harness::fio::Target;
use crate::harness::programs::{Programs, output};
use crate::host::delay;
use crate::host::modelled_disk::ModelledDisk;

const VOLUME: &str = "bench";
const CACHE_MIB: u64 = 4;

/// A script for nbdsh with the requests of an fsync on ext4: data, journal, a flush, and the commit
/// block. It prints the shortest commit in seconds.
const COMMITS: &str = "
import timeit
def commit():
    h.pwrite(bytes(4096), 512 << 20)
    h.pwrite(bytes(16384), 0)
    h.flush()
    h.pwrite(bytes(4096), 16384, nbd.CMD_FLAG_FUA)
print(min(timeit.repeat(commit, number=1, repeat=10)))
";

/// A running system.
pub enum System {
    Bare(Box<ModelledDisk>),
    Ashlar(Box<Ashlar>),
    Ceph {
        _cluster: Ceph,
        _links: Vec<TempPath>,
        disks: Vec<ModelledDisk>,
    },
}

impl System {
    pub fn bare(bytes: u64) -> Result<Self> {
        Ok(Self::Bare(Box::new(ModelledDisk::new(bytes)?)))
    }

    pub fn ceph(packages: &Packages, bytes: u64, work: &Path) -> Result<Self> {
        let (mut disks, mut links) = (Vec::new(), Vec::new());
        for link in Ceph::devices(work) {
            let disk = ModelledDisk::new(2 * bytes + (4 << 30))?;
            symlink(disk.path(), &link)?;
            links.push(TempPath::try_from_path(link)?);
            disks.push(disk);
        }
        Ok(Self::Ceph {
            _cluster: Ceph::start(packages, work, bytes)?,
            _links: links,
            disks,
        })
    }

    pub fn target(&self) -> Target {
        match self {
            Self::Bare(disk) => Target::File(disk.path().to_owned()),
            Self::Ashlar(ashlar) => ashlar.target(),
            Self::Ceph { .. } => Target::Rbd,
        }
    }

    pub fn disks(&self) -> &[ModelledDisk] {
        match self {
            Self::Bare(disk) => std::slice::from_ref(disk),
            Self::Ashlar(ashlar) => &ashlar.cluster.modelled,
            Self::Ceph { disks, .. } => disks,
        }
    }

    /// Waits until all replicas are in sync. Returns whether one was not.
    pub fn restore_redundancy(&self) -> Result<bool> {
        let Self::Ashlar(ashlar) = self else {
            return Ok(false);
        };
        let (in_sync, total) = ashlar.cluster.redundancy(VOLUME)?;
        ashlar
            .cluster
            .wait_redundant(VOLUME, Duration::from_secs(300))?;
        Ok(in_sync < total)
    }
}

/// A cluster with one volume of three replicas. Its fields are dropped in order.
pub struct Ashlar {
    client: Option<(Server, TempDir)>,
    cluster: Cluster,
    log: PathBuf,
    sockets: TempDir,
    _programs: TempDir,
}

impl Ashlar {
    pub fn start(name: &str, build: &Programs, bytes: u64, work: &Path) -> Result<Self> {
        let directory = TempDir::with_prefix_in("programs.", work)?;
        let programs = build.with_cache(CACHE_MIB, directory.path())?;
        let options = [
            &format!("--disk-size={}", 2 * bytes),
            &format!("--log-size={}", bytes / 32),
            "--scrub-interval=0",
        ];
        let mut cluster = Cluster::measured_with(programs, work, name, &options)?;
        cluster.move_to_modelled_disks()?;
        cluster.run("pool create main")?;
        cluster.run(&format!(
            "volume create {VOLUME} --replicas=3 --size={bytes}"
        ))?;
        Ok(Self {
            client: None,
            cluster,
            log: work.join(format!("{name}-client.log")),
            sockets: tempfile::tempdir()?,
            _programs: directory,
        })
    }

    /// Starts a new client, which reaches the disks of other nodes with a delay.
    pub fn serve(&mut self, round_trip: Duration) -> Result<()> {
        self.client = None;
        let relays = tempfile::tempdir()?;
        for (socket, is_local) in self.cluster.disk_sockets()? {
            wait_listening(&socket)?;
            let front = relays.path().join(socket.file_name().unwrap_or_default());
            match is_local || round_trip.is_zero() {
                true => symlink(socket, front)?,
                false => delay::relay(&front, socket, round_trip)?,
            }
        }
        let exports = [(VOLUME.to_owned(), self.sockets.path().join(VOLUME))];
        let option = format!("--local-sockets={}", relays.path().display());
        let client = Server::client(
            &self.cluster,
            &exports,
            Transport::Tcp,
            &[&option],
            &self.log,
        )?;
        self.client = Some((client, relays));
        Ok(())
    }

    /// The round trips of an ext4 journal commit, from a delay that dwarfs all else.
    pub fn count_round_trips(&mut self) -> Result<u32> {
        let round_trip = Duration::from_millis(100);
        self.serve(round_trip)?;
        // Debian's interpreter has the module, whichever comes first in the path.
        let mut nbdsh = Command::new("/usr/bin/python3");
        let seconds = output(nbdsh.args(["-m", "nbd", "-u", &self.target().uri(), "-c", COMMITS]))?;
        Ok((seconds.trim().parse::<f64>()? / round_trip.as_secs_f64()) as u32)
    }

    fn target(&self) -> Target {
        Target::Nbd {
            socket: self.sockets.path().join(VOLUME),
            export: VOLUME.into(),
        }
    }
}

/// A client that a disk's socket refuses falls back to TCP, and so bypasses the delay.
fn wait_listening(socket: &Path) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(60);
    while let Err(error) = UnixStream::connect(socket) {
        ensure!(
            Instant::now() < deadline,
            "cannot connect to {}: {error}",
            socket.display()
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}
