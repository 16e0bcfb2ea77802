//! Kernel NBD devices: sysfs queries, socket pairs, connect, reconnect and disconnect. `loopdev` is
//! the fallback for kernels without NBD, and `ublk` the alternative front end.
//!
//! Invariants:
//! - A device is changed only if its backend identifier is the volume's device id ([`owner`]).
//! - An offered socket was accepted by the kernel if it still has a peer.
//! - The kernel never times out a live connection of a multi-attach volume ([`Spec`]).

pub(super) mod guest;
pub(super) mod loopdev;
pub mod netlink;
pub mod owner;
pub mod static_dev;
pub(super) mod ublk;

use std::fs;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use procfs::KernelVersion;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, sockopt};

use self::netlink::{Connect, Nbd, NetlinkError};

/// A request without an answer for so long is sent again on another connection. Short, because requests
/// that were under way when this process died wait for it; longer than the failover of a replica.
pub const TIMEOUT_SECONDS: u64 = 5;
/// Requests wait for so long when no connection is left: this process may be away, and an error would
/// end the file system on the device.
pub const DEAD_CONNECTION_SECONDS: u64 = 365 * 24 * 3600;
/// The same on a container node. Its kernel outlives it, and could neither remove the container nor
/// finish a `sync` while requests wait. This is twice kubelet's longest restart delay.
const CONTAINER_DEAD_CONNECTION_SECONDS: u64 = 600;
/// What a socket takes before its peer reads.
const SOCKET_BUFFER: usize = 1024 * 1024;
/// Largest request, in KiB: the unit in which the engine takes writes.
const MAX_SECTORS_KB: u32 = 1024;
/// Largest discard, in bytes. The timeout of every queued request runs at once, so a full queue
/// of discards must finish within it.
const DISCARD_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Time for a device node to appear.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const NODE_POLL: Duration = Duration::from_millis(10);
const TOO_OLD: &str = "the kernel is too old to attach volumes; upgrade to Linux 5.14 or newer";

/// Why a device cannot be had, or is not ours.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The kernel's NBD.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    /// A system call.
    #[error("{what}")]
    System {
        /// What was tried.
        what: String,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// The device has another backend, or none.
    #[error("{} no longer belongs to this volume", path(*index).display())]
    NotOurs {
        /// X of /dev/nbdX.
        index: u32,
    },
    /// The kernel has no usable ublk driver.
    #[error("ublk is not available on this node: {0}, or use NBD")]
    NoUblk(String),
    /// The ublk device was removed.
    #[error("{} no longer belongs to this volume", ublk::path(*index).display())]
    UblkGone {
        /// X of /dev/ublkbX.
        index: u32,
    },
    /// The kernel cannot resize ublk devices.
    #[error(
        "cannot grow {} while it is attached: that needs Linux 6.16. Detach the volume and attach \
         it again; on Kubernetes, stop its pods until the volume is detached",
        ublk::path(*index).display()
    )]
    UblkFixedSize {
        /// X of /dev/ublkbX.
        index: u32,
    },
}

fn system(what: impl Into<String>) -> impl FnOnce(io::Error) -> DeviceError {
    let what = what.into();
    move |source| DeviceError::System { what, source }
}

/// The device node.
pub fn path(index: u32) -> PathBuf {
    PathBuf::from(format!("/dev/nbd{index}"))
}

fn sysfs(index: u32) -> PathBuf {
    PathBuf::from(format!("/sys/block/nbd{index}"))
}

/// The backend identifier of a device that is set up. It stays when its server dies.
pub fn backend(index: u32) -> Option<String> {
    let text = fs::read_to_string(sysfs(index).join("backend")).ok()?;
    Some(text.trim().to_owned())
}

/// The device with this backend, if there is one.
///
/// # Errors
/// If that cannot be seen.
pub fn find(wanted: &str) -> Result<Option<u32>, DeviceError> {
    let found = find_in(Path::new("/sys/block"), wanted);
    found.map_err(system("cannot search sysfs for the volume's device"))
}

