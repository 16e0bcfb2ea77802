//! One replica group: its members, and whether it may acknowledge writes.
//!
//! Invariants:
//! - A change of a member's state or rebuild epoch starts a new *membership*, for which earlier
//!   responses do not count (R3). Promotion keeps the membership.
//! - After the loss of an in-sync member, or a decrease of `min_replicas`, nothing is acknowledged
//!   until the configuration is durable on every in-sync member (R0).
//! - Nothing is acknowledged while an in-sync member or a target is failed (R4), or during a
//!   recovery (R5).

use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{Epoch, ReplicaState};
use ashlar_proto::volume::ReplicaView;
use smallvec::SmallVec;

use super::peer::Peer;
use crate::engine::common::{Context, PeerId, PeerSet, Phase};
use crate::engine::timeouts::BLACKOUT_GRACE;

#[derive(Clone, Copy, Debug)]
pub struct Member {
    pub peer: PeerId,
    pub state: ReplicaState,
    pub rebuild_epoch: Epoch,
    /// Unique within the group.
    pub membership: u32,
}

impl Member {
    fn continues_as(&self, replica: &ReplicaView) -> bool {
        match replica.state {
            ReplicaState::InSync => self.state != ReplicaState::Stale,
            ReplicaState::Rebuilding => {
                self.state == ReplicaState::Rebuilding
                    && self.rebuild_epoch == replica.rebuild_epoch
            }
            ReplicaState::Stale => false,
        }
    }
}

/// The effect of a new configuration on a group.
#[derive(Clone, Copy, Debug)]
pub struct GroupChange {
    /// Peers whose membership ended.
    pub ended: PeerSet,
    /// Peers that are no longer in sync.
    pub excluded: PeerSet,
    pub promoted: PeerSet,
}

/// The next step of a group's recovery (R5).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecoveryStep {
    /// Reconcile all in-sync members, then replay the retained writes.
    Reconcile,
    /// Replay without reconciling, which would fail on the members that await exclusion.
    Replay,
    Finished,
}

#[derive(Clone, Debug, Default)]
pub struct Group {
    members: SmallVec<[Member; 4]>,
    last_membership: u32,
    in_sync: PeerSet,
    targets: PeerSet,
    counted: PeerSet,
    /// The configuration that must be durable on every in-sync member before an acknowledgement.
    required_epoch: Epoch,
    /// Cached by [`Self::refresh`].
    acknowledging: bool,
    grace_until: Time,
    reconciling: bool,
    recovering: bool,
    replayed_to: PeerSet,
    replays_in_flight: usize,
}

impl Group {
    // Membership.

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn member(&self, peer: PeerId) -> Option<&Member> {
        self.members.iter().find(|m| m.peer == peer)
    }

    pub fn members_where(&self, test: impl Fn(ReplicaState) -> bool) -> PeerSet {
        self.members
            .iter()
            .filter(|m| test(m.state))
            .map(|m| m.peer)
            .collect()
    }

    pub fn in_sync(&self) -> PeerSet {
        self.in_sync
    }

    pub fn targets(&self) -> PeerSet {
        self.targets
    }

    pub fn counted(&self) -> PeerSet {
        self.counted
    }

    /// The members that receive writes.
    pub fn active(&self) -> PeerSet {
        self.in_sync.union(self.targets)
    }

    /// The members that acknowledgements, flushes and leases wait for.
    pub fn required(&self) -> PeerSet {
        self.in_sync.union(self.counted)
    }

    pub(super) fn adopt(
        &mut self,
        epoch: Epoch,
        replicas: &[(PeerId, &ReplicaView)],
    ) -> GroupChange {
        let (were_members, were_in_sync) = (self.members_where(|_| true), self.in_sync);
        let were_rebuilding = self.members_where(|state| state == ReplicaState::Rebuilding);
        let old = std::mem::take(&mut self.members);
        let mut kept = PeerSet::EMPTY;
        for &(peer, replica) in replicas {
            let membership = match old.iter().find(|m| m.peer == peer) {
                Some(member) if member.continues_as(replica) => {
                    kept.insert(peer);
                    member.membership
                }
                _ => {
                    self.last_membership += 1;
                    self.last_membership
                }
            };
            self.members.push(Member {
                peer,
                state: replica.state,
                rebuild_epoch: replica.rebuild_epoch,
                membership,
            });
        }
        self.in_sync = self.members_where(|state| state == ReplicaState::InSync);
        let still_rebuilding = kept.without(self.in_sync);
        self.targets = self.targets.intersection(still_rebuilding);
        self.counted = self.counted.intersection(still_rebuilding);
        let excluded = were_in_sync.without(self.in_sync);
        if !excluded.is_empty() {
            self.require_configuration(epoch);
        }
        GroupChange {
            ended: were_members.without(kept),
            excluded,
            promoted: were_rebuilding.intersection(self.in_sync),
        }
    }

    pub(super) fn add_target(&mut self, peer: PeerId) {
        self.targets.insert(peer);
    }

    /// Makes acknowledgements wait for a target.
    pub fn count_target(&mut self, peer: PeerId) {
        self.counted.insert(peer);
    }

