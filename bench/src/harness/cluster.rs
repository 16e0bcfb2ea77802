//! A development cluster and its clients.

use std::io::Read as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

use crate::harness::programs::Programs;
use crate::host::disk_idle;
use crate::host::loop_device::LoopDevice;
use crate::host::modelled_disk::ModelledDisk;

/// First bytes of every NBD server.
const NBD_MAGIC: &[u8; 8] = b"NBDMAGIC";
/// Pause between two looks.
const POLL: Duration = Duration::from_millis(20);
/// Longest wait for an answer of the metadata, which give up what takes longer than a few seconds themselves.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// With less left, the data of earlier clusters go before another one is made: the largest takes 50 GiB.
const ROOM_MIN: u64 = 64 << 30;
/// Where programs find out whom to send traces.
const TRACES: &str = "ASHLAR_TRACES";
/// Ending of the directories whose data nobody needs to look at.
const DONE: &str = "done";

/// How a client reaches the disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    /// Unix sockets for local disks, and TCP for the others.
    Unix,
    /// Loopback TCP.
    Tcp,
}

/// Runs the `ashlar` command on the cluster in a directory and reads its JSON.
fn ashlar(
    programs: &Programs,
    directory: &Path,
    arguments: &[&str],
    traces: Option<&str>,
) -> Result<Value> {
    let program = programs.path("ashlar")?;
    let output = Command::new(&program)
        .env_remove("ASHLAR_METADATA")
        .env_remove(TRACES)
        .envs(traces.map(|collector| (TRACES, collector)))
        .args(["-o", "json", "--dir"])
        .arg(directory)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {}", program.display()))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        bail!("ashlar {}: {}", arguments.join(" "), said.trim());
    }
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("cannot parse the output of ashlar {}", arguments.join(" ")))
}

/// Deletes the clusters below a directory of which nobody needs the data; or all, also those that still run because who measured them
/// was killed.
pub fn delete(work: &Path, all: bool) -> Result<()> {
    for entry in std::fs::read_dir(work)? {
        let directory = entry?.path();
        let done = directory.extension().is_some_and(|ending| ending == DONE);
        if (all || done) && directory.join("cluster.json").exists() {
            ashlar(
                &Programs::own()?,
                &directory,
                &["dev", "down", "--purge"],
                None,
            )?;
        }
    }
    Ok(())
}

/// Links the sockets of all disks of a cluster into one directory, as if one storage daemon served them.
fn gather_sockets(directory: &Path) -> Result<PathBuf> {
    let run = directory.join("run");
    let nodes: Vec<_> = std::fs::read_dir(&run)?.collect::<std::io::Result<_>>()?;
    let all = run.join("all");
    std::fs::create_dir(&all).with_context(|| format!("cannot create {}", all.display()))?;
    for node in nodes {
        for socket in std::fs::read_dir(node.path())? {
            let socket = socket?;
            std::os::unix::fs::symlink(socket.path(), all.join(socket.file_name()))?;
        }
    }
    Ok(all)
}

/// A cluster in a directory; stopped when dropped. Its data and logs stay then: to be looked at after an error, until the next run; after
/// [`Cluster::discard_data`], until all is measured.
#[derive(Debug)]
pub struct Cluster {
    programs: Programs,
    directory: PathBuf,
    /// Addresses of the metadata members, with commas.
    pub metadata: String,
    /// Where clients find the sockets of the disks that are on their machine.
    sockets: PathBuf,
    /// Collector that whatever is started sends traces to.
    traces: Option<String>,
    keep: bool,
    /// The loop devices that its disks are on, if any.
    devices: Vec<LoopDevice>,
    /// Its modelled disks, if any.
    pub modelled: Vec<ModelledDisk>,
}

impl Cluster {
    /// A cluster to be measured, in the directory `name` of `work`. Its daemons are on one machine and so are its clients, who reach
    /// every disk over a unix socket: what loopback costs is not what a network costs.
    pub fn measured(work: &Path, name: &str, options: &[&str]) -> Result<Self> {
        Self::measured_with(Programs::own()?, work, name, options)
    }

    /// As [`Self::measured`], from the binaries of any build.
    pub fn measured_with(
        programs: Programs,
        work: &Path,
        name: &str,
        options: &[&str],
    ) -> Result<Self> {
        let space = rustix::fs::statvfs(work)?;
        if space.f_bavail * space.f_frsize < ROOM_MIN {
            delete(work, false)?;
            disk_idle::wait(work);
        }
        let mut cluster = Self::start(programs, &work.join(name), options)?;
        cluster.sockets = gather_sockets(&cluster.directory)?;
        Ok(cluster)
    }

