//! The circular write-ahead log (WAL): its open, in-flight and durable batches.
//!
//! Invariants:
//! - The batches from tail to `head` form one circular run of `used` bytes. A batch never wraps.
//! - Batches complete in order. All up to `completed` survive a process crash, and their staged
//!   pages reached the device first. Acknowledgements follow `completed`.
//! - A batch is written durably only if all earlier ones are durable and it references no staged
//!   page. It is then durable on completion.
//! - `marker <= durable <= completed`. `marker` is the highest durability claim in a durable batch.
//! - Client requests leave `reserve` bytes free, so write-back's records always fit, even if they
//!   force the whole batch to the start of the WAL.

mod commits;
mod writer;

use std::collections::VecDeque;

use ashlar_platform::buffer::{AlignedBuffer, BufferPool};
use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_platform::mutants::Mutant;
use ashlar_proto::ids::BLOCK_SIZE;
use ashlar_proto::wire::Write;
use bytes::Bytes;
use smallvec::SmallVec;

use crate::format::{BatchHeader, Record, RecordKind, encode_batch};
use crate::store::request::{Ack, Acks, block_pieces, slice_payload};
use commits::Commits;
pub(crate) use commits::Rhythm;

/// Maximum record bytes in a batch header, far below the format's limit.
pub(crate) const RECORD_BYTES_MAX: usize = 128 * 1024;

/// Write-back adds at most 1/N of the WAL's size to the open batch.
const OWN_SHARE: u64 = 16;

/// Write-back is requested after this many trims, or one per 16 KiB of a small WAL. Trims take
/// little WAL space, but hold memory and tombstone capacity until write-back purges or joins them.
const TRIMS_MAX: u64 = 16 * 1024;

/// Bytes of one buffer that data of an open batch are copied to.
const DATA_BUFFER_BYTES: usize = 128 * 1024;

/// A batch with so many data records takes no further write. A pass takes whole batches, and a hard
/// disk needs over a second for this one (Q6).
const DATA_RECORDS_MAX: u32 = 64;

/// Maximum zero-copy buffers per batch: 1 MiB of single blocks.
const PIECES_MAX: usize = 256;

/// A batch in the WAL.
#[derive(Debug)]
pub(crate) struct BatchInfo {
    pub(crate) sequence: u64,
    /// Where it begins, relative to the WAL.
    pub(crate) offset: u64,
    /// Bytes occupied, including any skipped at the wrap.
    pub(crate) used: u64,
    pub(crate) header_blocks: u32,
    pub(crate) data_blocks: u32,
    pub(crate) chain: u32,
    pub(crate) records: Vec<Record>,
}

impl BatchInfo {
    pub(crate) fn end(&self) -> u64 {
        self.offset + u64::from(self.header_blocks + self.data_blocks) * BLOCK_SIZE as u64
    }

    /// Where a data block is, relative to the WAL.
    pub(crate) fn data_offset(&self, index: u32) -> u64 {
        self.offset + u64::from(self.header_blocks + index) * BLOCK_SIZE as u64
    }
}

/// The batch that collects records.
#[derive(Default)]
struct OpenBatch {
    records: Vec<Record>,
    record_bytes: usize,
    data_records: u32,
    /// Data in order, as they arrived or copied together.
    data: SmallVec<[Bytes; 4]>,
    /// The copy buffer, which follows `data`.
    copied: Option<AlignedBuffer>,
    data_blocks: u32,
    acks: Vec<Ack>,
    /// Holds new data, as opposed to re-logged records.
    fresh: bool,
    /// Has new records whose write-back frees pages.
    releases: bool,
    /// Must be written even without records.
    forced: bool,
}

impl OpenBatch {
    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty() && !self.forced
    }

    fn total_with(&self, record_bytes: usize, data_blocks: u32) -> u64 {
        let header = crate::format::header_blocks_for(self.record_bytes + record_bytes);
        (header as u64 + u64::from(self.data_blocks + data_blocks)) * BLOCK_SIZE as u64
    }
}

struct Flight {
    sequence: u64,
    written: bool,
    /// Its write is on stable storage when it is done.
    durable: bool,
    acks: Acks,
}

