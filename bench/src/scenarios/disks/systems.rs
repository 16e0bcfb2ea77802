//! The systems that run on modelled disks.

use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tempfile::{TempDir, TempPath};

use super::commits::DATABASE_BYTES;
use crate::harness::ceph::{Ceph, Packages};
use crate::harness::cluster::{Cluster, Server, Transport};
use crate::harness::fio::Target;
use crate::harness::programs::Programs;
use crate::host::delay;
use crate::host::modelled_disk::ModelledDisk;

const VOLUME: &str = "bench";
/// The part of a sector cache that is never compressed, and the data that it covers.
const RAW_CACHE_MIB: u64 = 4;
const RAW_COVERED_MIB: u64 = 512;
/// The data that each further MiB covers: the metadata of a block compresses to 8 bytes here.
const COVERED_MIB_PER_MIB: u64 = 512;

/// The space that the selected jobs need.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// The sector cache of each disk, from which the other sizes follow.
    pub cache_mib: u64,
    pub has_large_volume: bool,
    pub databases: usize,
}

impl Sizes {
    /// The data that one disk's sector cache covers.
    pub fn covered_bytes(self) -> u64 {
        (RAW_COVERED_MIB + (self.cache_mib - RAW_CACHE_MIB) * COVERED_MIB_PER_MIB) << 20
    }

    /// The size of the large volume, on which fio runs. Three caches together cover it.
    pub fn volume_bytes(self) -> u64 {
        self.covered_bytes() * 5 / 2
    }

    pub fn wal_bytes(self) -> u64 {
        self.volume_bytes() / 32
    }

    fn disk_bytes(self) -> u64 {
        2 * self.volume_bytes() + self.databases as u64 * DATABASE_BYTES
    }
}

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
    pub fn bare(sizes: Sizes) -> Result<Self> {
        Ok(Self::Bare(Box::new(ModelledDisk::new(sizes.disk_bytes())?)))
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

    /// The large volume.
    pub fn target(&self) -> Target {
        match self {
            Self::Bare(disk) => Target::File(disk.path().to_owned()),
            Self::Ashlar(ashlar) => ashlar.export(VOLUME),
            Self::Ceph { .. } => Target::Rbd,
        }
    }

    /// The device of a database, and its offset there. Ceph has no databases.
    pub fn database(&self, number: usize) -> Option<(Target, u64)> {
        match self {
            Self::Bare(_) => Some((self.target(), number as u64 * DATABASE_BYTES)),
            Self::Ashlar(ashlar) => Some((ashlar.database(number), 0)),
            Self::Ceph { .. } => None,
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
        let mut was_degraded = false;
        for volume in &ashlar.volumes {
            let (in_sync, total) = ashlar.cluster.redundancy(volume)?;
            if in_sync < total {
                was_degraded = true;
                (ashlar.cluster).wait_redundant(volume, Duration::from_secs(300))?;
            }
        }
        Ok(was_degraded)
    }
}

/// A cluster whose volumes have three replicas, and a client each. Its fields are dropped in order.
pub struct Ashlar {
    clients: Vec<Server>,
    relays: Option<TempDir>,
    cluster: Cluster,
    volumes: Vec<String>,
    /// The clients' logs differ from this path in their extension.
    log: PathBuf,
    sockets: TempDir,
    _programs: TempDir,
}

impl Ashlar {
    pub fn start(name: &str, build: &Programs, sizes: Sizes, work: &Path) -> Result<Self> {
        let directory = TempDir::with_prefix_in("programs.", work)?;
        let programs = build.with_cache(sizes.cache_mib, directory.path())?;
        let options = [
            &format!("--disk-size={}", sizes.disk_bytes()),
            &format!("--log-size={}", sizes.wal_bytes()),
            "--scrub-interval=0",
            // The files only hold the format until it moves to the modelled disks.
            "--sparse",
        ];
        let mut cluster = Cluster::measured_with(programs, work, name, &options)?;
        cluster.move_to_modelled_disks()?;
        cluster.run("pool create main")?;
        let large = (sizes.has_large_volume).then(|| (VOLUME.to_owned(), sizes.volume_bytes()));
        let databases = (0..sizes.databases).map(|n| (database_volume(n), DATABASE_BYTES));
        let mut volumes = Vec::new();
        for (volume, bytes) in large.into_iter().chain(databases) {
            cluster.run(&format!(
                "volume create {volume} --replicas=3 --size={bytes}"
            ))?;
            volumes.push(volume);
        }
        Ok(Self {
            clients: Vec::new(),
            relays: None,
            cluster,
            volumes,
            log: work.join(format!("{name}-client")),
            sockets: tempfile::tempdir()?,
            _programs: directory,
        })
    }

    /// Starts new clients, which reach the disks of other nodes with a delay.
    pub fn serve(&mut self, round_trip: Duration) -> Result<()> {
        self.clients.clear();
        let relays = self.relays.insert(tempfile::tempdir()?).path();
        for (socket, is_local) in self.cluster.disk_sockets()? {
            wait_listening(&socket)?;
            let front = relays.join(socket.file_name().unwrap_or_default());
            match is_local || round_trip.is_zero() {
                true => symlink(socket, front)?,
                false => delay::relay(&front, socket, round_trip)?,
            }
        }
        let option = format!("--local-sockets={}", relays.display());
        for volume in &self.volumes {
            self.clients.push(Server::client(
                &self.cluster,
                &[(volume.clone(), self.sockets.path().join(volume))],
                Transport::Tcp,
                &[&option],
                &self.log.with_extension(format!("{volume}.log")),
            )?);
        }
        Ok(())
    }

    /// The volume of a database.
    pub fn database(&self, number: usize) -> Target {
        self.export(&database_volume(number))
    }

    fn export(&self, volume: &str) -> Target {
        Target::Nbd {
            socket: self.sockets.path().join(volume),
            export: volume.into(),
        }
    }
}

fn database_volume(number: usize) -> String {
    format!("database-{number}")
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
