//! Client requests: their dispatch to the data path, and the effects of completed writes.

use ashlar_proto::ids::{BLOCK_SIZE, CHUNK_SIZE};
use ashlar_proto::wire::{MAX_PAYLOAD, Payload, payload_len};
use bytes::Bytes;

use super::{Session, read_deps, write_deps};
use crate::engine::api::{ClientOp, ClientRequest};
use crate::engine::common::blocks::{slice_payload, split};
use crate::engine::common::{Key, PeerId, Phase};
use crate::engine::io::{FlushWaiter, Forecast, Part, WriteFault, WriteOwner, is_larger};
use crate::engine::replicas::WriteTag;

static ZEROES: [u8; BLOCK_SIZE] = [0; BLOCK_SIZE];

impl Session {
    pub(super) fn on_client_request(&mut self, request: ClientRequest) {
        if let Some(request) = self.ops.admit(&mut self.cx, request) {
            self.dispatch(request);
        }
    }

    /// Starts the requests that arrived before the volume was open.
    pub(super) fn dispatch_waiting(&mut self) {
        while let Some(request) = self.ops.next_waiting() {
            self.dispatch(request);
        }
    }

    pub(super) fn dispatch(&mut self, ClientRequest { tag, mut op }: ClientRequest) {
        if matches!(op, ClientOp::Flush | ClientOp::Persist) {
            let is_user = matches!(op, ClientOp::Flush);
            let (versions, waiter) = (self.writes.versions(), FlushWaiter { tag, is_user });
            self.flushes
                .on_request(&mut self.cx, &mut self.replicas, versions, waiter);
            return;
        }
        let Some(key) = self.ops.begin(&mut self.cx, tag, &op) else {
            return;
        };
        let mut ends_commit = false;
        if let ClientOp::Write { fua, data, .. } = &mut op {
            let forecast = (self.flushes).forecast(payload_len(data), self.writes.is_empty());
            ends_commit = forecast == Forecast::EndsCommit;
            *fua |= forecast != Forecast::Volatile;
        }
        let is_large = (self.replicas.part_bytes()).is_some_and(|size| is_larger(&op, size));
        if is_large || !self.parts.is_empty() {
            return self.parts.push(key, op);
        }
        self.start(key, op);
        if ends_commit {
            self.flushes
                .start_predicted(&mut self.cx, &mut self.replicas, self.writes.versions());
        }
        self.ops.complete_part(&mut self.cx, key, None);
    }

    /// Starts the parts for which the send windows have room.
    pub(super) fn send_parts(&mut self) {
        while !self.replicas.is_congested()
            && let Some(Part { key, op, is_last }) = self.parts.pop(self.replicas.part_bytes())
        {
            self.start(key, op);
            if is_last {
                self.ops.complete_part(&mut self.cx, key, None);
            }
        }
    }

    /// Starts a request, or a part of one.
    #[inline]
    fn start(&mut self, key: Key, op: ClientOp) {
        match op {
            ClientOp::Read { offset, length } => {
                self.reads.begin(read_deps!(self), key, offset, length)
            }
            ClientOp::Write { offset, data, fua } => self.write(key, offset, data, fua),
            ClientOp::Trim {
                offset,
                length,
                fua,
            } => self.trim(key, offset, length, fua, false),
            ClientOp::WriteZeroes {
                offset,
                length,
                fua,
            } => self.trim(key, offset, length, fua, true),
            ClientOp::BlockStatus { .. } => self.status.begin(read_deps!(self), key),
            ClientOp::Flush | ClientOp::Persist => {}
        }
    }

