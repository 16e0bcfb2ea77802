//! Loop devices for kernels without NBD. nbdfuse presents the export as the backing file.
//!
//! ```text
//! file system - /dev/loopX - FILE - nbdfuse - socket - nbd-client node
//! ```
//!
//! nbdfuse outlives this process but cannot reconnect. The device therefore survives a handover,
//! but not a crash. `nbdkit --filter=retry nbd` is no remedy: version 1.32 (Debian 12) aborts while
//! it waits for the server.
//!
//! Invariants:
//! - A loop device is changed, or a process killed, only if it refers to the volume's file.
//! - A loop device is recovered only with connections from a handover.
//! - A multi-attach volume bypasses the file's page cache, which would hide other nodes' writes.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use ashlar_proto::ids::VolumeId;
use rustix::process::{Pid, Signal};

use super::owner::Owner;
use super::static_dev;

/// Time for nbdfuse to show its file.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(10);
const MOUNT_POLL: Duration = Duration::from_millis(10);
/// Time for nbdfuse to end when its file is unmounted.
const END_TIMEOUT: Duration = Duration::from_secs(2);
/// Name of the file that nbdfuse shows.
const FILE: &str = "volume";
/// Most characters of the programs' words in an error.
const EXCERPT_CHARS_MAX: usize = 500;

/// Why a loop device cannot be created or removed.
#[derive(Debug, thiserror::Error)]
pub enum LoopError {
    /// nbdfuse or losetup is missing, or failed.
    #[error("{0}")]
    Command(String),
    /// nbdfuse did not mount its file in time.
    #[error("timed out waiting for nbdfuse to start")]
    Timeout,
    /// losetup printed no device name.
    #[error("{0}")]
    Output(String),
}

/// The device node.
pub fn path(index: u32) -> PathBuf {
    PathBuf::from(format!("/dev/loop{index}"))
}

/// The inverse of [`path`].
pub fn index_of(path: &Path) -> Option<u32> {
    path.to_str()?.strip_prefix("/dev/loop")?.parse().ok()
}

/// Whether the path of the loop device's backing file has this device id.
pub fn serves(index: u32, device_id: &str) -> io::Result<bool> {
    match fs::read_to_string(format!("/sys/block/loop{index}/loop/backing_file")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        backing => Ok(backing?.contains(device_id)),
    }
}

/// Checks that the node has FUSE, loop devices and nbdfuse. Blocks.
pub fn require() -> io::Result<()> {
    static_dev::provide_fuse_node()?;
    for node in ["/dev/fuse", "/dev/loop-control"] {
        fs::File::open(node).map_err(|e| io::Error::other(format!("cannot open {node}: {e}")))?;
    }
    let ran = run(
        "nbdfuse",
        "print its version",
        Command::new("nbdfuse").arg("--version"),
    );
    ran.map(drop).map_err(io::Error::other)
}

/// The paths of a volume's nbdfuse mount, socket and log.
#[derive(Clone, Debug)]
pub struct LoopPaths {
    directory: PathBuf,
    /// The file's name in a shared kernel, whose nodes all have the same `directory`.
    device_id: Option<String>,
    /// The volume's NBD export.
    pub socket: PathBuf,
    log: PathBuf,
}

impl LoopPaths {
    /// The place of a volume in a state directory.
    pub fn new(state_dir: &Path, volume: VolumeId) -> Self {
        // As /proc will show it in arguments, and the kernel as a backing file.
        let loops = std::path::absolute(state_dir).unwrap_or_else(|_| state_dir.to_owned());
        let loops = fs::canonicalize(&loops).unwrap_or(loops).join("loop");
        let owner = Owner::current();
        Self {
            device_id: owner
                .shares_kernel()
                .then(|| owner.device_id(volume).to_string()),
            directory: loops.join(volume.to_string()),
            socket: loops.join(format!("{volume}.sock")),
            log: loops.join(format!("{volume}.log")),
        }
    }

    fn file(&self) -> PathBuf {
        self.directory
            .join(self.device_id.as_deref().unwrap_or(FILE))
    }

    /// Makes the directories, so that the export can be listened on.
    ///
    /// # Errors
    /// If the file system refuses.
    pub fn make(&self) -> io::Result<()> {
        fs::create_dir_all(&self.directory)
    }

