//! One step of a worker, as actions between which anything else can happen. It follows
//! `backup/src/mirror/`.

use std::collections::VecDeque;

use ashlar_platform::sim::Rng;
use ashlar_proto::ids::{ClientId, PointId, SnapshotGroupId, SnapshotId};
use ashlar_proto::rpc::metadata::MirrorTransfer;
use metadata_raft::model::mirror::{Mirror, MirrorChange, MirrorRole, MirrorStep, Position};
use metadata_raft::model::{Labels, NewSnapshot, Operation, ReserveSnapshots, SnapshotGroup};
use metadata_raft::rpc::mirror::convert;

use super::Mistake;
use super::site::{BLOCKS, Blocks, Site, VOLUMES};

enum Action {
    Adopt(usize),
    Reserve,
    /// The leader's snapshots after a rollback, which may fail (M8).
    Retake,
    Commit(Vec<SnapshotId>),
    /// The leader's command before the attempt of an older worker (M5).
    Rewind(u64),
    Begin(u64, Option<PointId>),
    Open(usize),
    /// Makes an open volume equal to a snapshot, or zeroes it.
    Restore(usize, Option<SnapshotId>),
    Pull(Position),
    /// The trims of a volume, after the data of all.
    PullZeros(usize),
    /// The sender's second look at the point (M11).
    Verify,
    Write(usize, usize, u64),
    Flush,
    Close(usize),
    Checkpoint(Position),
}

/// What an action works on.
pub(super) struct Scene<'a> {
    pub site: &'a mut Site,
    pub peer: &'a Site,
    pub rng: &'a mut Rng,
    pub now_unix_ms: u64,
    pub mistake: Option<Mistake>,
    /// The commands that were sent. They may arrive again.
    pub sent: &'a mut Vec<MirrorChange>,
}

pub(super) struct Job {
    client: ClientId,
    actions: VecDeque<Action>,
    /// The target and the base.
    points: Option<(PointId, Option<PointId>)>,
    transfer: MirrorTransfer,
    /// A worker of a release that writes zeros in order.
    is_older: bool,
    unflushed: Vec<(usize, usize, u64)>,
    /// Whether it continued from a checkpoint of another job.
    pub has_resumed: bool,
}

pub(super) fn random_id(rng: &mut Rng) -> [u8; 16] {
    let mut id = [0; 16];
    rng.fill(&mut id);
    id
}

impl Job {
    pub fn new(step: MirrorStep, mirror: &Mirror, rng: &mut Rng) -> Self {
        let is_older = rng.chance(1, 8);
        let actions = match step {
            MirrorStep::Adopt => (0..VOLUMES.len()).map(Action::Adopt).collect(),
            MirrorStep::TakePoint => vec![Action::Reserve],
            MirrorStep::Receive(point) => {
                let rewind = is_older.then_some(Action::Rewind(mirror.attempt));
                let begin = Action::Begin(mirror.attempt, Some(point));
                rewind.into_iter().chain([begin]).collect()
            }
            MirrorStep::RollBack => vec![Action::Begin(mirror.attempt, None)],
        };
        Self {
            client: ClientId(random_id(rng)),
            actions: actions.into(),
            points: None,
            transfer: MirrorTransfer::default(),
            is_older,
            unflushed: Vec::new(),
            has_resumed: false,
        }
    }

    /// Executes the next action. Returns whether the job continues.
    pub fn advance(&mut self, scene: &mut Scene<'_>) -> bool {
        let next = self
            .actions
            .pop_front()
            .and_then(|action| self.execute(action, scene));
        let Some(next) = next else {
            self.crash(scene.site, scene.rng);
            return false;
        };
        for action in next.into_iter().rev() {
            self.actions.push_front(action);
        }
        !self.actions.is_empty()
    }

    /// Any of the unflushed writes may survive. The leader cancels a snapshot that it cannot commit.
    pub fn crash(&mut self, site: &mut Site, rng: &mut Rng) {
        self.unflushed.retain(|_| rng.coin());
        self.flush(site);
        if let Some(Action::Commit(snapshots)) = self.actions.pop_front() {
            site.must(Operation::CancelSnapshots(snapshots));
        }
    }

