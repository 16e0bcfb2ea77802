//! The parts of `linux/ublk_cmd.h` that Ashlar uses.
//!
//! Invariant: the structures have no implicit padding, and every bit pattern is valid.

use rustix::ioctl::opcode::{read, read_write};

type ControlCommand = [u8; 32];
type IoCommand = [u8; 16];

pub const GET_DEV_INFO: u32 = read::<ControlCommand>(b'u', 0x02);
pub const ADD_DEV: u32 = read_write::<ControlCommand>(b'u', 0x04);
pub const START_DEV: u32 = read_write::<ControlCommand>(b'u', 0x06);
pub const STOP_DEV: u32 = read_write::<ControlCommand>(b'u', 0x07);
pub const SET_PARAMS: u32 = read_write::<ControlCommand>(b'u', 0x08);
pub const START_USER_RECOVERY: u32 = read_write::<ControlCommand>(b'u', 0x10);
pub const END_USER_RECOVERY: u32 = read_write::<ControlCommand>(b'u', 0x11);
pub const DEL_DEV_ASYNC: u32 = read::<ControlCommand>(b'u', 0x14);
pub const UPDATE_SIZE: u32 = read_write::<ControlCommand>(b'u', 0x15);
pub const FETCH_REQ: u32 = read_write::<IoCommand>(b'u', 0x20);
pub const COMMIT_AND_FETCH_REQ: u32 = read_write::<IoCommand>(b'u', 0x21);

pub const F_USER_RECOVERY: u64 = 1 << 3;
pub const F_USER_RECOVERY_REISSUE: u64 = 1 << 4;
pub const F_USER_COPY: u64 = 1 << 7;
pub const F_UPDATE_SIZE: u64 = 1 << 10;

pub const STATE_DEAD: u16 = 0;
pub const STATE_LIVE: u16 = 1;

pub const PARAM_BASIC: u32 = 1 << 0;
pub const PARAM_DISCARD: u32 = 1 << 1;

pub const ATTR_READ_ONLY: u32 = 1 << 0;
pub const ATTR_VOLATILE_CACHE: u32 = 1 << 2;
pub const ATTR_FUA: u32 = 1 << 3;

pub const OP_READ: u8 = 0;
pub const OP_WRITE: u8 = 1;
pub const OP_FLUSH: u8 = 2;
pub const OP_DISCARD: u8 = 3;
pub const OP_WRITE_ZEROES: u8 = 5;

pub const SECTOR_SHIFT: u32 = 9;

/// `ublksrv_ctrl_dev_info`.
#[repr(C)]
#[derive(Default)]
pub struct DevInfo {
    pub nr_hw_queues: u16,
    pub queue_depth: u16,
    pub state: u16,
    pub pad0: u16,
    pub max_io_buf_bytes: u32,
    pub dev_id: u32,
    pub ublksrv_pid: i32,
    pub pad1: u32,
    pub flags: u64,
    /// Stored for the server; the kernel does not interpret it.
    pub ublksrv_flags: u64,
    pub unused: [u64; 3],
}

/// `ublk_params`, up to the end of its discard parameters.
#[repr(C)]
#[derive(Default)]
pub struct Params {
    pub len: u32,
    pub types: u32,
    pub attrs: u32,
    /// Of the logical block, physical block, optimal I/O and minimum I/O sizes.
    pub size_shifts: [u8; 4],
    pub max_sectors: u32,
    pub chunk_sectors: u32,
    pub dev_sectors: u64,
    pub virt_boundary_mask: u64,
    pub discard_alignment: u32,
    pub discard_granularity: u32,
    pub max_discard_sectors: u32,
    pub max_write_zeroes_sectors: u32,
    pub max_discard_segments: u16,
    pub unused: [u16; 3],
}

/// `ublksrv_io_desc`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct IoDesc {
    op_flags: u32,
    nr_sectors: u32,
    start_sector: u64,
    addr: u64,
}

const _: () = assert!(size_of::<DevInfo>() == 64 && size_of::<Params>() == 64);
const _: () = assert!(size_of::<IoDesc>() == 24);

impl IoDesc {
    pub fn op(self) -> u8 {
        self.op_flags as u8
    }

    pub fn fua(self) -> bool {
        self.op_flags & (1 << 13) != 0
    }

    pub fn no_unmap(self) -> bool {
        self.op_flags & (1 << 15) != 0
    }

    /// In bytes. Meaningless for a flush.
    pub fn offset(self) -> u64 {
        self.start_sector << SECTOR_SHIFT
    }

    /// In bytes.
    pub fn length(self) -> u32 {
        self.nr_sectors << SECTOR_SHIFT
    }
}

/// `ublksrv_ctrl_cmd`, padded to the command area of a 128-byte submission entry.
pub fn control_command(device: u32, argument: u64, address: u64, length: u16) -> [u8; 80] {
    let mut bytes = [0; 80];
    bytes[..4].copy_from_slice(&device.to_ne_bytes());
    // No queue.
    bytes[4..6].fill(0xff);
    bytes[6..8].copy_from_slice(&length.to_ne_bytes());
    bytes[8..16].copy_from_slice(&address.to_ne_bytes());
    bytes[16..24].copy_from_slice(&argument.to_ne_bytes());
    bytes
}

/// `ublksrv_io_cmd` for queue 0.
pub fn io_command(tag: u16, result: i32) -> IoCommand {
    let mut bytes = [0; 16];
    bytes[2..4].copy_from_slice(&tag.to_ne_bytes());
    bytes[4..8].copy_from_slice(&result.to_ne_bytes());
    bytes
}

/// Position of a request's data in the character device, for queue 0.
pub fn data_position(tag: u16) -> u64 {
    0x8000_0000 + (u64::from(tag) << 25)
}
