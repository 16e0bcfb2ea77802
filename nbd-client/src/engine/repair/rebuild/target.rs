//! The state machine of one rebuild (R7), whose rebuild epoch is e.
//!
//! | stage | ends when |
//! |---|---|
//! | Waiting | the target is reachable, and Fence(e) is sent |
//! | Fencing | the fence succeeds; the target then receives every write with an epoch >= e |
//! | Draining | all in-sync members have stored e, and applied every write with an epoch < e |
//! | Starting | PullStart succeeds |
//! | Pulling | PullStatus reports completion; a failed or unknown pull returns to Draining |
//! | Settling | the target counts for acknowledgements, and has applied its backlog |
//! | Flushing | the target's flush completes |
//! | Sealing | the target has stored the floor (R12), unless its disk is incomplete in another group |
//! | Promoting | metadata records it as in sync |
//!
//! A new epoch interrupts the pull. If it keeps e, as the promotion of another group does, the
//! primary has the target resume the pull with the new epoch's ticket.
//!
//! Successive pulls use the in-sync replicas in turn, and wait for a briefly unreachable one. The
//! target may not reach a source, or the source may have corrupt or missing blocks. The target
//! relies on this order (docs/internals/rebuild.md, "Corrupt sources").

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{Epoch, GroupIndex, Incarnation, Version};
use ashlar_proto::wire::{Flush, PullProgress, PullStart, PullState, RequestBody};

use super::RebuildDeps;
use crate::engine::common::{Context, PeerId, PeerSet};
use crate::engine::replicas::{
    Member, Peer, Purpose, ReplicaSet, TargetTag, fence_request, selection,
};

/// The interval between PullStatus requests.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The delay before the first PullStatus, and the shortest interval near the end of a pull.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The delay before a failed pull restarts.
const RESTART_DELAY: Duration = Duration::from_millis(300);
/// How often that delay doubles while pulls move nothing, as on a full disk.
const RESTART_DOUBLINGS: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Stage {
    Waiting,
    Fencing,
    Draining,
    Starting,
    Pulling,
    Settling,
    Flushing,
    Sealing,
    Promoting,
}

impl Stage {
    /// The legal transitions. No stage before Sealing can be skipped.
    fn may_become(self, next: Self) -> bool {
        use Stage::*;
        match self {
            Waiting => matches!(next, Waiting | Fencing),
            Fencing => matches!(next, Waiting | Draining),
            Draining => matches!(next, Draining | Starting),
            Starting => matches!(next, Draining | Pulling),
            Pulling => matches!(next, Draining | Pulling | Settling),
            Settling => matches!(next, Draining | Flushing),
            Flushing | Sealing => matches!(next, Draining | Settling | Sealing | Promoting),
            Promoting => matches!(next, Draining),
        }
    }
}

/// The source and pace of a target's pulls.
#[derive(Default, Debug)]
struct Pull {
    /// The source of the last PullStart.
    source: Option<PeerId>,
    /// The epoch under which the target runs the pull.
    epoch: Epoch,
    /// The epoch of an outstanding PullStart that resumes the pull.
    resuming: Option<Epoch>,
    /// The sources of the pulls that started, least recently used first.
    used: Vec<PeerId>,
    /// The time and the completed chunks of the last status.
    last_status: (Time, u32),
    /// Consecutive pulls that failed without moving a block.
    futile_attempts: u32,
}

impl Pull {
    /// The delay until the next status request: shorter if the pull is about to complete.
    fn poll_delay(&mut self, now: Time, progress: &PullProgress) -> Duration {
        let (then, before) = std::mem::replace(&mut self.last_status, (now, progress.chunks_done));
        let left = progress.chunks_total.saturating_sub(progress.chunks_done);
        let per_chunk = now
            .since(then)
            .checked_div(progress.chunks_done.saturating_sub(before));
        let estimate = per_chunk.map_or(POLL_INTERVAL, |each| each.saturating_mul(left));
        estimate.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL)
    }

    /// The sources whose turn it is not.
    fn recent_sources(&self, in_sync: PeerSet) -> PeerSet {
        let used = self.used.iter().rev().copied();
        let recent = used.filter(|source| in_sync.contains(*source));
        recent.take(in_sync.len().saturating_sub(1)).collect()
    }

    fn mark_source_used(&mut self) {
        self.used.retain(|source| Some(*source) != self.source);
        self.used.extend(self.source);
    }

    /// Returns the delay until the next attempt.
    fn on_failed(&mut self, moved: u64) -> Duration {
        self.futile_attempts = if moved > 0 {
            0
        } else {
            self.futile_attempts + 1
        };
        let doublings = self
            .futile_attempts
            .saturating_sub(1)
            .min(RESTART_DOUBLINGS);
        RESTART_DELAY * (1 << doublings)
    }
}

