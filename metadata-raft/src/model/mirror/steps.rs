//! The worker's commands: reports of the peer, attempts, checkpoints and points (M2 to M6, M11).
//!
//! Invariant: every command may be repeated or arrive late.

use ashlar_proto::ids::{ClientId, MirrorId, PointId, SnapshotId, VolumeId};

use super::{
    Mirror, MirrorRole, MirrorStep, POINTS_MAX, Peer, Point, PointKind, Position, Transfer,
    TransferStats,
};
use crate::model::apply::snapshots::busy;
use crate::model::command::{ReserveSnapshots, Response};
use crate::model::refusal::Refusal;
use crate::model::snapshot::Snapshot;
use crate::model::volume::{Format, Volume};
use crate::model::{State, validate};

fn superseded(mirror: &Mirror) -> Refusal {
    Refusal::aborted(format!(
        "mirror {} has moved on to another step or worker",
        mirror.name
    ))
}

impl State {
    pub(super) fn observe_peer(
        &mut self,
        id: MirrorId,
        peer: Option<&Peer>,
    ) -> Result<(), Refusal> {
        let mut mirror = self.require_mirror(id)?;
        mirror.peer = peer.cloned();
        if let Some(peer) = peer {
            peer.settings.check()?;
            if peer.points.len() > POINTS_MAX {
                return Err(Refusal::invalid(format!(
                    "peer: more than {POINTS_MAX} points"
                )));
            }
            if mirror.role == MirrorRole::Standby && peer.role == MirrorRole::Primary {
                mirror.settings = peer.settings;
            }
            if let Some(common) = mirror.points.iter().rfind(|p| peer.point(p.id).is_some()) {
                mirror.synced_unix_ms = common.created_unix_ms;
            }
            let newest = peer.points.last().map(|p| p.id);
            let older = mirror.points.iter().position(|p| Some(p.id) == newest);
            let older: Vec<_> = mirror.points.drain(..older.unwrap_or(0)).collect();
            self.delete_points(&older)?;
        }
        self.mirrors.insert(mirror);
        Ok(())
    }

    pub(super) fn begin_attempt(
        &mut self,
        id: MirrorId,
        owner: ClientId,
        attempt: u64,
        point: Option<&(PointId, Vec<Option<Format>>)>,
        now_unix_ms: u64,
    ) -> Result<(), Refusal> {
        let mut mirror = self.require_mirror(id)?;
        if mirror.owner == Some(owner) {
            return Ok(());
        }
        let step = point.map_or(MirrorStep::RollBack, |(id, _)| MirrorStep::Receive(*id));
        if attempt != mirror.attempt || self.mirror_step(&mirror, now_unix_ms) != Some(step) {
            return Err(superseded(&mirror));
        }
        self.check_none_pending(&mirror)?;
        if let Some((_, formats)) = point
            && let Some((target, base)) = mirror.wanted()
        {
            if formats.len() != mirror.volumes.len() {
                return Err(Refusal::invalid("point: must have one snapshot per volume"));
            }
            for format in formats.iter().flatten() {
                validate::text("fs_type", &format.fs_type)?;
            }
            let is_at_base = !mirror.dirty && base == mirror.points.last().map(|p| p.id);
            let begun = mirror
                .transfer
                .take()
                .filter(|t| (t.point.id, t.base) == (target.id, base));
            mirror.transfer = begun.or_else(|| {
                Some(Transfer {
                    point: target,
                    formats: formats.clone(),
                    base,
                    position: is_at_base.then(Position::default),
                    bytes: 0,
                    began_unix_ms: now_unix_ms,
                })
            });
            mirror.dirty = true;
        }
        self.end_attempt(&mut mirror)?;
        mirror.attempt += 1;
        mirror.owner = Some(owner);
        self.mirrors.insert(mirror);
        Ok(())
    }