    /// As [`Self::measured`], with disks whose space is allocated, no scrubs, and the pool `main`.
    pub fn with_pool(work: &Path, name: &str) -> Result<Self> {
        let options = [
            "--disk-size",
            "4GiB",
            "--preallocate",
            "--scrub-interval",
            "0",
        ];
        let cluster = Self::measured(work, name, &options)?;
        cluster.ashlar(&["pool", "create", "main"])?;
        Ok(cluster)
    }

    /// Removes what an earlier run left in the directory, and starts a new cluster there. To its clients only the first daemon is on
    /// their machine.
    pub fn up(directory: &Path, options: &[&str]) -> Result<Self> {
        Self::start(Programs::own()?, directory, options)
    }

    fn start(programs: Programs, directory: &Path, options: &[&str]) -> Result<Self> {
        let mut cluster = Self {
            programs,
            directory: directory.to_owned(),
            metadata: String::new(),
            sockets: directory.join("run/node-1"),
            traces: None,
            keep: true,
            devices: Vec::new(),
            modelled: Vec::new(),
        };
        cluster.ashlar(&["dev", "down", "--purge"])?;
        let mut arguments = vec!["dev", "up"];
        arguments.extend_from_slice(options);
        let view = cluster.ashlar(&arguments)?;
        let members = view["metadata"]
            .as_array()
            .context("`ashlar dev up` returned no metadata addresses")?;
        let members: Vec<&str> = members.iter().filter_map(Value::as_str).collect();
        cluster.metadata = members.join(",");
        Ok(cluster)
    }

    /// Stops all processes and starts them again; they, and clients that are started from now on, send traces to this collector, or to none.
    pub fn restart(&mut self, traces: Option<&str>) -> Result<()> {
        self.ashlar(&["dev", "down"])?;
        self.traces = traces.map(str::to_owned);
        self.ashlar(&["dev", "up"])?;
        Ok(())
    }

    /// Restarts the cluster with each disk file behind a loop device.
    pub fn move_to_loop_devices(&mut self, sector_bytes: u32) -> Result<()> {
        self.devices = self.replace_disks(|file| LoopDevice::replace(file, sector_bytes))?;
        self.ashlar(&["dev", "up"]).map(drop)
    }

    /// Restarts the cluster on modelled disks, which have no profile yet.
    pub fn move_to_modelled_disks(&mut self) -> Result<()> {
        self.modelled = self.replace_disks(ModelledDisk::replace)?;
        self.ashlar(&["dev", "up"]).map(drop)
    }

    fn replace_disks<T>(&self, replace: impl Fn(&Path) -> Result<T>) -> Result<Vec<T>> {
        self.ashlar(&["dev", "down"])?;
        let disks: Vec<_> = std::fs::read_dir(self.directory.join("disks"))?.collect();
        disks
            .into_iter()
            .map(|disk| replace(&disk?.path()))
            .collect()
    }

    /// The socket of each disk, and whether it is on the clients' node.
    pub fn disk_sockets(&self) -> Result<Vec<(PathBuf, bool)>> {
        let sockets = std::fs::read_dir(&self.sockets)?.map(|entry| {
            let socket = entry?.path().canonicalize()?;
            let is_local = socket.parent().is_some_and(|node| node.ends_with("node-1"));
            Ok((socket, is_local))
        });
        sockets.collect()
    }

    /// The option with which a client authenticates, or does not.
    fn security_option(&self) -> String {
        match self.directory.join("tls/admin") {
            admin if admin.exists() => format!("--tls-dir={}", admin.display()),
            _ => "--insecure".to_owned(),
        }
    }

    /// Runs an `ashlar` command whose arguments contain no spaces.
    pub fn run(&self, line: &str) -> Result<Value> {
        self.ashlar(&Vec::from_iter(line.split(' ')))
    }

    /// A client of the metadata, connected.
    pub fn client(&self, runtime: &Runtime) -> Result<MetadataClient<Channel>> {
        let first = self.metadata.split(',').next().unwrap_or_default();
        let endpoint = Endpoint::from_shared(format!("http://{first}"))?.timeout(ANSWER_LIMIT);
        Ok(MetadataClient::new(runtime.block_on(endpoint.connect())?))
    }

    /// Runs the `ashlar` command and reads its JSON.
    pub fn ashlar(&self, arguments: &[&str]) -> Result<Value> {
        ashlar(
            &self.programs,
            &self.directory,
            arguments,
            self.traces.as_deref(),
        )
    }

