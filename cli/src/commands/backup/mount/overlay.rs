//! A backup with a scratch overlay, which takes the writes of a journal replay.
//!
//! Invariants:
//! - The scratch file has no name, so it disappears with the process.
//! - A sector is read from the scratch file exactly if it has been written.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::{Mutex, MutexGuard, PoisonError};

use ashlar_backup::unstable::BlockReader;
use bytes::Bytes;
use futures::future::try_join_all;

const SECTOR: u64 = 512;
/// The scratch file is a sequence of sparse chunks, in the order of their first writes.
const CHUNK: u64 = SECTOR * u64::BITS as u64;
/// Enough for a journal of 2 GiB whose blocks all lie in different chunks.
const CHUNKS_MAX: usize = 1 << 19;

pub(super) struct Overlay {
    reader: BlockReader,
    scratch: File,
    chunks: Mutex<HashMap<u64, Chunk>>,
}

#[derive(Clone, Copy)]
struct Chunk {
    /// In the scratch file.
    start: u64,
    /// A bit per written sector.
    written: u64,
}

/// A part of a read.
struct Run {
    offset: u64,
    length: u64,
    /// Its offset in the scratch file, if it has been written.
    scratch: Option<u64>,
}

fn bit(offset: u64) -> u64 {
    1 << (offset % CHUNK / SECTOR)
}

impl Overlay {
    pub fn new(reader: BlockReader) -> io::Result<Self> {
        Ok(Self {
            reader,
            scratch: tempfile::tempfile()?,
            chunks: Mutex::default(),
        })
    }

    pub fn size_bytes(&self) -> u64 {
        self.reader.size_bytes()
    }

    /// Reads a range. The result is short only at the end of the volume.
    pub async fn read(&self, offset: u64, length: u32) -> io::Result<Vec<u8>> {
        let end = offset.saturating_add(length.into()).min(self.size_bytes());
        let reads = self.runs(offset, end).into_iter();
        let reads: Vec<_> = reads.map(|run| self.read_run(run)).collect();
        Ok(try_join_all(reads).await?.concat())
    }

    /// Writes whole sectors.
    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let length = data.len() as u64;
        if !(offset | length).is_multiple_of(SECTOR)
            || offset.saturating_add(length) > self.size_bytes()
        {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let (mut chunks, mut at, mut rest) = (self.lock(), offset, data);
        while !rest.is_empty() {
            let (part, tail) = rest.split_at(rest.len().min((CHUNK - at % CHUNK) as usize));
            let count = chunks.len();
            if count == CHUNKS_MAX && !chunks.contains_key(&(at / CHUNK)) {
                return Err(io::ErrorKind::QuotaExceeded.into());
            }
            let chunk = chunks.entry(at / CHUNK).or_insert(Chunk {
                start: count as u64 * CHUNK,
                written: 0,
            });
            self.scratch.write_all_at(part, chunk.start + at % CHUNK)?;
            let end = at + part.len() as u64;
            for sector in (at..end).step_by(SECTOR as usize) {
                chunk.written |= bit(sector);
            }
            (at, rest) = (end, tail);
        }
        Ok(())
    }

    fn runs(&self, mut at: u64, end: u64) -> Vec<Run> {
        let (chunks, mut runs) = (self.lock(), Vec::<Run>::new());
        while at < end {
            let chunk = chunks.get(&(at / CHUNK));
            let written = chunk.filter(|chunk| chunk.written & bit(at) != 0);
            let scratch = written.map(|chunk| chunk.start + at % CHUNK);
            let length = (SECTOR - at % SECTOR).min(end - at);
            match runs.last_mut() {
                Some(last) if last.scratch.map(|start| start + last.length) == scratch => {
                    last.length += length;
                }
                _ => runs.push(Run {
                    offset: at,
                    length,
                    scratch,
                }),
            }
            at += length;
        }
        runs
    }

    async fn read_run(&self, run: Run) -> io::Result<Bytes> {
        let Some(start) = run.scratch else {
            let read = self.reader.read(run.offset, run.length as u32);
            return read.await.map_err(io::Error::other);
        };
        let mut data = vec![0; run.length as usize];
        self.scratch.read_exact_at(&mut data, start)?;
        Ok(data.into())
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Chunk>> {
        self.chunks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
