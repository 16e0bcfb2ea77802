//! A simulated disk with a volatile write cache, for stores that issue `platform::disk` commands.
//!
//! Fault model:
//! - A Write takes effect when it completes. Until a Sync that was submitted after its completion
//!   succeeds, a power cut may lose it or keep any subset of its 512-byte sectors; writes that were
//!   still in flight at the cut likewise. Sectors are never mixed within themselves.
//! - A durable Write is on the medium when it completes; nothing else is because of it.
//! - When only the process dies, completed writes stay (the machine still runs); those in flight have
//!   happened wholly, in part (any subset of 4096-byte blocks) or not at all.
//! - A failed Write has happened in any subset of its sectors. With a failed Sync everything that was
//!   not durable before is lost at once, except a random subset, and the next Sync succeeds: Linux marks a
//!   page clean after a failed write-back, and reports the error once.
//! - A lost write is acknowledged and never happens; a misdirected one lands on another place that was written before.
//! - Bit flips and unreadable sectors are injected by the test; a write to an unreadable sector heals it.
//!
//! Invariants: the same commands at the same times with the same seed give the same completions; the
//! disk neither reads a clock nor draws randomness of its own.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::io;

use bytes::{Bytes, BytesMut};

use super::image::{BLOCK, Image};
use super::rng::Rng;
use crate::disk::{DiskCommand, DiskCompletion, IoToken, Persistence};
use crate::os::clock::Time;

/// Granularity at which power cuts tear writes, and smallest unit of I/O.
const SECTOR: u64 = 512;
/// errno values as Linux gives them.
const EIO: i32 = 5;
/// A medium error.
const ENODATA: i32 = 61;
const ENOSPC: i32 = 28;
const EINVAL: i32 = 22;

/// Size and speed of a simulated disk.
#[derive(Clone, Copy, Debug)]
pub struct SimDiskConfig {
    /// Capacity in bytes, a multiple of 4096.
    pub size_bytes: u64,
    /// Shortest time of a read or write.
    pub latency_ns: u64,
    /// Up to this much is added at random to each operation, so completions are reordered.
    pub jitter_ns: u64,
    /// Time per 4096 bytes moved.
    pub block_ns: u64,
    /// Time of a sync, before jitter.
    pub sync_ns: u64,
}

impl SimDiskConfig {
    /// A disk of this size with the speed of a common NVMe device.
    pub fn with_size(size_bytes: u64) -> Self {
        Self {
            size_bytes,
            latency_ns: 20_000,
            jitter_ns: 60_000,
            block_ns: 1_000,
            sync_ns: 200_000,
        }
    }
}

/// Faults that last until they are changed. Rates are in parts of 65536 operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskFaults {
    /// Reads that fail with EIO.
    pub read_errors: u32,
    /// Writes that fail with EIO.
    pub write_errors: u32,
    /// Syncs that fail with EIO.
    pub sync_errors: u32,
    /// Operations take this many times longer; 1 is the normal speed.
    pub slowdown: u32,
    /// Writes to blocks that were never written (or were discarded) fail with ENOSPC, as on a file in a
    /// full file system.
    pub full: bool,
    /// No operation completes until this is cleared.
    pub stuck: bool,
    /// Writes that are acknowledged and not carried out. Only data: see [`SimDisk::lies_from`].
    pub lost_writes: u32,
    /// Writes that are acknowledged and land on another place that was written before. Only data, likewise.
    pub misdirected_writes: u32,
}

impl DiskFaults {
    /// A healthy disk.
    pub const NONE: Self = Self {
        read_errors: 0,
        write_errors: 0,
        sync_errors: 0,
        slowdown: 1,
        full: false,
        stuck: false,
        lost_writes: 0,
        misdirected_writes: 0,
    };
    /// Rate that means "every operation".
    pub const ALWAYS: u32 = 65536;
}

