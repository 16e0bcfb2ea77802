//! Kernel nfsd backend, in this process's network namespace.
//!
//! Invariants:
//! - nfsd outlives its parent and pins the file system, so startup first stops any leftover
//!   instance in this namespace.
//! - nfsd starts only after `rpc.mountd`, which authorizes clients, and `nfsdcld`, which records on
//!   the volume which clients may reclaim locks after a failover.

use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::mount::MountFlags;

use super::CLIENT_LEASE;
use super::children::{Children, Ended, START_TIMEOUT};
use crate::error::{Error, Result};
use crate::mounter::nfs::NFS_PORT;
use crate::mounter::share_layout::Layout;
use crate::mounter::{self, blocking, run_ok};

/// Where its files are.
const CONTROL: &str = "/proc/fs/nfsd";
/// Of the programs of nfs-utils.
const CONFIGURATION: &str = "/etc/nfs.conf";
/// Where they keep what is exported.
const EXPORTS: &str = "/var/lib/nfs";
/// Threads. Each has a buffer of 1 MiB for requests.
const THREADS: &str = "8";
/// Only what locks survive in: NFS 4.1 and newer.
const VERSIONS: &str = "-2 -3 +4 -4.0 +4.1 +4.2\n";
/// `fsid=0`: the root, with handles that are the same on every node. `insecure`: clients need no privileged port, of which a node has few.
const EXPORT: &str = "rw,sync,no_subtree_check,no_root_squash,insecure,fsid=0";
/// Time for nfsd's threads to end. They end at once, unless one waits for the device.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// See the module.
#[derive(Debug, Default)]
pub struct Kernel {
    children: Children,
}

/// Makes the kernel's server accessible, and ends what a predecessor left; false if the kernel has none.
pub async fn prepare() -> Result<bool> {
    let there = blocking(mount_control).await?;
    if there {
        stop().await?;
    }
    Ok(there)
}

fn mount_control() -> Result<bool> {
    match rustix::mount::mount("nfsd", CONTROL, "nfsd", MountFlags::empty(), c"") {
        Ok(()) => Ok(true),
        Err(Errno::NODEV | Errno::NOENT) => Ok(false),
        Err(error) => Err(Error::system(
            format!("mount {CONTROL} (the container must be privileged)"),
            error,
        )),
    }
}

fn control(file: &str, text: &str) -> Result<()> {
    let path = Path::new(CONTROL).join(file);
    std::fs::write(&path, text)
        .map_err(|e| Error::system(format!("write {text:?} to {}", path.display()), e))
}

/// Ends nfsd in this network namespace. Not running: OK.
pub async fn stop() -> Result<()> {
    let stopping = blocking(|| control("threads", "0\n"));
    match tokio::time::timeout(STOP_TIMEOUT, stopping).await {
        Ok(stopped) => stopped,
        Err(_) => Err(Error::Precondition(format!(
            "nfsd did not stop within {STOP_TIMEOUT:?}: it is blocked on the volume's device"
        ))),
    }
}

/// Whether clients of the server before may still claim what they had.
pub fn is_in_grace() -> io::Result<bool> {
    let text = std::fs::read_to_string(Path::new(CONTROL).join("v4_end_grace"))?;
    Ok(text.trim() == "N")
}

impl Kernel {
    /// Begins what needs no volume; `work` is a directory for the programs' own files.
    pub async fn prepare(&mut self, work: &Path) -> Result<()> {
        let work = work.to_owned();
        blocking(move || configure(&work)).await?;
        self.children.start("rpc.mountd", &["-F"])?;
        self.children.wait_open("nfsd.export/channel").await
    }

    /// Serves the files of a layout.
    pub async fn start(&mut self, layout: &Layout, grace: Duration) -> Result<()> {
        let storage = layout.state.join("nfsdcld");
        let directory = storage.clone();
        blocking(move || mounter::make_directory(&directory)).await?;
        let storage = storage.to_string_lossy();
        self.children.start("nfsdcld", &["-F", "-s", &storage])?;
        let export = format!("*:{}", layout.files.display());
        run_ok("exportfs", &["-i", "-o", EXPORT, &export], START_TIMEOUT).await?;
        self.children.wait_open("inotify").await?;
        blocking(move || {
            control("nfsv4gracetime", &format!("{}\n", grace.as_secs()))?;
            control("portlist", &format!("tcp {NFS_PORT}\n"))?;
            control("threads", THREADS)
        })
        .await?;
        self.children.wait_open("nfsd/cld").await
    }

    /// Returns when one of its programs has ended.
    pub async fn ended(&mut self) -> Ended {
        self.children.ended().await
    }

    /// Ends it, at once.
    pub async fn stop(&mut self) -> Result<()> {
        let stopped = stop().await;
        self.children.kill().await;
        stopped
    }
}

/// Everything that must be as it is to be before nfsd and its programs start.
fn configure(work: &Path) -> Result<()> {
    if work != Path::new(EXPORTS) {
        mounter::bind(work, Path::new(EXPORTS), false)?;
    }
    let pipes = work.join("rpc_pipefs");
    mounter::make_directory(&pipes)?;
    // exportfs expects them, even if they are empty.
    for file in ["etab", "rmtab"] {
        let path = work.join(file);
        std::fs::write(&path, "")
            .map_err(|e| Error::system(format!("write {}", path.display()), e))?;
    }
    rustix::mount::mount("rpc_pipefs", &pipes, "rpc_pipefs", MountFlags::empty(), c"")
        .map_err(|e| Error::system(format!("mount {}", pipes.display()), e))?;
    // The distribution's has `manage-gids`, which would replace the groups that pods have by those of this container.
    let own = work.join("nfs.conf");
    let text = format!(
        "[general]\npipefs-directory={}\n[nfsd]\nvers2=n\nvers3=n\n[mountd]\nmanage-gids=n\n",
        pipes.display()
    );
    std::fs::write(&own, text).map_err(|e| Error::system(format!("write {}", own.display()), e))?;
    mounter::bind(&own, Path::new(CONFIGURATION), false)?;
    control("versions", VERSIONS)?;
    let seconds = format!("{}\n", CLIENT_LEASE.as_secs());
    control("nfsv4leasetime", &seconds)
}
