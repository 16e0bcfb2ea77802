//! Commands to `/dev/ublk-control`. All of them block, and need `CAP_SYS_ADMIN`.
//!
//! Invariant: every device is recoverable. Without a server its requests wait, and the kernel
//! reissues those that the previous server did not complete.
#![expect(unsafe_code, reason = "io_uring submission")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

use io_uring::types::Fd;
use io_uring::{IoUring, opcode, squeue};

use super::abi::{self, SECTOR_SHIFT};
use super::{QUEUE_DEPTH, Queue, REQUEST_BYTES_MAX};

/// The control device, which exists once `ublk_drv` is loaded.
pub const CONTROL_PATH: &str = "/dev/ublk-control";

/// The properties of a new block device.
#[derive(Clone, Copy, Debug)]
pub struct DeviceSpec {
    /// Capacity.
    pub size_bytes: u64,
    /// Logical block size, a power of two.
    pub block_size: u32,
    /// Largest discard.
    pub discard_bytes_max: u32,
    /// Whether the kernel rejects writes.
    pub read_only: bool,
}

/// The life cycle of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeviceState {
    /// There is no block device: it was not started yet, or was stopped.
    Dead,
    /// It has a server, or the kernel has not noticed the server's exit yet.
    Live,
    /// Its requests wait for a new server.
    Quiesced,
}

/// The kernel's record of a device.
#[derive(Clone, Copy, Debug)]
pub struct DeviceInfo {
    /// Its state.
    pub state: DeviceState,
    /// The value passed to [`Control::add`].
    pub label: u64,
    /// Whether the kernel supports [`Control::resize`], as Linux 6.16 and newer do.
    pub is_resizable: bool,
}

/// The open control device. An `index` is the N of `/dev/ublkbN`.
pub struct Control {
    file: File,
    ring: IoUring<squeue::Entry128>,
}

impl Control {
    /// Opens it.
    ///
    /// # Errors
    /// `NotFound` if the driver is not loaded.
    pub fn open() -> io::Result<Self> {
        Ok(Self {
            file: File::options().read(true).write(true).open(CONTROL_PATH)?,
            ring: IoUring::builder().dontfork().build(1).map_err(|error| {
                io::Error::new(error.kind(), format!("ublk needs io_uring: {error}"))
            })?,
        })
    }