/// A batch to be written.
struct Submission {
    sequence: u64,
    /// Relative to the WAL.
    offset: u64,
    data: SmallVec<[Bytes; 4]>,
    /// To be written to stable storage.
    durable: bool,
}

/// The write-ahead log.
pub(crate) struct Wal {
    pub(crate) bytes: u64,
    pub(crate) reserve: u64,
    /// Bytes that stay free for the writes that arrive during a sweep.
    pub(crate) headroom: u64,
    batches: VecDeque<BatchInfo>,
    head: u64,
    used: u64,
    pages: u64,
    open: OpenBatch,
    next_sequence: u64,
    last_sequence: u64,
    last_chain: u32,
    flights: VecDeque<Flight>,
    completed: u64,
    durable: u64,
    marker: u64,
    claims: VecDeque<(u64, u64)>,
    last_fresh: u64,
    last_release: u64,
    /// Write-back is due up to this batch, however empty the WAL is.
    write_back_to: u64,
    /// Trims since that was last raised.
    trims: u64,
    close_wanted: bool,
    overflowed: bool,
    marker_deadline: Option<Time>,
    last_write: Time,
    commits: Commits,
    salt: u32,
    pool: BufferPool,
}

impl Wal {
    pub(crate) fn new(bytes: u64, salt: u32) -> Self {
        Self {
            bytes,
            reserve: bytes / 4,
            headroom: 0,
            batches: VecDeque::new(),
            head: 0,
            used: 0,
            pages: 0,
            open: OpenBatch::default(),
            next_sequence: 1,
            last_sequence: 0,
            last_chain: 0,
            flights: VecDeque::new(),
            completed: 0,
            durable: 0,
            marker: 0,
            claims: VecDeque::new(),
            last_fresh: 0,
            last_release: 0,
            write_back_to: 0,
            trims: 0,
            close_wanted: false,
            overflowed: false,
            marker_deadline: None,
            last_write: Time(0),
            commits: Commits::default(),
            salt,
            pool: BufferPool::new(8 << 20),
        }
    }

    fn placement(&self, total: u64) -> (u64, u64) {
        if self.head + total <= self.bytes {
            (self.head, 0)
        } else {
            (0, self.bytes - self.head)
        }
    }

    fn fits(&self, total: u64, reserve: u64) -> bool {
        let (_, waste) = self.placement(total);
        self.used + waste + total + reserve <= self.bytes
    }

    /// Whether a client request of this size fits the open batch.
    pub(crate) fn admits(&self, record_bytes: usize, data_blocks: u32, batch_max: usize) -> bool {
        let total = self.open.total_with(record_bytes, data_blocks);
        let large = total > batch_max as u64
            || (data_blocks > 0 && self.open.data_records >= DATA_RECORDS_MAX);
        let full = self.open.record_bytes + record_bytes > RECORD_BYTES_MAX;
        if (large && self.open.data_blocks > 0) || (full && !self.open.records.is_empty()) {
            return false;
        }
        self.fits(total, self.reserve) && self.fits(total + self.bytes / OWN_SHARE, 0)
    }

    /// Whether the open batch fits, using the reserve if necessary.
    pub(crate) fn has_room(&self) -> bool {
        self.fits(self.open.total_with(0, 0), 0)
    }

    /// Whether a marker fits and leaves enough for a write-back pass.
    fn admits_marker(&self) -> bool {
        self.fits(self.open.total_with(0, 0), self.reserve / 2)
    }

    pub(crate) fn flights(&self) -> usize {
        self.flights.len()
    }

    /// Adds a record without data; it is in the open batch, whose sequence is `next_sequence`.
    pub(crate) fn push(&mut self, record: Record) {
        self.open.record_bytes += record.encoded_bytes();
        self.open.data_records += u32::from(record.data_blocks() > 0);
        self.close_wanted |= self.open.data_records >= DATA_RECORDS_MAX;
        self.open.records.push(record);
    }

