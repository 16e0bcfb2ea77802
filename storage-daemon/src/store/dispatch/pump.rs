//! The work that runs after an event. Its order determines the order of disk commands.

use std::io;

use crate::store::api::StoreCommand;
use crate::store::device::Device;
use crate::store::tombstones::TombstoneTable;
use crate::store::{Phase, Store};

impl Store {
    /// Lets every component make progress.
    pub(crate) fn pump(&mut self, out: &mut Vec<StoreCommand>) {
        match self.phase {
            Phase::Recovering(_) => {
                self.pump_retries(out);
                self.pump_recovery(out);
            }
            Phase::Ready | Phase::Closing(_) => {
                let committed = self.write_back.commit(
                    self.load(),
                    &mut self.device,
                    &mut self.contents,
                    &mut self.reclaimer,
                );
                if committed {
                    self.checkpointer.on_pass_committed();
                    self.jobs.coalescer.wake();
                }
                self.scrub
                    .pump(self.load(), &mut self.device, &mut self.contents, out);
                TombstoneTable::pump(self.load(), &self.device, &mut self.contents);
                self.pump_retries(out);
                // Before the queue, so that a full WAL cannot starve it.
                self.jobs.coalescer.pump(
                    self.load(),
                    &mut self.device,
                    &mut self.contents,
                    &mut self.loader,
                    out,
                );
                self.shedder
                    .pump(self.load(), &self.device, &mut self.contents);
                if committed {
                    self.drain_queue(out);
                }
                self.reclaimer
                    .release_deferred(self.load(), &mut self.contents);
                self.contents.wal.check_marker(&mut self.device);
                let jobs_first =
                    self.jobs
                        .has_overdue_step(self.load(), &self.device, &self.contents);
                self.pump_write_back(out);
                self.high_water
                    .pump(&mut self.device, &self.contents.allocator, out);
                if self.is_ready() {
                    self.layout.pump(&mut self.device);
                    self.discarder
                        .pump(&mut self.device, &mut self.contents.allocator, out);
                }
                self.pump_slots(out);
                self.drain_queue(out);
                self.jobs.flattener.pump(
                    self.load(),
                    &mut self.device,
                    &mut self.contents,
                    &mut self.loader,
                    out,
                );
                if jobs_first {
                    self.pump_write_back(out);
                }
                while self.contents.wal.submit_batch(&mut self.device, out)
                    && !self.queue.is_empty()
                {
                    self.drain_queue(out);
                }
                if !self.final_sync_started {
                    self.checkpointer
                        .pump(self.load(), &mut self.device, &mut self.contents, out);
                }
                self.pump_shutdown(out);
            }
            Phase::Closed | Phase::Failed(_) => return,
        }
        if self.contents.wal.overflowed() {
            let why = "the WAL is too small for this disk's replicas; drain and reformat the disk";
            return self.poison(&io::Error::new(io::ErrorKind::StorageFull, why), out);
        }
        self.device.superblock_writer.start(
            &mut self.device.io,
            &mut self.device.superblock,
            self.device.losses.record(),
            self.contents.wal.durable(),
            out,
        );
        let Device {
            sync,
            io,
            pacer,
            now,
            ..
        } = &mut self.device;
        sync.start(io, pacer, *now, &self.contents.wal, out);
        self.contents.wal.plan_write_out(&mut self.device);
    }

    fn pump_retries(&mut self, out: &mut Vec<StoreCommand>) {
        let device = &mut self.device;
        device.rereads.pump(device.now, &mut device.io, out);
    }

    fn pump_recovery(&mut self, out: &mut Vec<StoreCommand>) {
        if let Phase::Recovering(recovery) = &mut self.phase
            && let Err(error) = recovery.pump(&mut self.device, &mut self.contents, out)
        {
            out.push(StoreCommand::OpenFailed(error.clone()));
            self.phase = Phase::Failed(error);
        }
    }

    fn pump_write_back(&mut self, out: &mut Vec<StoreCommand>) {
        if self.write_back.is_idle() {
            self.write_back.start_if_due(
                self.load(),
                &mut self.device,
                &mut self.contents,
                &self.jobs,
                &mut self.reclaimer,
            );
        }
        if !self.write_back.is_idle() {
            self.write_back.advance(
                self.load(),
                &mut self.device,
                &mut self.contents,
                &mut self.loader,
                &mut self.checkpointer,
                out,
            );
        }
    }

    fn pump_slots(&mut self, out: &mut Vec<StoreCommand>) {
        let unlinks = self.jobs.flattener.ready_to_unlink(&self.contents.index);
        let may_drop = self.write_back.is_idle()
            && self.jobs.coalescer.is_idle()
            && self.jobs.flattener.is_idle();
        self.slots.start_group(
            &mut self.device,
            &self.contents.index,
            &unlinks,
            may_drop,
            out,
        );
    }
}