/// What a power cut does to writes that are not durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PowerCut {
    /// Each sector of each write survives or not, at random; also all or none of the cache at times.
    Random,
    /// Everything not durable is lost.
    LoseAll,
    /// Everything completed survives; writes under way are lost.
    KeepCompleted,
}

/// What a disk has done so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskStats {
    /// Reads, writes, syncs and discards submitted.
    pub submitted: u64,
    /// Writes completed without error.
    pub writes: u64,
    /// Syncs completed without error.
    pub syncs: u64,
    /// Discards completed.
    pub discards: u64,
    /// Operations completed with an error.
    pub errors: u64,
}

#[derive(Clone, Debug)]
enum Operation {
    Read {
        offset: u64,
        length: usize,
    },
    Write {
        offset: u64,
        data: Bytes,
        durable: bool,
    },
    Sync {
        covers: u64,
    },
    Discard {
        offset: u64,
        length: u64,
    },
}

#[derive(Clone, Debug)]
struct InFlight {
    token: IoToken,
    operation: Operation,
}

/// A write that is on the device but not durable.
#[derive(Clone, Debug)]
struct Cached {
    serial: u64,
    offset: u64,
    data: Bytes,
}

/// The disk. Cloning it gives an independent disk with the same contents and the same future.
#[derive(Clone, Debug)]
pub struct SimDisk {
    config: SimDiskConfig,
    rng: Rng,
    faults: DiskFaults,
    stats: DiskStats,
    visible: Image,
    durable: Image,
    cache: Vec<Cached>,
    unreadable: BTreeSet<u64>,
    in_flight: BTreeMap<u64, InFlight>,
    due: BinaryHeap<Reverse<(Time, u64)>>,
    next_serial: u64,
    lies_from: u64,
}

impl SimDisk {
    /// An empty (all zero) disk.
    pub fn new(config: SimDiskConfig, rng: Rng) -> Self {
        assert!(
            config.size_bytes.is_multiple_of(BLOCK),
            "disk size must be a multiple of the block size"
        );
        Self {
            config,
            rng,
            faults: DiskFaults::NONE,
            stats: DiskStats::default(),
            visible: Image::default(),
            durable: Image::default(),
            cache: Vec::new(),
            unreadable: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            due: BinaryHeap::new(),
            next_serial: 1,
            lies_from: u64::MAX,
        }
    }

