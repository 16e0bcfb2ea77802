//! The rebuild I/O scheduler (R7): source reads and target merges yield to client I/O.
//!
//! Invariants:
//! - Without client I/O, only [`UNDER_WAY_MAX`] and [`READING_MAX`] limit transfers.
//! - With client I/O, transfers start in batches of weight [`TURN`]. A pause of [`REST_FACTOR`]
//!   times the batch's duration follows, capped at [`REST_MAX`]. Rebuilds thus get a fifth of the
//!   time, and more on a slow disk, even under constant load.
//! - A queued transfer is not admitted, so no fence waits for it. A read's epoch is checked when it
//!   starts, and a merge starts only if its pull still runs.
//! - Transfers of at most one page bypass the queue. They cost no more than a client request, and
//!   short resyncs, reconciliation and repair consist of them.

use std::collections::VecDeque;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{BLOCKS_PER_PAGE, GroupIndex, VolumeId};
use ashlar_proto::wire::{BlockState, Read, RequestBody, Status};

use crate::engine::verify::{WAIT_MAX, Waiting};
use crate::engine::{ChunkStore, DiskEngine, EngineCommand, Stage};
use crate::store::{PullBlock, StoreError, StoreRequest};

/// Blocks that weigh as much as the smallest transfer: 256 KiB.
const WEIGHT_BLOCKS: usize = 64;
/// Weight of what is begun together beside clients: with less than 1 MiB, a disk that has to seek would do little else.
pub(in crate::engine) const TURN: usize = 4;
/// See the module.
const REST_FACTOR: u32 = 4;
/// Longest rest: 1 MiB in this time and that of its transfer is the least that a rebuild gets.
const REST_MAX: Duration = Duration::from_millis(20);
/// Weight with the store from which on no more is begun: 16 MiB, which count in the bounds that clients' requests have.
const UNDER_WAY_MAX: usize = 64;
/// Likewise of reads alone. A pull asks for more, so that some wait here: a virtual disk tells of all that it has done at once, when it has nothing left,
/// and is given those while the others are sent.
pub(in crate::engine) const READING_MAX: usize = 32;
/// A disk that no client used for so long is left to rebuilds.
const CLIENTS_GONE: Duration = Duration::from_millis(250);
/// Reads that wait on one disk; more are answered `Busy`. Merges are bounded by the pulls.
const WAITING_MAX: usize = 256;

/// What a pull asks of the own store.
pub(in crate::engine) struct PullAsk {
    pub(in crate::engine) key: (VolumeId, GroupIndex),
    /// That of the pull.
    pub(in crate::engine) number: u64,
    pub(in crate::engine) token: u32,
    pub(in crate::engine) request: StoreRequest,
}

/// See the module.
#[derive(Default)]
pub(in crate::engine) struct TransferScheduler {
    reads: VecDeque<Waiting>,
    merges: VecDeque<PullAsk>,
    /// Weight of those with the store.
    under_way: usize,
    /// Of the reads among them.
    reading: usize,
    /// Weight of those begun since there were none.
    begun: usize,
    /// A read was begun last: where both wait, a merge is next.
    has_read: bool,
    /// When the first of these began.
    since: Time,
    not_before: Time,
    /// When a client last used the disk.
    client_at: Option<Time>,
}

/// Whether another disk reads so much for a rebuild. Nobody else reads more than a block of a layer by itself.
pub(in crate::engine) fn is_transfer(read: &Read) -> bool {
    read.exact_layer && u32::from(read.range.count) > BLOCKS_PER_PAGE
}

/// Whether a pull merges so much.
pub(in crate::engine) fn is_large_merge(request: &StoreRequest) -> bool {
    merged_blocks(request) > BLOCKS_PER_PAGE as usize
}

/// The data blocks of a merge; 0 for any other request.
pub(in crate::engine) fn merged_blocks(request: &StoreRequest) -> usize {
    match request {
        StoreRequest::PullApply { blocks, .. } => data_blocks(blocks),
        _ => 0,
    }
}

/// How many of these have data.
pub(in crate::engine) fn data_blocks(blocks: &[PullBlock]) -> usize {
    let data = blocks.iter().filter(|b| b.state == BlockState::Data);
    data.count()
}

/// What a read or merge of so many blocks counts in bounds, which so are of bytes for large ones and of requests for small ones.
pub(in crate::engine) fn weight(blocks: usize) -> usize {
    blocks.div_ceil(WEIGHT_BLOCKS).max(1)
}

impl TransferScheduler {
    /// A request came: a client's, perhaps.
    pub(in crate::engine) fn note(&mut self, now: Time, body: &RequestBody) {
        let client = match body {
            RequestBody::Read(read) => !read.exact_layer,
            RequestBody::Write(_) | RequestBody::Trim(_) => true,
            _ => false,
        };
        if client {
            self.client_at = Some(now);
        }
    }

    /// Whether some wait for their turn.
    pub(in crate::engine) fn are_waiting(&self) -> bool {
        !(self.reads.is_empty() && self.merges.is_empty())
    }

