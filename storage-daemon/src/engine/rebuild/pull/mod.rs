//! The pull state machine: rebuilds one replica group from one source (R7), sans-IO.
//!
//! It compares the source's chunk digests with the local ones. For a differing chunk it merges both
//! (layer, block) listings, reads the differences, and passes them to the local store, which checks
//! each block again.
//!
//! Invariants:
//! - Both sides list under the same layer list (see `agree`).
//! - Every request names the primary's epoch and the source incarnation that it trusts. The pull
//!   fails if the source has a higher fence or has lost data.
//! - `Complete` means that every chunk was compared after the pull began and every difference was
//!   applied. A block that is corrupt at the source prevents that, unless the local one is current
//!   or no source has it (see `lost`).
//! - After a reconnect or a higher fence, the pull resumes at the lowest unfinished chunk and
//!   repeats in-flight work.
//! - The constants below bound its memory.
//!
//! | State | Event | Next state |
//! |---|---|---|
//! | Running | all compared and applied | Complete |
//! | Running | rejection, faulty peer, too many reconnects, higher fence, skipped blocks | Failed |
//! | Running | the rest does not fit on the disk (see `space`) | NoSpace |
//! | Failed by a higher fence | PullStart that resumes | Running |
//!
//! Any other PullStart replaces the pull.

mod agree;
mod attempts;
mod delegation;
mod listing;
mod lost;
mod merge;
mod pump;
mod space;
mod throttle;
mod work;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{
    ChunkIndex, ClientId, ClusterId, DiskId, Epoch, GroupIndex, Incarnation, ReplicaState,
    RequestId, SnapshotNumber, VolumeId,
};
use ashlar_proto::ticket::Signer;
use ashlar_proto::wire::{
    BlockState, ChunkDigest, Hello, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN, PullProgress,
    PullStart, PullState, Reply, ReplyBody, Request, RequestBody, Status,
};
use bytes::Bytes;

use self::agree::Agreement;
use self::attempts::Attempts;
use self::listing::Listing;
use self::lost::CorruptBlocks;
use self::merge::{PlanLimits, Run};
use self::space::Space;
pub use self::space::{FreeSpace, reserve_of};
use self::throttle::Throttle;
use self::work::ChunkTask;
use super::transfers::{data_blocks, weight};
use crate::store::{PullBlock, ReplicaInfo, StoreError, StoreReply, StoreRequest};

/// Chunks compared at a time.
pub const PULL_CHUNKS_MAX: usize = 8;
/// Weight (`transfers::weight`) of the reads from the source from which on no more are sent: the 8 MiB that a source begins at once, and as much to
/// wait there.
pub const PULL_READS_MAX: usize = 64;
/// Likewise of the merges that the own store is applying; no reads are sent beyond it.
pub const PULL_APPLIES_MAX: usize = 64;
/// Between two connections.
pub const PULL_RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// A source that is asked and answers nothing for this long is taken for gone. Over a slow link the last of all reads may take longer.
pub const PULL_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Rest after "busy" from the source or the own store.
pub const PULL_BUSY_DELAY: Duration = Duration::from_millis(20);

const LIMITS: PlanLimits = PlanLimits {
    runs: 4096,
    direct: 512,
};

/// What a pull is for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PullOrder {
    /// The own cluster.
    pub cluster: ClusterId,
    /// The own disk, which names the puller to the source.
    pub target: DiskId,
    /// The volume.
    pub volume: VolumeId,
    /// The holder's order.
    pub start: PullStart,
    /// The epoch of that order. It exceeds the rebuild epoch after other groups were promoted.
    pub epoch: Epoch,
    /// The free bytes that the disk keeps for the writes of clients.
    pub reserve_bytes: u64,
    /// Most blocks of one read: as many as the own store takes at once.
    pub read_blocks: u16,
}

/// What a pull wants done.
#[derive(Debug)]
pub enum PullCommand {
    /// Connect to the source; answered by `connected` or `lost`.
    Connect,
    /// Close the connection (no `lost` follows).
    Disconnect,
    /// A request to the source.
    Send(Request),
    /// A request to the own store; answered by `local` with the token.
    Local {
        /// Pairs the answer.
        token: u32,
        /// What is asked.
        request: StoreRequest,
    },
    /// Have the store release freed pages; answered by `on_free_space`.
    CheckSpace,
}

