//! The io_uring submission entry of each operation.

use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};

use crate::reactor::entry::{DiskOp, Entry, Op, PUNCH_HOLE};

/// `_IO(0x12, 0)` of linux/blkdev.h: discard through io_uring (Linux 6.12).
const BLOCK_URING_CMD_DISCARD: u32 = 0x1200;
const SEND_FLAGS: i32 = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;

#[inline(always)]
pub(in crate::reactor) fn encode(entry: Entry) -> squeue::Entry {
    let encoded = match entry.op {
        Op::Nop => opcode::Nop::new().build(),
        Op::Cancel(target) => opcode::AsyncCancel::new(target).build(),
        Op::Readable(fd) => opcode::PollAdd::new(Fd(fd), libc::POLLIN as u32).build(),
        Op::Writable(fd) => opcode::PollAdd::new(Fd(fd), libc::POLLOUT as u32).build(),
        Op::ReadCounter(fd, counter) => opcode::Read::new(Fd(fd), counter.cast(), 8).build(),
        Op::Receive(fd, start, length) => opcode::Recv::new(Fd(fd), start, length).build(),
        Op::Send(fd, start, length) => opcode::Send::new(Fd(fd), start, length)
            .flags(SEND_FLAGS)
            .build(),
        Op::SendMessage(fd, header) => opcode::SendMsg::new(Fd(fd), header)
            .flags(SEND_FLAGS as u32)
            .build(),
        Op::Disk(fd, op) => encode_disk(Fd(fd), op),
    };
    encoded.user_data(entry.user_data)
}

#[inline(always)]
fn encode_disk(fd: Fd, op: DiskOp) -> squeue::Entry {
    let on_worker = |buffered| {
        if buffered {
            squeue::Flags::ASYNC
        } else {
            squeue::Flags::empty()
        }
    };
    match op {
        DiskOp::Read {
            start,
            length,
            offset,
            buffered,
        } => opcode::Read::new(fd, start, length)
            .offset(offset)
            .build()
            .flags(on_worker(buffered)),
        DiskOp::Write {
            start,
            length,
            offset,
            flags,
        } => opcode::Write::new(fd, start, length)
            .offset(offset)
            .rw_flags(flags)
            .build(),
        DiskOp::WriteVectored {
            vectors,
            count,
            offset,
            flags,
            buffered,
        } => opcode::Writev::new(fd, vectors, count)
            .offset(offset)
            .rw_flags(flags)
            .build()
            .flags(on_worker(buffered)),
        DiskOp::Sync => opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build(),
        DiskOp::WriteOut { offset, length } => opcode::SyncFileRange::new(fd, length)
            .offset(offset)
            .flags(libc::SYNC_FILE_RANGE_WRITE)
            .build(),
        DiskOp::PunchHole { offset, length } => opcode::Fallocate::new(fd, length)
            .offset(offset)
            .mode(PUNCH_HOLE)
            .build(),
        DiskOp::DiscardBlocks { offset, length } => {
            let mut command = [0; 16];
            command[..8].copy_from_slice(&length.to_ne_bytes());
            opcode::UringCmd16::new(fd, BLOCK_URING_CMD_DISCARD)
                .addr(Some(offset))
                .cmd(command)
                .build()
        }
    }
}
