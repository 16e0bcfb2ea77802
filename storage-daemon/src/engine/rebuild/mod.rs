//! The target side of rebuilds (R7): this disk's pulls, their connections and their store requests.
//!
//! Invariants:
//! - There is at most one pull per volume and group, and at most [`PULLS_MAX`] run on a disk.
//! - An order that names a source incarnation restarts the pull, even an identical one: the primary
//!   has discarded the earlier progress, and the source may have been repaired. Pending merges of
//!   the old pull are dropped, because they could undo what the new one has compared.
//! - An order without one resumes the pull that a higher fence has interrupted.
//! - Running pulls share the disk's rebuild bandwidth equally. Shares change when a pull starts or
//!   finishes.
//! - Merges are admitted under the order's epoch. A higher fence interrupts the pull, and is
//!   acknowledged after its last merge.

pub(super) mod pull;
pub(super) mod scrub_requests;
pub(super) mod transfers;

use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_proto::ids::{Epoch, GroupIndex, VolumeId};
use ashlar_proto::wire::{PullProgress, PullStart, PullState, Reply, Status};

use self::pull::{FreeSpace, Pull, PullCommand, PullFailure, PullOrder, reserve_of};
use self::transfers::{PullAsk, merged_blocks};
use super::scheduler::Permit;
use super::{ChunkStore, DiskEngine, EngineCommand, PeerId, PullPace, Work};
use crate::store::{StoreError, StoreReply, StoreRequest};

/// Pulls under way on one disk; more are answered `Busy` (the holder tries again).
pub const PULLS_MAX: usize = 4;
/// Longest address of a source.
const ADDRESS_MAX: usize = 256;

/// A pull and its connection.
pub(super) struct PullSlot {
    pull: Pull,
    /// Tells the pull's answers from those of an earlier one of the same group.
    number: u64,
    peer: Option<PeerId>,
    /// Its end is logged.
    counted: bool,
    /// Its blocks that the disk's counters include.
    blocks_counted: u64,
    began: Time,
}

impl PullSlot {
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.pull.next_deadline()
    }

    pub(super) fn pull(&self) -> &Pull {
        &self.pull
    }
}

/// What happens on a connection to a source.
pub(super) enum PeerEvent {
    Up,
    Down,
    Reply(Box<Reply>),
}

type Key = (VolumeId, GroupIndex);

impl<S: ChunkStore> DiskEngine<S> {
    pub(super) fn start_pull(
        &mut self,
        now: Time,
        volume: VolumeId,
        rebuild_epoch: Epoch,
        request_epoch: Epoch,
        start: PullStart,
        out: &mut Vec<EngineCommand>,
    ) -> Result<(), Status> {
        let identity = self.identity.ok_or(Status::Busy)?;
        if start.rebuild_epoch.0 == 0
            || start.rebuild_epoch > request_epoch
            || start.group_count == 0
            || start.group.0 >= start.group_count
            || start.source == identity.disk
            || start.source_address.len() > ADDRESS_MAX
        {
            return Err(Status::Invalid);
        }
        // The replica records the highest rebuild epoch of its groups.
        if start.rebuild_epoch > rebuild_epoch {
            return Err(Status::WrongState);
        }
        if start.source_incarnation.0 == 0 {
            return self.resume_pull(now, volume, request_epoch, start, out);
        }
        let key = (volume, start.group);
        let order = PullOrder {
            cluster: identity.cluster,
            target: identity.disk,
            volume,
            start,
            epoch: request_epoch,
            reserve_bytes: self
                .store
                .space()
                .map_or(0, |s| reserve_of(s.capacity_bytes)),
            read_blocks: self.store.merge_blocks_max(),
        };
        self.check_pull_limit(key)?;
        self.cancel_pulls(now, |v, pull| (v, pull.order().start.group) == key, out);
        if self.is_merging(key) {
            return Err(Status::Busy);
        }
        tracing::info!(%volume, group = key.1.0, source = %order.start.source,
            epoch = order.start.rebuild_epoch.0, "pulling a replica from another disk");
        self.counters.pulls += 1;
        self.pull_next += 1;
        let mut commands = Vec::new();
        let mut pull = Pull::start(order, now, &mut commands);
        pull.prove_with(self.ticket_check.signer().cloned());
        if let Some(earlier) = self.pulls.get(&key) {
            invariant!(!earlier.pull.running(), "a group has one running pull");
            pull.follow(&earlier.pull);
        }
        let slot = PullSlot {
            pull,
            number: self.pull_next,
            peer: None,
            counted: false,
            blocks_counted: 0,
            began: now,
        };
        self.pulls.insert(key, slot);
        self.share_rate(now);
        self.run_pull(now, key, commands, out);
        Ok(())
    }