    /// Whether the loop device is on this volume's file.
    pub fn has(&self, index: u32) -> bool {
        let path = format!("/sys/block/loop{index}/loop/backing_file");
        let Ok(backing) = fs::read_to_string(path) else {
            return false;
        };
        // The kernel adds a note to the path of a file that is gone.
        let backing = backing.trim_end();
        let backing = backing.strip_suffix(" (deleted)").unwrap_or(backing);
        match &self.device_id {
            // The kernel omits the directory once the container that mounted it has exited.
            Some(name) => Path::new(backing).ends_with(name),
            None => Path::new(backing) == self.file(),
        }
    }

    /// The loop device on this volume's file, if there is one.
    pub fn find(&self) -> Option<u32> {
        let entries = fs::read_dir("/sys/block").ok()?;
        entries.flatten().find_map(|entry| {
            let name = entry.file_name();
            let index = name.to_str()?.strip_prefix("loop")?.parse().ok()?;
            self.has(index).then_some(index)
        })
    }

    /// Whether this volume's nbdfuse runs.
    pub fn has_nbdfuse(&self) -> bool {
        !self.nbdfuse_pids().is_empty()
    }

    /// The nbdfuse processes that have this volume's file as an argument.
    fn nbdfuse_pids(&self) -> Vec<Pid> {
        let file = self.file().display().to_string();
        let serves_file = |command: Vec<String>| {
            command.split_first().is_some_and(|(program, arguments)| {
                Path::new(program).ends_with("nbdfuse") && arguments.contains(&file)
            })
        };
        // Errors are skipped: a process may exit during the scan.
        let processes = procfs::process::all_processes().into_iter().flatten();
        processes
            .flatten()
            .filter(|process| process.cmdline().is_ok_and(serves_file))
            .filter_map(|process| Pid::from_raw(process.pid))
            .collect()
    }

    /// What the device's programs said last.
    fn log_excerpt(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let text: Vec<&str> = text.split_whitespace().collect();
        text.join(" ").chars().take(EXCERPT_CHARS_MAX).collect()
    }
}

fn run(program: &str, what: &str, command: &mut Command) -> Result<Output, LoopError> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| {
        LoopError::Command(format!(
            "cannot run {program} to {what} ({error}); install it, or load the nbd kernel module"
        ))
    })?;
    if output.status.success() {
        return Ok(output);
    }
    let text = String::from_utf8_lossy(&output.stderr);
    Err(LoopError::Command(format!(
        "{program} cannot {what}: {}",
        text.trim()
    )))
}

/// Starts nbdfuse, away from this process's terminal, log and signals.
fn start(paths: &LoopPaths, read_only: bool) -> io::Result<Child> {
    let mut nbdfuse = Command::new("nbdfuse");
    if read_only {
        nbdfuse.arg("--readonly");
    }
    let uri = format!("nbd+unix:///?socket={}", paths.socket.display());
    nbdfuse
        .arg(paths.file())
        .arg(uri)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(fs::File::create(&paths.log)?)
        .process_group(0)
        .spawn()
}

/// Makes a loop device of a volume that is served on the place's socket; its number. Blocks.
///
/// # Errors
/// If a program is missing, or fails.
pub fn attach(
    paths: &LoopPaths,
    read_only: bool,
    block_size: u32,
    shared: bool,
) -> Result<u32, LoopError> {
    static_dev::provide_fuse_node()
        .and_then(|()| static_dev::provide_loop_nodes())
        .map_err(|error| LoopError::Command(error.to_string()))?;
    let mut child = start(paths, read_only).map_err(|error| {
        LoopError::Command(format!(
            "cannot run nbdfuse ({error}); install it (Debian: libnbd-bin), or load the nbd \
             kernel module"
        ))
    })?;
    let until = Instant::now() + MOUNT_TIMEOUT;
    while !paths.file().exists() {
        if let Ok(Some(status)) = child.try_wait() {
            return Err(LoopError::Command(format!(
                "nbdfuse exited ({status}); check that it is installed (Debian: libnbd-bin) \
                 and that the fuse kernel module is loaded. {}",
                paths.log_excerpt()
            )));
        }
        if Instant::now() > until {
            let _ = child.kill();
            let _ = child.wait();
            clear(paths);
            return Err(LoopError::Timeout);
        }
        std::thread::sleep(MOUNT_POLL);
    }
    // Ends when its file is unmounted; then there must be somebody who waits for it.
    let reaper = std::thread::Builder::new().name("nbdfuse".into());
    let waits = reaper.spawn(move || match child.wait() {
        Ok(status) if status.success() => {}
        outcome => tracing::warn!(?outcome, "nbdfuse exited"),
    });
    if let Err(error) = waits {
        tracing::warn!(%error, "cannot start the thread that reaps nbdfuse");
    }
    let mut losetup = Command::new("losetup");
    losetup.args(["--find", "--show", "--sector-size", &block_size.to_string()]);
    if read_only {
        losetup.arg("--read-only");
    }
    if shared {
        losetup.arg("--direct-io=on");
    }
    let outcome = run("losetup", "create a loop device", losetup.arg(paths.file()));
    let output = match outcome {
        Ok(output) => output,
        Err(error) => {
            clear(paths);
            return Err(error);
        }
    };
    let device = String::from_utf8_lossy(&output.stdout);
    let index = index_of(Path::new(device.trim()))
        .ok_or_else(|| LoopError::Output(format!("unexpected losetup output {device:?}")))?;
    // A kernel that cannot do direct I/O falls back silently.
    let mode = fs::read_to_string(format!("/sys/block/loop{index}/loop/dio"));
    if shared && !mode.is_ok_and(|mode| mode.trim() == "1") {
        detach(paths, Some(index))?;
        return Err(LoopError::Command(
            "multi-attach needs direct I/O, which this kernel's loop devices lack on FUSE; use NBD"
                .into(),
        ));
    }
    Ok(index)
}

