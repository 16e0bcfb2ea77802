//! Databases, as the requests that Linux sends to an NBD device for their writes and `fdatasync`.
//!
//! A replay needs no NBD driver. A file system on nbdfuse and a loop device would lose FUA, and
//! add two round trips to each append.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use self::Step::{CommitBlock, Flush, Journal, Log, LogAndPage};
use crate::harness::device::{Device, Request};
use crate::harness::fio::Target;

/// The size of each of a database's areas: its log, the file system's journal, and its tables.
const AREA_BYTES: u64 = 32 << 20;
/// The space of one database.
pub const DATABASE_BYTES: u64 = 3 * AREA_BYTES;
const PAGE_BYTES: usize = 8 << 10;
/// A prime, so that a checkpoint visits every page of the tables, and no neighbors in sequence.
const PAGE_STRIDE: u64 = 1543;
/// The writes in flight while the WAL is filled.
const FILL_DEPTH: usize = 64;

/// The requests that are in flight together.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// The next 8 KiB of the database's log.
    Log,
    /// The same, and a page of a checkpoint.
    LogAndPage,
    /// An ext4 transaction of 16 KiB.
    Journal,
    Flush,
    /// The 4 KiB that end an ext4 transaction, with FUA.
    CommitBlock,
}

/// The commits that a database repeats.
pub type Rhythm = &'static [&'static [Step]];

const APPEND: &[Step] = &[Log, Journal, Flush, CommitBlock];
const OVERWRITE: &[Step] = &[Log, Flush];

/// Each commit extends a file on ext4, as in the fio test that etcd recommends.
pub const APPENDS: Rhythm = &[APPEND];
/// etcd's log on ext4. One commit in three stays within an allocated block.
pub const ETCD: Rhythm = &[APPEND, APPEND, OVERWRITE];
/// PostgreSQL's log, whose files are allocated in advance.
pub const OVERWRITES: Rhythm = &[OVERWRITE];
/// The same during a checkpoint.
pub const CHECKPOINT: Rhythm = &[OVERWRITE, &[LogAndPage, Flush]];

/// One database on a device.
pub struct Database {
    device: Device,
    layout: Layout,
    rhythm: Rhythm,
}

impl Database {
    /// A database in the [`DATABASE_BYTES`] from `start`.
    pub fn open(target: &Target, start: u64, rhythm: Rhythm) -> Result<Self> {
        Ok(Self {
            device: Device::open(target)?,
            layout: Layout::at(start),
            rhythm,
        })
    }

    /// Sends `total` bytes of the rhythm's writes without waiting for durability. That leaves a WAL
    /// with the contents that a long run would.
    pub fn fill_wal(&mut self, total: u64) -> Result<()> {
        let (steps, mut writes, mut sum) = (self.rhythm.concat(), Vec::new(), 0);
        while sum < total {
            for request in steps.iter().flat_map(|step| self.layout.requests(*step)) {
                if let Request::Write { offset, bytes, .. } = request {
                    let fua = false;
                    writes.push(Request::Write { offset, bytes, fua });
                    sum += bytes as u64;
                }
            }
        }
        for batch in writes.chunks(FILL_DEPTH) {
            self.device.submit(batch)?;
        }
        self.device.submit(&[Request::Flush])
    }

    /// The mean round trips per commit. `round_trip` must dwarf all other delays.
    pub fn count_round_trips(&mut self, round_trip: Duration) -> Result<f64> {
        // The client first has to learn the rhythm.
        const WARM_UP_CYCLES: usize = 10;
        const CYCLES: usize = 4;
        let mut shortest = vec![Duration::MAX; self.rhythm.len()];
        for cycle in 0..WARM_UP_CYCLES + CYCLES {
            for (steps, shortest) in self.rhythm.iter().zip(&mut shortest) {
                let start = Instant::now();
                self.commit(steps)?;
                if cycle >= WARM_UP_CYCLES {
                    *shortest = start.elapsed().min(*shortest);
                }
            }
        }
        let trips = (shortest.iter()).map(|time| time.div_duration_f64(round_trip).floor());
        Ok(trips.sum::<f64>() / shortest.len() as f64)
    }

