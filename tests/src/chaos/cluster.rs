//! A cluster whose every process has a machine (a network namespace) to itself, on real disk files.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::network::{Host, Network};
use super::process::Process;

/// Metadata members.
pub const MEMBERS: usize = 3;
/// Storage daemons, one disk each.
pub const DAEMONS: usize = 5;
/// Machines on which volumes are used.
pub const CLIENTS: usize = 8;
/// The port of a storage daemon's disk.
pub const DATA_PORT: u16 = 7301;
/// Bytes of a disk: small, so that it can be filled.
const DISK_SIZE: &str = "1GiB";
/// Seconds without a daemon after which its replicas get others: some faults are longer, most are shorter.
const REPLACE_AFTER: &str = "20";
/// Seconds between two scrubs of a volume.
const SCRUB_INTERVAL: &str = "60";
/// Seconds that a command of the administration may take.
const COMMAND_TIMEOUT: &str = "15";

/// The cluster's files, machines and how its processes are started. They belong to whoever asked for them.
#[derive(Debug)]
pub struct Cluster {
    directory: PathBuf,
    programs: PathBuf,
    network: Mutex<Network>,
    clock: Option<PathBuf>,
}

impl Cluster {
    /// Makes machines and disks.
    ///
    /// # Errors
    /// If the machine has no network namespaces, or no room for the disks.
    pub fn new(directory: &Path) -> Result<Self> {
        let own = std::env::current_exe()?;
        let programs = own.parent().context("the program has no directory")?;
        let numbered =
            |letter: char, count: usize| (1..=count).map(move |n| format!("{letter}{n}"));
        let mut names: Vec<String> = numbered('m', MEMBERS).collect();
        names.extend(numbered('d', DAEMONS));
        names.extend(numbered('c', CLIENTS));
        names.push("admin".to_owned());
        for part in ["disks", "faults", "logs", "clocks"] {
            std::fs::create_dir_all(directory.join(part))?;
        }
        let mut cluster = Self {
            directory: directory.to_owned(),
            programs: programs.to_owned(),
            network: Mutex::new(Network::new(&names)?),
            clock: None,
        };
        cluster.clock = cluster.clock_library()?;
        for daemon in 0..DAEMONS {
            let output = Command::new(cluster.program("storage-daemon")?)
                .arg("format")
                .arg(cluster.disk(daemon))
                .args(["--size", DISK_SIZE])
                .output()?;
            let said = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "format: {}", said.trim());
        }
        Ok(cluster)
    }

    /// The library that moves the wall clocks; none where nothing compiles C.
    fn clock_library(&self) -> Result<Option<PathBuf>> {
        let (source, library) = (
            self.directory.join("clock.c"),
            self.directory.join("clock.so"),
        );
        std::fs::write(&source, include_str!("clock.c"))?;
        let compiled = Command::new("cc")
            .args(["-shared", "-fPIC", "-O2", "-o"])
            .arg(&library)
            .arg(&source)
            .stderr(Stdio::null())
            .status();
        Ok(compiled.is_ok_and(|s| s.success()).then_some(library))
    }

    /// A program of this build.
    ///
    /// # Errors
    /// If it is not beside this one.
    pub fn program(&self, name: &str) -> Result<PathBuf> {
        let path = self.programs.join(name);
        let text = "build all programs of the workspace first: `cargo build --workspace`";
        ensure!(path.is_file(), "{} is missing: {text}", path.display());
        Ok(path)
    }

    /// Where the cluster's files are.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The file of a daemon's disk.
    pub fn disk(&self, daemon: usize) -> PathBuf {
        self.directory
            .join(format!("disks/daemon-{}.img", daemon + 1))
    }

    /// The machine of a metadata member, from 0.
    pub fn member_host(&self, member: usize) -> Host {
        Host(member)
    }

    /// The machine of a storage daemon, from 0.
    pub fn daemon_host(&self, daemon: usize) -> Host {
        Host(MEMBERS + daemon)
    }

    /// A machine on which volumes are used, from 0.
    pub fn client_host(&self, client: usize) -> Host {
        Host(MEMBERS + DAEMONS + client)
    }

    /// The network, to hurt it.
    pub fn network(&self) -> MutexGuard<'_, Network> {
        self.network.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn address(&self, host: Host, port: u16) -> String {
        format!("{}:{port}", self.network().address(host))
    }

    /// Addresses of the metadata members.
    pub fn metadata(&self) -> String {
        let all = (0..MEMBERS).map(|m| self.address(self.member_host(m), 7101));
        all.collect::<Vec<_>>().join(",")
    }

    /// The file with a machine's clock error, in nanoseconds.
    fn clock_of(&self, host: Host) -> PathBuf {
        self.directory
            .join("clocks")
            .join(self.network().name(host))
    }

    /// Sets a machine's wall clock so many seconds ahead of the true time. False where clocks cannot be moved.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn set_clock(&self, host: Host, seconds_ahead: i64) -> Result<bool> {
        use std::os::unix::fs::FileExt as _;
        if self.clock.is_none() {
            return Ok(false);
        }
        let path = self.clock_of(host);
        let file = std::fs::File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        file.write_all_at(&(seconds_ahead * 1_000_000_000).to_ne_bytes(), 0)?;
        Ok(true)
    }

    /// Lets operations of a daemon's disk fail (see `ashlar_platform::disk`); `None`: no more.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn set_disk_faults(&self, daemon: usize, operations: Option<&str>) -> Result<()> {
        let disk = self.disk(daemon);
        let name = disk.file_name().context("a disk has a name")?;
        let list = self.directory.join("faults").join(name);
        match operations {
            Some(operations) => {
                // Whole or not at all.
                let beside = list.with_extension("new");
                std::fs::write(&beside, operations)?;
                std::fs::rename(beside, list)?;
            }
            None if list.exists() => std::fs::remove_file(list)?,
            None => {}
        }
        Ok(())
    }

    /// What starts any program on a machine.
    fn command(&self, host: Host) -> Command {
        let mut command = self.network().command(host);
        // The network is the cluster's own: nobody else reaches it.
        command.env("ASHLAR_INSECURE", "true");
        command
    }

    /// What starts a process of the cluster on a machine.
    ///
    /// # Errors
    /// If the machine's clock cannot be made.
    pub fn starter(&self, host: Host) -> Result<Command> {
        let mut command = self.command(host);
        command.env("ASHLAR_DISK_FAULTS", self.directory.join("faults"));
        command.env("RUST_BACKTRACE", "1");
        command.env("ASHLAR_IO_THREADS", "2");
        if let Some(library) = &self.clock {
            let clock = self.clock_of(host);
            if !clock.exists() {
                self.set_clock(host, 0)?;
            }
            // Behind the programs that lead to it: their libraries are none of our business.
            command.arg("env");
            command.arg(format!("LD_PRELOAD={}", library.display()));
            command.arg(format!("ASHLAR_CLOCK={}", clock.display()));
        }
        Ok(command)
    }

    fn log(&self, name: &str) -> PathBuf {
        self.directory.join(format!("logs/{name}.log"))
    }

    /// A metadata member, from 0.
    ///
    /// # Errors
    /// If its program is missing.
    pub fn member(&self, member: usize) -> Result<Process> {
        let name = format!("metadata-{}", member + 1);
        let all = (0..MEMBERS)
            .map(|m| format!("{}={}", m + 1, self.address(self.member_host(m), 7101)))
            .collect::<Vec<_>>()
            .join(",");
        let process = Process::new(&name, self.program("metadata-raft")?, self.log(&name));
        Ok(process
            .args(["--id", &(member + 1).to_string()])
            .args(["--listen", &self.address(self.member_host(member), 7101)])
            .args(["--data".into(), self.directory.join(&name)])
            .args(["--bootstrap", &all, "--replace-after", REPLACE_AFTER])
            .args(["--scrub-interval", SCRUB_INTERVAL]))
    }

    /// A storage daemon, from 0.
    ///
    /// # Errors
    /// If its program is missing.
    pub fn daemon(&self, daemon: usize) -> Result<Process> {
        let name = format!("daemon-{}", daemon + 1);
        let host = self.daemon_host(daemon);
        let process = Process::new(&name, self.program("storage-daemon")?, self.log(&name));
        Ok(process
            .args(["serve", "--metadata", &self.metadata()])
            .args(["--node-name", &format!("node-{}", daemon + 1)])
            .args(["--data-dir".into(), self.directory.join(&name)])
            .args(["--admin-listen", &self.address(host, 7201)])
            .args(["--data-listen", &self.address(host, DATA_PORT)])
            .args(["--disk".into(), self.disk(daemon)]))
    }

    /// A client that serves a volume (taken over from whoever has it) or a snapshot on a unix socket.
    ///
    /// # Errors
    /// If its program is missing.
    pub fn client(&self, name: &str, what: [&str; 2], socket: &Path) -> Result<Process> {
        let process = Process::new(name, self.program("nbd-client")?, self.log(name));
        let process = process
            .args(["serve", "--metadata", &self.metadata()])
            .args(what)
            .args(["--socket".into(), socket.to_owned()]);
        Ok(match what {
            ["--volume", _] => process.args(["--force"]),
            _ => process,
        })
    }

    /// The panics that the logs tell of.
    ///
    /// # Errors
    /// If the logs cannot be read.
    pub fn panics(&self) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(self.directory.join("logs"))? {
            let path = entry?.path();
            let text = std::fs::read(&path)?;
            let text = String::from_utf8_lossy(&text);
            let mut lines = text.lines();
            while let Some(line) = lines.next() {
                if line.contains(" panicked at ") {
                    let message = lines.next().unwrap_or_default();
                    found.push(format!("{}: {line} {message}", path.display()));
                }
            }
        }
        Ok(found)
    }

    /// Runs `ashlar`, as an operator does, and reads its JSON.
    ///
    /// # Errors
    /// What it said.
    pub fn ashlar(&self, arguments: &[&str]) -> Result<Value> {
        let admin = Host(MEMBERS + DAEMONS + CLIENTS);
        let mut command = self.command(admin);
        let output = command
            .arg(self.program("ashlar")?)
            .args(["-o", "json", "--timeout", COMMAND_TIMEOUT, "--metadata"])
            .arg(self.metadata())
            .args(arguments)
            .stdin(Stdio::null())
            .output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        let first = said.lines().next().unwrap_or_default();
        ensure!(
            output.status.success(),
            "ashlar {}: {first}",
            arguments.join(" ")
        );
        serde_json::from_slice(&output.stdout).with_context(|| format!("ashlar {arguments:?}"))
    }
}