    fn flush(&mut self, site: &mut Site) -> bool {
        let mut is_admitted = true;
        for (volume, block, value) in self.unflushed.drain(..) {
            is_admitted &= site.admits(volume, self.client);
            if is_admitted {
                let role = site.role();
                assert!(
                    matches!(role, Some(MirrorRole::Standby | MirrorRole::Promoting)),
                    "a worker wrote to a volume of a {role:?} mirror"
                );
                site.heads[volume][block] = value;
            }
        }
        is_admitted
    }

    /// Returns the actions that follow from it, or `None` if it failed.
    fn execute(&mut self, action: Action, scene: &mut Scene<'_>) -> Option<Vec<Action>> {
        let (site, owner) = (&mut *scene.site, self.client);
        let is_done = match action {
            Action::Adopt(index) => site.change(MirrorChange::AddVolume(
                Site::new_volume(index),
                Default::default(),
            )),
            Action::Reserve => return reserve(scene, None).map(|ids| vec![Action::Commit(ids)]),
            Action::Retake => {
                return Some(Vec::from_iter(
                    reserve(scene, Some(owner)).map(Action::Commit),
                ));
            }
            Action::Commit(snapshots) => site.commit(&snapshots),
            Action::Rewind(attempt) => {
                scene.mistake == Some(Mistake::ResumeWithoutRewind)
                    || send(scene, MirrorChange::Rewind { attempt })
            }
            Action::Begin(attempt, point) => return self.begin(attempt, point, scene),
            Action::Open(index) => site.open(index, owner, Operation::OpenToRevert),
            Action::Restore(index, snapshot) => {
                let wanted =
                    snapshot.map_or(Some([0; BLOCKS]), |id| site.snapshots.get(&id).copied())?;
                let blocks = changed(site.heads[index], wanted, 0);
                return Some(blocks.map(|b| Action::Write(index, b, wanted[b])).collect());
            }
            Action::Pull(position) => return self.pull(position, scene),
            Action::PullZeros(index) => {
                let (base, target) = self.read(scene.peer, index)?;
                let trims = changed(base, target, 0).filter(|block| target[*block] == 0);
                return Some(opened(
                    index,
                    trims.map(|block| Action::Write(index, block, 0)).collect(),
                ));
            }
            Action::Verify => self.read(scene.peer, 0).is_some(),
            Action::Write(volume, block, value) => {
                self.unflushed.push((volume, block, value));
                true
            }
            Action::Flush => self.flush(site),
            Action::Close(index) => site.admits(index, owner) && site.close(index, owner),
            Action::Checkpoint(position) => send(
                scene,
                MirrorChange::Checkpoint {
                    owner,
                    position,
                    bytes: 0,
                },
            ),
        };
        is_done.then(Vec::new)
    }

    fn begin(
        &mut self,
        attempt: u64,
        point: Option<PointId>,
        scene: &mut Scene<'_>,
    ) -> Option<Vec<Action>> {
        let begin = MirrorChange::Begin {
            owner: self.client,
            attempt,
            point: point.map(|id| (id, vec![None; VOLUMES.len()])),
            now_unix_ms: scene.now_unix_ms,
        };
        send(scene, begin).then_some(())?;
        let mirror = scene.site.mirror()?;
        let transfer = mirror.transfer.as_ref();
        self.points = transfer.map(|t| (t.point.id, t.base));
        let position = transfer.and_then(|t| t.position);
        self.has_resumed = position > Some(Position::default());
        let mut actions = Vec::new();
        let message = convert::message(&scene.site.state, &mirror, 0);
        self.transfer = message.transfer.unwrap_or_default();
        if self.is_older {
            (self.transfer.overwrites, self.transfer.zeros_last) = (false, false);
        }
        if position.is_none() && !self.transfer.overwrites {
            let base = match transfer {
                Some(transfer) => transfer.base.and_then(|id| mirror.point(id)),
                None => mirror.points.last(),
            };
            let skips = match transfer {
                Some(_) => Mistake::KeepAbandonedTransfer,
                None => Mistake::PromoteWithoutRollback,
            };
            for index in (0..VOLUMES.len()).filter(|_| scene.mistake != Some(skips)) {
                let restore = Action::Restore(index, base.map(|p| p.snapshots[index]));
                actions.extend([
                    Action::Open(index),
                    restore,
                    Action::Flush,
                    Action::Close(index),
                ]);
            }
            actions.extend((transfer.is_none() && scene.rng.coin()).then_some(Action::Retake));
            actions.push(Action::Checkpoint(Position::default()));
        }
        actions.extend(transfer.map(|_| Action::Pull(position.unwrap_or_default())));
        Some(actions)
    }

