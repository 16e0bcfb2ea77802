//! A private Ceph cluster: one monitor, three BlueStore OSDs on files, and one RBD image.
//!
//! Invariants:
//! - Every Ceph process and fio reads only this cluster's configuration, so a real cluster that
//!   the machine knows is never contacted.
//! - The daemons are children of this process, and listen only on loopback.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::harness::cluster::Server;
use crate::harness::programs::output;

/// The name of both the pool and the image.
pub const NAME: &str = "ashlar-bench";
const OSDS: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Debian's Ceph packages, unpacked or installed below a directory.
#[derive(Clone, Debug)]
pub struct Packages(PathBuf);

impl Packages {
    /// Fails unless `root` has the programs.
    pub fn at(root: &str) -> Result<Self> {
        let packages = Self(std::path::absolute(root)?);
        for name in ["ceph", "ceph-mon", "ceph-osd", "rbd"] {
            let path = packages.program(name);
            ensure!(
                path.is_file(),
                "{} is missing; `make bench-setup` unpacks Ceph",
                path.display()
            );
        }
        Ok(packages)
    }

    fn program(&self, name: &str) -> PathBuf {
        self.0.join("usr/bin").join(name)
    }

    fn libraries(&self) -> String {
        let architecture = std::env::consts::ARCH;
        format!("{}/usr/lib/{architecture}-linux-gnu", self.0.display())
    }
}

/// Points a Ceph client or daemon at the cluster in `work`.
pub fn configure(command: &mut Command, work: &Path) {
    command
        .env("CEPH_CONF", work.join("ceph/ceph.conf"))
        .env_remove("CEPH_ARGS");
}

/// A running cluster, stopped when dropped.
#[derive(Debug)]
pub struct Ceph {
    packages: Packages,
    work: PathBuf,
    /// In the order in which they stop: an OSD reports its shutdown to the monitor.
    daemons: Vec<Server>,
}

impl Ceph {
    /// The OSDs' files, which the caller creates.
    pub fn devices(work: &Path) -> [PathBuf; OSDS] {
        std::array::from_fn(|id| work.join(format!("ceph-{id}.img")))
    }

    /// Creates the cluster on [`Self::devices`], with an image that has three replicas.
    pub fn start(packages: &Packages, work: &Path, image_bytes: u64) -> Result<Self> {
        let directory = work.join("ceph");
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        fs::create_dir(&directory)?;
        let monitor = format!("v2:{}", TcpListener::bind("127.0.0.1:0")?.local_addr()?);
        let configuration = format!(
            include_str!("ceph.conf"),
            fsid = uuid()?,
            monitor = monitor,
            work = work.display(),
            libraries = packages.libraries(),
        );
        fs::write(directory.join("ceph.conf"), configuration)?;
        let mut ceph = Self {
            packages: packages.clone(),
            work: work.to_owned(),
            daemons: Vec::new(),
        };
        ceph.add_daemon("ceph-mon", "a", ["--public-addr", &monitor])?;
        for id in 0..OSDS {
            let (id, uuid) = (id.to_string(), uuid()?);
            fs::create_dir(directory.join(format!("osd-{id}")))?;
            ceph.run("ceph", &["osd", "new", &uuid, &id])?;
            ceph.add_daemon("ceph-osd", &id, ["--osd-uuid", &uuid])?;
        }
        ceph.wait_for_osds()?;
        ceph.run("ceph", &["osd", "pool", "create", NAME, "32"])?;
        let size = format!("--size={}M", image_bytes >> 20);
        ceph.run("rbd", &["create", &size, "--pool", NAME, NAME])?;
        Ok(ceph)
    }

    /// The version line of the OSDs.
    pub fn version(&self) -> Result<String> {
        Ok(self.run("ceph-osd", &["--version"])?.trim().to_owned())
    }

    /// The pids of the daemons.
    pub fn pids(&self) -> Vec<u32> {
        self.daemons.iter().map(Server::pid).collect()
    }

    fn add_daemon(&mut self, program: &str, id: &str, [option, value]: [&str; 2]) -> Result<()> {
        self.run(program, &["--id", id, "--mkfs", option, value])?;
        let command = self.command(program, &["--id", id, "--foreground"]);
        let log = self.work.join(format!("ceph/{program}-{id}.out"));
        self.daemons.insert(0, Server::spawn(command, &log)?);
        Ok(())
    }

    fn wait_for_osds(&self) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let status = self.run("ceph", &["osd", "stat", "--format=json"])?;
            if serde_json::from_str::<Value>(&status)?["num_up_osds"] == OSDS {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "Ceph's OSDs are not up after {START_TIMEOUT:?}; see the logs in {}/ceph",
                self.work.display()
            );
            std::thread::sleep(Duration::from_secs(2));
        }
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        output(&mut self.command(program, arguments))
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let libraries = self.packages.libraries();
        let modules = self.packages.0.join("usr/lib/python3/dist-packages");
        let mut command = Command::new(self.packages.program(program));
        command
            .args(arguments)
            .env("LD_LIBRARY_PATH", format!("{libraries}:{libraries}/ceph"))
            .env("PYTHONPATH", modules)
            .stdin(Stdio::null());
        configure(&mut command, &self.work);
        command
    }
}

fn uuid() -> Result<String> {
    let line = fs::read_to_string("/proc/sys/kernel/random/uuid")?;
    Ok(line.trim().to_owned())
}
