//! The life of a development cluster: made, started, watched until it is ready, stopped, deleted.

use std::io::Write as _;
use std::net::{IpAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use ashlar_platform::identity::{Identity, Tls};
use ashlar_proto::access::Role;
use ashlar_proto::rpc::daemon::GetStatusRequest;
use ashlar_proto::rpc::metadata as pb;
use rustix::process::Signal;

use crate::certs::Authority;
use crate::client::Metadata;
use crate::dev::problems::last_problem;
use crate::dev::process::{self, Condition, ProcessRecord};
use crate::dev::state::{Name, Spec, State, admin_tls, check_free, tls_directory};
use crate::error::{CliError, Context as _, Result};
use crate::size;

/// Ports are looked for from here; below the kernel's range for outgoing connections (32768), so that a
/// port stays free while its process is down.
const PORT_FIRST: u16 = 20_000;
/// Ports are looked for up to here.
const PORT_LAST: u16 = 32_000;
/// How long a process may take to end by itself.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the kernel may take to end a killed process.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two looks whether the cluster is ready.
const READY_POLL: Duration = Duration::from_millis(50);
/// A development cluster does not live longer.
const CERTIFICATE_DAYS: u32 = 3650;
/// Lines of a log that an error shows.
const LOG_LINES: usize = 8;
/// Lines of a log that are searched for a cause.
const SEARCHED_LINES: usize = 200;

/// A development cluster and where it lives. Whoever has one holds the directory's lock.
#[derive(Debug)]
pub struct DevCluster {
    directory: PathBuf,
    /// What the state file says.
    pub state: State,
    /// Write all of each new disk file before it is formatted.
    pub preallocate: bool,
    /// Reserve no space for new disk files.
    pub sparse: bool,
    /// Bytes of each new disk's log, if not those that its size gives it.
    pub log_bytes: Option<u64>,
    /// It was made just now, so that no client of an older release can hold its feature level back.
    is_new: bool,
    _lock: std::fs::File,
}

/// A certificate for each process and for the administrator, signed by an authority of the cluster's own. What is there stays.
fn make_certificates(directory: &Path, spec: &Spec) -> Result<()> {
    let tls = tls_directory(directory);
    let ca = tls.join("ca");
    let authority = match ca.exists() {
        true => Authority::open(&ca)?,
        false => Authority::create(&ca, CERTIFICATE_DAYS)?,
    };
    let process = |name: Name| {
        let identity = match name {
            Name::Metadata(member) => Identity::new(Role::Metadata, member.to_string()),
            Name::Daemon(daemon) => Identity::new(Role::Node, format!("node-{daemon}")),
        };
        (identity, tls.join(name.to_string()))
    };
    let admin = (Identity::new(Role::Admin, "admin"), admin_tls(directory));
    let all = spec.names().into_iter().map(process).chain([admin]);
    for (identity, place) in all.filter(|(_, place)| !place.exists()) {
        authority.issue(&identity, &[], CERTIFICATE_DAYS, &place, false)?;
    }
    Ok(())
}

impl DevCluster {
    /// The cluster in a directory, which must exist.
    pub fn open(directory: &Path) -> Result<Self> {
        State::load_existing(directory)?;
        let lock = crate::dev::state::lock(directory)?;
        let directory = directory
            .canonicalize()
            .context(|| format!("find {}", directory.display()))?;
        Ok(Self {
            state: State::load_existing(&directory)?,
            preallocate: false,
            sparse: false,
            log_bytes: None,
            is_new: false,
            directory,
            _lock: lock,
        })
    }

    /// The cluster in a directory; made by `spec` if there is none. `spec` gets the existing one.
    pub fn open_or_create(
        directory: &Path,
        spec: impl FnOnce(Option<&Spec>) -> Result<Spec>,
    ) -> Result<Self> {
        let lock = crate::dev::state::lock(directory)?;
        let directory = directory
            .canonicalize()
            .context(|| format!("find {}", directory.display()))?;
        let found = State::load(&directory)?;
        let is_new = found.is_none();
        let state = match found {
            Some(state) => {
                spec(Some(&state.spec))?;
                state
            }
            None => {
                let spec = spec(None)?;
                check_free(&directory, &spec)?;
                State::new(spec)
            }
        };
        // Before anything else is made: what is there from now on is the cluster's.
        state.save(&directory)?;
        for part in ["logs", "disks"] {
            std::fs::create_dir_all(directory.join(part))
                .context(|| format!("create {}", directory.join(part).display()))?;
        }
        if state.spec.tls {
            make_certificates(&directory, &state.spec)?;
        }
        Ok(Self {
            directory,
            state,
            preallocate: false,
            sparse: false,
            log_bytes: None,
            is_new,
            _lock: lock,
        })
    }

    /// Where the cluster lives.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The log of a process.
    pub fn log(&self, name: Name) -> PathBuf {
        self.directory.join("logs").join(format!("{name}.log"))
    }

    /// The record of a process, whether it lives or not.
    pub fn record(&self, name: Name) -> Option<&ProcessRecord> {
        self.state.processes.get(&name.to_string())
    }

    /// What a process does.
    pub fn condition(&self, name: Name) -> Condition {
        self.record(name)
            .map_or(Condition::Stopped, ProcessRecord::condition)
    }

    /// Checks that a name belongs to the cluster.
    pub fn check_name(&self, name: Name) -> Result<()> {
        if self.state.spec.names().contains(&name) {
            return Ok(());
        }
        Err(CliError::not_found(format!("this cluster has no {name}"))
            .hint("`ashlar dev status` shows its processes"))
    }

    /// Starts a process if it is not alive; true if it was started.
    pub fn start(&mut self, name: Name) -> Result<bool> {
        self.check_name(name)?;
        if self.condition(name) != Condition::Stopped {
            return Ok(false);
        }
        let (program, mut arguments) = match name {
            Name::Metadata(n) => (process::sibling("metadata-raft")?, self.member_arguments(n)),
            Name::Daemon(n) => (
                process::sibling("storage-daemon")?,
                self.daemon_arguments(n)?,
            ),
        };
        arguments.extend(self.security_arguments(name));
        if let Some(address) = self.state.spec.metrics_address(name) {
            arguments.extend(["--metrics".to_owned(), address]);
        }
        let record = process::spawn_detached(&program, &arguments, &self.log(name))?;
        self.state.processes.insert(name.to_string(), record);
        self.state.save(&self.directory)?;
        Ok(true)
    }

    /// A certificate of its own, or word that there is none.
    fn security_arguments(&self, name: Name) -> Vec<String> {
        if !self.state.spec.tls {
            return vec!["--insecure".to_owned()];
        }
        let own = tls_directory(&self.directory).join(name.to_string());
        vec!["--tls-dir".to_owned(), own.display().to_string()]
    }

    fn member_arguments(&self, member: u32) -> Vec<String> {
        let spec = &self.state.spec;
        let bootstrap: Vec<String> = spec
            .member_addresses()
            .into_iter()
            .enumerate()
            .map(|(i, address)| format!("{}={address}", i + 1))
            .collect();
        let mut arguments = vec![
            "--id".into(),
            member.to_string(),
            "--listen".into(),
            spec.member_address(member),
            "--data".into(),
            self.directory
                .join(format!("metadata-{member}"))
                .display()
                .to_string(),
            "--bootstrap".into(),
            bootstrap.join(","),
            "--audit-log".into(),
            self.directory
                .join(format!("logs/metadata-{member}.audit"))
                .display()
                .to_string(),
        ];
        if let Some(seconds) = spec.replace_after_seconds {
            arguments.extend(["--replace-after".to_owned(), seconds.to_string()]);
        }
        if let Some(seconds) = spec.local_after_seconds {
            arguments.extend(["--local-after".to_owned(), seconds.to_string()]);
        }
        if let Some(seconds) = spec.scrub_interval_seconds {
            arguments.extend(["--scrub-interval".to_owned(), seconds.to_string()]);
        }
        if let Some(seconds) = spec.ticket_lifetime_seconds {
            arguments.extend(["--ticket-lifetime".to_owned(), seconds.to_string()]);
        }
        arguments
    }

    fn daemon_arguments(&self, daemon: u32) -> Result<Vec<String>> {
        let spec = &self.state.spec;
        let mut arguments = vec![
            "serve".to_owned(),
            "--metadata".into(),
            spec.member_addresses().join(","),
            "--node-name".into(),
            format!("node-{daemon}"),
            "--data-dir".into(),
            self.directory
                .join(format!("daemon-{daemon}"))
                .display()
                .to_string(),
            "--admin-listen".into(),
            spec.admin_address(daemon),
            "--data-listen".into(),
            spec.data_address(daemon),
            // Each daemon stands for a machine of its own.
            "--local-sockets".into(),
            self.directory
                .join(format!("run/node-{daemon}"))
                .display()
                .to_string(),
        ];
        for disk in 1..=spec.disks_per_daemon {
            arguments.push("--disk".into());
            arguments.push(self.formatted_disk(daemon, disk)?.display().to_string());
        }
        Ok(arguments)
    }

    /// The path of a disk file, which is made and formatted if it is not there. It is formatted under
    /// another name first, so that a half-formatted file is never taken for a disk.
    fn formatted_disk(&self, daemon: u32, disk: u32) -> Result<PathBuf> {
        let path = disk_path(&self.directory, daemon, disk);
        if path.exists() {
            return Ok(path);
        }
        let fresh = path.with_extension("new");
        let doing = || format!("format {}", path.display());
        if fresh.exists() {
            std::fs::remove_file(&fresh).context(doing)?;
        }
        if self.preallocate {
            write_zeros(&fresh, self.state.spec.disk_size_bytes).context(doing)?;
        } else if self.sparse {
            let file = create_disk_file(&fresh).context(doing)?;
            file.set_len(self.state.spec.disk_size_bytes)
                .context(doing)?;
        }
        let log_size = self.log_bytes.map(|bytes| format!("--log-size={bytes}"));
        let output = Command::new(process::sibling("storage-daemon")?)
            .arg("format")
            .arg(&fresh)
            .arg("--size")
            .arg(self.state.spec.disk_size_bytes.to_string())
            .args(log_size)
            .stdin(Stdio::null())
            .output()
            .context(doing)?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            return Err(CliError::error(format!("cannot {}: {said}", doing())));
        }
        std::fs::rename(&fresh, &path).context(doing)?;
        Ok(path)
    }

    /// Signals one process, which must be alive.
    pub fn signal(&self, name: Name, signal: Signal) -> Result<()> {
        self.check_name(name)?;
        let record = self.record(name).filter(|r| r.is_alive());
        match record.map(|r| r.signal(signal)).transpose()? {
            Some(true) => Ok(()),
            _ => Err(CliError::conflict(format!("{name} is not running"))
                .hint(format!("start it with `ashlar dev start {name}`"))),
        }
    }

    /// Kills one process with SIGKILL and waits until it is gone.
    pub fn kill(&self, name: Name) -> Result<()> {
        self.signal(name, Signal::KILL)?;
        self.wait_gone(name, KILL_TIMEOUT)
    }

    fn wait_gone(&self, name: Name, timeout: Duration) -> Result<()> {
        let gone = self
            .record(name)
            .is_none_or(|r| r.wait_gone(Instant::now() + timeout));
        if gone {
            return Ok(());
        }
        Err(CliError::unavailable(format!(
            "{name} is still running after {timeout:?}"
        )))
    }

    /// Stops everything, the daemons before the metadata: first asked, then killed. Returns the names of
    /// those that had to be killed.
    pub fn stop_all(&self) -> Result<Vec<Name>> {
        let mut killed = Vec::new();
        let (members, daemons): (Vec<Name>, Vec<Name>) = self
            .state
            .spec
            .names()
            .into_iter()
            .partition(|n| matches!(n, Name::Metadata(_)));
        for group in [daemons, members] {
            let records: Vec<(Name, &ProcessRecord)> = group
                .into_iter()
                .filter_map(|n| self.record(n).map(|r| (n, r)))
                .collect();
            for (_, record) in &records {
                record.signal(Signal::TERM)?;
                // One that is paused would never see it.
                record.signal(Signal::CONT)?;
            }
            let deadline = Instant::now() + STOP_TIMEOUT;
            for (name, record) in records {
                if !record.wait_gone(deadline) {
                    record.signal(Signal::KILL)?;
                    self.wait_gone(name, KILL_TIMEOUT)?;
                    killed.push(name);
                }
            }
        }
        Ok(killed)
    }

    /// Kills everything, at once: nothing that they would write in the end is needed.
    pub fn kill_all(&self) -> Result<()> {
        let names = self.state.spec.names();
        for record in names.iter().filter_map(|name| self.record(*name)) {
            record.signal(Signal::KILL)?;
        }
        let mut names = names.into_iter();
        names.try_for_each(|name| self.wait_gone(name, KILL_TIMEOUT))
    }

    /// Deletes the cluster's files; its processes must be stopped. Other files stay, and the directory
    /// then, too.
    pub fn purge(self) -> Result<()> {
        let spec = &self.state.spec;
        if let Some(name) = spec
            .names()
            .into_iter()
            .find(|n| self.condition(*n) != Condition::Stopped)
        {
            return Err(CliError::conflict(format!(
                "{name} is still running; nothing was deleted"
            )));
        }
        for part in spec.directories() {
            let path = self.directory.join(part);
            match std::fs::remove_dir_all(&path) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    return Err(CliError::error(format!(
                        "cannot delete {}: {e}",
                        path.display()
                    )));
                }
                _ => {}
            }
        }
        for file in ["cluster.json", "lock"] {
            // The directory is kept if something is left in it, which the next line finds out.
            let _ = std::fs::remove_file(self.directory.join(file));
        }
        let _ = std::fs::remove_dir(&self.directory);
        Ok(())
    }

    /// A client of this cluster's metadata.
    pub fn metadata(&self, timeout: Duration) -> Result<Metadata> {
        let tls = self
            .state
            .spec
            .tls
            .then(|| Tls::open(&admin_tls(&self.directory)));
        let tls = tls
            .transpose()
            .context(|| "use the administrator's certificate".to_owned())?;
        Metadata::new(self.state.spec.member_addresses(), timeout, tls)
    }

    /// Waits until a leader is known, and every daemon that runs is alive in the metadata with its disks. A new cluster has the feature
    /// level of its release then: until it does, it refuses limits, shared volumes and more.
    pub async fn wait_ready(&self, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        let mut missing = "the metadata".to_owned();
        while Instant::now() < deadline {
            for name in self.state.spec.names() {
                if self.condition(name) == Condition::Stopped {
                    return Err(self.ended_early(name));
                }
            }
            match self.what_is_missing().await {
                Ok(None) => return Ok(()),
                Ok(Some(what)) => missing = what,
                Err(e) => missing = e.message,
            }
            tokio::time::sleep(READY_POLL).await;
        }
        Err(CliError::unavailable(format!(
            "after {timeout:?} the cluster is not ready: {missing}{}",
            self.logged_problems()
        ))
        .hint(format!(
            "the logs are in {}",
            self.directory.join("logs").display()
        )))
    }

    /// A line for each process that has logged a problem.
    fn logged_problems(&self) -> String {
        let problem = |name| {
            let log = process::log_tail(&self.log(name), SEARCHED_LINES);
            last_problem(&log).map(|line| format!("\n{name}: {line}"))
        };
        self.state
            .spec
            .names()
            .into_iter()
            .filter_map(problem)
            .collect()
    }

    fn ended_early(&self, name: Name) -> CliError {
        let log = self.log(name);
        CliError::error(format!(
            "{name} exited; its log ends with:\n{}",
            process::log_tail(&log, LOG_LINES)
        ))
        .hint(format!("full log: {}", log.display()))
    }

    async fn what_is_missing(&self) -> Result<Option<String>> {
        let mut metadata = self.metadata(Duration::from_secs(2))?;
        let cluster = metadata.cluster().await?;
        if cluster.leader_id == 0 {
            return Ok(Some("no metadata leader yet".to_owned()));
        }
        if self.is_new && cluster.feature_level < cluster.speaks_level {
            return Ok(Some(format!(
                "feature level {} so far",
                cluster.feature_level
            )));
        }
        let nodes = metadata.nodes().await?;
        let disks = metadata.disks().await?;
        for daemon in 1..=self.state.spec.daemons {
            let name = format!("node-{daemon}");
            let Some(node) = nodes.iter().find(|n| n.name == name && n.alive) else {
                return Ok(Some(format!("{name} is not online yet")));
            };
            let mut alive = disks
                .iter()
                .filter(|d| d.node_id == node.node_id && d.alive)
                .count();
            // The leader counts a known disk as alive before a restarted daemon has opened it.
            if !self.is_new {
                alive = alive.min(open_disks(&metadata, &node.admin_address).await?);
            }
            if alive < self.state.spec.disks_per_daemon as usize {
                return Ok(Some(format!("{name} has {alive} disks so far")));
            }
        }
        Ok(None)
    }

    /// Which member leads, if one answers.
    pub async fn leader(&self) -> Option<pb::Cluster> {
        self.metadata(Duration::from_secs(2))
            .ok()?
            .cluster()
            .await
            .ok()
    }
}