    /// All is well, nobody needs to look at the data: [`delete`] may have them, once the cluster is dropped. (Not earlier: deleting
    /// gigabytes would disturb the next measurement.)
    pub fn discard_data(&mut self) {
        self.keep = false;
    }

    /// The pids of the processes whose names start so.
    pub fn pids(&self, prefix: &str) -> Result<Vec<u32>> {
        let status = self.ashlar(&["dev", "status"])?;
        let processes = status["processes"]
            .as_array()
            .context("`ashlar dev status` returned no process list")?;
        Ok(processes
            .iter()
            .filter(|p| p["name"].as_str().is_some_and(|n| n.starts_with(prefix)))
            .filter_map(|p| p["pid"].as_u64())
            .filter_map(|pid| u32::try_from(pid).ok())
            .collect())
    }

    /// The name of the process that leads the metadata, as in `metadata-2`.
    pub fn leader(&self) -> Result<String> {
        let status = self.ashlar(&["dev", "status"])?;
        match status["leader_id"].as_u64() {
            Some(id) if id > 0 => Ok(format!("metadata-{id}")),
            _ => bail!("the metadata cluster has no leader"),
        }
    }

    /// Replicas of a volume that are in sync, and all.
    pub fn redundancy(&self, volume: &str) -> Result<(u64, u64)> {
        let shown = self.ashlar(&["volume", "show", volume])?;
        let number = |field: &str| {
            shown[field]
                .as_u64()
                .context("`ashlar volume show` returned no replica count")
        };
        Ok((number("replicas_in_sync")?, number("replicas_total")?))
    }

