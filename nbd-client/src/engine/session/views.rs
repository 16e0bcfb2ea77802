//! Volume views from metadata (R0): their effects on replicas, I/O, repairs and snapshots.
//!
//! Invariant: a volume with too many disks is not opened. A replica that the session left out would
//! miss acknowledged writes.

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::Epoch;
use ashlar_proto::volume::VolumeView;

use super::Session;
use crate::engine::api::{SessionCommand, StopReason};
use crate::engine::common::{PEERS_MAX, PeerId, Phase, Role, ViewCheck};
use crate::engine::membership::{SnapshotSwitch, close};
use crate::engine::replicas::ReplicaSet;

impl Session {
    pub(super) fn on_view(&mut self, view: VolumeView) {
        self.reconfiguration.on_view();
        if !matches!(self.cx.phase(), Phase::Idle | Phase::Requesting) {
            self.adopt(view);
            self.unblock_peers();
        }
    }

    pub(super) fn on_confirmed(&mut self, view: VolumeView) {
        match (self.cx.role(), self.cx.phase()) {
            // A primary receives the view through its watch.
            (Role::Primary, _) => self.reconfiguration.on_quorum_confirmed(&mut self.cx),
            (Role::Reader, Phase::Requesting) if self.cx.config().snapshot.is_some() => {
                self.on_joined(view)
            }
            (Role::Preparing, _) | (Role::Reader, Phase::Idle | Phase::Requesting) => {}
            (Role::Reader, _) => {
                self.lease.on_confirmed(&self.cx, &view);
                self.adopt(view);
                self.cx.wake();
            }
        }
    }

    pub(super) fn on_change_response(&mut self, epoch: Epoch, applied: bool, view: VolumeView) {
        if self.reconfiguration.is_proposed_at(epoch) {
            let is_newer = self.adopt(view);
            self.on_proposal_decided(applied || is_newer);
        }
    }

    pub(super) fn on_proposal_decided(&mut self, made_progress: bool) {
        self.reconfiguration.on_decided(&mut self.cx, made_progress);
        for peer in self.replicas.peer_ids() {
            if self.replicas.peer_mut(peer).on_proposal_decided() {
                self.reinstate(peer);
            }
        }
    }

    /// Handles a view. Returns whether it has a newer epoch, or ends the attachment.
    pub(super) fn adopt(&mut self, view: VolumeView) -> bool {
        let groups = self.replicas.groups().len();
        match self.cx.attachment.check(&view) {
            ViewCheck::Irrelevant => return false,
            ViewCheck::Evicted => self.on_evicted(view.epoch),
            ViewCheck::Revoked => self.on_revoked(&view),
            ViewCheck::Valid if groups != 0 && !view.groups.len().is_multiple_of(groups) => {
                tracing::error!(volume = %view.volume, "ignoring a configuration whose replica groups are not a split of the current ones");
                return false;
            }
            ViewCheck::Valid if groups == 0 && !ReplicaSet::supports(&view) => {
                let reason = format!("the volume has replicas on more than {PEERS_MAX} disks");
                self.stop(StopReason::OpenRefused(reason));
            }
            ViewCheck::Valid => return self.apply_view(view),
        }
        true
    }

    fn apply_view(&mut self, view: VolumeView) -> bool {
        let change = self.cx.attachment.adopt(view);
        if (1..self.cx.view().groups.len()).contains(&self.replicas.groups().len()) {
            self.split_groups();
        }
        self.replicas.adopt_disks(&self.cx);
        self.resize_groups();
        if change.descriptor_changed && !change.new_epoch {
            // A clone's replicas keep their tombstones as long as the descriptor names a parent.
            self.replicas.invalidate_descriptors();
        }
        for g in self.replicas.group_ids() {
            if change.min_replicas_lowered {
                self.replicas
                    .group_mut(g)
                    .require_configuration(self.cx.epoch());
            }
            self.apply_group(g);
        }
        if change.grown && self.cx.phase() == Phase::Serving {
            let size_bytes = self.cx.view().size_bytes;
            self.cx.emit(SessionCommand::Resized { size_bytes });
        }
        self.update_snapshot();
        if change.new_epoch {
            self.on_new_epoch();
        }
        self.unblock_peers();
        self.cx.wake();
        change.new_epoch
    }