/// The number of disks that the daemon at `address` serves.
async fn open_disks(metadata: &Metadata, address: &str) -> Result<usize> {
    let mut daemon = metadata.daemon(address).await?;
    let status = daemon.get_status(GetStatusRequest::default()).await;
    let status = status.map_err(|status| CliError::from_status("list disks", &status))?;
    let mut disks = status.into_inner().disks;
    disks.retain(|disk| !disk.failed && !disk.cluster_id.is_empty());
    Ok(disks.len())
}

fn disk_path(directory: &Path, daemon: u32, disk: u32) -> PathBuf {
    directory.join(format!("disks/daemon-{daemon}-disk-{disk}.img"))
}

/// Checks that the file system has room for the disk files that do not exist yet.
pub fn check_space(directory: &Path, spec: &Spec) -> Result<()> {
    let disks_of =
        |daemon| (1..=spec.disks_per_daemon).map(move |d| disk_path(directory, daemon, d));
    let disks = (1..=spec.daemons).flat_map(disks_of);
    let missing = disks.filter(|path| !path.exists()).count() as u64;
    let needed = missing.saturating_mul(spec.disk_size_bytes);
    let space = rustix::fs::statvfs(directory)
        .context(|| format!("read the free space of {}", directory.display()))?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    // A file system without a size limit, such as ramfs, reports no blocks.
    if needed <= free || space.f_blocks == 0 {
        return Ok(());
    }
    Err(CliError::conflict(format!(
        "{missing} disk(s) need {} in {}, but only {} are free",
        size::format(needed),
        directory.display(),
        size::format(free)
    ))
    .hint("use a smaller --disk-size, --sparse, or another --dir"))
}

