//! Clean shutdown and fail-stop.
//!
//! Invariants:
//! - The clean flag is written after all admitted requests are complete and durable.
//! - Poisoning fails every pending request once, and no write follows it. It stops one disk's
//!   store, never the daemon.

use std::io;

use crate::store::api::{StoreCommand, StoreError, StoreReply};
use crate::store::contents::watermarks::append_watermarks;
use crate::store::device::superblock::SuperblockAction;
use crate::store::device::sync::SyncAction;
use crate::store::request::respond;
use crate::store::{Phase, Store};

impl Store {
    pub(super) fn pump_shutdown(&mut self, out: &mut Vec<StoreCommand>) {
        let Phase::Closing(_) = self.phase else {
            return;
        };
        if self.final_sync_started {
            return;
        }
        let busy = !self.queue.is_empty()
            || self.loader.parked() > 0
            || !self.staging.is_idle()
            || !self.reads.is_idle()
            || self.contents.wal.flights() > 0
            || !self.slots.is_idle()
            || !self.write_back.is_idle()
            || !self.jobs.coalescer.is_idle()
            || !self.jobs.flattener.is_idle()
            || !self.checkpointer.is_idle()
            || self.high_water.is_busy();
        if busy {
            self.contents.wal.request_close();
            return;
        }
        if self.contents.wal.open_is_empty() {
            append_watermarks(&mut self.device, &mut self.contents, 0, out);
        }
        if !self.contents.wal.open_is_empty() {
            self.contents.wal.request_close();
            self.contents.wal.submit_batch(&mut self.device, out);
            return;
        }
        self.final_sync_started = true;
        self.device.sync.request_after_write(SyncAction::Shutdown);
    }

    pub(super) fn shutdown_synced(&mut self) {
        self.device.superblock.clean = true;
        self.device.superblock.durable_sequence = self.contents.wal.durable();
        self.device
            .superblock_writer
            .request(SuperblockAction::Shutdown);
    }

    pub(super) fn shutdown_done(&mut self, out: &mut Vec<StoreCommand>) {
        if let Phase::Closing(tag) = self.phase {
            respond(out, tag, Ok(StoreReply::Done));
            out.push(StoreCommand::Closed);
            self.phase = Phase::Closed;
        }
    }

    /// Fails the store, and withdraws the disk commands that the step appended from `first` on.
    #[cold]
    pub(crate) fn on_violation(
        &mut self,
        statement: &str,
        first: usize,
        out: &mut Vec<StoreCommand>,
    ) {
        let emitted = out.split_off(first).into_iter();
        out.extend(emitted.filter(|command| !matches!(command, StoreCommand::Disk(_))));
        if !matches!(self.phase, Phase::Failed(_) | Phase::Closed) {
            let error = io::Error::other(format!("invariant violated: {statement}"));
            self.poison(&error, out);
        }
    }

    /// Fail-stop: fails every pending request with `DiskFailed`.
    pub(super) fn poison(&mut self, error: &io::Error, out: &mut Vec<StoreCommand>) {
        let mut tags: Vec<u64> = self
            .contents
            .wal
            .drain_acks()
            .into_iter()
            .map(|a| a.tag)
            .collect();
        tags.extend(self.device.sync.take_replies());
        tags.extend(self.queue.take_tags());
        tags.extend(self.loader.take_tags());
        tags.extend(self.staging.take_tags());
        tags.extend(self.reads.take_tags());
        tags.extend(self.slots.take_tags());
        if let Phase::Closing(tag) = self.phase {
            tags.push(tag);
        }
        tags.sort_unstable();
        let recovering = matches!(self.phase, Phase::Recovering(_));
        self.phase = Phase::Failed(StoreError::DiskFailed);
        for tag in tags {
            respond(out, tag, Err(StoreError::DiskFailed));
        }
        tracing::error!(%error, "the disk failed; its replicas are unavailable until it is reopened or replaced");
        out.push(StoreCommand::Poisoned {
            kind: error.kind(),
            message: error.to_string(),
        });
        if recovering {
            out.push(StoreCommand::OpenFailed(StoreError::DiskFailed));
        }
    }
}