fn find_in(devices: &Path, wanted: &str) -> io::Result<Option<u32>> {
    let mut unseen = None;
    for entry in fs::read_dir(devices)? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix("nbd"));
        let Some(index) = number.and_then(|number| number.parse().ok()) else {
            continue;
        };
        match is_backend(fs::read_to_string(entry.path().join("backend")), wanted) {
            Ok(true) => return Ok(Some(index)),
            Ok(false) => {}
            Err(error) => unseen = Some(error),
        }
    }
    unseen.map_or(Ok(None), Err)
}

/// The devices that the kernel has set up, whoever did it. A device stays in the list when its server dies, so this
/// says nothing about whether requests are answered; and CONNECT needs none of it, as the kernel chooses a free number.
/// Blocks.
///
/// # Errors
/// If the kernel has no NBD, or refuses.
pub fn connected() -> Result<Vec<u32>, DeviceError> {
    let all = Nbd::open()?.status(None)?;
    let connected = all.into_iter().filter(|device| device.connected);
    Ok(connected.map(|device| device.index).collect())
}

/// Whether the device is set up for this backend. An error says nothing of it: there may be no descriptor for the look.
fn has_backend(index: u32, wanted: &str) -> io::Result<bool> {
    is_backend(fs::read_to_string(sysfs(index).join("backend")), wanted)
}

/// By what the kernel shows as the device's backend.
fn is_backend(shown: io::Result<String>, wanted: &str) -> io::Result<bool> {
    match shown {
        Ok(shown) => Ok(shown.trim() == wanted),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::NODEV) => Ok(false),
            _ => Err(error),
        },
    }
}

/// Whether the device is certainly not set up for this backend (any more).
pub fn is_gone(index: u32, wanted: &str) -> bool {
    has_backend(index, wanted).is_ok_and(|ours| !ours)
}

fn require_ours(index: u32, wanted: &str) -> Result<(), DeviceError> {
    let look = has_backend(index, wanted);
    match look.map_err(system(format!(
        "cannot read the backend of {}",
        path(index).display()
    )))? {
        true => Ok(()),
        false => Err(DeviceError::NotOurs { index }),
    }
}

/// Size of the device in bytes.
pub fn size_bytes(index: u32) -> Option<u64> {
    block_size_bytes(&sysfs(index))
}

/// Size of /dev/loopX in bytes.
pub fn loop_size_bytes(index: u32) -> Option<u64> {
    block_size_bytes(Path::new(&format!("/sys/block/loop{index}")))
}

fn block_size_bytes(sysfs: &Path) -> Option<u64> {
    let sectors: u64 = fs::read_to_string(sysfs.join("size"))
        .ok()?
        .trim()
        .parse()
        .ok()?;
    Some(sectors * 512)
}

/// Whether the device is mounted, or claimed by another device.
///
/// # Errors
/// If it cannot be opened for another reason.
pub fn in_use(path: &Path) -> io::Result<bool> {
    let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags, rustix::fs::Mode::empty()) {
        Ok(_) => Ok(false),
        Err(Errno::BUSY) => Ok(true),
        Err(errno) => Err(errno.into()),
    }
}

/// Opens a device, if it is (still) that of this backend. As long as it is open, the kernel gives its number to no other one. Blocks.
///
/// # Errors
/// If it cannot be opened, or looked at.
pub fn open(path: &Path, wanted: &str) -> io::Result<Option<fs::File>> {
    if let Some(index) = loopdev::index_of(path) {
        let file = fs::File::open(path)?;
        return Ok(loopdev::serves(index, wanted)?.then_some(file));
    }
    let Some(index) = ublk::index_of(path) else {
        return open_of(Path::new("/sys/block"), path, wanted);
    };
    let file = fs::File::open(path)?;
    match wanted.parse().map(|id| ublk::require_ours(index, id)) {
        Ok(Ok(_)) => Ok(Some(file)),
        Ok(Err(DeviceError::System { source, .. })) => Err(source),
        Ok(Err(_)) | Err(_) => Ok(None),
    }
}