    fn commit(&mut self, steps: &[Step]) -> Result<()> {
        (steps.iter()).try_for_each(|step| self.device.submit(&self.layout.requests(*step)))
    }

    fn commit_until(&mut self, end: Instant) -> Result<u64> {
        let mut commits = 0;
        while Instant::now() < end {
            self.commit(self.rhythm[commits % self.rhythm.len()])?;
            commits += 1;
        }
        Ok(commits as u64)
    }
}

/// Lets all databases commit at once. Returns the number of commits, and their total rate.
pub fn replay(databases: &mut [Database], time: Duration) -> Result<(u64, f64)> {
    let start = Instant::now();
    let commits = std::thread::scope(|scope| {
        let threads = (databases.iter_mut()).map(|d| scope.spawn(|| d.commit_until(start + time)));
        (Vec::from_iter(threads).into_iter())
            .map(|thread| thread.join().map_err(|_| anyhow!("a replay panicked"))?)
            .sum::<Result<u64>>()
    })?;
    Ok((commits, commits as f64 / start.elapsed().as_secs_f64()))
}

/// The position of the next write in each area.
struct Layout {
    log: Ring,
    journal: Ring,
    tables: Ring,
}

impl Layout {
    fn at(start: u64) -> Self {
        let [log, journal, tables] = [0, 1, 2].map(|area| Ring {
            start: start + area * AREA_BYTES,
            position: 0,
        });
        Self {
            log,
            journal,
            tables,
        }
    }

    fn requests(&mut self, step: Step) -> Vec<Request> {
        match step {
            Log => vec![self.log.write(PAGE_BYTES, false)],
            LogAndPage => {
                self.tables.skip((PAGE_STRIDE - 1) * PAGE_BYTES as u64);
                let page = self.tables.write(PAGE_BYTES, false);
                vec![self.log.write(PAGE_BYTES, false), page]
            }
            Journal => vec![self.journal.write(16 << 10, false)],
            Flush => vec![Request::Flush],
            CommitBlock => vec![self.journal.write(4 << 10, true)],
        }
    }
}

/// An area of [`AREA_BYTES`] that is written in a circle.
struct Ring {
    start: u64,
    position: u64,
}

impl Ring {
    fn skip(&mut self, bytes: u64) {
        self.position = (self.position + bytes) % AREA_BYTES;
    }

    fn write(&mut self, bytes: usize, fua: bool) -> Request {
        if self.position + bytes as u64 > AREA_BYTES {
            self.position = 0;
        }
        let offset = self.start + self.position;
        self.skip(bytes as u64);
        Request::Write { offset, bytes, fua }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_append_ends_with_a_flush_and_a_fua_write_behind_its_transaction() {
        let mut layout = Layout::at(0);
        let requests = Vec::from_iter(APPEND.iter().flat_map(|step| layout.requests(*step)));
        let write = |offset, bytes, fua| Request::Write { offset, bytes, fua };
        let expected = [
            write(0, 8192, false),
            write(AREA_BYTES, 16384, false),
            Request::Flush,
            write(AREA_BYTES + 16384, 4096, true),
        ];
        assert_eq!(requests, expected);
    }

    #[test]
    fn a_database_stays_within_its_space() {
        let mut layout = Layout::at(DATABASE_BYTES);
        let steps = [ETCD.concat(), CHECKPOINT.concat()].concat().repeat(5000);
        for request in steps.into_iter().flat_map(|step| layout.requests(step)) {
            if let Request::Write { offset, bytes, .. } = request {
                assert!(offset >= DATABASE_BYTES && offset + bytes as u64 <= 2 * DATABASE_BYTES);
            }
        }
    }
}