/// Takes the loop device and the file down, as far as they are there. One that is mounted goes with its last user.
/// Blocks.
///
/// # Errors
/// If the loop device cannot be taken down.
pub fn detach(paths: &LoopPaths, index: Option<u32>) -> Result<(), LoopError> {
    if let Some(index) = index.filter(|i| paths.has(*i)) {
        let device = format!("/dev/loop{index}");
        let mut losetup = Command::new("losetup");
        run(
            "losetup",
            "detach the loop device",
            losetup.args(["--detach", &device]),
        )?;
        if paths.has(index) {
            // It is still in use: its file must stay.
            return Ok(());
        }
    }
    clear(paths);
    Ok(())
}

/// Ends nbdfuse by taking its file away; only the empty directory is removed.
fn clear(paths: &LoopPaths) {
    for target in [paths.file(), paths.directory.clone()] {
        let quiet = Command::new("umount")
            .arg(&target)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        if quiet.is_ok_and(|status| status.success()) {
            break;
        }
    }
    let until = Instant::now() + END_TIMEOUT;
    while !paths.nbdfuse_pids().is_empty() {
        if Instant::now() > until {
            tracing::warn!(file = %paths.file().display(), "nbdfuse did not exit; killing it");
            for pid in paths.nbdfuse_pids() {
                let _ = rustix::process::kill_process(pid, Signal::KILL);
            }
            break;
        }
        std::thread::sleep(MOUNT_POLL);
    }
    let _ = fs::remove_dir(&paths.directory);
    let _ = fs::remove_file(&paths.log);
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_loop_device_of_something_else_is_not_touched() {
        let dir = tempfile::tempdir().unwrap();
        let paths = LoopPaths::new(dir.path(), VolumeId::generate());
        paths.make().unwrap();
        assert!(!paths.has(u32::MAX));
        assert_eq!(paths.find(), None);
        detach(&paths, Some(u32::MAX)).unwrap();
        assert!(!paths.directory.exists() && paths.directory.parent().unwrap().exists());
    }

    #[test]
    fn a_process_is_known_by_its_program_and_a_whole_argument() {
        let dir = tempfile::tempdir().unwrap();
        let paths = LoopPaths::new(dir.path(), VolumeId::generate());
        let marker = paths.file().display().to_string();
        // A shell under other names that waits for a line, with the marker as an argument that it does not look at.
        let start = |name: &str, argument: &str| {
            Command::new("sh")
                .arg0(name)
                .args(["-c", "read line; :", argument])
                .stdin(Stdio::piped())
                .spawn()
                .unwrap()
        };
        let mut right = start("/usr/bin/nbdfuse", &marker);
        let mut others = [
            start("nbdfuse", &format!("{marker}2")),
            start("sh", &marker),
            start("nbdfuse-not", &marker),
        ];
        // `spawn` may return before the kernel shows the new command line.
        while paths.nbdfuse_pids().is_empty() {
            std::thread::yield_now();
        }
        assert_eq!(paths.nbdfuse_pids(), [Pid::from_child(&right)]);
        for child in others.iter_mut().chain([&mut right]) {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        assert_eq!(paths.nbdfuse_pids(), []);
    }
}