#[derive(Debug)]
pub struct Target {
    group: usize,
    member: Member,
    stage: Stage,
    /// A request of this stage is outstanding.
    outstanding: bool,
    next_at: Time,
    /// As of the last status.
    blocks_moved: u64,
    pull: Pull,
    /// Its disk cannot hold another replica.
    uncreatable: bool,
}

impl Target {
    pub fn new(group: usize, member: Member) -> Self {
        Self {
            group,
            member,
            stage: Stage::Waiting,
            outstanding: false,
            next_at: Time(0),
            blocks_moved: 0,
            pull: Pull::default(),
            uncreatable: false,
        }
    }

    pub fn peer(&self) -> PeerId {
        self.member.peer
    }

    pub fn tag(&self) -> TargetTag {
        TargetTag {
            group: self.group as u32,
            membership: self.member.membership,
        }
    }

    #[cfg(test)]
    pub fn is_draining(&self) -> bool {
        self.stage == Stage::Draining
    }

    pub fn is_pulling(&self) -> bool {
        self.stage == Stage::Pulling
    }

    pub fn awaits_promotion(&self) -> bool {
        self.stage == Stage::Promoting
    }

    /// Whether it durably has every flushed write of its group.
    pub fn is_complete(&self) -> bool {
        self.stage >= Stage::Sealing
    }

    pub fn is_uncreatable(&self) -> bool {
        self.uncreatable
    }

    /// Whether a status describes a pull of this rebuild.
    pub fn is_own(&self, progress: &PullProgress) -> bool {
        progress.rebuild_epoch == self.member.rebuild_epoch
    }

    pub fn deadline(&self, now: Time) -> Option<Time> {
        (!self.outstanding && self.next_at > now).then_some(self.next_at)
    }

    /// `incomplete`: the peers that may lack flushed writes in some group.
    pub fn poll(&mut self, deps: &mut RebuildDeps<'_>, incomplete: PeerSet) {
        let (now, peer) = (deps.cx.now(), deps.replicas.peer(self.peer()));
        // A usable peer is still failed while its exclusion from another group is undecided (R4).
        if self.outstanding || now < self.next_at || !peer.is_healthy(now) {
            return;
        }
        match self.stage {
            Stage::Waiting => {
                // A disk stores one rebuild epoch for all its groups, and accepts lower ones.
                let groups = deps.replicas.groups().iter();
                let members = groups.filter_map(|group| group.member(self.peer()));
                let highest = members.fold(Epoch(0), |highest, m| highest.max(m.rebuild_epoch));
                let fence = fence_request(deps.cx.view(), peer.disk(), true, highest);
                self.send(deps, Stage::Fencing, Purpose::TargetFence, fence);
            }
            Stage::Draining => self.start_pull(deps),
            Stage::Pulling if self.pull.epoch < deps.cx.epoch() => self.resume_pull(deps),
            Stage::Pulling => {
                let group = GroupIndex(self.group as u32);
                let body = RequestBody::PullStatus { group };
                self.send(deps, Stage::Pulling, Purpose::PullStatus, body);
            }
            Stage::Settling => self.settle(deps),
            // A disk has one watermark for all its groups.
            Stage::Sealing if incomplete.contains(self.peer()) => self.enter(Stage::Promoting),
            Stage::Sealing => {
                let body = RequestBody::Seal(deps.cx.attachment.floor());
                self.send(deps, Stage::Sealing, Purpose::TargetFlush, body);
            }
            // The rebuilder proposes all promotions together.
            Stage::Promoting => {}
            // These stages last only while their request is outstanding.
            Stage::Fencing | Stage::Starting | Stage::Flushing => {}
        }
    }

    fn enter(&mut self, next: Stage) {
        if invariant!(
            self.stage.may_become(next),
            "a rebuild passes its stages in order"
        ) {
            self.stage = next;
        }
    }

    fn send(
        &mut self,
        deps: &mut RebuildDeps<'_>,
        stage: Stage,
        purpose: fn(TargetTag) -> Purpose,
        body: RequestBody,
    ) {
        self.enter(stage);
        self.outstanding = true;
        deps.replicas
            .send(deps.cx, self.peer(), purpose(self.tag()), body);
    }