    /// Adds the data of blocks `at..end` to the open batch. The first buffers are not copied,
    /// except for durable writes, which may use direct I/O and need alignment.
    pub(crate) fn push_blocks(&mut self, write: &Write, at: u16, end: u16) {
        let blocks = usize::from(at)..usize::from(end);
        let open = &mut self.open;
        if !write.durable && open.copied.is_none() && open.data.len() < PIECES_MAX {
            let (start, length) = (blocks.start * BLOCK_SIZE, blocks.len() * BLOCK_SIZE);
            slice_payload(&write.data, start, length, &mut open.data);
            open.data_blocks += blocks.len() as u32;
            return;
        }
        for block in blocks {
            self.push_block(&block_pieces(&write.data, block));
        }
    }

    /// Copies one block of data to the open batch.
    pub(crate) fn push_block(&mut self, pieces: &[&[u8]]) {
        let open = &mut self.open;
        let full = open.copied.take_if(|buffer| buffer.spare() < BLOCK_SIZE);
        open.data.extend(full.map(AlignedBuffer::freeze));
        let buffer = open
            .copied
            .get_or_insert_with(|| self.pool.with_capacity(DATA_BUFFER_BYTES));
        for piece in pieces {
            buffer.extend_from_slice(piece);
        }
        open.data_blocks += 1;
    }

    /// Closes the open batch. Returns `None` if it does not fit even with the reserve.
    fn close(&mut self) -> Option<Submission> {
        if !self.has_room() {
            return None;
        }
        let mut open = std::mem::take(&mut self.open);
        let header_blocks = crate::format::header_blocks_for(open.record_bytes) as u32;
        let total = u64::from(header_blocks + open.data_blocks) * BLOCK_SIZE as u64;
        let (offset, waste) = self.placement(total);
        let sequence = self.next_sequence;
        // If a request needs durability and all earlier batches are durable, one durable write
        // replaces a write and a sync. Staged pages still need the sync. Later batches complete
        // after it, so it is not used while another replica writes (Q10).
        let has_pages = |r: &Record| matches!(r.kind, RecordKind::Redirect { .. });
        let durable = self.durable == self.last_sequence
            && sequence >= self.commits.unshared_from
            && open.acks.iter().any(|a| a.durable)
            && !open.records.iter().any(has_pages);
        let header = BatchHeader {
            sequence,
            previous_sequence: self.last_sequence,
            previous_chain: self.last_chain,
            durable_sequence: self.durable,
            header_blocks,
            data_blocks: open.data_blocks,
            chain: 0,
        };
        let mut buffer = self.pool.with_capacity(header_blocks as usize * BLOCK_SIZE);
        buffer.resize(header_blocks as usize * BLOCK_SIZE);
        let chain = encode_batch(&mut buffer, &header, &open.records, self.salt);
        let mut data: SmallVec<[Bytes; 4]> = SmallVec::new();
        data.push(buffer.freeze());
        data.extend(open.data);
        data.extend(open.copied.map(AlignedBuffer::freeze));
        self.append(BatchInfo {
            sequence,
            offset,
            used: waste + total,
            header_blocks,
            data_blocks: open.data_blocks,
            chain,
            records: take_all(&mut open.records),
        });
        if open.fresh {
            self.last_fresh = sequence;
        }
        if open.releases {
            self.last_release = sequence;
        }
        self.claims.push_back((sequence, self.durable));
        self.flights.push_back(Flight {
            sequence,
            written: false,
            durable,
            acks: open.acks.drain(..).collect(),
        });
        (self.open.records, self.open.acks) = (open.records, open.acks);

        self.last_sequence = sequence;

        self.next_sequence = sequence + 1;
        Some(Submission {
            sequence,
            offset,
            data,
            durable,
        })
    }

    /// Adds a closed or recovered batch at the head.
    pub(crate) fn append(&mut self, batch: BatchInfo) {
        self.head = batch.end();
        self.last_chain = batch.chain;
        self.used += batch.used;
        self.pages += pages_named(&batch.records);
        self.batches.push_back(batch);
    }

    /// Attaches an acknowledgement to a batch, or returns it if the batch is complete.
    fn attach_ack(&mut self, batch: u64, ack: Ack) -> Option<Ack> {
        if batch == self.next_sequence {
            self.open.acks.push(ack);
            return None;
        }
        match self.flights.iter_mut().find(|f| f.sequence == batch) {
            Some(flight) => {
                flight.acks.push(ack);
                None
            }
            None => Some(ack),
        }
    }

