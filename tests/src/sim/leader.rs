//! What the metadata leader does by itself: the real planners over the real state and over what heartbeats told it.
//!
//! Invariant: nothing here outlives the leadership. A new leader has heard nobody, has begun nothing, and presumes everybody alive
//! for a while (`metadata_raft::rpc::liveness`).

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{ClientId, DiskId, Epoch, Incarnation, NodeId, VolumeId};
use metadata_raft::model::{Operation, Part, Service, State};
use metadata_raft::planner::care::{self, Orders, Turns};
use metadata_raft::planner::turns::Unreached;
use metadata_raft::planner::{DiskView as _, moves, repair, scrub};
use metadata_raft::rpc::liveness::{DiskReport, Liveness, View};
use nbd_client::engine::ReplicaChange;

use super::metadata::{Metadata, VOLUME, disk_id, disk_record, node_id};
use super::schedule::MS;

/// First pause after a rebuild that did not last; each next one is twice as long.
const REPAIR_PAUSE: Duration = Duration::from_millis(250);
/// Longest of them. A real leader waits for up to 30 s, which tests only patience.
const REPAIR_PAUSE_MAX: Duration = Duration::from_secs(2);
/// A disk that is away for so long is lost (10 minutes by default in a real cluster).
const REPLACE_AFTER: Duration = Duration::from_secs(3);
/// A volume that somebody wanted is left alone for so long.
const WANTED_FOR: Duration = Duration::from_secs(5);
/// A volume is due for a scrub so long after the last one, where scrubs are on.
const SCRUB_INTERVAL: Duration = Duration::from_secs(3);
/// What the wall clock shows when a simulation begins, in ms.
const WALL_CLOCK: i64 = 1_800_000_000_000;
/// Time for a daemon to leave a volume that somebody wants.
const LEAVE_WITHIN: Duration = Duration::from_millis(1500);

/// Planners take instants. Only differences between them count, so that the same seed gives the same history.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

fn instant(now: Time) -> Instant {
    *ORIGIN + Duration::from_nanos(now.0)
}

struct Attempt {
    tries: u32,
    next: Instant,
}

/// The leader's memory.
pub struct Leader {
    since: Time,
    liveness: Liveness,
    attempts: BTreeMap<(VolumeId, DiskId), Attempt>,
    orders: Orders,
    turns: Turns,
    /// When somebody last began to want the volume that daemons may hold.
    wanted: Option<Time>,
    /// Somebody waits until the volume is closed.
    awaited: bool,
}

impl Leader {
    /// Leads from now on.
    pub fn new(now: Time) -> Self {
        let mut liveness = Liveness::default();
        liveness.begin(instant(now));
        Self {
            since: now,
            liveness,
            attempts: BTreeMap::new(),
            orders: Orders::new(),
            turns: Turns::default(),
            wanted: None,
            awaited: false,
        }
    }

    pub(super) fn view<'a>(&'a self, state: &'a State, now: Time) -> View<'a> {
        View {
            state,
            liveness: &self.liveness,
            now: instant(now),
        }
    }

    /// Whether a disk serves, as far as was heard.
    pub fn alive(&self, state: &State, disk: DiskId, now: Time) -> bool {
        self.view(state, now).alive(disk)
    }
}

impl Metadata {
    /// A heartbeat of a node; its disk registers again when its incarnation changed.
    pub fn heartbeat(&mut self, now: Time, number: u32, incarnation: Incarnation, failed: bool) {
        let report = DiskReport {
            failed,
            ..DiskReport::default()
        };
        let disks = std::iter::once((disk_id(number), report));
        self.leader
            .liveness
            .hear(instant(now), node_id(number), disks);
        let known = self.state.disk(disk_id(number)).map(|d| d.incarnation);
        if known != Some(incarnation) {
            self.must(Operation::RegisterDisk(disk_record(number, incarnation)));
        }
    }

    /// The loops of repairs, and with `moves` those that give replicas other disks. Whether they did anything.
    pub fn repair(&mut self, now: Time, moves: bool) -> bool {
        let mut operations = Vec::new();
        let view = self.leader.view(&self.state, now);
        if moves {
            let watched = Duration::from_nanos(now.0 - self.leader.since.0);
            let away = (watched >= REPLACE_AFTER).then_some(REPLACE_AFTER);
            let lost = |disk| view.is_lost(disk, away);
            let plan = moves::plan(
                &self.state,
                &view,
                moves::Caps::default(),
                lost,
                |_| false,
                None,
            );
            operations.extend(plan.moves.iter().map(moves::Move::operation));
            operations.extend(plan.arrived);
            operations.extend(plan.spread);
        }
        let at = instant(now);
        let attempts = &mut self.leader.attempts;
        let ready = |volume, disk| attempts.get(&(volume, disk)).is_none_or(|a| a.next <= at);
        let view = View {
            state: &self.state,
            liveness: &self.leader.liveness,
            now: at,
        };
        let plan = repair::plan(&self.state, &view, repair::Caps::default(), ready);
        for key in plan.begun {
            let attempt = attempts
                .entry(key)
                .or_insert(Attempt { tries: 0, next: at });
            let pause = REPAIR_PAUSE.saturating_mul(1 << attempt.tries.min(8));
            attempt.next = at + pause.min(REPAIR_PAUSE_MAX);
            attempt.tries += 1;
        }
        operations.extend(plan.operations);
        let before = self.volume().revision;
        for operation in operations {
            // Refused where an earlier one changed the volume: the next look is in a moment.
            let _ = self.apply(operation);
        }
        self.volume().revision != before
    }