    fn start_pull(&mut self, deps: &mut RebuildDeps<'_>) {
        let (g, rebuild_epoch, now) = (self.group, self.member.rebuild_epoch, deps.cx.now());
        let replicas = &*deps.replicas;
        let group = replicas.group(g);
        if !replicas.all(group.in_sync(), |p| p.is_configured(rebuild_epoch))
            || group.is_recovering()
            || !deps.writes.is_drained_below(replicas, g, rebuild_epoch)
        {
            return;
        }
        // The source may still lack blocks, and a pull deletes the blocks that its source lacks.
        if deps.under_repair == Some(g) {
            self.next_at = now.after(POLL_INTERVAL);
            return;
        }
        let volume = deps.cx.volume();
        let recent = self.pull.recent_sources(group.in_sync());
        let Some(source) = selection::pull_source(replicas, now, volume, g, recent) else {
            return;
        };
        (self.pull.source, self.pull.epoch) = (Some(source), deps.cx.epoch());
        let body = RequestBody::PullStart(self.pull_order(deps, source));
        self.send(deps, Stage::Starting, Purpose::PullStart, body);
    }

    fn resume_pull(&mut self, deps: &mut RebuildDeps<'_>) {
        let Some(source) = self.pull.source else {
            return self.reset();
        };
        self.pull.resuming = Some(deps.cx.epoch());
        let body = RequestBody::PullStart(PullStart {
            // No incarnation: the target keeps the one that it was given at the start.
            source_incarnation: Incarnation(0),
            ..self.pull_order(deps, source)
        });
        self.send(deps, Stage::Pulling, Purpose::PullStart, body);
    }

    fn pull_order(&self, deps: &RebuildDeps<'_>, source: PeerId) -> PullStart {
        let source = deps.replicas.peer(source);
        PullStart {
            group: GroupIndex(self.group as u32),
            group_count: deps.replicas.groups().len() as u32,
            rebuild_epoch: self.member.rebuild_epoch,
            source: source.disk(),
            source_incarnation: source.incarnation(),
            source_address: source.address().to_owned(),
            bytes_per_second: deps.cx.config().rebuild_bytes_per_second,
            // The worker adds it if the cluster uses tickets.
            authority: None,
        }
    }

    /// Makes the target count, and flushes it once it has applied its backlog.
    fn settle(&mut self, deps: &mut RebuildDeps<'_>) {
        let (g, peer) = (self.group, self.peer());
        deps.replicas.group_mut(g).count_target(peer);
        // A flush also declares the disk complete in the groups in which it is in sync (R1).
        let lags = !deps.replicas.is_complete(peer) || deps.writes.has_backlog_for(g, peer);
        if !lags || planted(PlantedBug::PromoteWithoutTargetAcks) {
            let body = RequestBody::Flush(Flush {
                watermark: Version::ZERO,
                forget_below: Version::ZERO,
            });
            self.send(deps, Stage::Flushing, Purpose::TargetFlush, body);
        }
    }

    /// Its group and peer, if its promotion can be proposed now.
    pub fn promotion(&self, now: Time, replicas: &ReplicaSet) -> Option<(usize, PeerId)> {
        let required = replicas.group(self.group).required();
        let is_due = self.awaits_promotion()
            && invariant!(
                required.contains(self.peer()),
                "acknowledgements wait for a target before its promotion"
            )
            && now >= self.next_at
            && replicas.peer(self.peer()).is_healthy(now)
            && !replicas.any(required, Peer::is_failed);
        is_due.then_some((self.group, self.peer()))
    }

    /// Enters Draining, and forgets earlier pulls except for the order of their sources.
    fn reset(&mut self) {
        self.enter(Stage::Draining);
        *self = Self {
            stage: self.stage,
            blocks_moved: self.blocks_moved,
            pull: Pull {
                used: std::mem::take(&mut self.pull.used),
                ..Pull::default()
            },
            ..Self::new(self.group, self.member)
        };
    }

    /// Returns false if no fence was outstanding.
    pub fn on_fenced(&mut self) -> bool {
        let is_expected = self.stage == Stage::Fencing;
        if is_expected {
            self.reset();
        }
        is_expected
    }

    pub fn on_pull_started(&mut self, now: Time) {
        if self.stage == Stage::Starting {
            self.enter(Stage::Pulling);
            self.outstanding = false;
            self.next_at = now.after(POLL_INTERVAL_MIN);
            self.pull.mark_source_used();
            self.pull.last_status = (now, 0);
        } else if let Some(epoch) = self.pull.resuming.take() {
            (self.pull.epoch, self.outstanding) = (epoch, false);
            self.next_at = now.after(POLL_INTERVAL_MIN);
        }
    }