    /// When a tick is needed at the latest.
    pub(in crate::engine) fn next_deadline(&self) -> Option<Time> {
        // Else one that ends is followed by a tick.
        let turn = (self.are_waiting() && self.begun < TURN).then_some(self.not_before);
        let oldest = self.reads.front().map(|w| w.since.after(WAIT_MAX));
        turn.into_iter().chain(oldest).min()
    }

    fn beside_clients(&self, now: Time) -> bool {
        self.client_at
            .is_some_and(|at| now.since(at) < CLIENTS_GONE)
    }

    fn may_begin(&self, now: Time) -> bool {
        if self.beside_clients(now) {
            self.begun < TURN && now >= self.not_before
        } else {
            self.under_way < UNDER_WAY_MAX
        }
    }

    fn begin(&mut self, now: Time, weight: usize) {
        if self.under_way == 0 {
            self.since = now;
        }
        self.under_way += weight;
        self.begun = self.begun.saturating_add(weight);
    }

    /// A read that was with the store is answered.
    pub(in crate::engine) fn read_ended(&mut self, now: Time, weight: usize) {
        self.reading -= weight;
        self.ended(now, weight);
    }

    /// Likewise a merge.
    pub(in crate::engine) fn ended(&mut self, now: Time, weight: usize) {
        debug_assert!(self.under_way >= weight, "no such transfer is in flight");
        self.under_way = self.under_way.saturating_sub(weight);
        if self.under_way > 0 {
            return;
        }
        self.begun = 0;
        let rest = if self.beside_clients(now) {
            (now.since(self.since) * REST_FACTOR).min(REST_MAX)
        } else {
            Duration::ZERO
        };
        self.not_before = now.after(rest);
    }

    fn expired(&mut self, now: Time) -> Option<Waiting> {
        let late = now.since(self.reads.front()?.since) >= WAIT_MAX;
        if late { self.reads.pop_front() } else { None }
    }
}

impl<S: ChunkStore> DiskEngine<S> {
    /// A read for a rebuild: begins when it may.
    pub(in crate::engine) fn transfer_read(
        &mut self,
        now: Time,
        read: Waiting,
        out: &mut Vec<EngineCommand>,
    ) -> Result<(), Status> {
        if self.transfers.reads.len() >= WAITING_MAX {
            return Err(Status::Busy);
        }
        self.transfers.reads.push_back(read);
        self.transfer_next(now, out);
        Ok(())
    }

    /// A merge of a pull: begins when it may.
    pub(in crate::engine) fn transfer_merge(
        &mut self,
        now: Time,
        merge: PullAsk,
        out: &mut Vec<EngineCommand>,
    ) {
        self.transfers.merges.push_back(merge);
        self.transfer_next(now, out);
    }

    /// Begins what may begin: when something comes, and with each tick before the store closes its batch.
    pub(in crate::engine) fn transfer_next(&mut self, now: Time, out: &mut Vec<EngineCommand>) {
        if let Some(status) = self.refusal() {
            // The pulls are over.
            self.transfers.merges.clear();
            for read in std::mem::take(&mut self.transfers.reads) {
                self.reply(read.conn, read.id, read.volume, Err(status), out);
            }
            return;
        }
        while let Some(read) = self.transfers.expired(now) {
            self.reply(read.conn, read.id, read.volume, Err(Status::Busy), out);
        }
        while self.transfers.may_begin(now) {
            // By turns, as long as there are both.
            let merge_next = self.transfers.has_read && !self.transfers.merges.is_empty();
            let may_read = !merge_next && self.transfers.reading < READING_MAX;
            if may_read && let Some(read) = self.transfers.reads.pop_front() {
                self.transfers.has_read = true;
                self.begin_read(now, read, out);
                continue;
            }
            let Some(merge) = self.transfers.merges.pop_front() else {
                return;
            };
            self.transfers.has_read = false;
            self.begin_merge(now, merge, out);
        }
    }

    fn begin_merge(&mut self, now: Time, merge: PullAsk, out: &mut Vec<EngineCommand>) {
        if self.pull_runs(merge.key, merge.number) {
            let weight = weight(merged_blocks(&merge.request));
            self.transfers.begin(now, weight);
            self.ask_own_store(now, merge, Some(weight), out);
        } else {
            // The pull may resume, and would wait for this merge.
            let dropped = Err(StoreError::Fenced(self.fence_of(merge.key.0)));
            self.on_pull_result(now, merge.key, merge.number, merge.token, dropped, out);
        }
    }

    fn begin_read(&mut self, now: Time, read: Waiting, out: &mut Vec<EngineCommand>) {
        if !self.connections.contains_key(&read.conn) {
            return;
        }
        let (conn, id, volume) = (read.conn, read.id, read.volume);
        let weight = weight(read.read.range.count.into());
        self.transfers.begin(now, weight);
        self.transfers.reading += weight;
        if let Err(status) = self.begin_waiting(now, read, Stage::Transfer(weight), out) {
            self.transfers.read_ended(now, weight);
            self.reply(conn, id, volume, Err(status), out);
        }
    }
}