    fn write(&mut self, op: Key, offset: u64, mut data: Payload, durable: bool) {
        let end = offset + payload_len(&data) as u64;
        self.cx.stats.written_bytes += end - offset;
        for piece in split(offset, end, MAX_PAYLOAD as u64) {
            let from = (piece.offset - offset) as usize;
            let part = match piece.length == end - offset {
                true => std::mem::take(&mut data),
                false => slice_payload(&data, from, piece.length as usize),
            };
            self.ops.add_part(op);
            if piece.is_aligned {
                let owner = WriteOwner::Op(op);
                self.writes
                    .write(write_deps!(self), owner, piece.range(), part, durable);
            } else {
                self.write_partial(op, piece.offset, part, durable);
            }
        }
    }

    /// Trims whole blocks (R9). With `must_zero`, partial blocks at the edges are overwritten.
    fn trim(&mut self, op: Key, offset: u64, length: u64, fua: bool, must_zero: bool) {
        for piece in split(offset, offset + length, CHUNK_SIZE) {
            if piece.is_aligned {
                self.writes.trim(write_deps!(self), op, piece.range(), fua);
            } else if must_zero {
                self.ops.add_part(op);
                let zeroes = Bytes::from_static(&ZEROES[..piece.length as usize]);
                self.write_partial(op, piece.offset, Payload::from_iter([zeroes]), fua);
            }
        }
    }

    fn write_partial(&mut self, op: Key, offset: u64, patch: Payload, durable: bool) {
        self.writes.queue_partial(op, offset, patch, durable);
        self.reads.start_partial_writes(read_deps!(self));
    }

    pub(super) fn on_write_applied(&mut self, peer: PeerId, tag: WriteTag) {
        if self.writes.on_applied(&mut self.replicas, peer, tag) {
            self.settle_write(tag.slot);
            // A rebuild may be waiting for this response in a group that cannot acknowledge.
            let mut groups = self.replicas.groups().iter();
            self.cx
                .wake_if(groups.any(|g| !g.is_acknowledging() && !g.targets().is_empty()));
        }
    }

    pub(super) fn on_write_rejected(&mut self, peer: PeerId, tag: WriteTag) {
        if let Err(fault) = self.writes.on_rejected(write_deps!(self), peer, tag) {
            self.on_write_fault(fault);
        }
    }

    fn settle_write(&mut self, key: Key) {
        if let Err(fault) = self.writes.settle(write_deps!(self), key) {
            self.on_write_fault(fault);
        }
    }

    fn on_write_fault(&mut self, fault: WriteFault) {
        match fault {
            // The members stay connected. A reconnect would reinstate them, and they would fail
            // again before the exclusion flush completes.
            WriteFault::ExcludeMembers(peers) => peers.iter().for_each(|p| self.mark_failed(p)),
            WriteFault::ExcludeTargets(peers) => peers.iter().for_each(|p| self.fail_target(p)),
            WriteFault::Corrupt { group } => self.begin_recovery(group),
        }
    }

    pub(super) fn settle_group(&mut self, g: usize) {
        for key in self.writes.keys_in_group(g) {
            self.settle_write(key);
        }
    }

    /// Recomputes whether a group may acknowledge, and completes the writes that waited for that.
    pub(super) fn refresh_group(&mut self, g: usize) {
        if self.replicas.refresh_group(&self.cx, g) {
            self.settle_group(g);
        }
    }

    pub(super) fn refresh_groups(&mut self) {
        for g in self.replicas.group_ids() {
            self.refresh_group(g);
        }
    }

    /// Continues the work that waited for writes, without a full poll if possible.
    pub(super) fn on_writes_settled(&mut self) {
        self.poll_blocked_io();
        let rebuilding = self
            .replicas
            .groups()
            .iter()
            .any(|g| !g.targets().is_empty());
        let draining = self.cx.phase() == Phase::Draining || self.snapshot.is_active();
        self.cx
            .wake_if(rebuilding || draining || self.floor.awaits_writes());
    }

    pub(super) fn poll_blocked_io(&mut self) {
        self.reads.poll(read_deps!(self));
        self.reads.start_partial_writes(read_deps!(self));
    }

    pub(super) fn has_active_requests(&self) -> bool {
        !self.ops.is_idle() || self.writes.has_partial_writes()
    }
}
