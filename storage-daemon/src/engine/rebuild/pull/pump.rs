//! The pull's work loop: issues listings, comparisons, reads and merges up to its limits.

use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_proto::ids::{BLOCK_SIZE, ChunkIndex};
use ashlar_proto::wire::{ChunkDigests, Digest, RequestBody};
use smallvec::SmallVec;

use super::space::MissingPages;
use super::work::ChunkTask;
use super::{
    LIMITS, Link, Local, PULL_APPLIES_MAX, PULL_CHUNKS_MAX, PULL_READS_MAX, Pull, PullCommand,
    Remote,
};
use crate::engine::rebuild::transfers::{data_blocks, weight};
use crate::store::{PullBlock, StoreRequest};

impl Pull {
    /// Transfers at most so many bytes per second from now on, or fewer if the holder wants that.
    pub fn limit(&mut self, bytes_per_second: u64, now: Time) {
        let rate = match self.order.start.bytes_per_second {
            0 => bytes_per_second,
            wanted => wanted.min(bytes_per_second),
        };
        self.budget.set_rate(rate, now);
    }

    /// Starts everything that can be started.
    pub(super) fn pump(&mut self, now: Time, out: &mut Vec<PullCommand>) {
        if !self.running() || self.link != Link::Up || self.hold_until.is_some() {
            return;
        }
        for (chunk, blocks) in std::mem::take(&mut self.again) {
            if let Some(task) = self.tasks.get_mut(&chunk) {
                task.applies = task.applies.saturating_sub(1);
            }
            self.apply(chunk, blocks, out);
        }
        if !self.agree(out) {
            return;
        }
        loop {
            self.list_chunks(now, out);
            let more_tasks = self.start_tasks();
            let finished = self.work_tasks(now, out);
            if !more_tasks && !finished {
                break;
            }
        }
        let is_done = self.is_done();
        if self.space.is_freeing() {
            if is_done || (self.is_drained() && self.is_measured_enough()) {
                self.end_freeing(is_done, now, out);
            }
        } else if is_done {
            self.confirm(out);
        }
    }

    /// Whether no chunk is being compared, and no merge is outstanding.
    pub(super) fn is_drained(&self) -> bool {
        self.tasks.is_empty() && self.applies == 0 && self.again.is_empty()
    }

    /// Whether every chunk was compared, and every difference applied.
    pub(super) fn is_done(&self) -> bool {
        let listed = !self.source.starved() && !self.target.starved();
        let walked = self.source.head().is_none() && self.target.head().is_none();
        listed && walked && self.is_drained()
    }

    /// Whether nothing is left to free, and the rest need not be measured.
    fn is_measured_enough(&self) -> bool {
        !self.target.starved() && self.target.head().is_none() && self.cannot_fit()
    }

    fn list_chunks(&mut self, now: Time, out: &mut Vec<PullCommand>) {
        let (group, group_count) = (self.order.start.group, self.order.start.group_count);
        if let Some(from) = self.source.wants() {
            let digests = ChunkDigests {
                group,
                group_count,
                from,
            };
            self.send(Remote::Chunks, RequestBody::ChunkDigests(digests), now, out);
        }
        if let Some(from) = self.target.wants() {
            let digests = ChunkDigests {
                group,
                group_count,
                from,
            };
            let request = StoreRequest::ChunkDigests {
                volume: self.order.volume,
                digests,
            };
            self.ask_store(Local::Chunks, request, out);
        }
    }

    /// Takes chunks off the two lists; whether any was taken.
    fn start_tasks(&mut self) -> bool {
        let mut taken = false;
        while self.tasks.len() < PULL_CHUNKS_MAX && !self.source.starved() && !self.target.starved()
        {
            if self.space.is_freeing() && self.is_measured_enough() {
                break;
            }
            let source = self.source.head().copied();
            let target = self.target.head().copied();
            let chunk = match (source, target) {
                (None, None) => break,
                (Some(s), Some(t)) => s.chunk.min(t.chunk),
                (Some(one), None) | (None, Some(one)) => one.chunk,
            };
            let source = source
                .filter(|d| d.chunk == chunk)
                .and_then(|_| self.source.take());
            let target = target
                .filter(|d| d.chunk == chunk)
                .and_then(|_| self.target.take());
            invariant!(chunk >= self.position, "a pull compares chunks in order");
            self.position = ChunkIndex(chunk.0.saturating_add(1));
            taken = true;
            if source == target {
                self.chunks_done += 1;
            } else {
                let mut task = ChunkTask::new(chunk, source.is_some(), target.is_some());
                task.plan.missing = self.space.is_freeing().then(MissingPages::default);
                self.tasks.insert(chunk, task);
            }
        }
        taken
    }

