//! Closed-loop workloads, like fio's.

use std::sync::LazyLock;

use ashlar_platform::sim::Rng;
use ashlar_proto::wire::Payload;
use bytes::Bytes;
use nbd_client::engine::ClientOp;

use crate::{KIB, MIB};

static DATA: LazyLock<Bytes> = LazyLock::new(|| vec![0x5a; MIB as usize].into());

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    Read,
    Write,
    /// A write, and then a flush.
    Commit,
    /// The requests of an fsync on ext4, in turn: data, journal, a flush, and a durable commit block.
    Journal,
}

#[derive(Clone, Copy, Debug)]
pub struct Job {
    pub name: &'static str,
    pub access: Access,
    pub bytes: u64,
    pub depth: u32,
    /// The distance between requests; 0 means random offsets.
    pub stride: u64,
}

const fn job(name: &'static str, access: Access, bytes: u64, depth: u32, stride: u64) -> Job {
    Job {
        name,
        access,
        bytes,
        depth,
        stride,
    }
}

pub const COMMITS: Job = job("commits", Access::Commit, 8 * KIB, 1, 8 * KIB);
pub const LOOKUPS: Job = job("4 KiB reads", Access::Read, 4 * KIB, 1, 0);
pub const LARGE_WRITES: Job = job("1 MiB writes", Access::Write, MIB, 32, MIB);
pub const SMALL_WRITES: Job = job("4 KiB writes", Access::Write, 4 * KIB, 128, 0);
pub const LARGE_READS: Job = job("1 MiB reads", Access::Read, MIB, 8, MIB);
pub const SMALL_READS: Job = job("deep 4 KiB reads", Access::Read, 4 * KIB, 128, 0);
/// Overwrites half of each page, which leaves the most to coalesce.
pub const HALF_PAGES: Job = job("half pages", Access::Write, 32 * KIB, 32, 64 * KIB);

/// A running job.
pub struct Load {
    pub job: Job,
    pub in_flight: u32,
    /// The requests still to be made.
    pub left: u64,
    /// The latency of each completed request, or commit.
    pub latencies: Vec<u64>,
    next_offset: u64,
    /// When the write of the current commit began, once it has completed.
    flush_due: Option<u64>,
}

/// The bit of a tag that marks the write of a commit. The rest is the start time.
const UNFLUSHED: u64 = 1 << 63;

impl Load {
    pub fn new(job: Job, left: u64) -> Self {
        Self {
            job,
            in_flight: 0,
            left,
            latencies: Vec::new(),
            next_offset: 0,
            flush_due: None,
        }
    }

    /// The next request and its tag.
    pub fn next(&mut self, now: u64, size: u64, rng: &mut Rng) -> Option<(u64, ClientOp)> {
        if let Some(began) = self.flush_due.take() {
            return Some((began, ClientOp::Flush));
        }
        if self.in_flight >= self.job.depth || self.left == 0 {
            return None;
        }
        self.in_flight += 1;
        self.left -= 1;
        let Job { bytes, stride, .. } = self.job;
        let offset = match stride {
            0 => rng.below(size / bytes) * bytes,
            _ => self.next_offset % size,
        };
        let step = (self.job.access == Access::Journal).then(|| self.next_offset / stride % 4);
        self.next_offset += stride;
        let write = || ClientOp::Write {
            offset,
            data: Payload::from_iter([DATA.slice(..bytes as usize)]),
            fua: step == Some(3),
        };
        let length = bytes as u32;
        Some(match self.job.access {
            Access::Read => (now, ClientOp::Read { offset, length }),
            Access::Journal if step == Some(2) => (now, ClientOp::Flush),
            Access::Write | Access::Journal => (now, write()),
            Access::Commit => (now | UNFLUSHED, write()),
        })
    }

    pub fn on_reply(&mut self, now: u64, tag: u64) {
        if tag & UNFLUSHED != 0 {
            self.flush_due = Some(tag & !UNFLUSHED);
        } else {
            self.in_flight -= 1;
            self.latencies.push(now - tag);
        }
    }
}