/// Creates an empty file with the mode that `storage-daemon format` would give it.
fn create_disk_file(path: &Path) -> std::io::Result<std::fs::File> {
    std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o640)
        .open(path)
        .inspect(|file| ashlar_platform::disk::disable_copy_on_write(file))
}

/// Writes a file of zeros, so that its blocks are allocated and written. (Only allocating them would
/// leave unwritten extents, whose first write is slower than any later one.)
fn write_zeros(path: &Path, bytes: u64) -> std::io::Result<()> {
    const PIECE: usize = 1 << 20;
    let mut file = create_disk_file(path)?;
    let zeros = vec![0u8; PIECE];
    let mut left = bytes;
    while left > 0 {
        let length = left.min(PIECE as u64) as usize;
        file.write_all(&zeros[..length])?;
        left -= length as u64;
        if (bytes - left).is_multiple_of(32 * PIECE as u64) {
            // Else the zeros take the whole page cache. A virtual machine that gives it back to its host later has no disk for half a second at a time.
            file.sync_data()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    file.sync_all()
}

/// Finds a run of free ports.
pub fn free_ports(address: IpAddr, count: u32) -> Result<u16> {
    if let Err(error) = TcpListener::bind((address, 0)) {
        return Err(CliError::usage(format!(
            "cannot listen on {address}: {error}"
        )));
    }
    // Different users and runs start at different places, so that they rarely meet.
    let span = u32::from(PORT_LAST - PORT_FIRST);
    let start = std::process::id().wrapping_mul(97) % span;
    let count =
        u16::try_from(count).map_err(|_| CliError::usage("the cluster needs too many ports"))?;
    let mut base = PORT_FIRST + start as u16;
    // Each round either finds a run or moves past a port that is taken, so two turns see everything.
    for _ in 0..2 * span {
        if u32::from(base) + u32::from(count) > u32::from(PORT_LAST) {
            base = PORT_FIRST;
        }
        match first_taken(address, base, count) {
            None => return Ok(base),
            Some(port) => base = port + 1,
        }
    }
    Err(
        CliError::unavailable(format!("cannot find {count} consecutive free ports"))
            .hint("choose them with --base-port"),
    )
}

/// The first port of a run that cannot be listened on.
pub fn first_taken(address: IpAddr, base: u16, count: u16) -> Option<u16> {
    (base..base.saturating_add(count)).find(|port| TcpListener::bind((address, *port)).is_err())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn a_taken_port_is_not_chosen() {
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let base = free_ports(loopback, 8).unwrap();
        assert!(first_taken(loopback, base, 8).is_none());
        let held = TcpListener::bind((loopback, base + 3)).unwrap();
        assert_eq!(first_taken(loopback, base, 8), Some(base + 3));
        drop(held);
        assert!(free_ports(IpAddr::from([192, 0, 2, 1]), 8).is_err());
    }

    #[test]
    fn nothing_is_left_of_a_cluster_that_is_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().join("dev");
        let spec = Spec {
            members: 1,
            daemons: 1,
            disks_per_daemon: 1,
            disk_size_bytes: 1 << 30,
            base_port: 21000,
            address: IpAddr::from([127, 0, 0, 1]),
            metrics: true,
            tls: false,
            replace_after_seconds: None,
            local_after_seconds: None,
            scrub_interval_seconds: None,
            ticket_lifetime_seconds: None,
        };
        let cluster = DevCluster::open_or_create(&place, |_| Ok(spec.clone())).unwrap();
        // What its processes make: their data, and the sockets of their disks.
        for part in ["metadata-1", "daemon-1", "run/node-1"] {
            std::fs::create_dir_all(place.join(part)).unwrap();
        }
        cluster.purge().unwrap();
        assert!(!place.exists());

        // What others keep under such a name is never taken for the cluster's.
        let notes = place.join("logs/notes");
        std::fs::create_dir_all(place.join("logs")).unwrap();
        std::fs::write(&notes, "mine").unwrap();
        let refused = DevCluster::open_or_create(&place, |_| Ok(spec));
        assert_eq!(refused.unwrap_err().kind, crate::error::Kind::Conflict);
        assert!(State::load(&place).unwrap().is_none() && notes.exists());
    }
}