    /// The node whose daemon is to hold the volume, because nobody writes to it and something is to be done.
    pub(super) fn carer(&mut self, now: Time) -> Option<NodeId> {
        if self.volume != VOLUME {
            // The origin of a clone, before the simulation begins.
            return None;
        }
        let leader = &mut self.leader;
        // A rebuild takes moments here: who has the volume for a whole turn has it in vain.
        let (at, orders) = (instant(now), &leader.orders);
        leader.turns.look(&self.state, at, orders, |_| 0);
        let view = self.leader.view(&self.state, now);
        let wanted = self.leader.wanted;
        let wanted = wanted.is_some_and(|at| now.0 < at.after(WANTED_FOR).0);
        let caps = care::Caps::default();
        let (before, turns) = (&self.leader.orders, &self.leader.turns);
        let mut orders = care::plan(&self.state, &view, caps, before, turns, |_| wanted);
        let awaited = Some(self.volume).filter(|_| self.leader.awaited && !wanted);
        let awaited = awaited.into_iter();
        let state = &self.state;
        care::add(state, &view, caps, before, turns, awaited, &mut orders);
        self.leader.orders = orders;
        let mut orders = self.leader.orders.iter();
        let ordered = orders.find(|(_, volumes)| volumes.contains(&self.volume));
        ordered.map(|(node, _)| *node)
    }

    /// Whether replicas stay in sync although a daemon that cares for the volume does not reach them.
    pub(super) fn spares(
        &mut self,
        now: Time,
        client: ClientId,
        changes: &[ReplicaChange],
    ) -> bool {
        let silent = changes.iter().filter(|c| c.silent_ms > 0);
        let silent = silent.map(|c| (c.disk, Duration::from_millis(c.silent_ms.into())));
        let asked = Unreached {
            volume: self.volume,
            client,
            disks: silent.collect(),
        };
        let (leader, at) = (&mut self.leader, instant(now));
        let view = View {
            state: &self.state,
            liveness: &leader.liveness,
            now: at,
        };
        let awaited = leader.awaited;
        leader.turns.spares(&self.state, &view, &asked, awaited, at)
    }

    /// Somebody waits until the volume is closed, which nobody has: a daemon is to open it for that.
    pub(super) fn await_closed(&mut self) {
        self.leader.awaited = true;
    }

    /// Somebody wants the volume: whether the daemon that cares for it has left it, or is in nobody's way, as there are readers. One that takes
    /// too long loses it.
    pub(super) fn vacated(&mut self, now: Time) -> bool {
        let Some(holder) = self
            .volume()
            .holder
            .clone()
            .filter(|_| self.volume().is_in_care() && !self.volume().is_read_in_care())
        else {
            return true;
        };
        let since = *self.leader.wanted.get_or_insert(now);
        if now.0 >= since.after(WANTED_FOR).0 {
            self.leader.wanted = Some(now);
            return false;
        }
        if now.0 < since.after(LEAVE_WITHIN).0 {
            return false;
        }
        let close = Operation::CloseVolume {
            volume: self.volume,
            client: holder.client,
            epoch: self.volume().epoch,
            clean: false,
        };
        self.must(close);
        true
    }

    /// The wall clock of the leader, in ms.
    fn wall_clock(&self, now: Time) -> u64 {
        (WALL_CLOCK + self.clock_offset_ms + (now.0 / MS) as i64) as u64
    }

    /// It is set to another time.
    pub(super) fn clock_jumps(&mut self, ms: i64) {
        self.clock_offset_ms += ms;
    }

    /// Begins the scrub that is due. Whether there was one.
    pub(super) fn scrub_when_due(&mut self, now: Time) -> bool {
        let now_unix_ms = self.wall_clock(now);
        let view = self.leader.view(&self.state, now);
        let in_vain = |volume| self.leader.turns.in_vain(volume).is_some();
        let interval = Some(SCRUB_INTERVAL);
        let plan = scrub::plan(&self.state, &view, now_unix_ms, interval, in_vain);
        let volumes = plan.begin;
        let begins = !volumes.is_empty();
        if begins {
            self.must(Operation::BeginScrubs {
                volumes,
                now_unix_ms,
            });
        }
        begins
    }

    /// Whether disks have replicas to drop.
    pub(super) fn has_garbage(&self) -> bool {
        self.state.garbage_count() > 0
    }

    /// A disk says which volumes it has replicas of: those that it is to drop, up to which fence.
    pub(super) fn remains(
        &mut self,
        number: u32,
        held: &[(VolumeId, Epoch)],
    ) -> Vec<(VolumeId, Epoch)> {
        let disk = disk_id(number);
        let has = |volume: &VolumeId| held.iter().any(|(v, _)| v == volume);
        let garbage = self.state.garbage_on(disk);
        let (drop, gone): (Vec<_>, Vec<_>) = garbage.partition(|(volume, _)| has(volume));
        if !gone.is_empty() {
            let gone = gone.into_iter().map(|(volume, _)| (disk, volume));
            self.must(Operation::ForgetGarbage(gone.collect()));
        }
        drop
    }

    /// An operator takes a node out of service, or lets it in again. Whether it was accepted.
    pub(super) fn serve(&mut self, number: u32, service: Service) -> bool {
        if service == Service::InUse {
            // Its disk, too, which is cordoned if it was removed.
            let part = Part::Disk(disk_id(number));
            self.must(Operation::SetService { part, service });
        }
        let part = Part::Node(node_id(number));
        self.apply(Operation::SetService { part, service }).is_ok()
    }

    /// An operator removes a disk, which is refused while replicas are on it.
    pub(super) fn remove_disk(&mut self, number: u32) -> bool {
        self.apply(Operation::RemoveDisk(disk_id(number))).is_ok()
    }

    /// Everything is in service.
    pub(super) fn all_in_service(&mut self, nodes: u32) {
        for number in 1..=nodes {
            self.serve(number, Service::InUse);
        }
    }
}