    /// Waits until all replicas of a volume are in sync; how long it took.
    pub fn wait_redundant(&self, volume: &str, limit: Duration) -> Result<Duration> {
        let start = Instant::now();
        loop {
            // The command may find no leader for a moment.
            if self
                .redundancy(volume)
                .is_ok_and(|(in_sync, total)| in_sync == total)
            {
                return Ok(start.elapsed());
            }
            if start.elapsed() > limit {
                bail!("replicas of volume {volume} are still out of sync after {limit:?}");
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Blocks that the last rebuild of a volume's replica on a node moved.
    pub fn blocks_moved(&self, volume: &str, node: &str) -> Result<u64> {
        let replicas = self.ashlar(&["replica", "list", volume])?;
        let replicas = replicas
            .as_array()
            .context("`ashlar replica list` returned no array")?;
        let mut moved = 0;
        for replica in replicas.iter().filter(|r| r["node"].as_str() == Some(node)) {
            moved += replica["rebuild_blocks_moved"].as_u64().with_context(|| {
                format!("the replica on {node} reports no count of rebuilt blocks")
            })?;
        }
        Ok(moved)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let stopped = self.ashlar(&["dev", "down"]);
        // The kernel reuses the names of detached loop devices, so no link may outlive them.
        let links = std::fs::read_dir(self.directory.join("disks"))
            .into_iter()
            .flatten()
            .flatten();
        for link in links.filter(|entry| entry.path().is_symlink()) {
            let _ = std::fs::remove_file(link.path());
        }
        let left = stopped.and_then(|_| match self.keep {
            true => Ok(()),
            false => Ok(std::fs::rename(
                &self.directory,
                self.directory.with_extension(DONE),
            )?),
        });
        if let Err(e) = left {
            eprintln!("warning: {e:#}");
        }
    }
}

/// A process that is stopped when dropped: asked with SIGTERM, then killed.
#[derive(Debug)]
pub struct Server {
    child: Child,
    name: String,
    log: PathBuf,
}

impl Server {
    /// Starts a program; what it says goes to `log`.
    pub fn start(program: &Path, arguments: &[String], log: &Path) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(arguments);
        Self::spawn(command, log)
    }

    /// Starts a prepared command, with its output in `log`.
    pub fn spawn(mut command: Command, log: &Path) -> Result<Self> {
        let program = PathBuf::from(command.get_program());
        let file = std::fs::File::create(log)?;
        let child = command
            .env_remove(TRACES)
            .env_remove("ASHLAR_LOCAL_SOCKETS")
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        let name = program
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        Ok(Self {
            child,
            name,
            log: log.to_owned(),
        })
    }

    /// `nbd-client serve` for some (volume, socket), as on the machine of the first daemon.
    pub fn nbd_client(
        cluster: &Cluster,
        exports: &[(String, PathBuf)],
        log: &Path,
    ) -> Result<Self> {
        Self::client(cluster, exports, Transport::Unix, &[], log)
    }

    /// The same for one volume, which it shares with others of this machine.
    pub fn sharer(cluster: &Cluster, volume: &str, socket: &Path, log: &Path) -> Result<Self> {
        let exports = [(volume.to_owned(), socket.to_owned())];
        Self::client(
            cluster,
            &exports,
            Transport::Unix,
            &["--share", "127.0.0.1:0"],
            log,
        )
    }

    /// As [`Self::nbd_client`], with a choice of transport and more arguments.
    pub fn client(
        cluster: &Cluster,
        exports: &[(String, PathBuf)],
        transport: Transport,
        more: &[&str],
        log: &Path,
    ) -> Result<Self> {
        let mut arguments = vec![
            "serve".to_owned(),
            cluster.security_option(),
            "--metadata".into(),
            cluster.metadata.clone(),
            "--node".into(),
            "node-1".into(),
        ];
        if transport == Transport::Unix {
            arguments.push(format!("--local-sockets={}", cluster.sockets.display()));
        }
        arguments.extend(more.iter().map(|argument| (*argument).to_owned()));
        if let Some(collector) = &cluster.traces {
            arguments.extend(["--traces".to_owned(), collector.clone()]);
        }
        for (volume, socket) in exports {
            let _ = std::fs::remove_file(socket);
            arguments.extend(["--volume".to_owned(), volume.clone()]);
            arguments.extend(["--socket".to_owned(), socket.display().to_string()]);
        }
        let mut server = Self::start(&cluster.programs.path("nbd-client")?, &arguments, log)?;
        for (_, socket) in exports {
            server.wait_nbd(socket, Duration::from_secs(20))?;
        }
        Ok(server)
    }

    /// `csi-driver --mode controller` on a socket.
    pub fn csi_controller(cluster: &Cluster, socket: &Path, log: &Path) -> Result<Self> {
        let _ = std::fs::remove_file(socket);
        let arguments = [
            "--mode".to_owned(),
            "controller".into(),
            "--insecure".into(),
            "--metadata".into(),
            cluster.metadata.clone(),
            "--endpoint".into(),
            format!("unix://{}", socket.display()),
        ];
        let mut server = Self::start(&cluster.programs.path("csi-driver")?, &arguments, log)?;
        server.wait_for(socket, Duration::from_secs(20), |s| {
            UnixStream::connect(s).is_ok()
        })?;
        Ok(server)
    }

    /// Waits until the socket greets as an NBD server does.
    pub fn wait_nbd(&mut self, socket: &Path, limit: Duration) -> Result<()> {
        self.wait_for(socket, limit, greets)
    }

    /// Waits until `serves` accepts the path.
    pub fn wait_for(
        &mut self,
        socket: &Path,
        limit: Duration,
        serves: fn(&Path) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            if let Some(status) = self.child.try_wait()? {
                bail!("{} exited with {status}: {}", self.name, self.log_tail());
            }
            if serves(socket) {
                return Ok(());
            }
            std::thread::sleep(POLL);
        }
        bail!(
            "{} is not serving {} after {limit:?}: {}",
            self.name,
            socket.display(),
            self.log_tail()
        )
    }

    /// Ends it as a crash would.
    pub fn kill(mut self) {
        // It is reaped when it is dropped.
        let _ = self.child.kill();
    }

    /// Its pid.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    fn log_tail(&self) -> String {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(6)..].join("\n")
    }
}

fn greets(socket: &Path) -> bool {
    let Ok(mut stream) = UnixStream::connect(socket) else {
        return false;
    };
    let mut magic = [0u8; 8];
    stream
        .set_read_timeout(Some(Duration::from_secs(5)))
        .is_ok()
        && stream.read_exact(&mut magic).is_ok()
        && &magic == NBD_MAGIC
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(pid) = i32::try_from(self.child.id())
            .ok()
            .and_then(rustix::process::Pid::from_raw)
        {
            // The child is not reaped yet, so the pid is still its own.
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
        let deadline = Instant::now() + Duration::from_secs(5);
        while Instant::now() < deadline {
            if matches!(self.child.try_wait(), Ok(Some(_))) {
                return;
            }
            std::thread::sleep(POLL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn the_sockets_of_all_nodes_are_found_in_one_place() {
        let cluster = tempfile::tempdir().unwrap();
        for (node, disk) in [("node-1", "a.sock"), ("node-2", "b.sock")] {
            let directory = cluster.path().join("run").join(node);
            std::fs::create_dir_all(&directory).unwrap();
            std::fs::write(directory.join(disk), node).unwrap();
        }
        let all = gather_sockets(cluster.path()).unwrap();
        let read = |disk: &str| std::fs::read_to_string(all.join(disk)).unwrap();
        assert_eq!(
            (read("a.sock"), read("b.sock")),
            ("node-1".into(), "node-2".into())
        );
    }
}
