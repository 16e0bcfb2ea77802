//! A block device with the timing of a [`Profile`]: a FUSE file in memory, behind a loop device.
//! Zeroes take no memory, and repeated blocks mostly share theirs.

use std::collections::HashMap;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use fuser::{
    BackgroundSession, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo,
    KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite,
    Request, WriteFlags,
};
use tempfile::NamedTempFile;

use super::delay;
use super::loop_device::LoopDevice;
use super::profile::{Profile, Queue};
use crate::harness::programs::output;

/// The sector size, so every request is aligned to it.
const BLOCK: usize = 4096;
/// The number of fingerprints by which a repeated block is found.
const FINGERPRINTS: usize = 1 << 20;
/// Longer than the time after which an idle store starts write-back.
const QUIET: Duration = Duration::from_millis(2500);

/// A disk. Its fields are dropped in order.
#[derive(Debug)]
pub struct ModelledDisk {
    device: LoopDevice,
    _session: BackgroundSession,
    _mount_point: NamedTempFile,
    state: Shared,
}

impl ModelledDisk {
    /// A blank disk without a profile.
    pub fn new(bytes: u64) -> Result<Self> {
        let (mount_point, now) = (NamedTempFile::new()?, Instant::now());
        let state = Shared(Arc::new(Mutex::new(State::new(now))));
        let file = File {
            bytes,
            state: state.clone(),
            replies: delay::line(|reply: Reply| reply()),
        };
        let session = fuser::spawn_mount(file, mount_point.path(), &fuser::Config::default())
            .context("cannot mount a modelled disk, which needs root and FUSE")?;
        Ok(Self {
            device: LoopDevice::attach(mount_point.path(), BLOCK as u32)?,
            _session: session,
            _mount_point: mount_point,
            state,
        })
    }

    /// Moves a file's contents to a new disk, and leaves a link to the device in its place.
    pub fn replace(file: &Path) -> Result<Self> {
        let disk = Self::new(file.metadata()?.len())?;
        let (from, to) = (
            format!("if={}", file.display()),
            format!("of={}", disk.path().display()),
        );
        output(Command::new("dd").args([
            &from,
            &to,
            "bs=1M",
            "iflag=direct",
            "conv=sparse,fsync",
        ]))?;
        std::fs::remove_file(file)?;
        std::os::unix::fs::symlink(disk.path(), file)?;
        Ok(disk)
    }

    /// The device node.
    pub fn path(&self) -> &Path {
        self.device.path()
    }
}

/// Gives the disks a profile, or lets them run at full speed.
pub fn set_profile(disks: &[ModelledDisk], profile: Option<Profile>) {
    for disk in disks {
        disk.state.lock().queue.profile = profile;
    }
}

/// The reads and writes that the disks have received so far.
pub fn requests(disks: &[ModelledDisk]) -> u64 {
    (disks.iter().map(|disk| disk.state.lock().queue.transfers)).sum()
}

/// Waits for background writes to end, for a minute at most.
pub fn wait_idle(disks: &[ModelledDisk]) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while Instant::now() < deadline
        && disks
            .iter()
            .any(|disk| disk.state.lock().last_write.elapsed() < QUIET)
    {
        std::thread::sleep(QUIET / 10);
    }
}

#[derive(Debug)]
struct State {
    blocks: HashMap<u64, Arc<[u8]>>,
    /// Where a block with each fingerprint was last written. It may have been overwritten since.
    last_offsets: Vec<u64>,
    queue: Queue,
    last_write: Instant,
}

impl State {
    fn new(now: Instant) -> Self {
        Self {
            blocks: HashMap::new(),
            last_offsets: vec![0; FINGERPRINTS],
            queue: Queue::new(now),
            last_write: now,
        }
    }

    fn store(&mut self, offset: u64, block: &[u8]) {
        if block == [0; BLOCK] {
            self.blocks.remove(&offset);
            return;
        }
        let fingerprint = u32::from_le_bytes([block[0], block[1], block[2], block[3]]) as usize;
        let last = std::mem::replace(&mut self.last_offsets[fingerprint % FINGERPRINTS], offset);
        let same = self.blocks.get(&last).filter(|other| ***other == *block);
        let block = same.map_or_else(|| block.into(), Arc::clone);
        self.blocks.insert(offset, block);
    }
}

#[derive(Clone, Debug)]
struct Shared(Arc<Mutex<State>>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

type Reply = Box<dyn FnOnce() + Send>;

/// A file system whose root is the file.
struct File {
    bytes: u64,
    state: Shared,
    replies: Sender<(Instant, Reply)>,
}

impl File {
    fn reply_at(&self, due: Instant, reply: impl FnOnce() + Send + 'static) {
        if due <= Instant::now() {
            return reply();
        }
        // A dropped reply becomes an I/O error.
        let _ = self.replies.send((due, Box::new(reply)));
    }
}

impl Filesystem for File {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        let set = config.set_max_background(1024);
        set.map(drop)
            .map_err(|_| std::io::ErrorKind::Unsupported.into())
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: self.bytes,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: BLOCK as u32,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(3600), &attributes);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let (mut state, mut data) = (self.state.lock(), vec![0; size as usize]);
        let due = state
            .queue
            .transfer(Instant::now(), offset, size.into(), false);
        for (at, out) in (offset..)
            .step_by(BLOCK)
            .zip(data.as_chunks_mut::<BLOCK>().0)
        {
            if let Some(block) = state.blocks.get(&at) {
                out.copy_from_slice(block);
            }
        }
        self.reply_at(due, move || reply.data(&data));
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        if !(offset as usize | data.len()).is_multiple_of(BLOCK) {
            return reply.error(fuser::Errno::EINVAL);
        }
        let (mut state, size) = (self.state.lock(), data.len() as u32);
        let due = state
            .queue
            .transfer(Instant::now(), offset, size.into(), true);
        state.last_write = due;
        for (at, block) in (offset..).step_by(BLOCK).zip(data.as_chunks::<BLOCK>().0) {
            state.store(at, block);
        }
        self.reply_at(due, move || reply.written(size));
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let due = self.state.lock().queue.flush(Instant::now());
        self.reply_at(due, || reply.ok());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_blocks_share_memory() {
        let (mut state, mut other) = (State::new(Instant::now()), [7; BLOCK]);
        other[BLOCK - 1] = 8;
        for (offset, block) in [(0, [7; BLOCK]), (4096, [7; BLOCK]), (8192, other)] {
            state.store(offset, &block);
        }
        assert!(Arc::ptr_eq(&state.blocks[&0], &state.blocks[&4096]));
        assert_eq!(*state.blocks[&8192], other);
    }
}