    /// Takes a status while pulling. Returns the number of blocks moved since the last one.
    pub fn on_pull_status(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        progress: &PullProgress,
    ) -> u64 {
        let now = cx.now();
        self.outstanding = false;
        // A new pull counts from zero.
        let increase = progress.blocks_moved.checked_sub(self.blocks_moved);
        let moved = increase.unwrap_or(progress.blocks_moved);
        self.blocks_moved = progress.blocks_moved;
        match progress.state {
            PullState::Running if self.is_own(progress) => {
                self.next_at = now.after(self.pull.poll_delay(now, progress));
            }
            PullState::Complete if self.is_own(progress) => {
                self.enter(Stage::Settling);
                self.next_at = Time(0);
            }
            // The new epoch may have interrupted it. If not, it has still failed after resuming.
            PullState::Failed if self.pull.epoch < cx.epoch() => {}
            PullState::None
            | PullState::Failed
            | PullState::NoSpace
            | PullState::Running
            | PullState::Complete => {
                let sources = replicas.group(self.group).in_sync();
                self.enter(Stage::Draining);
                self.next_at = now.after(self.pull.on_failed(moved));
                // The source may have failed or restarted, which an idle client would not notice.
                sources.iter().for_each(|source| replicas.ping(cx, source));
            }
        }
        moved
    }

    pub fn on_flushed(&mut self, cx: &mut Context) {
        self.enter(match self.stage {
            Stage::Flushing if !cx.attachment.floor().is_zero() => Stage::Sealing,
            Stage::Flushing | Stage::Sealing => Stage::Promoting,
            _ => return,
        });
        self.outstanding = false;
        cx.wake();
    }

    pub fn on_aborted(&mut self, now: Time) {
        self.outstanding = false;
        if self.pull.resuming.take().is_some() {
            self.next_at = now.after(POLL_INTERVAL);
        }
        match self.stage {
            Stage::Fencing => self.enter(Stage::Waiting),
            Stage::Draining | Stage::Starting => {
                self.enter(Stage::Draining);
                self.next_at = now.after(RESTART_DELAY);
            }
            Stage::Flushing | Stage::Sealing => self.enter(Stage::Settling),
            Stage::Waiting | Stage::Pulling | Stage::Settling | Stage::Promoting => {}
        }
    }

    pub fn on_pull_rejected(&mut self, now: Time) {
        self.enter(match self.stage {
            Stage::Waiting | Stage::Fencing => Stage::Waiting,
            _ => Stage::Draining,
        });
        self.outstanding = false;
        self.next_at = now.after(RESTART_DELAY);
    }

    pub fn mark_uncreatable(&mut self) {
        self.uncreatable = true;
    }

    pub fn restart_pull(&mut self) {
        if self.stage > Stage::Draining {
            self.reset();
        }
    }

    /// Restarts the pull if its current or last source is one of these, and returns whether it did.
    pub fn avoid_sources(&mut self, sources: PeerSet) -> bool {
        // A promotion cannot be withdrawn. The scrub then repairs the promoted replica, too.
        let can_restart = (Stage::Draining..Stage::Promoting).contains(&self.stage);
        match self.pull.source {
            Some(source) if can_restart && sources.contains(source) => {
                self.pull.mark_source_used();
                self.reset();
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::ids::ReplicaState;

    use super::*;

    #[test]
    fn a_target_that_skips_its_pull_is_a_violation_and_is_not_promoted() {
        let member = Member {
            peer: 0,
            state: ReplicaState::Rebuilding,
            rebuild_epoch: Epoch(1),
            membership: 1,
        };
        let mut target = Target::new(0, member);
        target.enter(Stage::Fencing);
        assert!(target.on_fenced());
        invariant::as_in_release(|| target.enter(Stage::Promoting));
        assert!(invariant::take_violation().is_some());
        assert!(target.is_draining());
    }

    #[test]
    fn a_pull_that_is_about_to_end_is_asked_then() {
        let mut pull = Pull::default();
        let mut pause_after = |now_ms: u64, chunks_done| {
            let progress = PullProgress {
                rebuild_epoch: Epoch(1),
                state: PullState::Running,
                chunks_done,
                chunks_total: 100,
                blocks_moved: 0,
            };
            let now = Time(now_ms * 1_000_000);
            pull.poll_delay(now, &progress)
        };
        assert_eq!(pause_after(100, 40), POLL_INTERVAL);
        assert_eq!(pause_after(200, 80), Duration::from_millis(50));
        assert_eq!(pause_after(250, 99), POLL_INTERVAL_MIN);
        assert_eq!(pause_after(260, 99), POLL_INTERVAL, "the pull stalled");
        assert_eq!(pause_after(360, 3), POLL_INTERVAL, "the pull restarted");
    }
}