    /// Also ends the current attempt, whose late checkpoint would restore the position.
    pub(super) fn rewind_transfer(&mut self, id: MirrorId, attempt: u64) -> Result<(), Refusal> {
        let mut mirror = self.require_mirror(id)?;
        if attempt == mirror.attempt
            && !mirror.is_received()
            && let Some(transfer) = &mut mirror.transfer
        {
            (transfer.position, transfer.bytes) = (None, 0);
            self.end_attempt(&mut mirror)?;
            self.mirrors.insert(mirror);
        }
        Ok(())
    }

    pub(super) fn checkpoint(
        &mut self,
        id: MirrorId,
        owner: ClientId,
        position: Position,
        bytes: u64,
    ) -> Result<(), Refusal> {
        let mut mirror = self.require_mirror(id)?;
        if mirror.owner != Some(owner) {
            return Err(superseded(&mirror));
        }
        if position.volume as usize > mirror.volumes.len() {
            return Err(Refusal::invalid("position: beyond the last volume"));
        }
        match &mut mirror.transfer {
            Some(transfer) => {
                transfer.position = transfer.position.max(Some(position));
                transfer.bytes = transfer.bytes.max(bytes);
            }
            None => mirror.become_primary(),
        }
        if mirror.is_received() || !mirror.dirty {
            self.end_attempt(&mut mirror)?;
        }
        self.mirrors.insert(mirror);
        Ok(())
    }

    /// Takes the volumes from the client of the current attempt (M6).
    pub(super) fn end_attempt(&mut self, mirror: &mut Mirror) -> Result<(), Refusal> {
        let Some(owner) = mirror.owner.take() else {
            return Ok(());
        };
        let volumes = mirror.volumes.iter().filter_map(|id| self.volumes.get(id));
        let held = volumes.filter(|v| v.holder.as_ref().is_some_and(|h| h.client == owner));
        let revoked = held.map(|v| self.revoke_primary(Volume::clone(v)));
        self.commit_all(revoked.collect()).map(drop)
    }

    /// A point must be committed in the role in which it was reserved.
    pub(super) fn check_none_pending(&self, mirror: &Mirror) -> Result<(), Refusal> {
        let mut volumes = mirror.volumes.iter().filter_map(|id| self.volumes.get(id));
        volumes
            .find(|v| v.is_snapshot_pending())
            .map_or(Ok(()), |v| Err(busy(&v.name)))
    }

    /// Reserves the snapshots of a point. `new` is its id, unless it was received.
    pub(in crate::model) fn reserve_point(
        &mut self,
        id: MirrorId,
        new: PointId,
        reserve: &ReserveSnapshots,
    ) -> Response {
        let mirror = self.require_mirror(id)?;
        let now_unix_ms = reserve.created_unix_ms;
        if self.mirror_step(&mirror, now_unix_ms) != Some(MirrorStep::TakePoint) {
            return Err(superseded(&mirror));
        }
        let (id, created_unix_ms, kind) = match (&mirror.transfer, mirror.role) {
            (Some(Transfer { point, .. }), _) if point.is_final => {
                (point.id, point.created_unix_ms, PointKind::Handover)
            }
            (Some(Transfer { point, .. }), _) => {
                (point.id, point.created_unix_ms, PointKind::Periodic)
            }
            (None, MirrorRole::Demoting) => (new, now_unix_ms, PointKind::Final),
            (None, _) => (new, now_unix_ms, PointKind::Periodic),
        };
        let point = Point {
            id,
            created_unix_ms,
            kind,
            damaged: false,
            snapshots: Vec::new(),
        };
        self.reserve_for(mirror, point, reserve)
    }

    /// Reserves new snapshots for the newest point, to which `owner` has rolled back (M8).
    pub(in crate::model) fn retake_point(
        &mut self,
        id: MirrorId,
        owner: ClientId,
        reserve: &ReserveSnapshots,
    ) -> Response {
        let mirror = self.require_mirror(id)?;
        let is_current = mirror.role == MirrorRole::Promoting && mirror.owner == Some(owner);
        match mirror.points.last().cloned() {
            Some(point) if is_current => self.reserve_for(mirror, point, reserve),
            _ => Err(superseded(&mirror)),
        }
    }