    /// The peer's base and target of one volume.
    fn read(&self, peer: &Site, index: usize) -> Option<(Blocks, Blocks)> {
        let (mirror, (target, base)) = (peer.mirror()?, self.points?);
        let blocks =
            |id| Some(peer.content(&mirror.point(id).filter(|p| !p.damaged)?.snapshots)[index]);
        Some((base.map_or(Some([0; BLOCKS]), blocks)?, blocks(target)?))
    }

    fn pull(&self, position: Position, scene: &mut Scene<'_>) -> Option<Vec<Action>> {
        let index = position.volume as usize;
        let (base, target) = self.read(scene.peer, index)?;
        // Such a transfer covers every block, so none counts as equal.
        let base = if self.transfer.overwrites {
            target.map(|value| !value)
        } else {
            base
        };
        let mut actions = Vec::new();
        for block in changed(base, target, position.offset as usize) {
            if target[block] != 0 || !self.transfer.zeros_last {
                actions.push(Action::Write(index, block, target[block]));
            }
            if scene.rng.coin() {
                let flushes = scene.mistake != Some(Mistake::CheckpointWithoutFlush);
                actions.extend(flushes.then_some(Action::Flush));
                actions.push(Action::Checkpoint(Position {
                    offset: block as u64 + 1,
                    ..position
                }));
            }
        }
        let mut actions = opened(index, actions);
        if self.transfer.zeros_last && index + 1 == VOLUMES.len() {
            actions.extend((0..VOLUMES.len()).map(Action::PullZeros));
        }
        let next = Position {
            volume: position.volume + 1,
            offset: 0,
        };
        actions.push(Action::Checkpoint(next));
        actions.extend((index + 1 < VOLUMES.len()).then_some(Action::Pull(next)));
        Some(actions)
    }
}

/// Opens and closes a volume around its writes, if there are any.
fn opened(index: usize, mut writes: Vec<Action>) -> Vec<Action> {
    if !writes.is_empty() {
        writes.insert(0, Action::Open(index));
        writes.extend([Action::Verify, Action::Flush, Action::Close(index)]);
    }
    writes
}

fn changed(from: Blocks, to: Blocks, first: usize) -> impl Iterator<Item = usize> {
    (first..BLOCKS).filter(move |block| from[*block] != to[*block])
}

fn send(scene: &mut Scene<'_>, change: MirrorChange) -> bool {
    scene.sent.push(change.clone());
    scene.site.change(change)
}

fn reserve(scene: &mut Scene<'_>, rolled_back: Option<ClientId>) -> Option<Vec<SnapshotId>> {
    let snapshots = VOLUMES.map(|volume| {
        let id = SnapshotId(random_id(scene.rng));
        NewSnapshot {
            id,
            name: id.to_string(),
            volume,
            labels: Labels::new(),
        }
    });
    let ids = snapshots.iter().map(|s| s.id).collect();
    let id = SnapshotGroupId(random_id(scene.rng));
    let reserve = ReserveSnapshots {
        snapshots: snapshots.into(),
        group: Some(SnapshotGroup {
            id,
            name: id.to_string(),
        }),
        created_unix_ms: scene.now_unix_ms,
    };
    let point = PointId(random_id(scene.rng));
    let operation = match rolled_back {
        Some(owner) => Operation::RetakePoint(scene.site.id(), owner, reserve),
        None => Operation::ReservePoint(scene.site.id(), point, reserve),
    };
    scene.site.apply(operation).ok().map(|_| ids)
}