    /// Marks a batch written and returns the acknowledgements now due, in order. Those of a durable
    /// batch need no sync, whatever follows it.
    pub(crate) fn complete(&mut self, sequence: u64) -> Acks {
        let flight = self.flights.iter_mut().find(|f| f.sequence == sequence);
        let is_first = flight.is_some_and(|f| !std::mem::replace(&mut f.written, true));
        invariant!(is_first, "a batch completes once");
        let (mut due, mut is_durable) = (Acks::new(), false);
        while self.flights.front().is_some_and(|f| f.written) {
            if let Some(mut flight) = self.flights.pop_front() {
                self.completed = flight.sequence;
                if flight.durable {
                    self.synced(flight.sequence);
                }
                is_durable = flight.durable || is_durable && Mutant::SuccessorIsDurable.is_active();
                if is_durable {
                    flight.acks.iter_mut().for_each(|ack| ack.durable = false);
                }
                if due.is_empty() {
                    due = flight.acks;
                } else {
                    due.append(&mut flight.acks);
                }
            }
        }
        due
    }

    /// Marks batches up to `covers` durable.
    pub(crate) fn synced(&mut self, covers: u64) {
        self.durable = self.durable.max(covers);
        while let Some(&(sequence, claim)) = self.claims.front() {
            if sequence > self.durable {
                break;
            }
            self.marker = self.marker.max(claim);
            self.claims.pop_front();
        }
        invariant!(
            self.marker <= self.durable && self.durable <= self.completed,
            "marker <= durable <= completed"
        );
    }

    /// The newest batch that will ask for a sync once it is in the page cache, or 0.
    pub(crate) fn imminent_commit(&self) -> u64 {
        let commits = |acks: &[Ack]| acks.iter().any(|ack| ack.durable);
        if self.durable < self.last_sequence && commits(&self.open.acks) {
            return self.next_sequence;
        }
        let flight = self
            .flights
            .iter()
            .rfind(|f| !f.durable && commits(&f.acks));
        flight.map_or(0, |flight| flight.sequence)
    }

    /// The highest claim of any batch, durable or not.
    fn claimed(&self) -> u64 {
        self.claims.back().map_or(self.marker, |&(_, claim)| claim)
    }

    /// A batch that is in the WAL.
    pub(crate) fn batch(&self, sequence: u64) -> Option<&BatchInfo> {
        let at = self.batches.partition_point(|b| b.sequence < sequence);
        self.batches.get(at).filter(|b| b.sequence == sequence)
    }

    /// Staged pages that a replica's records reference.
    pub(crate) fn redirected_pages(&self, replica: u64) -> std::collections::BTreeSet<u32> {
        let records = self
            .batches
            .iter()
            .flat_map(|b| &b.records)
            .chain(&self.open.records);
        let pages = records
            .filter(|r| r.replica == replica)
            .filter_map(|r| match r.kind {
                RecordKind::Redirect { physical, .. } => Some(physical),
                _ => None,
            });
        pages.collect()
    }

    /// Frees batches up to and including `sequence`.
    pub(crate) fn free_to(&mut self, sequence: u64) {
        invariant!(sequence <= self.marker, "the tail stays behind the marker");
        while self.batches.front().is_some_and(|b| b.sequence <= sequence) {
            if let Some(b) = self.batches.pop_front() {
                self.used -= b.used;
                self.pages -= pages_named(&b.records);
            }
        }
    }

    /// Removes all pending acknowledgements.
    pub(crate) fn drain_acks(&mut self) -> Vec<Ack> {
        let mut acks: Vec<Ack> = self.flights.drain(..).flat_map(|f| f.acks).collect();
        acks.append(&mut self.open.acks);
        acks
    }

    /// Bytes in use.
    #[inline]
    pub(crate) fn used(&self) -> u64 {
        self.used
    }

    /// The bytes by which write-back is paced.
    #[inline]
    pub(crate) fn backlog(&self) -> u64 {
        self.used + self.headroom
    }

    /// Number of staged pages that records reference.
    #[inline]
    pub(crate) fn pages(&self) -> u64 {
        self.pages
    }

