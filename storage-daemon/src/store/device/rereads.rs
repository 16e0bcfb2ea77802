//! Repeats of failed reads, until the data arrives or is proved to be lost.
//!
//! Unreadable is not corrupt. A path, a controller or a back end can fail for a while with every
//! byte intact, and for all replicas at once. Work that writes after a failed read must therefore
//! wait for the verdict of this module (docs/internals/store.md, "Read errors").
//!
//! Invariants:
//! - A location is lost only if the device reports a medium error each time, or if it fails for
//!   [`PROOF_TIME`] while every *control read* near it succeeds. A bad sector is small and
//!   permanent, and an outage is not.
//! - Every repeat ends: with the data, with that verdict, or with the failure of the disk.
//! - All delays are equal, so the schedule is ordered by time.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::mutants::{PlantedBug, planted};
use bytes::Bytes;
use rustc_hash::FxHashMap;
use rustix::io::Errno;

use super::io_queue::{IoOwner, IoQueue};
use crate::format::IO_BLOCK;
use crate::store::api::StoreCommand;

/// Delay before each repeat.
const PAUSE: Duration = Duration::from_millis(300);

/// Medium errors that prove a loss.
const MEDIUM_ERRORS: u8 = 3;

/// How long a location must fail with other errors, beside successful control reads.
const PROOF_TIME: Duration = Duration::from_secs(30);

/// Control reads alternate sides, at 1 to 8 times this distance. On a striped device, some of them
/// thus reach the same member as the location.
const CONTROL_DISTANCE: u64 = 64 << 10;

/// Control reads that cover both sides at every distance.
const CONTROLS: usize = 16;

/// Maximum locations without a verdict. More fail the disk.
const PENDING_MAX: usize = 16 * 1024;

/// How long a store tolerates a location without a verdict before it fails the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    /// Long, because the disk may still serve its other replicas.
    Serving,
    /// Short if control reads fail too, because the daemon repeats a failed open.
    Opening,
    /// Short, because recovery loses nothing.
    Closing,
}

impl Patience {
    fn is_exhausted(self, waited: Duration, control_failed: bool) -> bool {
        const LONG: Duration = Duration::from_secs(300);
        const SHORT: Duration = Duration::from_secs(3);
        match self {
            Self::Serving => control_failed && waited >= LONG,
            Self::Opening => control_failed && waited >= SHORT,
            Self::Closing => waited >= SHORT,
        }
    }
}

/// The result of one repeat or control read.
pub(crate) enum Verdict {
    Pending,
    /// The final result for the owner. `None` means that the data is lost.
    Final(IoOwner, Option<Bytes>),
    /// The disk must fail, without overwriting anything.
    DiskFailed(io::Error),
}

struct Reread {
    owner: IoOwner,
    offset: u64,
    length: usize,
    first_failure: Time,
    medium_errors: u8,
    /// Control reads so far, and those that succeeded since `evidence_since`.
    controls: usize,
    good_controls: usize,
    evidence_since: Time,
    /// The read in flight is a control read.
    is_control: bool,
}

impl Reread {
    /// The offset of the next control read. One that would leave the disk takes the other side.
    fn control_offset(&self, disk_bytes: u64) -> u64 {
        let block = IO_BLOCK as u64;
        let gap = (1 + self.controls % CONTROLS / 2) as u64 * CONTROL_DISTANCE - block;
        let before = (self.offset / block * block).checked_sub(gap + block);
        let after = (self.offset + self.length as u64).next_multiple_of(block) + gap;
        let after = (after + block <= disk_bytes).then_some(after);
        match self.controls % 2 {
            0 => after.or(before),
            _ => before.or(after),
        }
        .unwrap_or(0)
    }
}

/// The failed reads that await a verdict.
#[derive(Default)]
pub(crate) struct Rereads {
    pending: FxHashMap<u64, Reread>,
    next_id: u64,
    schedule: VecDeque<(Time, u64)>,
}

impl Rereads {
    /// When the next repeat is due.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.schedule.front().map(|(at, _)| *at)
    }

    /// Number of scheduled repeats. They put no load on the device.
    pub(crate) fn waiting(&self) -> usize {
        self.schedule.len()
    }

    /// Takes over a failed read. The owner gets one more completion, which is final.
    pub(crate) fn start(&mut self, now: Time, owner: IoOwner, offset: u64, length: usize) {
        self.next_id += 1;
        let reread = Reread {
            owner,
            offset,
            length,
            first_failure: now,
            medium_errors: 0,
            controls: 0,
            good_controls: 0,
            evidence_since: now,
            is_control: false,
        };
        self.pending.insert(self.next_id, reread);
        self.schedule.push_back((now.after(PAUSE), self.next_id));
    }

    /// Submits the repeats that are due.
    #[inline]
    pub(crate) fn pump(&mut self, now: Time, io: &mut IoQueue, out: &mut Vec<StoreCommand>) {
        while let Some((_, id)) = self.schedule.front().copied().filter(|(at, _)| *at <= now) {
            self.schedule.pop_front();
            if let Some(reread) = self.pending.get(&id) {
                io.read(IoOwner::Reread(id), reread.offset, reread.length, out);
            }
        }
    }

    /// Handles the completion of [`IoOwner::Reread`].
    pub(crate) fn on_read(
        &mut self,
        (now, disk_bytes, patience): (Time, u64, Patience),
        io: &mut IoQueue,
        id: u64,
        result: io::Result<Bytes>,
        out: &mut Vec<StoreCommand>,
    ) -> Verdict {
        let Some(mut reread) = self.pending.remove(&id) else {
            return Verdict::Pending;
        };
        let is_medium = result.as_ref().is_err_and(is_medium_error);
        let mut control_failed = false;
        let is_lost = if std::mem::take(&mut reread.is_control) {
            // A device that names another bad sector is working.
            control_failed = result.is_err() && !is_medium;
            reread.controls += 1;
            reread.good_controls += 1;
            if control_failed {
                (reread.good_controls, reread.evidence_since) = (0, now);
            }
            reread.good_controls >= CONTROLS && now.since(reread.evidence_since) >= PROOF_TIME
        } else if let Ok(bytes) = result {
            return Verdict::Final(reread.owner, Some(bytes));
        } else if is_medium || planted(PlantedBug::UnreadableIsCorrupt) {
            reread.medium_errors += 1;
            reread.medium_errors >= MEDIUM_ERRORS
        } else {
            reread.is_control = true;
            let offset = reread.control_offset(disk_bytes);
            io.read(IoOwner::Reread(id), offset, IO_BLOCK, out);
            self.pending.insert(id, reread);
            return Verdict::Pending;
        };
        if is_lost {
            return Verdict::Final(reread.owner, None);
        }
        let waited = now.since(reread.first_failure);
        if patience.is_exhausted(waited, control_failed) || self.pending.len() >= PENDING_MAX {
            return Verdict::DiskFailed(io::Error::other(format!(
                "reads at byte {} have failed for {} s; nothing was overwritten",
                reread.offset,
                waited.as_secs()
            )));
        }
        self.pending.insert(id, reread);
        self.schedule.push_back((now.after(PAUSE), id));
        Verdict::Pending
    }
}

/// Whether the device itself declared the data lost. Linux reports `BLK_STS_MEDIUM` as `ENODATA`
/// and `BLK_STS_PROTECTION` as `EILSEQ`.
pub(crate) fn is_medium_error(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NODATA | Errno::ILSEQ)
    )
}
