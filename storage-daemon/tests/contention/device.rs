//! Timing models of devices, with the kernel's page cache in front of them.
//!
//! A device is one FIFO queue whose service time is bounded by its bandwidth and its IOPS. Latency
//! adds to that, and overlaps between commands. Contents change when a command completes.

use std::collections::HashMap;
use std::ops::Range;

use ashlar_platform::disk::{DiskCommand, DiskCompletion, Persistence};
use ashlar_platform::sim::Rng;
use bytes::Bytes;

use crate::{MIB, MS, US};

const BLOCK: u64 = 4096;
/// The reactor starts kernel writeback after this much.
const WRITE_OUT_BYTES: u64 = 256 << 10;

/// A device and the network of its cluster. Times are in nanoseconds, and rates are per second.
#[derive(Clone, Copy, Debug)]
pub struct Hardware {
    pub name: &'static str,
    pub bandwidth: u64,
    pub iops: u64,
    pub read_latency: u64,
    pub write_latency: u64,
    /// A volatile write cache, which a flush must drain.
    pub cache: Option<Cache>,
    pub link_bandwidth: u64,
    pub link_latency: u64,
    /// How long a measurement lasts.
    pub period: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct Cache {
    pub bytes: u64,
    pub bandwidth: u64,
    pub iops: u64,
    /// A flush takes this long after the cache has drained, and blocks the queue.
    pub flush: u64,
}

/// A data-center NVMe disk with power-loss protection, on 25 Gbit/s. The link is the bottleneck for
/// large writes.
pub const NVME: Hardware = Hardware {
    name: "NVMe",
    bandwidth: 2000 * MIB,
    iops: 300_000,
    read_latency: 80 * US,
    write_latency: 25 * US,
    cache: None,
    link_bandwidth: 2900 * MIB,
    link_latency: 40 * US,
    period: 250 * MS,
};

/// A SATA SSD without power-loss protection, on 25 Gbit/s.
pub const SATA: Hardware = Hardware {
    name: "SATA",
    bandwidth: 530 * MIB,
    iops: 90_000,
    read_latency: 120 * US,
    write_latency: 50 * US,
    cache: Some(Cache {
        bytes: 16 * MIB,
        bandwidth: 400 * MIB,
        iops: 40_000,
        flush: 700 * US,
    }),
    link_bandwidth: 2900 * MIB,
    link_latency: 40 * US,
    period: 1000 * MS,
};

/// A cloud volume with 3,000 IOPS and 125 MiB/s, on 10 Gbit/s between zones.
pub const CLOUD: Hardware = Hardware {
    name: "cloud",
    bandwidth: 125 * MIB,
    iops: 3000,
    read_latency: 500 * US,
    write_latency: 700 * US,
    cache: None,
    link_bandwidth: 1150 * MIB,
    link_latency: 250 * US,
    period: 8000 * MS,
};

/// A hard disk with 150 IOPS.
pub const HARD_DISK: Hardware = Hardware {
    name: "hard disk",
    iops: 150,
    read_latency: 2 * MS,
    write_latency: 2 * MS,
    period: 120_000 * MS,
    ..CLOUD
};

/// The time to move `bytes`.
pub fn service(bytes: u64, bandwidth: u64, iops: u64) -> u64 {
    (bytes * 1_000_000_000 / bandwidth).max(1_000_000_000 / iops)
}

pub struct Device {
    pub hardware: Hardware,
    /// Reads and writes so far, in pieces of at most 256 KiB.
    pub requests: u64,
    rng: Rng,
    blocks: HashMap<u64, Bytes>,
    /// When the queue is empty.
    free_at: u64,
    /// When the volatile cache is empty.
    drained_at: u64,
    /// The span of all buffered writes, which is the WAL.
    buffered: Range<u64>,
    dirty_bytes: u64,
    /// When the kernel's writeback completes.
    written_out_at: u64,
}

impl Device {
    pub fn new(hardware: Hardware, rng: Rng) -> Self {
        Self {
            hardware,
            requests: 0,
            rng,
            blocks: HashMap::new(),
            free_at: 0,
            drained_at: 0,
            buffered: 0..0,
            dirty_bytes: 0,
            written_out_at: 0,
        }
    }