    /// Sequence of the open batch.
    #[inline]
    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Highest sequence up to which all batches are written.
    #[inline]
    pub(crate) fn completed(&self) -> u64 {
        self.completed
    }

    /// Highest sequence up to which all batches are durable.
    #[inline]
    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    /// Highest sequence that a durable marker covers.
    #[inline]
    pub(crate) fn marker(&self) -> u64 {
        self.marker
    }

    /// Last batch with new data, as opposed to re-logged records.
    #[inline]
    pub(crate) fn last_fresh(&self) -> u64 {
        self.last_fresh
    }

    /// Last batch whose write-back frees pages.
    #[inline]
    pub(crate) fn last_release(&self) -> u64 {
        self.last_release
    }

    /// Time of the last update.
    #[inline]
    pub(crate) fn last_write(&self) -> Time {
        self.last_write
    }

    /// Whether the open batch is due for submission.
    #[inline]
    pub(crate) fn close_wanted(&self) -> bool {
        self.close_wanted
    }

    /// Whether a batch that cannot wait found no space. This is fatal.
    #[inline]
    pub(crate) fn overflowed(&self) -> bool {
        self.overflowed
    }

    /// When the next durability marker is due.
    #[inline]
    pub(crate) fn marker_deadline(&self) -> Option<Time> {
        self.marker_deadline
    }

    /// The closed batches, oldest first.
    #[inline]
    pub(crate) fn batches(&self) -> &VecDeque<BatchInfo> {
        &self.batches
    }

    /// Sequence of the newest batch, counting the open one unless it is empty.
    #[inline]
    pub(crate) fn newest_sequence(&self) -> u64 {
        if self.open.is_empty() {
            self.last_sequence
        } else {
            self.next_sequence
        }
    }

    /// Whether a closed batch holds new data that has not been written back.
    #[inline]
    pub(crate) fn has_new_data(&self) -> bool {
        self.batches
            .front()
            .is_some_and(|b| b.sequence <= self.last_fresh)
    }

    #[inline]
    pub(crate) fn open_is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether write-back of the open batch will free pages.
    pub(crate) fn open_releases(&self) -> bool {
        self.open.releases
    }

    /// Index in the open batch of the next data block pushed.
    #[inline]
    pub(crate) fn next_data_block(&self) -> u32 {
        self.open.data_blocks
    }

    /// Marks the open batch as holding new data.
    #[inline]
    pub(crate) fn mark_new_data(&mut self) {
        self.open.fresh = true;
    }

    /// Records that write-back of the open batch will free pages.
    #[inline]
    pub(crate) fn mark_releasing(&mut self) {
        self.open.releases = true;
    }

    /// Records that write-back of any batch up to the open one may free pages.
    pub(crate) fn release_through_open(&mut self) {
        self.last_release = self.next_sequence;
    }

    /// Makes write-back due for all records so far. Returns their last batch.
    pub(crate) fn request_write_back(&mut self) -> u64 {
        self.close_wanted |= !self.open.is_empty();
        (self.write_back_to, self.trims) = (self.newest_sequence(), 0);
        self.write_back_to
    }

    /// Whether that request is still open.
    #[inline]
    pub(crate) fn is_write_back_requested(&self) -> bool {
        self.batches
            .front()
            .is_some_and(|b| b.sequence <= self.write_back_to)
    }

    /// Counts a trim. Write-back logs the `retained` tombstones again, so with many it runs less often.
    pub(crate) fn count_trim(&mut self, retained: u64) {
        self.trims += 1;
        if self.trims >= TRIMS_MAX.max(16 * retained).min(self.bytes >> 14) {
            self.request_write_back();
        }
    }

    /// Has the open batch written even if it has no records.
    pub(crate) fn force_batch(&mut self) {
        self.open.forced = true;
    }

    /// Has the open batch submitted at the next opportunity.
    #[inline]
    pub(crate) fn request_close(&mut self) {
        self.close_wanted = true;
    }

    /// Attaches an acknowledgement to the open batch.
    #[inline]
    pub(crate) fn push_ack(&mut self, ack: Ack) {
        self.open.acks.push(ack);
    }

    /// Restarts the idle timer.
    #[inline]
    pub(crate) fn note_write(&mut self, now: Time) {
        self.last_write = now;
    }