    fn check_pull_limit(&self, key: Key) -> Result<(), Status> {
        let others = self.pulls.iter().filter(|(k, _)| **k != key);
        match others.filter(|(_, slot)| slot.pull.running()).count() {
            ..PULLS_MAX => Ok(()),
            _ => Err(Status::Busy),
        }
    }

    /// Continues the group's pull under a new epoch. One that has ended keeps its result.
    fn resume_pull(
        &mut self,
        now: Time,
        volume: VolumeId,
        epoch: Epoch,
        start: PullStart,
        out: &mut Vec<EngineCommand>,
    ) -> Result<(), Status> {
        let key = (volume, start.group);
        let identify = |s: &PullStart| (s.rebuild_epoch, s.group_count, s.source);
        let slot = self.pulls.get(&key);
        if slot.is_none_or(|slot| identify(&slot.pull.order().start) != identify(&start)) {
            return Err(Status::WrongState);
        }
        let is_older =
            |pull: &Pull| pull.order().start.group == key.1 && pull.order().epoch < epoch;
        self.cancel_pulls(now, |v, pull| v == volume && is_older(pull), out);
        let has_room = self.check_pull_limit(key);
        let Some(slot) = self.pulls.get_mut(&key).filter(|s| s.pull.is_interrupted()) else {
            return Ok(());
        };
        if slot.pull.order().epoch >= epoch {
            // The source has a higher fence than the primary knows.
            return Ok(());
        }
        has_room?;
        slot.counted = false;
        let mut commands = Vec::new();
        slot.pull.resume(epoch, start, now, &mut commands);
        self.share_rate(now);
        self.run_pull(now, key, commands, out);
        Ok(())
    }

    /// Whether the store has merges of a group's pulls, also of one that has ended.
    fn is_merging(&self, key: Key) -> bool {
        self.table.values().any(|work| match work {
            Work::Pull {
                volume,
                group,
                admitted,
                ..
            } => admitted.is_some() && (*volume, *group) == key,
            _ => false,
        })
    }

    pub(super) fn pull_progress(&self, volume: VolumeId, group: GroupIndex) -> PullProgress {
        self.pulls.get(&(volume, group)).map_or(
            PullProgress {
                rebuild_epoch: Epoch(0),
                state: PullState::None,
                chunks_done: 0,
                chunks_total: 0,
                blocks_moved: 0,
            },
            |slot| slot.pull.progress(),
        )
    }

    /// The pulls of a volume, summed over its groups; `None` if there was none.
    pub(super) fn pull_summary(&self, volume: VolumeId) -> Option<PullProgress> {
        let range = (volume, GroupIndex(0))..=(volume, GroupIndex(u32::MAX));
        self.pulls
            .range(range)
            .map(|(_, slot)| slot.pull.progress())
            .reduce(|a, b| PullProgress {
                rebuild_epoch: a.rebuild_epoch.max(b.rebuild_epoch),
                state: if a.state == PullState::Complete {
                    b.state
                } else {
                    a.state
                },
                chunks_done: a.chunks_done.saturating_add(b.chunks_done),
                chunks_total: a.chunks_total.saturating_add(b.chunks_total),
                blocks_moved: a.blocks_moved.saturating_add(b.blocks_moved),
            })
    }

    /// The running pulls of a volume, together; `None` if there is none.
    pub(super) fn pull_pace(&self, volume: VolumeId, now: Time) -> Option<PullPace> {
        let range = (volume, GroupIndex(0))..=(volume, GroupIndex(u32::MAX));
        let slots = self.pulls.range(range).map(|(_, slot)| slot);
        let paces = slots.filter(|s| s.pull.running()).map(|s| {
            // Chunks have the numbers that they have in the volume, of which each group has one in so many.
            let groups = s.pull.order().start.group_count;
            PullPace {
                running: now.since(s.began),
                position: s.pull.position().0.div_ceil(groups).into(),
                groups: 1,
            }
        });
        paces.reduce(|a, b| PullPace {
            running: a.running.max(b.running),
            position: a.position + b.position,
            groups: a.groups + b.groups,
        })
    }

    /// How far each volume is that is being rebuilt here.
    pub(super) fn pull_paces(&self, now: Time) -> Vec<(VolumeId, PullPace)> {
        let running = self.pulls.iter().filter(|(_, slot)| slot.pull.running());
        let mut volumes: Vec<VolumeId> = running.map(|((volume, _), _)| *volume).collect();
        // Groups of a volume are neighbours.
        volumes.dedup();
        let pace = |volume| Some((volume, self.pull_pace(volume, now)?));
        volumes.into_iter().filter_map(pace).collect()
    }