    /// Returns when a command completes.
    pub fn submit(&mut self, now: u64, command: &DiskCommand) -> u64 {
        let copied = |bytes: u64| now + 2 * US + service(bytes, 4000 * MIB, u64::MAX);
        match command {
            DiskCommand::Read { offset, length, .. } if self.buffered.contains(offset) => {
                copied(*length as u64)
            }
            DiskCommand::Read { length, .. } => {
                self.transfer(now, *length as u64, self.hardware.read_latency)
            }
            DiskCommand::Write {
                offset,
                data,
                until,
                ..
            } => {
                let bytes = data.iter().map(|part| part.len() as u64).sum();
                match until {
                    Persistence::Process => {
                        self.buffer(now, *offset..offset + bytes);
                        copied(bytes)
                    }
                    Persistence::Device => self.write(now, bytes),
                    Persistence::Stable => {
                        let written = self.write(now, bytes);
                        self.flush(written)
                    }
                }
            }
            DiskCommand::Sync { .. } => {
                self.write_out(now);
                self.flush(self.written_out_at.max(now + 10 * US))
            }
            DiskCommand::Discard { .. } => self.transfer(now, 0, self.hardware.write_latency),
        }
    }

    /// Carries a command out.
    pub fn complete(&mut self, command: DiskCommand) -> DiskCompletion {
        let (token, bytes) = match command {
            DiskCommand::Read {
                token,
                offset,
                length,
            } => (token, self.load(offset, length)),
            DiskCommand::Write {
                token,
                mut offset,
                data,
                ..
            } => {
                for part in data {
                    self.store(offset, &part);
                    offset += part.len() as u64;
                }
                (token, Bytes::new())
            }
            DiskCommand::Sync { token } | DiskCommand::Discard { token, .. } => {
                (token, Bytes::new())
            }
        };
        let result = Ok(bytes);
        DiskCompletion { token, result }
    }

    pub fn store(&mut self, offset: u64, data: &Bytes) {
        for (block, within, range) in pieces(offset, data.len()) {
            let mut piece = data.slice(range);
            if piece.len() < BLOCK as usize {
                let mut whole = self.load(block * BLOCK, BLOCK as usize).to_vec();
                whole[within..within + piece.len()].copy_from_slice(&piece);
                piece = whole.into();
            }
            self.blocks.insert(block, piece);
        }
    }

    fn load(&self, offset: u64, length: usize) -> Bytes {
        let mut bytes = vec![0; length];
        for (block, within, range) in pieces(offset, length) {
            if let Some(stored) = self.blocks.get(&block) {
                bytes[range.clone()].copy_from_slice(&stored[within..within + range.len()]);
            }
        }
        bytes.into()
    }

    fn transfer(&mut self, now: u64, bytes: u64, latency: u64) -> u64 {
        self.requests += bytes.div_ceil(256 << 10);
        self.free_at =
            self.free_at.max(now) + service(bytes, self.hardware.bandwidth, self.hardware.iops);
        self.free_at + self.rng.between(latency * 3 / 4, latency * 5 / 4)
    }

    fn write(&mut self, now: u64, bytes: u64) -> u64 {
        if let Some(cache) = self.hardware.cache {
            let draining = service(bytes, cache.bandwidth, cache.iops);
            self.drained_at = self.drained_at.max(self.free_at).max(now) + draining;
            let capacity = service(cache.bytes, cache.bandwidth, u64::MAX);
            self.free_at = self.free_at.max(self.drained_at.saturating_sub(capacity));
        }
        self.transfer(now, bytes, self.hardware.write_latency)
    }

    fn flush(&mut self, at: u64) -> u64 {
        let Some(cache) = self.hardware.cache else {
            return at;
        };
        self.free_at = self.free_at.max(self.drained_at).max(at) + cache.flush;
        self.free_at
    }

    fn buffer(&mut self, now: u64, range: Range<u64>) {
        self.dirty_bytes += range.end - range.start;
        self.buffered = match self.buffered.is_empty() {
            true => range,
            false => self.buffered.start.min(range.start)..self.buffered.end.max(range.end),
        };
        if self.dirty_bytes >= WRITE_OUT_BYTES {
            self.write_out(now);
        }
    }

    /// Starts to write the page cache to the device.
    pub fn write_out(&mut self, now: u64) {
        let bytes = std::mem::take(&mut self.dirty_bytes);
        if bytes > 0 {
            self.written_out_at = self.written_out_at.max(self.write(now, bytes));
        }
    }
}

/// The blocks of a range, each with the offset in it and its part of the range.
fn pieces(offset: u64, length: usize) -> impl Iterator<Item = (u64, usize, Range<usize>)> {
    let end = offset + length as u64;
    (offset / BLOCK..end.div_ceil(BLOCK)).map(move |block| {
        let (from, to) = (offset.max(block * BLOCK), end.min((block + 1) * BLOCK));
        let range = (from - offset) as usize..(to - offset) as usize;
        (block, (from % BLOCK) as usize, range)
    })
}
