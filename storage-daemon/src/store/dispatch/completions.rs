//! Routing of disk completions, and of the actions that follow a sync.

use std::io;

use ashlar_platform::disk::DiskCompletion;
use bytes::Bytes;

use crate::format::{IO_BLOCK, bits};
use crate::store::api::StoreCommand;
use crate::store::contents::sector_loader::Loaded;
use crate::store::device::io_queue::IoOwner;
use crate::store::device::rereads::{Patience, Verdict, is_medium_error};
use crate::store::device::superblock::SuperblockAction;
use crate::store::device::sync::SyncAction;
use crate::store::request::respond;
use crate::store::scrub::Structures;
use crate::store::{Phase, Store};

impl Store {
    /// Handles a completion. Returns whether the work that it enables can wait for the next tick.
    #[inline]
    pub(crate) fn on_disk(
        &mut self,
        completion: DiskCompletion,
        out: &mut Vec<StoreCommand>,
    ) -> bool {
        let Some(target) = self.device.io.complete(completion.token) else {
            return false;
        };
        let may_defer = completion.result.is_ok()
            && match target {
                IoOwner::Read { .. } => true,
                IoOwner::WriteBackWrite => self.write_back.has_more_writes_in_flight(),
                _ => false,
            };
        self.route(target, completion, out);
        may_defer
    }

    #[inline]
    fn route(&mut self, target: IoOwner, completion: DiskCompletion, out: &mut Vec<StoreCommand>) {
        if matches!(self.phase, Phase::Failed(_) | Phase::Closed) {
            return;
        }
        if let IoOwner::Discard = target {
            return self.discarder.on_discarded(
                &mut self.device.stats,
                &mut self.contents.allocator,
                completion.result.map(drop),
            );
        }
        if let IoOwner::Reread(id) = target {
            return self.on_reread(id, completion.result, out);
        }
        let is_write = !target.is_read();
        let bytes = match completion.result {
            Ok(bytes) => Some(bytes),
            Err(error) if is_write => return self.poison(&error, out),
            Err(error) => {
                self.device.stats.read_errors += 1;
                if let IoOwner::Read { job, segment } = target
                    && is_medium_error(&error)
                {
                    self.reads.on_medium_error(job, segment);
                }
                None
            }
        };
        if is_write && !matches!(target, IoOwner::Sync | IoOwner::Batch(_, true)) {
            self.device.sync.mark_dirty();
            self.device.pacer.on_written();
        }
        self.complete(target, bytes, out);
    }

    fn on_reread(&mut self, id: u64, result: io::Result<Bytes>, out: &mut Vec<StoreCommand>) {
        let (patience, disk_bytes) = match &self.phase {
            Phase::Recovering(recovery) => (Patience::Opening, recovery.disk_bytes()),
            Phase::Closing(_) => (Patience::Closing, self.device.geometry.size_bytes),
            _ => (Patience::Serving, self.device.geometry.size_bytes),
        };
        let device = &mut self.device;
        device.stats.read_errors += u64::from(result.is_err());
        let situation = (device.now, disk_bytes, patience);
        match device
            .rereads
            .on_read(situation, &mut device.io, id, result, out)
        {
            Verdict::Pending => {}
            Verdict::Final(owner, bytes) => self.complete(owner, bytes, out),
            Verdict::DiskFailed(error) => self.poison(&error, out),
        }
    }

    fn complete(&mut self, target: IoOwner, bytes: Option<Bytes>, out: &mut Vec<StoreCommand>) {
        match target {
            IoOwner::Batch(sequence, _) => {
                let due = self.contents.wal.complete(sequence);
                self.contents.wal.send_acks(&mut self.device, due, out);
                while let Some(woken) = self.reads.pop_waiters(self.contents.wal.completed()) {
                    for p in woken {
                        self.execute(p, out);
                    }
                }
            }
            IoOwner::Staged(id) => {
                self.device.pacer.on_pages_written();
                if let Some(p) = self.staging.on_written(id) {
                    self.execute_update(p, out);
                }
            }
            IoOwner::Read { job, segment } => self.reads.on_read(
                &mut self.device,
                &mut self.contents,
                &mut self.loader,
                (job, segment),
                bytes,
                out,
            ),
            IoOwner::Sectors { first, wanted } => {
                for at in bits(wanted) {
                    let (block, start) = (first + u32::from(at), usize::from(at) * IO_BLOCK);
                    let part = bytes.as_ref().and_then(|b| b.get(start..start + IO_BLOCK));
                    let (device, cache) = (&mut self.device, &mut self.contents.cache);
                    let loaded = self.loader.on_read(device, cache, block, part, out);
                    self.on_sectors_loaded(block, loaded, out);
                }
            }
            IoOwner::SectorVerdict(block) => {
                let (device, cache) = (&mut self.device, &mut self.contents.cache);
                let is_lost = bytes.is_none();
                let loaded = self.loader.on_verdict(device, cache, block, is_lost, out);
                self.on_sectors_loaded(block, loaded, out)
            }
            IoOwner::Superblock => self
                .device
                .superblock_writer
                .on_written(&mut self.device.sync),
            IoOwner::Slots => self.slots.on_written(&mut self.device.sync),
            IoOwner::Sync => self.on_synced(out),
            IoOwner::WriteBackRead(index) => {
                self.write_back.on_read(&mut self.device, index, bytes, out)
            }
            IoOwner::WriteBackWrite => self.write_back.on_written(),
            IoOwner::HighWater => self.device.sync.request_after_write(SyncAction::HighWater),
            IoOwner::Recovery(number) => {
                if let Phase::Recovering(recovery) = &mut self.phase {
                    recovery.on_read(&mut self.device, &mut self.contents, number, bytes);
                }
            }
            IoOwner::Fix => {
                if let Phase::Recovering(recovery) = &mut self.phase {
                    recovery.on_repair_written();
                }
            }
            IoOwner::CoalesceRead(index) => {
                self.jobs
                    .coalescer
                    .on_read(&mut self.device, index, bytes, out)
            }
            IoOwner::Checkpoint => self.checkpointer.on_written(&mut self.device),
            IoOwner::FlattenRead(index) => {
                self.jobs
                    .flattener
                    .on_read(&mut self.device, &mut self.contents, index, bytes, out)
            }
            IoOwner::ScrubRead if self.is_ready() => {
                let structures = Structures {
                    device: &mut self.device,
                    contents: &mut self.contents,
                    slots: &mut self.slots,
                    checkpointer: &mut self.checkpointer,
                };
                self.scrub.on_read(structures, bytes, out)
            }
            // A closing store starts no repair.
            IoOwner::ScrubRead => {}
            IoOwner::Secret => self.device.sync.request_marker(),
            // Handled in `on_disk`, which has their errors.
            IoOwner::Discard | IoOwner::Reread(_) => {}
        }
    }

