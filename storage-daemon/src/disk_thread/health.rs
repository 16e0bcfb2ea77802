//! Health probe: reads the superblock and a slot header periodically, so that the loss of an idle
//! disk is noticed.
//!
//! Invariants:
//! - At most one read is in flight, and the store does not see it.
//! - A disk is gone after [`TRIES`] consecutive failures, alternating between both copies. This
//!   tolerates a brief path failure or one bad sector.
//! - Invalid contents count as a failure, because a truncated file grows again with the next write.
//!   Write-back also restores the superblock of such a file or of a wiped device, but no slot header.
//! - The [`Watchdog`] detects a read that never completes.

use std::io;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::disk::{DiskCommand, IoToken};
use bytes::Bytes;

use super::watchdog::Watchdog;
use crate::format::{
    FormatError, IO_BLOCK, ReplicaHeader, SUPERBLOCK_OFFSETS, Superblock, salt_of,
};

/// Of these reads. The store counts its own from 1 up.
pub(super) const TOKEN: IoToken = IoToken(u64::MAX);
/// Between two rounds of reads of a disk that is there.
const PERIOD: Duration = Duration::from_secs(5);
/// See the module.
const TRIES: usize = 4;
/// After a read that failed.
const PAUSE: Duration = Duration::from_millis(300);

/// The structure that is read next.
#[derive(Clone, Copy, Default)]
enum Target {
    #[default]
    Superblock,
    /// The last slot, which is the least likely to be in use.
    Slot { offset: u64, salt: u32 },
}

impl Target {
    fn copies(self) -> [u64; 2] {
        match self {
            Self::Superblock => SUPERBLOCK_OFFSETS,
            Self::Slot { offset, .. } => ReplicaHeader::COPIES.map(|copy| offset + copy),
        }
    }

    /// Verifies what was read. Returns the next target, and the pause before it.
    fn verify(self, bytes: &[u8]) -> Result<(Self, Duration), FormatError> {
        match self {
            Self::Superblock => {
                let Superblock { geometry, disk, .. } = Superblock::decode(bytes)?;
                let offset = geometry.slot_offset(geometry.slot_count - 1);
                let salt = salt_of(disk);
                Ok((Self::Slot { offset, salt }, Duration::ZERO))
            }
            Self::Slot { salt, .. } => {
                ReplicaHeader::decode(bytes, salt)?;
                Ok((Self::Superblock, PERIOD))
            }
        }
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct Probe {
    target: Target,
    /// A read is under way.
    waits: bool,
    next_at: Time,
    /// In a row.
    failed: usize,
    pub watchdog: Watchdog,
    /// Whether the log last said that the disk is hung.
    logged_hung: bool,
}

impl Probe {
    /// Advances the watchdog. Returns whether the disk is hung, if that has changed.
    pub fn tick(&mut self, now: Time) -> Option<bool> {
        self.watchdog.tick(now, self.waits);
        let is_hung = self.watchdog.is_hung();
        (std::mem::replace(&mut self.logged_hung, is_hung) != is_hung).then_some(is_hung)
    }

    /// The read that is to begin now, if any.
    pub fn due(&mut self, now: Time) -> Option<DiskCommand> {
        if self.waits || self.failed >= TRIES || now < self.next_at {
            return None;
        }
        self.waits = true;
        Some(DiskCommand::Read {
            token: TOKEN,
            offset: self.target.copies()[self.failed % 2],
            length: IO_BLOCK,
        })
    }

    /// A read is over; why the disk is gone, if it is.
    pub fn ended(&mut self, now: Time, result: &io::Result<Bytes>) -> Option<String> {
        self.waits = false;
        self.watchdog.progressed();
        let bytes = result.as_ref().map_err(io::Error::to_string);
        match bytes.and_then(|bytes| self.target.verify(bytes).map_err(|e| e.to_string())) {
            Ok((target, pause)) => {
                (self.target, self.failed, self.next_at) = (target, 0, now.after(pause));
                None
            }
            Err(fault) => {
                (self.failed, self.next_at) = (self.failed + 1, now.after(PAUSE));
                (self.failed >= TRIES).then_some(fault)
            }
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {

    use ashlar_proto::ids::{ClusterId, DiskId, Incarnation};

    use super::*;
    use crate::store::{FormatOptions, Store};

    /// What a formatted disk has at an offset.
    fn formatted() -> impl Fn(u64) -> Bytes {
        let plan = Store::format_plan(&FormatOptions {
            cluster: ClusterId([1; 16]),
            disk: DiskId([2; 16]),
            size_bytes: 64 << 20,
            incarnation: Incarnation(1),
            log_bytes: None,
            replica_slots: None,
        });
        let plan = plan.unwrap();
        move |offset| {
            let mut writes = plan.iter().rev();
            let covers = |at: u64, length: usize| (at..at + length as u64).contains(&offset);
            let (at, bytes) = writes.find(|(at, bytes)| covers(*at, bytes.len())).unwrap();
            bytes.slice((offset - at) as usize..)
        }
    }

    /// Looks every half second for a minute; after how many ms the disk is found to be gone. `read`: what comes from where.
    fn gone_after(probe: &mut Probe, read: impl Fn(u64) -> io::Result<Bytes>) -> Option<u64> {
        (0..60_000).step_by(500).find(|ms| {
            let now = Time(ms * 1_000_000);
            let Some(DiskCommand::Read { offset, .. }) = probe.due(now) else {
                return false;
            };
            assert!(probe.due(now).is_none(), "one at a time");
            probe.ended(now, &read(offset)).is_some()
        })
    }

    #[test]
    fn a_disk_is_gone_when_neither_copy_can_be_read_and_not_for_one_bad_sector() {
        let good = formatted();
        let failed = || Err(io::Error::from_raw_os_error(5));
        let found = gone_after(&mut Probe::default(), |offset| Ok(good(offset)));
        assert_eq!(found, None);
        for bad in SUPERBLOCK_OFFSETS {
            let found = gone_after(&mut Probe::default(), |offset| {
                if offset == bad {
                    failed()
                } else {
                    Ok(good(offset))
                }
            });
            assert_eq!(found, None);
        }
        let mut probe = Probe::default();
        assert_eq!(gone_after(&mut probe, |_| failed()), Some(1500));
        assert!(probe.due(Time(u64::MAX)).is_none(), "it is known");
        // A file that was cut off, and got longer with the next write.
        let empty = |_| Ok(Bytes::from_static(&[0; IO_BLOCK]));
        assert_eq!(gone_after(&mut Probe::default(), empty), Some(1500));
        // The same after a write-back pass.
        let rewritten = |offset| match SUPERBLOCK_OFFSETS.contains(&offset) {
            true => Ok(good(offset)),
            false => empty(offset),
        };
        assert_eq!(gone_after(&mut Probe::default(), rewritten), Some(2000));
    }
}
