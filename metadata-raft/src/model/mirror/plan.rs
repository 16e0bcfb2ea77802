//! What follows from a mirror's record: its state, its lag and the worker's next step.

use ashlar_proto::ids::PointId;
use ashlar_proto::rpc::metadata::MirrorState;

use super::{Mirror, MirrorRole, Peer, PeerPoint, Point, PointKind};
use crate::model::State;

/// Lag beyond two intervals at which a mirror is reported as behind.
const LAG_MARGIN_MS: u64 = 30_000;

/// What a worker is to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MirrorStep {
    /// Create the missing volumes.
    Adopt,
    /// Snapshot the volumes.
    TakePoint,
    /// Transfer this point from the peer.
    Receive(PointId),
    /// Roll the volumes back to the newest point.
    RollBack,
}

impl Peer {
    pub(super) fn point(&self, id: PointId) -> Option<&PeerPoint> {
        self.points.iter().find(|p| p.id == id)
    }
}

impl Mirror {
    /// One of its points.
    pub fn point(&self, id: PointId) -> Option<&Point> {
        self.points.iter().find(|p| p.id == id)
    }

    /// Whether the peer has this cluster's newest point, or there is none.
    fn is_known_to(&self, peer: &Peer) -> bool {
        self.points
            .last()
            .is_none_or(|p| p.kind == PointKind::Inherited || peer.point(p.id).is_some())
    }

    /// M9.
    pub fn is_split(&self) -> bool {
        let Some(peer) = &self.peer else {
            return false;
        };
        let knows_peer = peer
            .points
            .last()
            .is_none_or(|p| self.point(p.id).is_some());
        match (
            self.role == MirrorRole::Standby,
            peer.role == MirrorRole::Standby,
        ) {
            (false, false) => true,
            (false, true) => !knows_peer,
            (true, false) => !self.is_known_to(peer),
            (true, true) => !knows_peer && !self.is_known_to(peer),
        }
    }

    /// Whether an operator gave up the newest point (M10).
    pub(super) fn is_resyncing(&self) -> bool {
        self.abandoned.is_some() && self.abandoned == self.points.last().map(|p| p.id)
    }

    /// The point that a standby is to receive, and its base (M4, M5).
    pub(super) fn wanted(&self) -> Option<(PeerPoint, Option<PointId>)> {
        let peer = self
            .peer
            .as_ref()
            .filter(|_| self.role == MirrorRole::Standby)?;
        let may_follow =
            self.is_known_to(peer) || (self.is_resyncing() && peer.role != MirrorRole::Standby);
        if !may_follow {
            return None;
        }
        let offered = |id: PointId| peer.point(id).filter(|p| !p.damaged);
        let is_base =
            |id: &PointId| offered(*id).is_some() && self.point(*id).is_some_and(|p| !p.damaged);
        if let Some(transfer) = &self.transfer
            && let Some(target) = offered(transfer.point.id)
            && transfer.base.as_ref().is_none_or(is_base)
        {
            return Some((*target, transfer.base));
        }
        let target = offered(peer.points.last()?.id)?;
        if self
            .points
            .last()
            .is_some_and(|p| p.id == target.id && !p.damaged)
        {
            return None;
        }
        Some((
            *target,
            self.points.iter().rev().map(|p| p.id).find(is_base),
        ))
    }

    /// Whether a transfer awaits only its snapshots.
    pub(super) fn is_received(&self) -> bool {
        let position = self.transfer.as_ref().and_then(|t| t.position);
        position.is_some_and(|p| p.volume as usize == self.volumes.len())
    }

    /// M2. The difference also covers a point from a peer whose clock is ahead.
    fn is_point_due(&self, now_unix_ms: u64) -> bool {
        let Some(newest) = self.points.last().filter(|p| !p.damaged) else {
            return true;
        };
        let age_seconds = now_unix_ms.abs_diff(newest.created_unix_ms) / 1000;
        age_seconds >= self.settings.interval_seconds
            && self
                .peer
                .as_ref()
                .is_some_and(|peer| self.is_known_to(peer))
    }

    /// Whether the peer was demoted, and its final point has not arrived yet.
    pub(super) fn awaits_handover(&self) -> bool {
        self.peer.as_ref().is_some_and(|peer| {
            let offers_final = peer.points.last().is_some_and(|p| p.is_final);
            (peer.role == MirrorRole::Demoting && self.is_known_to(peer))
                || (offers_final && self.wanted().is_some())
        })
    }

    /// Its state, for people.
    pub fn state(&self) -> MirrorState {
        let newest = self.points.last();
        let kind = newest.map_or(PointKind::Periodic, |p| p.kind);
        let peer = self.peer.as_ref();
        let is_shared = peer.is_some_and(|p| p.points.last().map(|p| p.id) == newest.map(|p| p.id));
        let is_idle = peer.is_some_and(|p| p.role == MirrorRole::Standby);
        if self.is_split() {
            return match self.is_resyncing() && self.wanted().is_some() {
                true => MirrorState::Resyncing,
                false => MirrorState::SplitBrain,
            };
        }
        if kind != PointKind::Periodic && is_shared && is_idle {
            MirrorState::HandedOver
        } else if self.role == MirrorRole::Demoting
            || self.awaits_handover()
            || (kind == PointKind::Final && !peer.is_some_and(|p| self.is_known_to(p)))
        {
            MirrorState::HandingOver
        } else if self.synced_unix_ms == 0 || kind == PointKind::Inherited {
            MirrorState::InitialSync
        } else {
            MirrorState::Mirroring
        }
    }

    /// The age of the newest data that both clusters have. Before the first transfer, the mirror's age.
    pub fn lag_ms(&self, now_unix_ms: u64) -> u64 {
        match (self.state(), self.synced_unix_ms) {
            (MirrorState::HandedOver, _) => 0,
            (_, 0) => now_unix_ms.saturating_sub(self.created_unix_ms),
            (_, synced) => now_unix_ms.saturating_sub(synced),
        }
    }

    /// Whether the standby lacks a usable point that is as recent as the interval explains (M16).
    pub fn is_lagging(&self, now_unix_ms: u64) -> bool {
        !self.has_usable_point()
            || self.lag_ms(now_unix_ms) > 2000 * self.settings.interval_seconds + LAG_MARGIN_MS
    }

    fn has_usable_point(&self) -> bool {
        let newest = self.points.last();
        if self.role == MirrorRole::Standby {
            return newest.is_some_and(|point| !point.damaged);
        }
        let held = self.peer.as_ref().and_then(|peer| peer.points.last());
        held.is_some_and(|point| !point.damaged)
    }
}

impl State {
    /// What a worker is to do for a mirror.
    pub fn mirror_step(&self, mirror: &Mirror, now_unix_ms: u64) -> Option<MirrorStep> {
        if !mirror.volumes.iter().all(|v| self.volumes.contains_key(v)) {
            return Some(MirrorStep::Adopt);
        }
        match mirror.role {
            MirrorRole::Primary => mirror
                .is_point_due(now_unix_ms)
                .then_some(MirrorStep::TakePoint),
            MirrorRole::Demoting => Some(MirrorStep::TakePoint),
            MirrorRole::Standby if mirror.is_received() => Some(MirrorStep::TakePoint),
            MirrorRole::Standby => mirror
                .wanted()
                .map(|(point, _)| MirrorStep::Receive(point.id)),
            MirrorRole::Promoting => Some(MirrorStep::RollBack),
        }
    }
}
