//! A cluster of two daemons with sparse disks, and the counters of the first.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use procfs::process::Process;
use serde_json::Value;
use tempfile::TempDir;

use crate::harness::cluster::{Cluster, Server};
use crate::harness::fio::{self, Running, Target};

pub(super) const LOG_BYTES: u64 = 256 << 20;
const WAIT_MAX: Duration = Duration::from_secs(900);
/// Longer than write-back waits on an idle disk.
const QUIET: Duration = Duration::from_millis(2500);

/// What the kernel has counted for the measured daemon since it started, in bytes.
#[derive(Clone, Copy)]
pub(super) struct Counters {
    pub read: f64,
    pub written: f64,
    /// Anonymous resident memory.
    pub memory: f64,
}

pub(super) struct Rig {
    /// First, so that it stops before the cluster.
    client: Option<(Server, Target)>,
    pub cluster: Cluster,
    sockets: TempDir,
    directory: PathBuf,
}

impl Rig {
    pub fn start(directory: &Path, disk_gib: u64) -> Result<Self> {
        let options = format!(
            "--daemons 2 --members 1 --sparse --disk-size {disk_gib}GiB --log-size {LOG_BYTES} --scrub-interval 0"
        );
        let cluster = Cluster::up(directory, &Vec::from_iter(options.split(' ')))?;
        let rig = Self {
            client: None,
            cluster,
            sockets: tempfile::tempdir()?,
            directory: directory.to_owned(),
        };
        rig.ashlar("pool create main --replicas 2 --overprovision 1000000")?;
        rig.wait_for("cluster status", |status| {
            status["feature_level"] == status["this_program_speaks"]
        })?;
        Ok(rig)
    }

    pub fn ashlar(&self, line: &str) -> Result<Value> {
        self.cluster.run(line)
    }

    /// Repeats a command until its output satisfies a condition.
    pub fn wait_for(&self, line: &str, is_done: impl Fn(&Value) -> bool) -> Result<()> {
        let start = Instant::now();
        while !is_done(&self.ashlar(line)?) {
            ensure!(
                start.elapsed() < WAIT_MAX,
                "timed out waiting on `ashlar {line}`"
            );
            std::thread::sleep(Duration::from_millis(300));
        }
        Ok(())
    }

    pub fn disks(&self) -> [PathBuf; 2] {
        [1, 2].map(|daemon| {
            self.directory
                .join(format!("disks/daemon-{daemon}-disk-1.img"))
        })
    }

    /// Starts the stopped processes, and waits until the disks are open and at rest.
    pub fn start_all(&self) -> Result<Counters> {
        self.ashlar(&format!("dev up --ready-timeout {}", WAIT_MAX.as_secs()))?;
        self.at_rest()
    }

    pub fn stop_all(&mut self) -> Result<()> {
        self.detach();
        self.at_rest()?;
        self.ashlar("dev down").map(drop)
    }

    pub fn attach(&mut self, volume: &str) -> Result<()> {
        self.detach();
        self.client = Some(self.serve(volume)?);
        Ok(())
    }

    /// Starts a client besides the rig's own.
    pub fn serve(&self, volume: &str) -> Result<(Server, Target)> {
        let (export, socket) = (volume.to_owned(), self.sockets.path().join(volume));
        let server = Server::nbd_client(
            &self.cluster,
            &[(export.clone(), socket.clone())],
            &self.directory.with_extension(format!("{volume}.log")),
        )?;
        Ok((server, Target::Nbd { socket, export }))
    }

    pub fn detach(&mut self) {
        self.client = None;
    }

    pub fn kill_client(&mut self) {
        if let Some((server, _)) = self.client.take() {
            server.kill();
        }
    }

    fn target(&self) -> Result<&Target> {
        Ok(&self.client.as_ref().context("no volume is attached")?.1)
    }

    /// Runs fio on the attached volume, by default with 4 KiB at depth 32.
    pub fn fio(&self, line: &str) -> Result<()> {
        self.fio_on(self.target()?, line)
    }

    pub fn fio_on(&self, target: &Target, line: &str) -> Result<()> {
        // The run time extends the harness's timeout, but fio succeeds when it runs out.
        let line = format!("{line} --runtime={}", WAIT_MAX.as_secs());
        let start = Instant::now();
        fio::run(self.sockets.path(), "load", &fio_options(target, &line))?;
        ensure!(start.elapsed() < WAIT_MAX, "`fio {line}` timed out");
        Ok(())
    }

    pub fn start_fio(&self, line: &str) -> Result<Running> {
        Running::start(
            self.sockets.path(),
            "load",
            &fio_options(self.target()?, line),
        )
    }

    pub fn counters(&self) -> Result<Counters> {
        let pid = *self
            .cluster
            .pids("daemon-1")?
            .first()
            .context("daemon-1 is not running")?;
        let process = Process::new(pid.try_into()?)?;
        let (io, memory_kib) = (process.io()?, process.status()?.rssanon.unwrap_or(0));
        Ok(Counters {
            read: io.read_bytes as f64,
            written: io.write_bytes as f64,
            memory: (memory_kib << 10) as f64,
        })
    }

    /// The counters once the daemon has stopped reading and writing.
    pub fn at_rest(&self) -> Result<Counters> {
        let start = Instant::now();
        loop {
            let before = self.counters()?;
            std::thread::sleep(QUIET);
            let after = self.counters()?;
            if (after.read, after.written) == (before.read, before.written) {
                return Ok(before);
            }
            ensure!(start.elapsed() < WAIT_MAX, "daemon-1 never becomes idle");
        }
    }

    /// The space in use on the fuller disk.
    pub fn used_bytes(&self) -> Result<f64> {
        let disks = self.ashlar("disk list")?;
        let used = disks
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|disk| disk["used_bytes"].as_f64());
        used.reduce(f64::max)
            .context("`ashlar disk list` returned no disks")
    }
}

fn fio_options(target: &Target, line: &str) -> Vec<String> {
    let words = ["--name=load", "--bs=4k", "--iodepth=32"]
        .into_iter()
        .chain(line.split(' '));
    words.map(str::to_owned).chain(target.options()).collect()
}