    pub(super) fn count_all_targets(&mut self) {
        self.counted = self.counted.union(self.targets);
    }

    // Acknowledgement.

    pub fn is_acknowledging(&self) -> bool {
        self.acknowledging
    }

    /// Stops acknowledgements until this configuration is durable on every in-sync member.
    pub fn require_configuration(&mut self, epoch: Epoch) {
        self.required_epoch = epoch;
        self.acknowledging = false;
    }

    pub(super) fn is_steady(&self, phase: Phase, peers: &[Peer]) -> bool {
        let peer = |p: PeerId| &peers[usize::from(p)];
        let any_failed = self
            .required()
            .union(self.targets)
            .iter()
            .any(|p| peer(p).is_failed());
        let configured = self
            .in_sync
            .iter()
            .all(|p| peer(p).is_configured(self.required_epoch));
        ((configured && !any_failed) || planted(PlantedBug::AckBeforeExclusion))
            && !self.recovering
            && phase.is_open()
    }

    /// Returns whether acknowledgements resume.
    pub(super) fn refresh(&mut self, cx: &Context, peers: &[Peer]) -> bool {
        let allowed = self.in_sync.len() >= cx.min_replicas() && self.is_steady(cx.phase(), peers);
        let before = std::mem::replace(&mut self.acknowledging, allowed);
        allowed && (!before || planted(PlantedBug::AckBeforeExclusion))
    }

    /// No in-sync member of an open volume is excluded before this time.
    pub fn grace_until(&self) -> Time {
        self.grace_until
    }

    /// If the peer is the first in-sync member to return from a blackout, the others get a grace
    /// period. They get only one, however often this peer flaps.
    pub(super) fn update_grace(&mut self, now: Time, returned: PeerId, peers: &[Peer]) {
        if !self.in_sync.contains(returned) {
            return;
        }
        let others = self.in_sync.filter(|p| p != returned);
        let failed = others.filter(|p| peers[usize::from(p)].is_failed());
        let had_no_grace = |p: PeerId| peers[usize::from(p)].failed_at() >= self.grace_until;
        if failed.is_empty() {
            self.grace_until = Time(0);
        } else if failed == others && others.iter().any(had_no_grace) {
            self.grace_until = now.after(BLACKOUT_GRACE);
        }
    }

    // Reconciliation and recovery (R2, R5).

    /// No write is sent while this holds.
    pub fn is_reconciling(&self) -> bool {
        self.reconciling
    }

    pub fn is_recovering(&self) -> bool {
        self.recovering
    }

    pub fn is_readable(&self) -> bool {
        !self.recovering && !self.reconciling
    }

    pub fn set_reconciling(&mut self, reconciling: bool) {
        self.reconciling = reconciling;
    }

    pub fn begin_recovery(&mut self) {
        self.recovering = true;
        self.acknowledging = false;
        self.replayed_to = PeerSet::EMPTY;
    }

    /// Advances a recovery. `available`: the in-sync members that have not failed.
    pub fn advance_recovery(
        &mut self,
        available: PeerSet,
        is_reconciled: bool,
    ) -> Option<RecoveryStep> {
        if available != self.in_sync {
            (self.replayed_to.is_empty() && !available.is_empty()).then_some(RecoveryStep::Replay)
        } else if !is_reconciled || self.replayed_to != self.in_sync {
            self.replayed_to = PeerSet::EMPTY;
            Some(RecoveryStep::Reconcile)
        } else if self.replays_in_flight == 0 {
            self.recovering = false;
            Some(RecoveryStep::Finished)
        } else {
            None
        }
    }

    /// The members whose responses complete a replayed write.
    pub fn replayed_to(&self) -> PeerSet {
        self.replayed_to
    }

    pub fn begin_replay(&mut self, members: PeerSet, writes: usize) {
        (self.replayed_to, self.replays_in_flight) = (members, writes);
    }

    pub fn on_write_replayed(&mut self) {
        if invariant!(self.replays_in_flight > 0, "a replayed write was counted") {
            self.replays_in_flight -= 1;
        }
    }

    /// A failed peer may miss replayed writes, so the replay is repeated for the other members.
    pub fn cancel_replay_to(&mut self, peer: PeerId) {
        if self.replayed_to.contains(peer) {
            self.replayed_to = PeerSet::EMPTY;
        }
    }

    pub(super) fn owes_replay_to(&self, peer: PeerId) -> bool {
        let has_replay = self.replays_in_flight == 0 && self.replayed_to.contains(peer);
        self.recovering && self.in_sync.contains(peer) && !has_replay
    }

    #[cfg(debug_assertions)]
    pub(super) fn check_invariants(&self, g: usize, peers: &[Peer]) {
        assert!(
            self.targets.covers(self.counted),
            "group {g} counts a member that is not a target"
        );
        assert!(
            !self.targets.intersects(self.in_sync),
            "group {g} has a target that is in sync"
        );
        if self.acknowledging && !ashlar_platform::planted::any_planted() {
            let failed = self
                .required()
                .iter()
                .find(|p| peers[usize::from(*p)].is_failed());
            assert_eq!(failed, None, "group {g} acknowledges with a failed replica");
            assert!(!self.recovering, "group {g} acknowledges during recovery");
        }
    }
}
