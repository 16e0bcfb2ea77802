//! Submission of WAL batches and durability markers, and delivery of acknowledgements.

use ashlar_platform::disk::{DiskCommand, Persistence};
use bytes::Bytes;

use super::{RECORD_BYTES_MAX, Wal};
use crate::store::api::StoreCommand;
use crate::store::device::Device;
use crate::store::device::io_queue::IoOwner;

use crate::store::request::{Ack, Acks, respond};

impl Wal {
    /// Writes the open batch if that is due and possible.
    #[inline]
    pub(crate) fn submit_batch(
        &mut self,

        device: &mut Device,
        out: &mut Vec<StoreCommand>,
    ) -> bool {
        if !self.close_wanted || self.flights() >= device.config.batches_in_flight_max {
            return false;
        }
        self.close_wanted = false;
        if self.open.is_empty() {
            return false;
        }
        self.write_batch(device, out);
        !self.overflowed
    }

    /// Closes the open batch and writes it, however many are in flight.
    fn write_batch(&mut self, device: &mut Device, out: &mut Vec<StoreCommand>) {
        let Some(submission) = self.close() else {
            debug_assert!(
                device.geometry.log_is_cramped(),
                "the WAL reserve must cover write-back's records"
            );
            self.overflowed = true;
            return;
        };
        device.stats.batches += 1;
        let durable = submission.durable;
        let token = device
            .io
            .token(IoOwner::Batch(submission.sequence, durable));
        device.stats.durable_batches += u64::from(durable);
        let bytes = submission.data.iter().map(Bytes::len).sum();
        if !durable && device.pacer.logs(bytes) {
            device.sync.request_any();
        }
        out.push(StoreCommand::Disk(DiskCommand::Write {
            token,
            offset: device.geometry.log_offset + submission.offset,
            data: submission.data,
            until: if durable {
                Persistence::Stable
            } else {
                // Surviving a process crash is enough: other replicas cover a reboot (R5).
                Persistence::Process
            },
        }));
    }

    /// Submits the open batch if its header cannot take `record_bytes` more. Re-logged records stay
    /// together, so without this limit they would accumulate in one oversized header.
    pub(crate) fn make_room_for(
        &mut self,

        device: &mut Device,
        record_bytes: usize,
        out: &mut Vec<StoreCommand>,
    ) {
        if self.open.record_bytes + record_bytes > RECORD_BYTES_MAX {
            self.write_batch(device, out);
        }
    }

    /// Makes the marker of the last flush durable after a while without other batches.
    #[inline]
    pub(crate) fn check_marker(&mut self, device: &mut Device) {
        let behind = self.marker < self.last_fresh.min(self.durable);
        let dirty = behind && self.open.is_empty() && self.flights() == 0;
        match self.marker_deadline {
            _ if !dirty => self.marker_deadline = None,
            None => self.marker_deadline = Some(device.now.after(device.config.marker_delay)),
            Some(deadline) if deadline <= device.now => {
                self.marker_deadline = None;
                if self.claimed() >= self.last_fresh.min(self.durable) {
                    // A batch already carries the marker and only needs a sync.
                    device.sync.request_marker();
                } else if self.admits_marker() {
                    self.open.forced = true;
                    self.close_wanted = true;
                    self.marker_deadline = Some(device.now.after(device.config.marker_delay));
                }
            }
            Some(_) => {}
        }
    }

    /// Acknowledges once `batch` is complete, or now if it is 0.
    #[inline]
    pub(crate) fn ack_after(
        &mut self,
        device: &mut Device,
        batch: u64,
        ack: Ack,
        out: &mut Vec<StoreCommand>,
    ) {
        if let Some(ack) = self.attach_ack(batch, ack) {
            self.send_acks(device, [ack].into(), out);
        }
    }

    /// Sends the acknowledgements of completed batches. They wait for a sync if they need
    /// durability or the WAL is ahead of the device.
    #[inline]
    pub(crate) fn send_acks(&self, device: &mut Device, due: Acks, out: &mut Vec<StoreCommand>) {
        for ack in due {
            if ack.durable && self.durable < self.completed {
                device.sync.reply_when_durable(ack.tag, ack.answer, out);
            } else if device.pacer.log_is_ahead() {
                device.sync.reply_after_current(ack.tag, ack.answer, out);
            } else {
                respond(out, ack.tag, Ok(ack.answer.into_reply()));
            }
        }
    }
}