fn open_of(devices: &Path, path: &Path, wanted: &str) -> io::Result<Option<fs::File>> {
    let file = fs::File::open(path)?;
    // Not before: until then its number may become another's.
    let backend = devices.join(path.file_name().unwrap_or_default());
    let is_ours = is_backend(fs::read_to_string(backend.join("backend")), wanted)?;
    Ok(is_ours.then_some(file))
}

/// Writes back what the page cache has of the device. Its last user does so when he closes it, but others may have it open as well: kubelet has the
/// devices of pods, by a loop device. Blocks.
///
/// # Errors
/// If it cannot be opened, or written.
pub fn write_back(path: &Path) -> io::Result<()> {
    run_child(Command::new("sync").arg("-d").arg(path)).or_else(|error| {
        tracing::warn!(device = %path.display(), %error, "`sync` failed; syncing in this process");
        fs::File::open(path)?.sync_all()
    })
}

/// Runs a command that waits uninterruptibly for a device's requests. A thread in that wait would
/// outlive a crash and keep this process's descriptors, so no successor could serve the requests.
fn run_child(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!(
        "{} ({})",
        why.trim(),
        output.status
    )))
}

/// Writes a setting of a block queue, which waits for the requests in flight.
fn write_queue_setting(file: &Path, value: &str) -> io::Result<()> {
    if rustix::fs::access(file, rustix::fs::Access::WRITE_OK) == Err(Errno::ROFS) {
        // kind makes sysfs read-only for its node's whole network namespace, privileged pods
        // included. The child mounts a private one, and leaves the node's as it is.
        let script = r#"mount -n -t sysfs sysfs /sys && echo "$1" >"$2""#;
        let arguments = ["--net", "--mount", "sh", "-c", script, "sh", value];
        return run_child(Command::new("unshare").args(arguments).arg(file));
    }
    let arguments = ["-c", r#"echo "$1" >"$2""#, "sh", value];
    run_child(Command::new("sh").args(arguments).arg(file)).or_else(|_| fs::write(file, value))
}

/// Returns once every request that the device has now is complete. A change of the queue's depth
/// waits for that. Blocks.
pub(super) fn await_requests(device: &Path) -> Result<(), DeviceError> {
    let name = device.file_name().unwrap_or_default();
    let file = Path::new("/sys/block").join(name).join("queue/nr_requests");
    let freeze = || {
        // A read waits for an earlier process's write.
        let depth = Command::new("cat").arg(&file).output()?.stdout;
        let depth = String::from_utf8_lossy(&depth).trim().parse::<u32>();
        let depth = depth.map_err(io::Error::other)?;
        write_queue_setting(&file, &depth.saturating_sub(1).to_string())?;
        write_queue_setting(&file, &depth.to_string())
    };
    freeze().map_err(system(format!("cannot change {}", file.display())))
}

/// Two connected sockets: one for a worker, one for the kernel.
///
/// # Errors
/// If there are no descriptors to be had.
pub fn socket_pair() -> Result<(OwnedFd, OwnedFd), DeviceError> {
    let make = || -> io::Result<(OwnedFd, OwnedFd)> {
        let (ours, kernels) = rustix::net::socketpair(
            AddressFamily::UNIX,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        // Without the privilege the system's limit applies, which only costs turns.
        for socket in [&ours, &kernels] {
            let _ = sockopt::set_socket_send_buffer_size_force(socket, SOCKET_BUFFER)
                .or_else(|_| sockopt::set_socket_send_buffer_size(socket, SOCKET_BUFFER));
        }
        Ok((ours, kernels))
    };
    make().map_err(system("cannot create a socket pair"))
}

/// Whether the other end of a socket is still held by somebody.
fn has_peer(socket: BorrowedFd<'_>) -> bool {
    let mut byte = [0_u8];
    let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
    match rustix::net::recv(socket, &mut byte[..], flags) {
        Ok((0, _)) => false,
        Ok(_) | Err(Errno::AGAIN | Errno::INTR) => true,
        Err(_) => false,
    }
}

/// A device to be made.
#[derive(Clone, Debug)]
pub struct Spec {
    /// The backend identifier.
    pub backend: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Logical block size.
    pub block_size: u32,
    /// Transmission flags.
    pub flags: u16,
    /// Other nodes write to the volume, too.
    pub shared: bool,
}

impl Spec {
    /// What the kernel is asked for. A request that it sends again, as its answer is late, is carried out a second time. Other nodes may have seen and
    /// overwritten by then what it wrote at first. Without a time-out, and with a single connection, it sends again only what went over a connection
    /// that was replaced: after an orderly end of this process that was never begun, and after another one W14 applies.
    fn request<'a>(&'a self, sockets: &'a [OwnedFd]) -> Connect<'a> {
        Connect {
            size_bytes: self.size_bytes,
            block_size: u64::from(self.block_size),
            timeout_seconds: if self.shared { 0 } else { TIMEOUT_SECONDS },
            dead_connection_seconds: match static_dev::is_static() {
                true => CONTAINER_DEAD_CONNECTION_SECONDS,
                false => DEAD_CONNECTION_SECONDS,
            },
            server_flags: u64::from(self.flags),
            backend: &self.backend,
            sockets: sockets.iter().map(|s| s.as_fd()).collect(),
        }
    }
}

/// Sets a device up on the kernel's ends of socket pairs, whose other ends are served already; its number.
/// Blocks.
///
/// # Errors
/// If the kernel has no NBD, or refuses.
pub fn connect(spec: &Spec, sockets: &[OwnedFd]) -> Result<u32, DeviceError> {
    let index = Nbd::open()?.connect(&spec.request(sockets))?;
    if is_gone(index, &spec.backend) {
        // No later step could tell the device from another volume's, not even its removal.
        Nbd::open()?.disconnect(index)?;
        let cause = io::Error::other("its NBD devices have no backend identifier");
        return Err(system(TOO_OLD)(cause));
    }
    let queue = sysfs(index).join("queue");
    let set = |name: &str, value: u64| {
        if let Err(error) = write_queue_setting(&queue.join(name), &value.to_string()) {
            tracing::debug!(index, name, %error, "cannot change a queue setting of the device");
        }
    };
    set("max_sectors_kb", u64::from(MAX_SECTORS_KB));
    set("discard_max_bytes", DISCARD_BYTES_MAX);
    if spec.shared {
        // How often it looks for requests whose connection was replaced: else every 30 s.
        set("io_timeout", TIMEOUT_SECONDS * 1000);
    }
    if let Err(error) = provide_node("block", &path(index)) {
        let _ = disconnect(index, &spec.backend);
        return Err(error);
    }
    let until = Instant::now() + NODE_TIMEOUT;
    while !path(index).exists() {
        if Instant::now() > until {
            let missing = io::Error::from(io::ErrorKind::NotFound);
            let what = format!("timed out waiting for {}", path(index).display());
            let _ = disconnect(index, &spec.backend);
            return Err(system(what)(missing));
        }
        std::thread::sleep(NODE_POLL);
    }
    Ok(index)
}

/// Offers the kernel a socket in place of a dead one; our end of it, or `None` if no socket of the device
/// is dead (yet). Blocks.
///
/// # Errors
/// If the device is not ours, or the kernel refuses.
pub fn replace_socket(index: u32, backend: &str) -> Result<Option<OwnedFd>, DeviceError> {
    require_ours(index, backend)?;
    let (ours, kernels) = socket_pair()?;
    Nbd::open()?.replace_socket(index, backend, kernels.as_fd())?;
    drop(kernels);
    Ok(has_peer(ours.as_fd()).then_some(ours))
}

/// Makes the device as large as told. Its connections must be alive. Blocks.
///
/// # Errors
/// If the device is not ours, or the kernel refuses.
pub fn resize(index: u32, backend: &str, size_bytes: u64) -> Result<(), DeviceError> {
    require_ours(index, backend)?;
    Ok(Nbd::open()?.resize(index, backend, size_bytes)?)
}

/// Takes the device down; what hangs on it gets an I/O error. Blocks.
///
/// # Errors
/// If the device is not ours, or the kernel refuses.
pub fn disconnect(index: u32, backend: &str) -> Result<(), DeviceError> {
    require_ours(index, backend)?;
    Ok(Nbd::open()?.disconnect(index)?)
}

/// Makes sure that the kernel offers NBD, loading its module if need be. Blocks.
///
/// # Errors
/// [`NetlinkError::NoNbd`] if it does not.
pub fn require_nbd() -> Result<(), DeviceError> {
    if Nbd::is_loaded() {
        return Ok(Nbd::open().map(drop)?);
    }
    // Partitions are not looked for: such a look would hang on a device whose server is away.
    modprobe("nbd", &["max_part=0", "nbds_max=0"]);
    // A container may lack modprobe or the modules. The default parameters work too.
    Ok(Nbd::open_or_autoload().map(drop)?)
}

/// Whether loop devices replace NBD on this node: it is a container, and the kernel offers it no
/// NBD. Before Linux 6.4, only the initial network namespace has NBD. Blocks.
pub(super) fn needs_loop_fallback() -> bool {
    static_dev::is_static()
        && matches!(
            require_nbd(),
            Err(DeviceError::Netlink(NetlinkError::NoNbd))
        )
}

/// Checks that this node can attach volumes, and returns whether they get loop devices in place
/// of NBD. Blocks.
///
/// # Errors
/// If the kernel offers no suitable device, or device nodes cannot be created.
pub fn check() -> Result<bool, DeviceError> {
    static_dev::provide_loop_nodes().map_err(system("cannot provide device nodes"))?;
    if !needs_loop_fallback() {
        require_nbd()?;
        return require_backend_identifiers().map(|()| false);
    }
    let what = "this container has no kernel NBD, which needs Linux 6.4 and `modprobe nbd` on its \
                host, and cannot use loop devices instead";
    loopdev::require().map(|()| true).map_err(system(what))
}

/// Connects an empty device if the kernel is older than 5.14, because a distribution may have
/// backported the identifiers.
fn require_backend_identifiers() -> Result<(), DeviceError> {
    if KernelVersion::current().is_ok_and(|version| version >= KernelVersion::new(5, 14, 0)) {
        return Ok(());
    }
    let spec = Spec {
        backend: "ashlar-check".to_owned(),
        size_bytes: 0,
        block_size: 512,
        flags: 1,
        shared: false,
    };
    let (_ours, kernels) = socket_pair()?;
    disconnect(connect(&spec, &[kernels])?, &spec.backend)
}

fn provide_node(class: &str, path: &Path) -> Result<(), DeviceError> {
    static_dev::provide(class, path).map_err(system(format!("cannot provide {}", path.display())))
}

/// Tries to load a kernel module, and logs the outcome.
fn modprobe(module: &str, parameters: &[&str]) {
    let mut command = Command::new("modprobe");
    match command.arg(module).args(parameters).output() {
        Ok(output) if output.status.success() => {
            tracing::info!("loaded the {module} kernel module")
        }
        Ok(output) => {
            let why = String::from_utf8_lossy(&output.stderr);
            tracing::warn!(why = why.trim(), "cannot load the {module} kernel module");
        }
        Err(error) => {
            tracing::warn!(%error, "cannot run modprobe to load the {module} kernel module")
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_child_writes_a_queue_setting() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("nr requests");
        write_queue_setting(&file, "255").unwrap();
        // The fallback writes no newline.
        assert_eq!(fs::read_to_string(&file).unwrap(), "255\n");
        assert!(write_queue_setting(dir.path(), "255").is_err());
    }

    #[test]
    fn a_dropped_socket_is_told_from_a_kept_one() {
        let (ours, theirs) = socket_pair().unwrap();
        assert!(has_peer(ours.as_fd()));
        rustix::io::write(&theirs, b"x").unwrap();
        assert!(has_peer(ours.as_fd()), "with something to read");
        let kept = theirs.try_clone().unwrap();
        drop(theirs);
        assert!(has_peer(ours.as_fd()), "somebody has it");
        rustix::io::read(&ours, &mut [0_u8; 1]).unwrap();
        drop(kept);
        assert!(!has_peer(ours.as_fd()));
    }

    #[test]
    fn a_device_that_cannot_be_looked_at_is_not_called_gone() {
        let shown = |text: &str| is_backend(Ok(text.to_owned()), "ours").ok();
        assert_eq!(
            [shown("ours\n"), shown("other\n")],
            [Some(true), Some(false)]
        );
        let failed = |errno: Errno| is_backend(Err(errno.into()), "ours").ok();
        assert_eq!(
            [failed(Errno::NOENT), failed(Errno::MFILE)],
            [Some(false), None]
        );
    }

    #[test]
    fn a_device_that_cannot_be_looked_at_is_not_overlooked() {
        let devices = tempfile::tempdir().unwrap();
        let make = |name: &str| {
            let device = devices.path().join(name);
            fs::create_dir(&device).unwrap();
            device.join("backend")
        };
        fs::write(make("nbd0"), "other\n").unwrap();
        make("nbd1");
        make("sda");
        let find = || find_in(devices.path(), "ours").ok();
        assert_eq!(find(), Some(None));
        // What is no file cannot be read, as nothing can without descriptors.
        fs::create_dir(make("nbd2")).unwrap();
        assert_eq!(find(), None);
        fs::write(make("nbd3"), "ours\n").unwrap();
        assert_eq!(find(), Some(Some(3)));
    }

    #[test]
    fn a_device_that_became_another_volumes_is_not_opened_for_this_one() {
        let dir = tempfile::tempdir().unwrap();
        let (device, backend) = (dir.path().join("nbd4"), dir.path().join("sys/nbd4/backend"));
        fs::create_dir_all(backend.parent().unwrap()).unwrap();
        fs::write(&device, "").unwrap();
        let open = || open_of(&dir.path().join("sys"), &device, "ours").map(|f| f.is_some());
        assert!(!open().unwrap(), "it is set up for nobody");
        for (shown, expected) in [("ours\n", true), ("other\n", false)] {
            fs::write(&backend, shown).unwrap();
            assert_eq!(open().unwrap(), expected);
        }
        fs::remove_file(&device).unwrap();
        assert!(open().is_err());
    }

    #[test]
    fn the_kernel_sends_nothing_again_that_other_nodes_may_have_overwritten() {
        let sockets = Vec::<OwnedFd>::new();
        let timeout_seconds = |shared| {
            let spec = Spec {
                backend: "v".into(),
                size_bytes: 4096,
                block_size: 512,
                flags: 0,
                shared,
            };
            let asked = spec.request(&sockets);
            asked.timeout_seconds
        };
        assert_eq!([false, true].map(timeout_seconds), [TIMEOUT_SECONDS, 0]);
    }

    #[test]
    fn a_device_with_another_backend_is_not_touched() {
        for outcome in [
            disconnect(u32::MAX, "ours"),
            resize(u32::MAX, "ours", 4096),
            replace_socket(u32::MAX, "ours").map(drop),
        ] {
            assert!(matches!(outcome, Err(DeviceError::NotOurs { .. })));
        }
    }
}