    /// Takes an empty buffer from the WAL's pool.
    pub(crate) fn buffer(&mut self, capacity: usize) -> AlignedBuffer {
        self.pool.with_capacity(capacity)
    }

    /// Positions an empty WAL at the tail that the superblock records.
    pub(crate) fn begin_replay(&mut self, offset: u64, chain: u32) {
        self.head = offset;
        self.last_chain = chain;
    }

    /// Restores the sequence numbers once all batches up to `last` are appended.
    pub(crate) fn finish_replay(&mut self, last: u64, durable: u64, marker: u64, next: u64) {
        self.last_sequence = last;
        self.completed = last;
        self.durable = durable.min(last);
        self.marker = marker.min(last);
        self.next_sequence = next;
        (self.last_fresh, self.last_release) = (last, last);
    }

    #[cfg(test)]
    pub(crate) fn set_used(&mut self, bytes: u64) {
        self.used = bytes;
    }

    #[cfg(test)]
    pub(crate) fn set_pages(&mut self, pages: u64) {
        self.pages = pages;
    }
}

/// Moves the items into an exactly sized vector, since batches are long-lived. `list` keeps its
/// capacity.
fn take_all<T>(list: &mut Vec<T>) -> Vec<T> {
    let mut taken = Vec::with_capacity(list.len());
    taken.append(list);
    taken
}

/// Number of staged pages that the records reference.
fn pages_named(records: &[Record]) -> u64 {
    let names_page = |r: &&Record| matches!(r.kind, RecordKind::Redirect { .. });
    records.iter().filter(names_page).count() as u64
}

#[cfg(test)]
mod tests {
    use ashlar_proto::ids::{BlockRange, ChunkIndex, SnapshotNumber, Version};
    use ashlar_proto::wire::{Checksums, Payload};

    use super::*;

    /// Two blocks of this byte.
    fn write(byte: u8, durable: bool) -> Write {
        let range = BlockRange {
            chunk: ChunkIndex(0),
            first: 0,
            count: 2,
        };
        Write {
            range,
            snapshot: SnapshotNumber(0),
            version: Version::new(1, 1),
            durable,
            checksums: Checksums::new(),
            data: Payload::from_iter([Bytes::from(vec![byte; range.byte_len()])]),
        }
    }

    #[test]
    fn data_is_written_from_where_it_arrived_and_all_of_it_in_order() {
        for (durable, pieces) in [(false, 12), (true, 1)] {
            let mut log = Wal::new(1 << 20, 0);
            let writes = [1, 2, 3, 4, 5, 6].map(|byte| write(byte, durable));
            for write in &writes {
                log.push_blocks(write, 0, 1);
                log.push_blocks(write, 1, 2);
            }
            assert_eq!(log.open.data_blocks, 12);
            let submission = log.close().expect("there is room");
            let data = &submission.data[1..];
            assert_eq!(data.len(), pieces);
            let arrived = writes[0].data[0].as_ptr();
            assert_eq!(data[0].as_ptr() == arrived, !durable);
            let written: Vec<u8> = data.concat();
            let asked: Vec<u8> = writes.map(|write| write.data[0].clone()).concat();
            assert!(written == asked);
        }
    }

    #[test]
    fn what_write_back_adds_to_an_admitted_batch_fits_wherever_the_log_stands() {
        let block = BLOCK_SIZE as u64;
        for bytes in [64 * block, 256 * block, 2048 * block] {
            for (head, used) in (0..64).flat_map(|h| (0..64).map(move |u| (h, u))) {
                for data_blocks in [0, 1, 19, 85] {
                    let mut log = Wal::new(bytes, 0);
                    (log.head, log.used) = (bytes / 64 * head, bytes / 64 * used);
                    if !log.admits(200, data_blocks, 1 << 20) {
                        continue;
                    }
                    log.open.data_blocks = data_blocks;
                    log.open.record_bytes = 200 + (bytes / OWN_SHARE) as usize - BLOCK_SIZE;
                    assert!(
                        log.has_room(),
                        "{data_blocks} blocks at {head}, {used} of 64 used, in a log of {bytes}"
                    );
                }
            }
        }
    }
}