    /// Restates the previous configuration with the new view's group count (G2). Each chunk keeps
    /// its members, so responses stay valid. The new epoch then restarts the rebuilds.
    fn split_groups(&mut self) {
        self.replicas.split_groups(&self.cx);
        self.writes.split_groups(&self.cx);
        self.flushes.split_groups(&self.cx);
        self.reads.split_groups(&self.cx);
        self.resize_groups();
        for g in self.replicas.group_ids() {
            self.reconciler.reset(&mut self.replicas, g);
            if self.replicas.group(g).is_recovering() {
                self.begin_recovery(g);
            }
        }
    }

    /// Sizes the components' per-group state to match the replica set.
    pub(super) fn resize_groups(&mut self) {
        let groups = self.replicas.groups().len();
        self.reconciler.resize_groups(groups);
        self.rebuilder.resize_groups(groups);
    }

    fn apply_group(&mut self, g: usize) {
        let change = self.replicas.adopt_group(&mut self.cx, g);
        self.rebuilder.adopt_group(g, self.replicas.group(g));
        if !change.excluded.is_empty() {
            if !planted(PlantedBug::SkipExclusionFlush) {
                self.writes.restart_durably(g);
            }
            self.reconciler.restart(&mut self.cx, &mut self.replicas, g);
            self.rebuilder.restart_pulls(g);
        }
        if !change.ended.is_empty() {
            self.writes.discard_responses(g, change.ended);
            self.settle_group(g);
            self.flushes.discard_responses(change.ended);
            self.reads
                .on_members_changed(g, self.replicas.group(g).in_sync());
        }
        self.refresh_group(g);
        self.settle_group(g);
        self.writes
            .resend_group(&mut self.cx, &mut self.replicas, g);
    }

    fn on_new_epoch(&mut self) {
        self.snapshot.send_report(&mut self.cx);
        self.reconfiguration.restart_flush(&mut self.cx);
        if self.cx.role() == Role::Reader {
            // A reader may miss the configurations in which a lost replica was rebuilt (R10). The
            // reconnect probes it again.
            for peer in self.replicas.peer_ids() {
                if self.replicas.peer(peer).is_lost() {
                    self.disconnect(peer);
                }
            }
        }
        if self.cx.phase() == Phase::Closing {
            close::resend(&mut self.cx);
        }
    }

    /// Stops using a peer that knows a newer state of the volume, until metadata responds.
    pub(super) fn block_until_view(&mut self, peer: PeerId) {
        self.replicas.peer_mut(peer).block();
        self.reconfiguration.request_view(&mut self.cx);
    }

    fn unblock_peers(&mut self) {
        for peer in self.replicas.peer_ids() {
            if self.replicas.peer_mut(peer).unblock() {
                self.replicas.probe(&mut self.cx, peer);
                self.resend_to(peer);
            }
        }
    }

    pub(super) fn poll_configuration(&mut self) {
        let phase = self.cx.phase();
        if phase.is_open() || (phase == Phase::Opening && self.replicas_agree()) {
            self.replicas.send_configuration(&mut self.cx);
        }
    }

    pub(super) fn poll_floor(&mut self) {
        let closing = self.cx.phase() == Phase::Draining && self.ops.is_idle();
        let cover_all = closing || self.snapshot.is_flushed();
        self.floor.poll(
            &mut self.cx,
            &mut self.replicas,
            &mut self.writes,
            &mut self.flushes,
            cover_all,
        );
    }

    /// Ends or starts a snapshot switch after the view or the phase changed.
    pub(super) fn update_snapshot(&mut self) {
        if !SnapshotSwitch::is_enabled(&self.cx) {
            return;
        }
        if self.snapshot.is_decided(&self.cx) {
            self.release_writes();
        }
        self.snapshot
            .on_view(&mut self.cx, &mut self.ops, self.writes.layer());
    }

    pub(super) fn poll_snapshot(&mut self) {
        match self.snapshot.deadline() {
            None => {}
            Some(deadline) if self.cx.now() >= deadline => self.release_writes(),
            Some(_) => self.snapshot.poll(
                &mut self.cx,
                &mut self.replicas,
                &self.ops,
                &mut self.writes,
                &mut self.flushes,
            ),
        }
    }

    /// Ends any snapshot switch, starts the held writes, and drains if a close was requested.
    pub(super) fn release_writes(&mut self) {
        for request in self.snapshot.end(&mut self.ops) {
            self.dispatch(request);
        }
        if self.cx.attachment.is_close_requested() && self.cx.phase() == Phase::Serving {
            self.cx.attachment.drain();
        }
        self.cx.wake();
    }
}