    /// Allocates a dead device, and returns its index.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn add(&mut self, label: u64) -> io::Result<u32> {
        const ANY_INDEX: u32 = u32::MAX;
        let recovery = abi::F_USER_RECOVERY | abi::F_USER_RECOVERY_REISSUE;
        let info = abi::DevInfo {
            nr_hw_queues: 1,
            queue_depth: QUEUE_DEPTH,
            max_io_buf_bytes: REQUEST_BYTES_MAX,
            dev_id: ANY_INDEX,
            // The kernel clears the flags that it does not know.
            flags: recovery | abi::F_USER_COPY | abi::F_UPDATE_SIZE,
            ublksrv_flags: label,
            ..Default::default()
        };
        Ok(self.command(abi::ADD_DEV, ANY_INDEX, 0, info)?.dev_id)
    }

    /// Looks a device up. This never waits for the device's I/O.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn info(&mut self, index: u32) -> io::Result<Option<DeviceInfo>> {
        let info = match self.command(abi::GET_DEV_INFO, index, 0, abi::DevInfo::default()) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => return Ok(None),
            other => other?,
        };
        Ok(Some(DeviceInfo {
            state: match info.state {
                abi::STATE_DEAD => DeviceState::Dead,
                abi::STATE_LIVE => DeviceState::Live,
                _ => DeviceState::Quiesced,
            },
            label: info.ublksrv_flags,
            is_resizable: info.flags & abi::F_UPDATE_SIZE != 0,
        }))
    }

    /// Creates the block device of an added device. See [`Queue`] for `notify`.
    ///
    /// # Errors
    /// If the kernel refuses, or no thread can be started.
    pub fn start(
        &mut self,
        index: u32,
        spec: &DeviceSpec,
        notify: impl Fn() + Send + 'static,
    ) -> io::Result<Queue> {
        let (types, attrs) = match spec.read_only {
            true => (0, abi::ATTR_READ_ONLY),
            false => (abi::PARAM_DISCARD, abi::ATTR_VOLATILE_CACHE | abi::ATTR_FUA),
        };
        let request_sectors = REQUEST_BYTES_MAX >> SECTOR_SHIFT;
        let params = abi::Params {
            len: size_of::<abi::Params>() as u32,
            types: abi::PARAM_BASIC | types,
            attrs,
            size_shifts: [spec.block_size.trailing_zeros() as u8; 4],
            max_sectors: request_sectors,
            chunk_sectors: request_sectors,
            dev_sectors: spec.size_bytes >> SECTOR_SHIFT,
            discard_granularity: 4096,
            max_discard_sectors: spec.discard_bytes_max >> SECTOR_SHIFT,
            max_write_zeroes_sectors: request_sectors,
            max_discard_segments: 1,
            ..Default::default()
        };
        self.command(abi::SET_PARAMS, index, 0, params)?;
        let queue = Queue::spawn(index, notify)?;
        self.command(abi::START_DEV, index, std::process::id().into(), ())?;
        Ok(queue)
    }

    /// Becomes the server of a quiesced device. See [`Queue`] for `notify`.
    ///
    /// # Errors
    /// `ResourceBusy` until the kernel has released the previous server.
    pub fn recover(&mut self, index: u32, notify: impl Fn() + Send + 'static) -> io::Result<Queue> {
        match self.command(abi::START_USER_RECOVERY, index, 0, ()) {
            // On Linux 6.12: an earlier attempt ended right after this step.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
            other => other?,
        }
        let queue = Queue::spawn(index, notify)?;
        self.command(abi::END_USER_RECOVERY, index, std::process::id().into(), ())?;
        Ok(queue)
    }

    /// Sets the capacity of a started device.
    ///
    /// # Errors
    /// Unless [`DeviceInfo::is_resizable`].
    pub fn resize(&mut self, index: u32, size_bytes: u64) -> io::Result<()> {
        self.command(abi::UPDATE_SIZE, index, size_bytes >> SECTOR_SHIFT, ())
    }

    /// Removes a device and fails its waiting requests. The index stays taken while the device is
    /// open. On a live device this waits uninterruptibly for the server's requests.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn remove(&mut self, index: u32) -> io::Result<()> {
        // Deleting would stop it too, but under a lock that all devices share.
        self.command(abi::STOP_DEV, index, 0, ())?;
        self.command(abi::DEL_DEV_ASYNC, index, 0, ())
    }

    /// Runs a command. `data` is `()` or a structure of `abi`, which the kernel may update.
    fn command<T>(&mut self, code: u32, index: u32, argument: u64, data: T) -> io::Result<T> {
        let mut data = Box::new(data);
        let address = (&raw mut *data) as u64;
        let command = abi::control_command(index, argument, address, size_of::<T>() as u16);
        let entry = opcode::UringCmd80::new(Fd(self.file.as_raw_fd()), code).cmd(command);
        // SAFETY: `data` is untouched until the completion, and leaked if there is none.
        unsafe { self.ring.submission().push(&entry.build()) }.map_err(io::Error::other)?;
        loop {
            if let Some(completion) = self.ring.completion().next() {
                return match completion.result() {
                    0.. => Ok(*data),
                    error => Err(io::Error::from_raw_os_error(-error)),
                };
            }
            if let Err(error) = self.ring.submit_and_wait(1)
                && error.kind() != io::ErrorKind::Interrupted
            {
                Box::leak(data);
                return Err(error);
            }
        }
    }
}
