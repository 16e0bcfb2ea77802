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
    /// These commits in turn, one at a time.
    Commits(&'static [Commit]),
}

/// The requests of one `fdatasync`, as Linux sends them to an NBD device. Each waits for the last.
pub type Commit = &'static [Step];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// So many writes at once.
    Writes(u32),
    Flush,
    FuaWrite,
}

pub const OVERWRITE: Commit = &[Step::Writes(1), Step::Flush];
/// Data, journal, a flush and the commit block.
pub const EXT4_APPEND: Commit = &[
    Step::Writes(1),
    Step::Writes(1),
    Step::Flush,
    Step::FuaWrite,
];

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

const fn commits(name: &'static str, rhythm: &'static [Commit]) -> Job {
    job(name, Access::Commits(rhythm), 8 * KIB, 1, 8 * KIB)
}

pub const COMMITS: Job = commits("commits", &[OVERWRITE]);
pub const APPENDS: Job = commits("ext4 appends", &[EXT4_APPEND]);
pub const ETCD: Job = commits("etcd's log", &[EXT4_APPEND, EXT4_APPEND, OVERWRITE]);
pub const CHECKPOINT: Job = commits(
    "commits beside a checkpoint",
    &[OVERWRITE, &[Step::Writes(2), Step::Flush]],
);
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
    /// Requests, or commits.
    pub in_flight: u32,
    /// Those still to be made.
    pub left: u64,
    /// The latency of each completed one.
    pub latencies: Vec<u64>,
    next_offset: u64,
    commit: Progress,
}

/// The current commit.
#[derive(Default)]
struct Progress {
    number: usize,
    began: u64,
    /// The current step, and those after it.
    steps: Commit,
    /// Requests of the current step.
    sent: u32,
    completed: u32,
}

impl Step {
    fn requests(self) -> u32 {
        match self {
            Self::Writes(count) => count,
            Self::Flush | Self::FuaWrite => 1,
        }
    }
}

impl Load {
    pub fn new(job: Job, left: u64) -> Self {
        Self {
            job,
            in_flight: 0,
            left,
            latencies: Vec::new(),
            next_offset: 0,
            commit: Progress::default(),
        }
    }

    /// The next request and its tag, which is when it or its commit began.
    pub fn next(&mut self, now: u64, size: u64, rng: &mut Rng) -> Option<(u64, ClientOp)> {
        if self.commit.steps.is_empty() {
            if self.in_flight >= self.job.depth || self.left == 0 {
                return None;
            }
            self.in_flight += 1;
            self.left -= 1;
            self.commit.began = now;
            if let Access::Commits(rhythm) = self.job.access {
                self.commit.steps = rhythm[self.commit.number % rhythm.len()];
                self.commit.number += 1;
            }
        }
        let (began, step) = (self.commit.began, self.commit.steps.first().copied());
        if let Some(step) = step {
            if self.commit.sent == step.requests() {
                return None;
            }
            self.commit.sent += 1;
            if step == Step::Flush {
                return Some((began, ClientOp::Flush));
            }
        }
        let Job { bytes, stride, .. } = self.job;
        let offset = match stride {
            0 => rng.below(size / bytes) * bytes,
            _ => self.next_offset % size,
        };
        self.next_offset += stride;
        let length = bytes as u32;
        let op = match self.job.access {
            Access::Read => ClientOp::Read { offset, length },
            Access::Write | Access::Commits(_) => ClientOp::Write {
                offset,
                data: Payload::from_iter([DATA.slice(..bytes as usize)]),
                fua: step == Some(Step::FuaWrite),
            },
        };
        Some((began, op))
    }

    pub fn on_reply(&mut self, now: u64, tag: u64) {
        let commit = &mut self.commit;
        if let [step, rest @ ..] = commit.steps {
            commit.completed += 1;
            if commit.completed == step.requests() {
                (commit.steps, commit.sent, commit.completed) = (rest, 0, 0);
            }
        }
        if commit.steps.is_empty() {
            self.in_flight -= 1;
            self.latencies.push(now - tag);
        }
    }
}