    /// Capacity in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.config.size_bytes
    }

    /// Enlarges the disk. The added space reads as zeroes, and the size survives a power cut.
    pub fn grow(&mut self, size_bytes: u64) {
        assert!(
            size_bytes >= self.config.size_bytes && size_bytes.is_multiple_of(BLOCK),
            "a disk only grows, and by whole blocks"
        );
        self.config.size_bytes = size_bytes;
    }

    /// What was done so far.
    pub fn stats(&self) -> DiskStats {
        self.stats
    }

    /// Operations that were submitted and have not completed.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Sets the lasting faults.
    pub fn set_faults(&mut self, faults: DiskFaults) {
        self.faults = faults;
    }

    /// Writes below this offset are never lost or misdirected: no format notices if what it keeps about its data stays
    /// consistently old.
    pub fn lies_from(&mut self, offset: u64) {
        self.lies_from = offset;
    }

    /// The lasting faults.
    pub fn faults(&self) -> DiskFaults {
        self.faults
    }

    /// Starts an operation; it completes at a later time, perhaps before earlier ones.
    pub fn submit(&mut self, now: Time, command: DiskCommand) {
        self.stats.submitted += 1;
        let serial = self.next_serial;
        self.next_serial += 1;
        let (token, operation, blocks) = match command {
            DiskCommand::Read {
                token,
                offset,
                length,
            } => (
                token,
                Operation::Read { offset, length },
                length as u64 / BLOCK + 1,
            ),
            DiskCommand::Write {
                token,
                offset,
                data,
                until,
            } => {
                let mut joined = BytesMut::with_capacity(data.iter().map(Bytes::len).sum());
                data.iter().for_each(|part| joined.extend_from_slice(part));
                let blocks = joined.len() as u64 / BLOCK + 1;
                (
                    token,
                    Operation::Write {
                        offset,
                        data: joined.freeze(),
                        durable: until == Persistence::Stable,
                    },
                    blocks,
                )
            }
            DiskCommand::Sync { token } => (
                token,
                Operation::Sync {
                    covers: self.last_cached(),
                },
                0,
            ),
            DiskCommand::Discard {
                token,
                offset,
                length,
            } => (token, Operation::Discard { offset, length }, 0),
        };
        let base = match operation {
            Operation::Sync { .. } => self.config.sync_ns,
            Operation::Write { durable: true, .. } => {
                self.config.latency_ns + blocks * self.config.block_ns + self.config.sync_ns
            }
            _ => self.config.latency_ns + blocks * self.config.block_ns,
        };
        let jitter = self.rng.between(0, self.config.jitter_ns);
        let duration = (base + jitter).saturating_mul(u64::from(self.faults.slowdown.max(1)));
        self.due
            .push(Reverse((Time(now.0 + duration.max(1)), serial)));
        self.in_flight.insert(serial, InFlight { token, operation });
    }

    /// When the next operation completes; `None` if none will.
    pub fn next_completion(&self) -> Option<Time> {
        if self.faults.stuck {
            None
        } else {
            self.due.peek().map(|Reverse((time, _))| *time)
        }
    }

    /// Completes what is due at `now`, in order of time.
    pub fn poll(&mut self, now: Time, out: &mut Vec<DiskCompletion>) {
        while self.next_completion().is_some_and(|time| time <= now) {
            let Some(Reverse((_, serial))) = self.due.pop() else {
                return;
            };
            if let Some(operation) = self.in_flight.remove(&serial) {
                let result = self.execute(operation.operation);
                if result.is_err() {
                    self.stats.errors += 1;
                }
                out.push(DiskCompletion {
                    token: operation.token,
                    result,
                });
            }
        }
    }

    /// The process that used the disk died; the machine lives.
    pub fn crash_process(&mut self) {
        for operation in std::mem::take(&mut self.in_flight).into_values() {
            match operation.operation {
                Operation::Write { offset, data, .. } => self.apply_in_part(offset, &data, BLOCK),
                Operation::Discard { offset, length } => self.discard(offset, length),
                Operation::Read { .. } | Operation::Sync { .. } => {}
            }
        }
        self.due.clear();
    }

    /// The machine lost power: what is not durable may be lost or torn.
    pub fn power_cut(&mut self, how: PowerCut) {
        self.due.clear();
        let under_way = std::mem::take(&mut self.in_flight);
        for operation in under_way.values() {
            if let Operation::Discard { offset, length } = operation.operation {
                self.discard(offset, length);
            }
        }
        let cache = std::mem::take(&mut self.cache);
        let style = match how {
            PowerCut::Random => self.rng.below(8),
            PowerCut::LoseAll => 0,
            PowerCut::KeepCompleted => 1,
        };
        let mut durable = std::mem::take(&mut self.durable);
        for write in cache {
            match style {
                0 => {}
                1 => durable.write(write.offset, &write.data),
                _ => self.tear(&mut durable, write.offset, &write.data, SECTOR),
            }
        }
        for operation in under_way.into_values() {
            if let (Operation::Write { offset, data, .. }, 2..) = (operation.operation, style) {
                self.tear(&mut durable, offset, &data, SECTOR);
            }
        }
        self.visible = durable.clone();
        self.durable = durable;
        self.faults.stuck = false;
    }

    /// Flips one bit where something was written; elsewhere nothing happens.
    pub fn flip_bit(&mut self, offset: u64, bit: u8) {
        self.visible.flip(offset, bit);
        self.durable.flip(offset, bit);
    }

    /// Makes one sector unreadable (a medium error) until it is written.
    pub fn make_unreadable(&mut self, offset: u64) {
        self.unreadable.insert(offset / SECTOR);
    }

    /// Offsets of all 4096-byte blocks that were ever written and not discarded, ascending.
    pub fn written_blocks(&self) -> impl Iterator<Item = u64> + '_ {
        self.visible.blocks.keys().map(|index| index * BLOCK)
    }

    /// The bytes that a read would return now; for checks and for opening a store offline.
    pub fn peek(&self, offset: u64, length: usize) -> Bytes {
        self.visible.read(offset, length)
    }

    /// Puts bytes onto the disk at once and durably, as a tool would offline.
    pub fn poke(&mut self, offset: u64, data: &Bytes) {
        assert!(
            offset.is_multiple_of(SECTOR) && (data.len() as u64).is_multiple_of(SECTOR),
            "I/O must be sector-aligned"
        );
        self.visible.write(offset, data);
        self.durable.write(offset, data);
    }

    fn last_cached(&self) -> u64 {
        self.cache.last().map_or(0, |write| write.serial)
    }

    fn fails(&mut self, rate: u32) -> bool {
        rate > 0 && self.rng.below(u64::from(DiskFaults::ALWAYS)) < u64::from(rate)
    }

    fn execute(&mut self, operation: Operation) -> io::Result<Bytes> {
        match operation {
            Operation::Read { offset, length } => self.read(offset, length),
            Operation::Write {
                offset,
                data,
                durable,
            } => {
                let result = self.write(offset, &data)?;
                if durable {
                    self.harden(offset, data.len() as u64);
                }
                Ok(result)
            }
            Operation::Sync { covers } => self.sync(covers),
            Operation::Discard { offset, length } => {
                self.check(offset, length)?;
                self.discard(offset, length);
                self.stats.discards += 1;
                Ok(Bytes::new())
            }
        }
    }

    /// Durable at once: a discarded range may hold anything afterwards, and a store must not discard what it may
    /// need after a power cut. Block by block it is zeros, what it was, or something else; a block in part, or that was never
    /// written, stays what it was, as a device may do.
    fn discard(&mut self, offset: u64, length: u64) {
        self.cache
            .retain(|w| w.offset < offset || w.offset + w.data.len() as u64 > offset + length);
        static GARBAGE: [u8; BLOCK as usize] = [0xdb; BLOCK as usize];
        let range = offset.div_ceil(BLOCK)..((offset + length) / BLOCK).max(offset.div_ceil(BLOCK));
        let held: Vec<u64> = self.visible.blocks.range(range).map(|(b, _)| *b).collect();
        for block in held {
            match self.rng.below(3) {
                0 => {}
                1 => {
                    self.visible.forget(block);
                    self.durable.forget(block);
                }
                _ => {
                    let garbage = Bytes::from_static(&GARBAGE);
                    self.visible.write(block * BLOCK, &garbage);
                    self.durable.write(block * BLOCK, &garbage);
                }
            }
        }
    }

    fn check(&self, offset: u64, length: u64) -> io::Result<()> {
        let inside = offset
            .checked_add(length)
            .is_some_and(|end| end <= self.config.size_bytes);
        if inside && offset.is_multiple_of(SECTOR) && length.is_multiple_of(SECTOR) {
            Ok(())
        } else {
            Err(io::Error::from_raw_os_error(EINVAL))
        }
    }

    fn read(&mut self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.check(offset, length as u64)?;
        let sectors = offset / SECTOR..(offset + length as u64) / SECTOR;
        if self.fails(self.faults.read_errors) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        if self.unreadable.range(sectors).next().is_some() {
            return Err(io::Error::from_raw_os_error(ENODATA));
        }
        Ok(self.visible.read(offset, length))
    }

    fn write(&mut self, offset: u64, data: &Bytes) -> io::Result<Bytes> {
        let length = data.len() as u64;
        self.check(offset, length)?;
        if self.faults.full {
            let mut blocks = offset / BLOCK..(offset + length).div_ceil(BLOCK);
            if blocks.any(|index| self.visible.block(index).is_none()) {
                return Err(io::Error::from_raw_os_error(ENOSPC));
            }
        }
        if self.fails(self.faults.write_errors) {
            self.apply_in_part(offset, data, SECTOR);
            return Err(io::Error::from_raw_os_error(EIO));
        }
        self.stats.writes += 1;
        let place = self.place_of(offset);
        if let Some(place) = place {
            self.apply(place, data.clone());
        }
        Ok(Bytes::new())
    }

    /// Where a write really lands, if anywhere.
    fn place_of(&mut self, offset: u64) -> Option<u64> {
        if offset < self.lies_from {
            return Some(offset);
        }
        if self.fails(self.faults.lost_writes) {
            return None;
        }
        if !self.fails(self.faults.misdirected_writes) {
            return Some(offset);
        }
        let written = self.visible.blocks.range(self.lies_from / BLOCK..);
        let places: Vec<u64> = written.map(|(index, _)| index * BLOCK).collect();
        self.rng.pick(&places).copied()
    }

    /// What the cache holds of a range becomes durable, in order.
    fn harden(&mut self, offset: u64, length: u64) {
        let durable = &mut self.durable;
        self.cache.retain(|w| {
            let overlaps = w.offset < offset + length && offset < w.offset + w.data.len() as u64;
            if overlaps {
                durable.write(w.offset, &w.data);
            }
            !overlaps
        });
    }

    fn apply(&mut self, offset: u64, data: Bytes) {
        for sector in offset / SECTOR..(offset + data.len() as u64) / SECTOR {
            self.unreadable.remove(&sector);
        }
        self.visible.write(offset, &data);
        let serial = self.next_serial;
        self.next_serial += 1;
        self.cache.push(Cached {
            serial,
            offset,
            data,
        });
    }

    /// All, nothing, or a random subset of the units of a write takes effect.
    fn apply_in_part(&mut self, offset: u64, data: &Bytes, unit: u64) {
        match self.rng.below(4) {
            0 => {}
            1 => self.apply(offset, data.clone()),
            _ => {
                for at in (0..data.len()).step_by(unit as usize) {
                    if self.rng.coin() {
                        let end = (at + unit as usize).min(data.len());
                        self.apply(offset + at as u64, data.slice(at..end));
                    }
                }
            }
        }
    }

    fn tear(&mut self, image: &mut Image, offset: u64, data: &Bytes, unit: u64) {
        match self.rng.below(4) {
            0 => {}
            1 => image.write(offset, data),
            _ => {
                for at in (0..data.len()).step_by(unit as usize) {
                    if self.rng.coin() {
                        let end = (at + unit as usize).min(data.len());
                        image.write(offset + at as u64, &data.slice(at..end));
                    }
                }
            }
        }
    }

    fn sync(&mut self, covers: u64) -> io::Result<Bytes> {
        let split = self.cache.partition_point(|write| write.serial <= covers);
        if self.fails(self.faults.sync_errors) {
            // The kernel or the device dropped an unknown part of what it had, also of what was written
            // after this sync was submitted.
            let mut durable = std::mem::take(&mut self.durable);
            for write in std::mem::take(&mut self.cache) {
                self.tear(&mut durable, write.offset, &write.data, SECTOR);
            }
            self.visible = durable.clone();
            self.durable = durable;
            return Err(io::Error::from_raw_os_error(EIO));
        }
        for write in self.cache.drain(..split) {
            self.durable.write(write.offset, &write.data);
        }
        self.stats.syncs += 1;
        Ok(Bytes::new())
    }
}

#[cfg(test)]
mod tests;