    /// Advances every chunk under way; whether one was finished.
    fn work_tasks(&mut self, now: Time, out: &mut Vec<PullCommand>) -> bool {
        let rebuild = self.order.start.rebuild_epoch;
        let mut finished = false;
        let chunks: SmallVec<[ChunkIndex; PULL_CHUNKS_MAX]> = self.tasks.keys().copied().collect();
        for chunk in chunks {
            // Taken out while it works, so that it can use the rest of the pull.
            let Some(mut task) = self.tasks.remove(&chunk) else {
                continue;
            };
            loop {
                let (source, target) = (&mut task.source, &mut task.target);
                task.plan.extend(
                    chunk,
                    source,
                    target,
                    rebuild,
                    LIMITS,
                    self.order.read_blocks,
                );
                if task.plan.direct.is_empty() || self.applies >= PULL_APPLIES_MAX {
                    break;
                }
                let blocks = std::mem::take(&mut task.plan.direct);
                task.applies += 1;
                self.apply(chunk, blocks, out);
            }
            self.ask_for_entries(chunk, &mut task, now, out);
            if task.may_read() {
                self.read_runs(&mut task, now, out);
            }
            if task.done() {
                if let Some(missing) = &task.plan.missing {
                    self.measure(missing);
                }
                self.chunks_done += 1;
                finished = true;
            } else {
                self.tasks.insert(chunk, task);
            }
        }
        finished
    }

    /// Hands blocks to the own store.
    pub(super) fn apply(
        &mut self,
        chunk: ChunkIndex,
        blocks: Vec<PullBlock>,
        out: &mut Vec<PullCommand>,
    ) {
        if blocks.is_empty() {
            return;
        }
        self.applies += weight(data_blocks(&blocks));
        if let Some(task) = self.tasks.get_mut(&chunk) {
            task.applies += 1;
        }
        let request = StoreRequest::PullApply {
            volume: self.order.volume,
            rebuild_epoch: self.order.start.rebuild_epoch,
            chunk,
            blocks: blocks.clone(),
        };
        self.ask_store(Local::Apply { chunk, blocks }, request, out);
    }

    fn ask_for_entries(
        &mut self,
        chunk: ChunkIndex,
        task: &mut ChunkTask,
        now: Time,
        out: &mut Vec<PullCommand>,
    ) {
        if let Some(from) = task.source.wants() {
            let digest = Digest { chunk, from };
            self.send(
                Remote::Entries(chunk),
                RequestBody::Digest(digest),
                now,
                out,
            );
        }
        if let Some(from) = task.target.wants() {
            let digest = Digest { chunk, from };
            let request = StoreRequest::Digest {
                volume: self.order.volume,
                digest,
            };
            self.ask_store(Local::Entries(chunk), request, out);
        }
    }

    fn read_runs(&mut self, task: &mut ChunkTask, now: Time, out: &mut Vec<PullCommand>) {
        while self.reads < PULL_READS_MAX && self.applies < PULL_APPLIES_MAX {
            let Some(&run) = task.plan.runs.front() else {
                return;
            };
            if !self
                .budget
                .take(usize::from(run.range.count) * BLOCK_SIZE, now)
            {
                return;
            }
            invariant!(
                !self.space.is_freeing(),
                "a pull reads no data while it frees space"
            );
            task.plan.runs.pop_front();
            task.reads += 1;
            self.reads += weight(run.range.count.into());
            self.send(Remote::Data(run), RequestBody::Read(run.read()), now, out);
        }
    }
}