    fn on_sectors_loaded(&mut self, block: u32, loaded: Loaded, out: &mut Vec<StoreCommand>) {
        if loaded.is_final {
            self.on_sectors_resolved(block);
        }
        for id in loaded.waiters {
            if let Some(p) = self.loader.wake(id) {
                self.execute(p, out);
            }
        }
    }

    /// Notifies background work that a sector block is loaded or permanently unreadable.
    fn on_sectors_resolved(&mut self, block: u32) {
        self.write_back.on_sectors(&mut self.contents.cache, block);
        self.jobs.coalescer.on_sectors(block);
        self.jobs.flattener.on_sectors(block);
    }

    fn on_synced(&mut self, out: &mut Vec<StoreCommand>) {
        let (covers, actions) = self.device.sync.complete();
        self.device.pacer.sync_ends(self.device.now);
        self.contents.wal.on_sync_ended(self.device.now, covers);
        for action in actions {
            self.run_sync_action(action, out);
        }
    }

    fn run_sync_action(&mut self, action: SyncAction, out: &mut Vec<StoreCommand>) {
        match action {
            SyncAction::Reply(tag, answer) => respond(out, tag, Ok(answer.into_reply())),
            SyncAction::Superblock => {
                for action in self.device.superblock_writer.on_synced() {
                    match action {
                        SuperblockAction::TailAdvanced => {
                            self.write_back.on_synced(&mut self.device, &self.contents)
                        }
                        SuperblockAction::HighWater(to) => {
                            self.high_water.on_raised(&mut self.contents.allocator, to)
                        }
                        SuperblockAction::Slots => self.on_slots_durable(out),
                        SuperblockAction::Layout => {
                            self.layout.on_durable(&mut self.device, &mut self.contents)
                        }
                        SuperblockAction::Checkpoint => {
                            self.checkpointer.on_published(&mut self.contents.allocator)
                        }
                        SuperblockAction::Scrub => {}
                        SuperblockAction::Shutdown => self.shutdown_done(out),
                        SuperblockAction::Recovery => self.recovery_synced(out),
                    }
                }
            }
            SyncAction::Slots => self.on_slots_durable(out),
            SyncAction::WriteBack => self.write_back.on_synced(&mut self.device, &self.contents),
            SyncAction::Checkpoint => self.checkpointer.on_synced(&mut self.device),
            SyncAction::Flatten(slot, number) => {
                self.jobs
                    .flattener
                    .on_synced(&mut self.contents.index, slot, number)
            }
            SyncAction::HighWater => self.high_water.on_sectors_durable(&mut self.device),
            SyncAction::Marker => {}
            SyncAction::Shutdown => self.shutdown_synced(),
            SyncAction::Recovery => self.recovery_synced(out),
        }
    }

    fn on_slots_durable(&mut self, out: &mut Vec<StoreCommand>) {
        // First, because the change may cut a link.
        for slot in self.slots.committing() {
            self.shedder.schedule(&self.contents.index, slot);
            self.contents.index.wake_reviews(slot);
        }
        self.slots.on_durable(
            self.load(),
            &mut self.device,
            &mut self.contents,
            &mut self.jobs.coalescer,
            &mut self.reclaimer,
            out,
        );
    }

    fn recovery_synced(&mut self, out: &mut Vec<StoreCommand>) {
        if let Phase::Recovering(recovery) = &mut self.phase
            && let Some(identity) = recovery.on_durable(&self.device, &mut self.contents)
        {
            self.checkpointer = recovery.take_checkpointer();
            self.phase = Phase::Ready;
            self.identity = Some(identity);
            self.contents.wal.note_write(self.device.now);
            self.jobs.coalescer.wake();
            self.shedder.schedule_all(&self.contents.index);
            out.push(StoreCommand::Ready(identity));
        }
    }
}