/// Why a pull failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PullFailure {
    /// The source refused.
    #[error("the source refused: {0}")]
    Refused(Status),
    /// The own store refused.
    #[error("the local store refused: {0}")]
    Store(StoreError),
    /// The source does not follow the protocol.
    #[error("the source violates the protocol: {0}")]
    Protocol(&'static str),
    /// The source cannot be reached, or does not send what it is asked for.
    #[error("the source is unreachable or does not send the requested data")]
    Unreachable,
    /// Everything was copied except blocks that the source cannot read; see `lost`.
    #[error("some blocks are corrupt or unreadable at the source")]
    Unknown,
    /// A newer epoch ended it.
    #[error("a newer epoch fenced the pull")]
    Superseded,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Link {
    Connecting { since: Time },
    Greeting,
    Up,
    Waiting { until: Time },
    Off,
}

/// A request to the source that is unanswered.
enum Remote {
    Hello,
    Present,
    Layers,
    Chunks,
    Entries(ChunkIndex),
    Data(Run),
}

/// A request to the own store that is unanswered.
enum Local {
    /// A part of an exchange of layer lists.
    Layers,
    Chunks,
    Entries(ChunkIndex),
    Apply {
        chunk: ChunkIndex,
        blocks: Vec<PullBlock>,
    },
    /// The local blocks of a run, of which these are bad at the source.
    Check {
        run: Run,
        bad: Vec<PullBlock>,
    },
}

/// The local replica, as of the last layer list exchange.
#[derive(Clone, Copy, Default)]
struct TargetInfo {
    /// Only in-sync replicas get a watermark (R5).
    was_in_sync: bool,
    /// The group has fewer than `min_replicas` in sync, so writes wait for this rebuild.
    is_urgent: bool,
    /// The lowest layer above a snapshot.
    packed_from: Option<SnapshotNumber>,
}

impl TargetInfo {
    fn new(info: &ReplicaInfo, group: GroupIndex) -> Self {
        let is_urgent = info.descriptor.as_ref().is_some_and(|descriptor| {
            let members = descriptor
                .groups
                .get(group.0 as usize)
                .into_iter()
                .flatten();
            let in_sync = members.filter(|r| r.state == ReplicaState::InSync);
            in_sync.count() < usize::from(descriptor.min_replicas)
        });
        Self {
            was_in_sync: !info.watermark.is_zero(),
            is_urgent,
            packed_from: match info.linked {
                true => Some(SnapshotNumber(0)),
                false => info.layers.live.first().copied(),
            },
        }
    }
}

/// See the module.
pub struct Pull {
    order: PullOrder,
    state: PullState,
    failure: Option<PullFailure>,
    link: Link,
    attempts: Attempts,
    remote: BTreeMap<u64, (Time, Remote)>,
    remote_next: u64,
    /// When the source answered last.
    answered_at: Time,
    local: BTreeMap<u32, Local>,
    local_next: u32,
    /// Chunks of the source and of the own store, walked side by side.
    source: Listing<ChunkDigest>,
    target: Listing<ChunkDigest>,
    /// Every chunk below was taken off both lists.
    position: ChunkIndex,
    tasks: BTreeMap<ChunkIndex, ChunkTask>,
    /// Weights of what is under way.
    reads: usize,
    applies: usize,
    /// Merges that the own store was too busy for.
    again: Vec<(ChunkIndex, Vec<PullBlock>)>,
    budget: Throttle,
    hold_until: Option<Time>,
    chunks_done: u32,
    blocks_moved: u64,
    corrupt: CorruptBlocks,
    space: Space,
    target_info: TargetInfo,
    agreement: Agreement,
    signer: Option<Arc<Signer>>,
}

impl Pull {
    /// A pull that starts at once.
    pub fn start(order: PullOrder, now: Time, out: &mut Vec<PullCommand>) -> Self {
        out.push(PullCommand::Connect);
        let budget = Throttle::new(order.start.bytes_per_second, now);
        Self {
            order,
            state: PullState::Running,
            failure: None,
            link: Link::Connecting { since: now },
            attempts: Attempts::default(),
            remote: BTreeMap::new(),
            remote_next: 1,
            answered_at: now,
            local: BTreeMap::new(),
            local_next: 0,
            source: Listing::from(ChunkIndex(0)),
            target: Listing::from(ChunkIndex(0)),
            position: ChunkIndex(0),
            tasks: BTreeMap::new(),
            reads: 0,
            applies: 0,
            again: Vec::new(),
            budget,
            hold_until: None,
            chunks_done: 0,
            blocks_moved: 0,
            corrupt: CorruptBlocks::default(),
            space: Space::default(),
            target_info: TargetInfo::default(),
            agreement: Agreement::default(),
            signer: None,
        }
    }

    /// Takes over what the previous pull of the same group found.
    pub fn follow(&mut self, earlier: &Self) {
        self.follow_corruption(earlier);
        let is_same_rebuild = earlier.order.start.rebuild_epoch == self.order.start.rebuild_epoch;
        if is_same_rebuild && earlier.state == PullState::NoSpace {
            self.space.follow(&earlier.space);
        }
    }

    /// Whether only a higher fence, here or at the source, has ended the pull.
    pub fn is_interrupted(&self) -> bool {
        matches!(
            self.failure,
            Some(PullFailure::Superseded | PullFailure::Refused(Status::Fenced))
        )
    }

    /// Continues an interrupted pull under the primary's new epoch and ticket.
    pub fn resume(
        &mut self,
        epoch: Epoch,
        start: PullStart,
        now: Time,
        out: &mut Vec<PullCommand>,
    ) {
        self.order.epoch = epoch;
        self.order.start = PullStart {
            source_incarnation: self.order.start.source_incarnation,
            ..start
        };
        (self.state, self.failure) = (PullState::Running, None);
        self.rewind(self.position);
        if self.space.poll_at().is_none() {
            self.connect(now, out);
        }
    }

    /// What it is for.
    pub fn order(&self) -> &PullOrder {
        &self.order
    }

    /// Why it failed, if it did.
    pub fn failure(&self) -> Option<&PullFailure> {
        self.failure.as_ref()
    }

    /// Whether it is under way.
    pub fn running(&self) -> bool {
        self.state == PullState::Running
    }

    /// Every chunk below was compared.
    pub fn position(&self) -> ChunkIndex {
        self.position
    }

    /// How far it is.
    pub fn progress(&self) -> PullProgress {
        let listed = self.source.buffered().max(self.target.buffered()) + self.tasks.len();
        PullProgress {
            rebuild_epoch: self.order.start.rebuild_epoch,
            state: self.state,
            chunks_done: self.chunks_done,
            chunks_total: self
                .chunks_done
                .saturating_add(u32::try_from(listed).unwrap_or(u32::MAX)),
            blocks_moved: self.blocks_moved,
        }
    }

    /// When `tick` is needed at the latest.
    pub fn next_deadline(&self) -> Option<Time> {
        if !self.running() {
            return None;
        }
        let link = match self.link {
            Link::Connecting { since } => Some(since.after(PULL_ANSWER_TIMEOUT)),
            Link::Waiting { until } => Some(until),
            Link::Greeting | Link::Up | Link::Off => None,
        };
        // Only where the next `pump` would really read: else the deadline would stay in the past.
        let may_read = self.link == Link::Up
            && self.hold_until.is_none()
            && self.reads < PULL_READS_MAX
            && self.applies < PULL_APPLIES_MAX;
        let mut tasks = self.tasks.values();
        let throttled = may_read && tasks.any(|t| t.reading && !t.plan.runs.is_empty());
        let budget = if throttled {
            self.budget.ready_at()
        } else {
            None
        };
        [
            self.answer_due(),
            link,
            budget,
            self.hold_until,
            self.space.poll_at(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn answer_due(&self) -> Option<Time> {
        let (sent, _) = self.remote.values().next()?;
        Some(self.answered_at.max(*sent).after(PULL_ANSWER_TIMEOUT))
    }

    /// Ends the pull: an epoch above its own fences this replica, or the replica is dropped.
    pub fn cancel(&mut self, out: &mut Vec<PullCommand>) {
        self.fail(PullFailure::Superseded, out);
    }

    /// The connection to the source stands.
    pub fn connected(&mut self, now: Time, out: &mut Vec<PullCommand>) {
        if !self.running() || !matches!(self.link, Link::Connecting { .. }) {
            return;
        }
        self.link = Link::Greeting;
        let hello = Hello {
            version_min: PROTOCOL_VERSION_MIN,
            version_max: PROTOCOL_VERSION_MAX,
            cluster: self.order.cluster,
            disk: self.order.start.source,
            client: ClientId(self.order.target.0),
            ticket: Bytes::new(),
        };
        self.send(Remote::Hello, RequestBody::Hello(hello), now, out);
    }

    /// The connection could not be made or broke.
    pub fn lost(&mut self, now: Time, out: &mut Vec<PullCommand>) {
        if self.running() {
            self.connect_again(false, now, out);
        }
    }

    fn connect_again(&mut self, silent: bool, now: Time, out: &mut Vec<PullCommand>) {
        let resume = self.done_below();
        if !self.attempts.go_on(resume, self.blocks_moved, silent) {
            return self.fail(PullFailure::Unreachable, out);
        }
        self.rewind(resume);
        self.link = Link::Waiting {
            until: now.after(PULL_RECONNECT_DELAY),
        };
    }

    fn connect(&mut self, now: Time, out: &mut Vec<PullCommand>) {
        self.link = Link::Connecting { since: now };
        out.push(PullCommand::Connect);
    }

    fn disconnect(&mut self, out: &mut Vec<PullCommand>) {
        if !matches!(self.link, Link::Off | Link::Waiting { .. }) {
            out.push(PullCommand::Disconnect);
        }
        self.link = Link::Off;
    }

    /// Prepares to compare every chunk again, on a new connection.
    fn start_over(&mut self) {
        self.rewind(ChunkIndex(0));
        (self.agreement, self.attempts) = Default::default();
        self.chunks_done = 0;
    }

    /// Drops all work from a chunk on. The connection must not be used again.
    fn rewind(&mut self, resume: ChunkIndex) {
        self.position = resume;
        self.disagree();
        self.source = Listing::from(resume);
        self.target = Listing::from(resume);
        self.tasks.clear();
        self.remote.clear();
        self.reads = 0;
        self.again.clear();
        // What the store is applying right now counts until it answers; its listings are stale.
        self.local
            .retain(|_, work| matches!(work, Local::Apply { .. }));
        self.hold_until = None;
    }

    /// Time has passed.
    pub fn tick(&mut self, now: Time, out: &mut Vec<PullCommand>) {
        if !self.running() {
            return;
        }
        if self.space.poll_at().is_some_and(|at| now >= at) {
            return out.push(PullCommand::CheckSpace);
        }
        let unanswered = self.answer_due().is_some_and(|due| now >= due);
        let unconnected = matches!(self.link, Link::Connecting { since } if now >= since.after(PULL_ANSWER_TIMEOUT));
        if unanswered || unconnected {
            out.push(PullCommand::Disconnect);
            return self.connect_again(true, now, out);
        }
        if matches!(self.link, Link::Waiting { until } if now >= until) {
            self.connect(now, out);
        }
        if self.hold_until.is_some_and(|until| now >= until) {
            self.hold_until = None;
        }
        self.pump(now, out);
    }

    /// The source answered.
    pub fn reply(&mut self, reply: Reply, now: Time, out: &mut Vec<PullCommand>) {
        if !self.running() {
            return;
        }
        let Some((_, work)) = self.remote.remove(&reply.id.0) else {
            return self.fail(PullFailure::Protocol("unsolicited reply"), out);
        };
        self.answered_at = now;
        if let Remote::Data(run) = work {
            self.reads -= weight(run.range.count.into());
        }
        let outcome = match reply.result {
            Ok(body) => self.accept(work, body, now, out),
            Err(Status::Busy) => {
                self.ask_again(work, now, out);
                Ok(())
            }
            Err(status) => Err(PullFailure::Refused(status)),
        };
        match outcome {
            Ok(()) => self.pump(now, out),
            Err(failure) => self.fail(failure, out),
        }
    }

    fn accept(
        &mut self,
        work: Remote,
        body: ReplyBody,
        now: Time,
        out: &mut Vec<PullCommand>,
    ) -> Result<(), PullFailure> {
        match (work, body) {
            (Remote::Layers, ReplyBody::Layers(layers)) => self.source_layers(layers, now, out),
            (Remote::Hello, ReplyBody::Hello(hello)) => self.greeted(&hello, now, out),
            (Remote::Present, ReplyBody::Present) => self.let_in(),
            (Remote::Chunks, ReplyBody::ChunkDigests(list)) => {
                self.attempts.heard = true;
                let page = self.source.page(list.chunks, list.next);
                page.map_err(|_| PullFailure::Protocol("chunk digests out of order"))
            }
            (Remote::Entries(chunk), ReplyBody::Entries(list)) => {
                self.attempts.heard = true;
                if list.entries.iter().any(|e| e.at.chunk != chunk) {
                    return Err(PullFailure::Protocol("entries of another chunk"));
                }
                let Some(task) = self.tasks.get_mut(&chunk) else {
                    return Ok(());
                };
                let next = list.next.filter(|n| n.chunk == chunk);
                let page = task.source.page(list.entries, next);
                page.map_err(|_| PullFailure::Protocol("entries out of order"))
            }
            (Remote::Data(run), ReplyBody::Read(reply)) => {
                self.attempts.heard = true;
                let Some(blocks) = merge::blocks_of_reply(run, &reply) else {
                    return Err(PullFailure::Protocol(
                        "read reply does not match the request",
                    ));
                };
                let is_bad = |b: &PullBlock| b.state == BlockState::Bad;
                let (bad, blocks): (Vec<_>, Vec<_>) = blocks.into_iter().partition(is_bad);
                if !bad.is_empty() {
                    // The run counts as being read until the local blocks are known.
                    self.reads += weight(run.range.count.into());
                    let (volume, read) = (self.order.volume, run.read());
                    self.ask_store(
                        Local::Check { run, bad },
                        StoreRequest::Read { volume, read },
                        out,
                    );
                } else if let Some(task) = self.tasks.get_mut(&run.range.chunk) {
                    task.reads -= 1;
                }
                self.apply(run.range.chunk, blocks, out);
                Ok(())
            }
            _ => Err(PullFailure::Protocol("unexpected reply type")),
        }
    }

    fn ask_again(&mut self, work: Remote, now: Time, out: &mut Vec<PullCommand>) {
        self.hold_until = Some(now.after(PULL_BUSY_DELAY));
        match work {
            // A source that is still opening its disk: come back later.
            Remote::Hello | Remote::Present => {
                out.push(PullCommand::Disconnect);
                self.lost(now, out);
            }
            Remote::Layers => self.exchange_again(),
            Remote::Chunks => self.source.ask_again(),
            Remote::Entries(chunk) => {
                if let Some(task) = self.tasks.get_mut(&chunk) {
                    task.source.ask_again();
                }
            }
            Remote::Data(run) => self.read_again(run),
        }
    }

    fn read_again(&mut self, run: Run) {
        if let Some(task) = self.tasks.get_mut(&run.range.chunk) {
            task.reads -= 1;
            task.plan.runs.push_front(run);
        }
    }

    /// The own store answered.
    pub fn local(
        &mut self,
        token: u32,
        result: Result<StoreReply, StoreError>,
        now: Time,
        out: &mut Vec<PullCommand>,
    ) {
        let Some(work) = self.local.remove(&token) else {
            return;
        };
        match &work {
            Local::Apply { blocks, .. } => self.applies -= weight(data_blocks(blocks)),
            Local::Check { run, .. } => self.reads -= weight(run.range.count.into()),
            Local::Layers | Local::Chunks | Local::Entries(_) => {}
        }
        if !self.running() {
            return;
        }
        let outcome = match result {
            Ok(reply) => self.accept_local(work, reply, now, out),
            // A merge from before a rewind. Its chunk is compared again.
            Err(StoreError::Busy | StoreError::NoSpace | StoreError::Fenced(_))
                if self.is_abandoned(&work) =>
            {
                Ok(())
            }
            Err(StoreError::Busy) => {
                self.hold_until = Some(now.after(PULL_BUSY_DELAY));
                match work {
                    Local::Layers => self.exchange_again(),
                    Local::Chunks => self.target.ask_again(),
                    Local::Entries(chunk) => {
                        if let Some(task) = self.tasks.get_mut(&chunk) {
                            task.target.ask_again();
                        }
                    }
                    Local::Apply { chunk, blocks } => self.again.push((chunk, blocks)),
                    Local::Check { run, .. } => self.read_again(run),
                }
                Ok(())
            }
            Err(StoreError::NoSpace) => match work {
                Local::Apply { chunk, .. } => {
                    // While the chunk is still unfinished, so that the pull returns to it.
                    self.on_no_space(now, out);
                    self.end_apply(chunk);
                    Ok(())
                }
                _ => Err(PullFailure::Store(StoreError::NoSpace)),
            },
            Err(error) => Err(PullFailure::Store(error)),
        };
        match outcome {
            Ok(()) => self.pump(now, out),
            Err(failure) => self.fail(failure, out),
        }
    }

    fn is_abandoned(&self, work: &Local) -> bool {
        matches!(work, Local::Apply { chunk, .. } if !self.tasks.contains_key(chunk))
    }

    fn end_apply(&mut self, chunk: ChunkIndex) {
        if let Some(task) = self.tasks.get_mut(&chunk) {
            task.applies = task.applies.saturating_sub(1);
        }
    }

    fn accept_local(
        &mut self,
        work: Local,
        reply: StoreReply,
        now: Time,
        out: &mut Vec<PullCommand>,
    ) -> Result<(), PullFailure> {
        const ORDER: PullFailure =
            PullFailure::Protocol("the local store's listing is out of order");
        match (work, reply) {
            (Local::Layers, reply) => self.own_layers(reply, now, out),
            (Local::Chunks, StoreReply::ChunkDigests(list)) => {
                self.target.page(list.chunks, list.next).map_err(|_| ORDER)
            }
            (Local::Entries(chunk), StoreReply::Entries(list)) => {
                let Some(task) = self.tasks.get_mut(&chunk) else {
                    return Ok(());
                };
                let next = list.next.filter(|n| n.chunk == chunk);
                task.target.page(list.entries, next).map_err(|_| ORDER)
            }
            (Local::Apply { chunk, blocks }, StoreReply::Pulled { applied }) => {
                self.blocks_moved += u64::from(applied);
                if data_blocks(&blocks) == 0 {
                    self.space.on_removed(applied);
                }
                self.end_apply(chunk);
                Ok(())
            }
            (Local::Check { run, bad }, StoreReply::Read(reply)) => {
                let local = merge::blocks_of_reply(run, &reply).ok_or(PullFailure::Protocol(
                    "the local store's read reply does not match the request",
                ))?;
                let lost = self.judge_bad_blocks(run.range.chunk, bad, &local, now);
                if let Some(task) = self.tasks.get_mut(&run.range.chunk) {
                    task.reads -= 1;
                }
                self.apply(run.range.chunk, lost, out);
                Ok(())
            }
            _ => Err(PullFailure::Protocol(
                "unexpected reply type from the local store",
            )),
        }
    }

    fn fail(&mut self, failure: PullFailure, out: &mut Vec<PullCommand>) {
        if !self.running() {
            return;
        }
        let state = match failure {
            PullFailure::Store(StoreError::NoSpace) => PullState::NoSpace,
            _ => PullState::Failed,
        };
        self.failure = Some(failure);
        self.end(state, out);
    }

    fn end(&mut self, state: PullState, out: &mut Vec<PullCommand>) {
        self.state = state;
        self.disconnect(out);
        self.position = self.done_below();
        self.remote.clear();
        self.tasks.clear();
        self.again.clear();
        self.source = Listing::empty();
        self.target = Listing::empty();
        self.hold_until = None;
    }

    fn send(&mut self, work: Remote, body: RequestBody, now: Time, out: &mut Vec<PullCommand>) {
        let id = self.remote_next;
        self.remote_next += 1;
        let hello = matches!(work, Remote::Hello);
        self.remote.insert(id, (now, work));
        let start = &self.order.start;
        out.push(PullCommand::Send(Request {
            id: RequestId(id),
            volume: if hello {
                VolumeId::NIL
            } else {
                self.order.volume
            },
            epoch: self.order.epoch,
            incarnation: if hello {
                Incarnation(0)
            } else {
                start.source_incarnation
            },
            body,
        }));
    }

    fn ask_store(&mut self, work: Local, request: StoreRequest, out: &mut Vec<PullCommand>) {
        let token = self.local_next;
        self.local_next = self.local_next.wrapping_add(1);
        self.local.insert(token, work);
        out.push(PullCommand::Local { token, request });
    }
}