    /// Ends the running pulls that a predicate names.
    pub(super) fn cancel_pulls(
        &mut self,
        now: Time,
        which: impl Fn(VolumeId, &Pull) -> bool,
        out: &mut Vec<EngineCommand>,
    ) {
        let keys: Vec<Key> = self
            .pulls
            .iter()
            .filter(|((volume, _), slot)| slot.pull.running() && which(*volume, &slot.pull))
            .map(|(key, _)| *key)
            .collect();
        for key in keys {
            self.with_pull(now, key, out, |pull, commands| pull.cancel(commands));
        }
    }

    /// Forgets the pulls of a volume.
    pub(super) fn forget_pulls(
        &mut self,
        now: Time,
        volume: VolumeId,
        out: &mut Vec<EngineCommand>,
    ) {
        self.cancel_pulls(now, |v, _| v == volume, out);
        self.pulls.retain(|(v, _), _| *v != volume);
        self.scrub_requests.remove(volume);
    }

    pub(super) fn on_peer(
        &mut self,
        now: Time,
        peer: PeerId,
        event: PeerEvent,
        out: &mut Vec<EngineCommand>,
    ) {
        // Events of a connection that was given up meanwhile find nothing.
        let Some(&key) = self.peers.get(&peer) else {
            return;
        };
        if matches!(event, PeerEvent::Down) {
            self.peers.remove(&peer);
            if let Some(slot) = self.pulls.get_mut(&key) {
                slot.peer = None;
            }
        }
        self.with_pull(now, key, out, |pull, commands| match event {
            PeerEvent::Up => pull.connected(now, commands),
            PeerEvent::Down => pull.lost(now, commands),
            PeerEvent::Reply(reply) => pull.reply(*reply, now, commands),
        });
    }

    pub(super) fn on_pull_result(
        &mut self,
        now: Time,
        key: Key,
        number: u64,
        token: u32,
        result: Result<StoreReply, StoreError>,
        out: &mut Vec<EngineCommand>,
    ) {
        if self
            .pulls
            .get(&key)
            .is_some_and(|slot| slot.number == number)
        {
            self.with_pull(now, key, out, |pull, commands| {
                pull.local(token, result, now, commands)
            });
        }
    }

    pub(super) fn tick_pulls(&mut self, now: Time, out: &mut Vec<EngineCommand>) {
        if self.pulls.is_empty() {
            return;
        }
        let due: Vec<Key> = self
            .pulls
            .iter()
            .filter(|(_, slot)| slot.next_deadline().is_some_and(|at| at <= now))
            .map(|(key, _)| *key)
            .collect();
        for key in due {
            self.with_pull(now, key, out, |pull, commands| pull.tick(now, commands));
        }
    }

    fn with_pull(
        &mut self,
        now: Time,
        key: Key,
        out: &mut Vec<EngineCommand>,
        act: impl FnOnce(&mut Pull, &mut Vec<PullCommand>),
    ) {
        let Some(slot) = self.pulls.get_mut(&key) else {
            return;
        };
        let mut commands = Vec::new();
        act(&mut slot.pull, &mut commands);
        self.run_pull(now, key, commands, out);
    }

    fn run_pull(
        &mut self,
        now: Time,
        key: Key,
        commands: Vec<PullCommand>,
        out: &mut Vec<EngineCommand>,
    ) {
        // A store request may be answered at once, and make the pull change its connection. The
        // remaining requests to the source are then void.
        let peer_of = |engine: &Self| engine.pulls.get(&key).and_then(|slot| slot.peer);
        let connection = peer_of(self);
        for command in commands {
            match command {
                PullCommand::Connect => self.connect_peer(key, out),
                PullCommand::Disconnect => {
                    let peer = self.pulls.get_mut(&key).and_then(|slot| slot.peer.take());
                    if let Some(peer) = peer {
                        self.peers.remove(&peer);
                        out.push(EngineCommand::PeerClose { peer });
                    }
                }
                PullCommand::Send(request) => {
                    if let Some(peer) = connection.filter(|peer| peer_of(self) == Some(*peer)) {
                        out.push(EngineCommand::PeerSend { peer, request });
                    }
                }
                PullCommand::Local { token, request } => {
                    self.ask_for_pull(now, key, token, request, out)
                }
                PullCommand::CheckSpace => self.check_space(now, key, out),
            }
        }
        if self.note_end(key) {
            self.share_rate(now);
        }
    }

    fn check_space(&mut self, now: Time, key: Key, out: &mut Vec<EngineCommand>) {
        self.store.reclaim_space();
        let claimed = self.pulls.values().map(|slot| slot.pull.claimed_bytes());
        let free = FreeSpace {
            bytes: self.free_bytes().saturating_sub(claimed.sum()),
            serves_clients: self.store.has_in_sync_replicas(),
        };
        self.with_pull(now, key, out, |pull, commands| {
            pull.on_free_space(free, now, commands)
        });
    }

    fn free_bytes(&self) -> u64 {
        self.store
            .space()
            .map_or(u64::MAX, |space| space.free_bytes)
    }