    fn reserve_for(
        &mut self,
        mut mirror: Mirror,
        point: Point,
        reserve: &ReserveSnapshots,
    ) -> Response {
        let volumes = reserve.snapshots.iter().map(|s| &s.volume);
        if !volumes.eq(&mirror.volumes) || self.existing_snapshots(reserve).is_some() {
            return Err(Refusal::internal(
                "a point needs one new snapshot per volume",
            ));
        }
        let answer = self.reserve_checked(reserve, false, Self::check_is_ready_for_snapshot)?;
        let snapshots = reserve.snapshots.iter().map(|s| s.id).collect();
        mirror.reserved = Some(Point { snapshots, ..point });
        self.mirrors.insert(mirror);
        Ok(answer)
    }

    /// Records the point that a just committed snapshot belongs to, if any.
    pub(in crate::model) fn commit_point(&mut self, snapshot: SnapshotId) -> Result<(), Refusal> {
        let Some(snapshot) = self.snapshots.get(snapshot).cloned() else {
            return Ok(());
        };
        let Some(mut mirror) = self
            .mirrors
            .of_volume(snapshot.volume)
            .map(|m| Mirror::clone(m))
        else {
            return Ok(());
        };
        let Some(point) = mirror
            .reserved
            .take_if(|p| p.snapshots.contains(&snapshot.id))
        else {
            return Ok(());
        };
        let mut dropped = Vec::new();
        if let Some(transfer) = mirror.transfer.take() {
            for (id, format) in point.snapshots.iter().zip(transfer.formats) {
                self.take_format(*id, format);
            }
            dropped = std::mem::take(&mut mirror.points);
            let abandoned = mirror.abandoned.take();
            dropped.retain(|p| Some(p.id) != abandoned);
            mirror.dirty = false;
            mirror.synced_unix_ms = point.created_unix_ms;
            mirror.last_transfer = Some(TransferStats {
                bytes: transfer.bytes,
                duration_ms: snapshot
                    .created_unix_ms
                    .saturating_sub(transfer.began_unix_ms),
            });
        } else if let Some(retaken) = mirror.points.last_mut().filter(|p| p.id == point.id) {
            let replaced = std::mem::replace(&mut retaken.snapshots, point.snapshots);
            self.mirrors.insert(mirror);
            return self.delete_snapshots(&replaced).map(drop);
        } else if mirror.points.len() >= POINTS_MAX {
            dropped.push(mirror.points.remove(1));
        }
        if point.kind == PointKind::Final {
            mirror.role = MirrorRole::Standby;
        }
        mirror.points.push(point);
        self.mirrors.insert(mirror);
        self.delete_points(&dropped)
    }

    /// Gives a received snapshot and its volume the format that the peer's had.
    fn take_format(&mut self, id: SnapshotId, format: Option<Format>) {
        let Some(snapshot) = self.snapshots.get(id).filter(|s| s.format != format) else {
            return;
        };
        let snapshot = Snapshot {
            format,
            ..Snapshot::clone(snapshot)
        };
        if let Some(volume) = self.volumes.get(&snapshot.volume) {
            // Not `install`, which lets only a local revert undo a format.
            self.put(self.update(Volume {
                format: snapshot.format.clone(),
                revision: volume.revision + 1,
                ..Volume::clone(volume)
            }));
        }
        self.snapshots.insert(snapshot);
    }

    pub(super) fn delete_points(&mut self, points: &[Point]) -> Result<(), Refusal> {
        let snapshots: Vec<_> = points.iter().flat_map(|p| p.snapshots.clone()).collect();
        self.delete_snapshots(&snapshots).map(drop)
    }

    /// M11.
    pub(in crate::model) fn damage_mirror(&mut self, volume: VolumeId) -> Result<(), Refusal> {
        let Some(mut mirror) = self.mirrors.of_volume(volume).map(|m| Mirror::clone(m)) else {
            return Ok(());
        };
        for point in &mut mirror.points {
            point.damaged = true;
        }
        (mirror.reserved, mirror.transfer) = (None, None);
        mirror.dirty |= mirror.role == MirrorRole::Standby;
        self.end_attempt(&mut mirror)?;
        self.mirrors.insert(mirror);
        Ok(())
    }
}