    /// Gives each pull under way its part of the disk's rate.
    fn share_rate(&mut self, now: Time) {
        if self.pull_rate == 0 {
            return;
        }
        let running = self.pulls.values().filter(|slot| slot.pull.running());
        let parts = running.count().max(1) as u64;
        let part = (self.pull_rate / parts).max(1);
        for slot in self.pulls.values_mut().filter(|s| s.pull.running()) {
            slot.pull.limit(part, now);
        }
    }

    fn connect_peer(&mut self, key: Key, out: &mut Vec<EngineCommand>) {
        let Some(slot) = self.pulls.get_mut(&key) else {
            return;
        };
        self.peer_next += 1;
        let peer = PeerId(self.peer_next);
        slot.peer = Some(peer);
        self.peers.insert(peer, key);
        let address = slot.pull.order().start.source_address.clone();
        out.push(EngineCommand::PeerConnect { peer, address });
    }

    fn ask_for_pull(
        &mut self,
        now: Time,
        key: Key,
        token: u32,
        request: StoreRequest,
        out: &mut Vec<EngineCommand>,
    ) {
        let Some(number) = self.pulls.get(&key).map(|slot| slot.number) else {
            return;
        };
        let ask = PullAsk {
            key,
            number,
            token,
            request,
        };
        self.schedule_pull(now, ask, out);
    }

    /// Whether a pull is under way, and still the same.
    pub(super) fn pull_runs(&self, key: Key, number: u64) -> bool {
        let slot = self.pulls.get(&key);
        slot.is_some_and(|slot| slot.number == number && slot.pull.running())
    }

    /// Hands what a pull asks to the store.
    pub(super) fn ask_own_store(
        &mut self,
        now: Time,
        ask: PullAsk,
        permit: Option<Permit>,
        out: &mut Vec<EngineCommand>,
    ) {
        let PullAsk {
            key,
            number,
            token,
            request,
        } = ask;
        let Some(slot) = self.pulls.get(&key) else {
            return;
        };
        let epoch = slot.pull.order().epoch;
        let (volume, group) = key;
        let mut admitted = None;
        if matches!(request, StoreRequest::PullApply { .. }) {
            let durable = self.replicas.get(&volume).map_or(Epoch(0), |r| r.fence);
            let refusal =
                if merged_blocks(&request) > 0 && !slot.pull.may_allocate(self.free_bytes()) {
                    Some(StoreError::NoSpace)
                } else if !self.fencing.admit(volume, durable, epoch) {
                    Some(StoreError::Fenced(self.fence_of(volume)))
                } else {
                    None
                };
            if let Some(error) = refusal {
                if let Some(permit) = permit {
                    self.scheduler.cancel(now, permit);
                }
                return self.on_pull_result(now, key, number, token, Err(error), out);
            }
            admitted = Some(epoch);
        }
        let work = Work::Pull {
            volume,
            group,
            number,
            token,
            admitted,
            permit,
        };
        self.ask(now, work, request, out);
    }

    /// Logs and counts a pull's end, once: then it is true.
    fn note_end(&mut self, key: Key) -> bool {
        let Some(slot) = self.pulls.get_mut(&key) else {
            return false;
        };
        if slot.pull.running() || slot.counted {
            return false;
        }
        slot.counted = true;
        let progress = slot.pull.progress();
        self.counters.pull_blocks += progress.blocks_moved - slot.blocks_counted;
        slot.blocks_counted = progress.blocks_moved;
        let (volume, group) = key;
        if progress.state == PullState::Complete && slot.pull.found_corruption() {
            self.scrub_requests.add(volume);
        }
        match slot.pull.failure() {
            Some(_) if slot.pull.is_interrupted() => tracing::info!(%volume, group = group.0,
                "a new epoch or order interrupted a rebuild pull"),
            Some(PullFailure::Unknown) if slot.pull.has_unproved_blocks() => {
                self.counters.pulls_failed += 1;
                tracing::error!(%volume, group = group.0, source = %slot.pull.order().start.source,
                    "cannot finish a rebuild: the source cannot read blocks of which this replica may have the only \
                     current copy; restore the source's disk, overwrite the blocks, or stop the source and promote \
                     this replica (docs/recovery/forced-promotion.md)");
            }
            None if slot.pull.lost_blocks() > 0 => tracing::error!(%volume, group = group.0,
                blocks = slot.pull.lost_blocks(), "pulled a replica with blocks that are corrupt at every source; \
                 reads of those blocks fail until they are overwritten"),
            None => tracing::info!(%volume, group = group.0, chunks = progress.chunks_done,
                blocks = progress.blocks_moved, "pulled a replica"),
            Some(failure) => {
                self.counters.pulls_failed += 1;
                tracing::warn!(%volume, group = group.0, %failure, "rebuild pull failed; the primary will start another");
            }
        }
        true
    }
}
