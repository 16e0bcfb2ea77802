//! Reconfiguration: proposes exclusions (R1, R4) and promotions (R7) to metadata, one at a time.
//!
//! Invariants:
//! - Before the exclusion of an in-sync replica is proposed, a remaining replica that is trusted
//!   and complete has finished a flush sent after the failure. The group has acknowledged nothing
//!   since the failure.
//! - The last in-sync replica of a group is never excluded. I/O waits for one to return.
//! - An open excludes a replica only if a remaining fenced one is known to be good, or after a
//!   wait (docs/internals/replication.md, "An open with only suspect replicas").
//! - A proposal states whether the replica is merely unreachable. Metadata may refuse such a
//!   proposal from a maintenance attachment.
//! - A peer whose exclusion is proposed stays failed until the decision, even if it returns. Its
//!   acknowledgements may no longer count (`ashlar-model --without hold-acks`).
//! - A proposal cannot be withdrawn, so a primary proposes an exclusion only just after metadata
//!   has responded. Without a quorum, replicas that return are reinstated
//!   (docs/internals/replication.md,
//!   "Exclusion without quorum").

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{Epoch, GroupIndex, Incarnation, ReplicaState};
use ashlar_proto::volume::SILENT_FOR_GOOD;

use crate::engine::api::{MetadataRequest, ReplicaChange};
use crate::engine::common::{Context, PeerId, PeerSet, Phase, Role, VersionWindow};
use crate::engine::io::FlushTracker;
use crate::engine::replicas::{Peer, Purpose, ReplicaSet};
use crate::engine::timeouts::{EXCLUSION_BATCH_WINDOW, OPEN_TIMEOUT, POWER_LOSS_GRACE};

/// The delay after metadata refused a proposal without returning a newer configuration.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The same for a maintenance attachment or an open, which may be refused for minutes.
const VETO_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a response proves that metadata has a quorum. If each failure needed a new check, a
/// flapping replica would always be reinstated before the check completes.
const QUORUM_CHECK_TTL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    Flushing(ExclusionFlush),
    /// A ChangeReplicas request with this epoch is outstanding.
    Proposed(Epoch),
}

/// The flush before the exclusion of the peers that had failed when it started (R4).
#[derive(Debug)]
struct ExclusionFlush {
    number: u64,
    started: Time,
    sent: PeerSet,
    flushed: PeerSet,
}

/// A member that can be excluded now.
#[derive(Clone, Copy)]
struct Candidate {
    group: usize,
    peer: PeerId,
    /// Only if the leader has given its disk up.
    if_gone: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exclusions {
    /// No member can be excluded, and no proposal is outstanding.
    NonePossible,
    /// An exclusion is in progress, or none may be proposed at present.
    Pending,
}

#[derive(Debug, Default)]
pub struct Reconfiguration {
    state: State,
    retry_at: Time,
    quorum_check_outstanding: bool,
    quorum_confirmed_at: Option<Time>,
    refresh_outstanding: bool,
}

impl Reconfiguration {
    pub fn is_proposed(&self) -> bool {
        matches!(self.state, State::Proposed(_))
    }

    /// Whether a decision for this epoch is for the outstanding proposal. A client that was primary
    /// before may receive the decision on a proposal of that time.
    pub fn is_proposed_at(&self, epoch: Epoch) -> bool {
        matches!(self.state, State::Proposed(proposed) if proposed == epoch)
    }

    /// Whether a new exclusion would have to wait for metadata, possibly for long.
    pub fn awaits_metadata(&self) -> bool {
        self.is_proposed() || self.quorum_check_outstanding
    }

    /// Drops the requests of a grant that has ended.
    pub fn cancel(&mut self) {
        self.state = State::Idle;
        self.refresh_outstanding = false;
    }

    /// Requests the current view, unless that is already outstanding.
    pub fn request_view(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.refresh_outstanding, true) {
            cx.request_metadata(MetadataRequest::Refresh);
        }
    }

    pub fn on_view(&mut self) {
        self.refresh_outstanding = false;
    }

    /// Repeats the exclusion flush, because the configuration or its replicas changed.
    pub fn restart_flush(&mut self, cx: &mut Context) {
        if matches!(self.state, State::Flushing(_)) {
            self.state = State::Idle;
        }
        cx.wake();
    }

    /// Adds a newly failed peer to an exclusion that has only just started. An older exclusion
    /// continues, or a flapping peer could delay it forever.
    pub fn on_peer_failed(&mut self, now: Time) {
        if let State::Flushing(flush) = &self.state
            && now.since(flush.started) < EXCLUSION_BATCH_WINDOW
        {
            self.state = State::Idle;
        }
    }

    /// Prepares and proposes the exclusion of failed members. `uncreatable` returns the rebuilding
    /// members of a group whose disks refused to create the replica.
    pub fn poll(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        flushes: &mut FlushTracker,
        versions: &VersionWindow,
        uncreatable: impl Fn(usize) -> PeerSet,
    ) -> Exclusions {
        let opening = cx.phase() == Phase::Opening;
        if self.is_proposed() || cx.now() < self.retry_at || !(opening || cx.phase().is_open()) {
            return Exclusions::Pending;
        }
        let mut candidates = candidates(cx, replicas, uncreatable);
        if let State::Flushing(flush) = &self.state {
            let is_covered =
                |c: &Candidate| replicas.peer(c.peer).failed_before_flush(flush.number);
            if candidates.iter().any(is_covered) {
                candidates.retain(is_covered);
            } else {
                self.state = State::Idle;
            }
        }
        if candidates.is_empty() {
            return Exclusions::NonePossible;
        }
        // The check and the flush run in parallel, because writes are waiting.
        let has_quorum = self.poll_quorum(cx);
        let flushed = opening
            || planted(PlantedBug::SkipExclusionFlush)
            || self.poll_flush(cx, replicas, flushes, versions, &candidates);
        if has_quorum && flushed {
            let changes = candidates.iter().map(|candidate| {
                let peer = replicas.peer_mut(candidate.peer);
                peer.on_exclusion_proposed();
                ReplicaChange {
                    group: GroupIndex(candidate.group as u32),
                    disk: peer.disk(),
                    state: ReplicaState::Stale,
                    incarnation: Incarnation(0),
                    silent_ms: match candidate.if_gone {
                        true => SILENT_FOR_GOOD,
                        false => unreachable_ms(cx, peer),
                    },
                }
            });
            let changes = changes.collect();
            self.propose(cx, changes);
        }
        Exclusions::Pending
    }

    /// Returns whether metadata is known to have a quorum, and checks otherwise.
    fn poll_quorum(&mut self, cx: &mut Context) -> bool {
        let is_recent = |at: Time| cx.now().since(at) < QUORUM_CHECK_TTL;
        // A reader uses Confirm for its lease, and has no writes that a proposal could block.
        if cx.role() != Role::Primary || self.quorum_confirmed_at.is_some_and(is_recent) {
            return true;
        }
        if !std::mem::replace(&mut self.quorum_check_outstanding, true) {
            cx.request_metadata(MetadataRequest::Confirm);
        }
        false
    }

    pub fn on_quorum_confirmed(&mut self, cx: &mut Context) {
        self.quorum_check_outstanding = false;
        self.quorum_confirmed_at = Some(cx.now());
        cx.wake();
    }

    /// Returns whether each group that loses an in-sync member has a flushed survivor, and sends
    /// the flushes otherwise.
    fn poll_flush(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        flushes: &mut FlushTracker,
        versions: &VersionWindow,
        candidates: &[Candidate],
    ) -> bool {
        if matches!(self.state, State::Idle) {
            self.state = State::Flushing(ExclusionFlush {
                number: flushes.allocate_number(),
                started: cx.now(),
                sent: PeerSet::EMPTY,
                flushed: PeerSet::EMPTY,
            });
        }
        let State::Flushing(flush) = &mut self.state else {
            return false;
        };
        let (mut is_done, mut recipients) = (true, PeerSet::EMPTY);
        for &Candidate { group, peer, .. } in candidates {
            if !replicas.group(group).in_sync().contains(peer) {
                continue;
            }
            let survivors = replicas
                .available(group)
                .filter(|p| replicas.is_complete(p));
            if !flush.flushed.intersects(survivors) {
                is_done = false;
                recipients = recipients.union(survivors);
            }
        }
        let number = flush.number;
        for peer in replicas.usable(cx, recipients.without(flush.sent)).iter() {
            flush.sent.insert(peer);
            let body = flushes.request_for(cx, replicas, versions, peer);
            replicas.send(cx, peer, Purpose::ExclusionFlush { number }, body);
        }
        is_done
    }

    pub fn on_flushed(&mut self, cx: &mut Context, peer: PeerId, number: u64) {
        if let State::Flushing(flush) = &mut self.state
            && flush.number == number
        {
            flush.flushed.insert(peer);
            cx.wake();
        }
    }

    pub fn on_flush_aborted(&mut self, cx: &mut Context, peer: PeerId, number: u64) {
        if let State::Flushing(flush) = &mut self.state
            && flush.number == number
        {
            flush.sent.remove(peer);
            cx.wake();
        }
    }

    /// Proposes to record these (group, peer) pairs as in sync, with their trusted incarnations.
    /// Returns false if another change is in progress, or one was just refused.
    pub fn try_propose_in_sync(
        &mut self,
        cx: &mut Context,
        replicas: &ReplicaSet,
        members: &[(usize, PeerId)],
    ) -> bool {
        if !matches!(self.state, State::Idle) || cx.now() < self.retry_at {
            return false;
        }
        let changes = members.iter().map(|&(g, peer)| ReplicaChange {
            group: GroupIndex(g as u32),
            disk: replicas.peer(peer).disk(),
            state: ReplicaState::InSync,
            incarnation: replicas.peer(peer).incarnation(),
            silent_ms: 0,
        });
        self.propose(cx, changes.collect());
        true
    }

    fn propose(&mut self, cx: &mut Context, changes: Vec<ReplicaChange>) {
        let epoch = cx.epoch();
        self.state = State::Proposed(epoch);
        tracing::info!(volume = %cx.volume(), ?changes, "proposing a replica change");
        cx.request_metadata(MetadataRequest::ChangeReplicas { epoch, changes });
    }

    /// Ends the proposal. `made_progress`: it was applied, or the response had a newer view.
    pub fn on_decided(&mut self, cx: &mut Context, made_progress: bool) {
        self.state = State::Idle;
        if !made_progress {
            self.retry_at = cx.after(match cx.config().cares || cx.phase() == Phase::Opening {
                true => VETO_RETRY_DELAY,
                false => RETRY_DELAY,
            });
        }
        cx.wake();
    }

    /// The next end of a retry delay, a grace period or the open timeout.
    pub fn deadline(&self, cx: &Context, replicas: &ReplicaSet) -> Option<Time> {
        let is_ahead = |at: &Time| *at > cx.now();
        let grace_ends = replicas.groups().iter().map(|g| g.grace_until());
        let next = grace_ends.chain([self.retry_at]).filter(is_ahead).min();
        if cx.phase() != Phase::Opening {
            return next;
        }
        let unusable = replicas.filter(replicas.in_sync(), |p| !p.is_up() || p.is_lost());
        let timeouts = unusable.iter().flat_map(|p| {
            let since = unreachable_since(cx, replicas.peer(p));
            [OPEN_TIMEOUT, POWER_LOSS_GRACE].map(|wait| since.after(wait))
        });
        timeouts.filter(is_ahead).chain(next).min()
    }
}

fn candidates(
    cx: &Context,
    replicas: &ReplicaSet,
    uncreatable: impl Fn(usize) -> PeerSet,
) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    for (g, group) in replicas.groups().iter().enumerate() {
        let candidate = |peer| Candidate {
            group: g,
            peer,
            if_gone: false,
        };
        let failed = replicas.filter(group.in_sync(), |p| is_exclusion_due(cx, p));
        let survivors = group.in_sync().without(failed);
        let has_survivor = if cx.phase() == Phase::Opening {
            let dispensable = replicas.all(failed, Peer::is_dispensable);
            replicas.any(survivors, |p| {
                p.is_fenced() && (dispensable || p.is_known_good(cx))
            })
        } else {
            survivors.iter().any(|p| replicas.is_complete(p)) && cx.now() >= group.grace_until()
        };
        if has_survivor {
            candidates.extend(failed.iter().map(candidate));
        } else if has_waited_beside_suspects(cx, replicas, failed) {
            let suspects = replicas.filter(survivors, Peer::is_fenced).len();
            if suspects > 0 {
                candidates.extend(failed.iter().map(|peer| Candidate {
                    // A replica that responds but is corrupt will not improve.
                    if_gone: suspects == 1 && !replicas.peer(peer).is_up(),
                    ..candidate(peer)
                }));
            }
        }
        let rebuilding = group.targets().union(uncreatable(g));
        let failed = replicas.filter(rebuilding, |p| is_exclusion_due(cx, p));
        candidates.extend(failed.iter().map(candidate));
    }
    candidates
}

/// Whether an open has waited long enough for members that may have more than the suspects (R1).
fn has_waited_beside_suspects(cx: &Context, replicas: &ReplicaSet, failed: PeerSet) -> bool {
    let is_overdue = |p: &Peer| cx.now().since(unreachable_since(cx, p)) >= POWER_LOSS_GRACE;
    cx.phase() == Phase::Opening && cx.view().absent.is_none() && replicas.all(failed, is_overdue)
}

fn is_exclusion_due(cx: &Context, peer: &Peer) -> bool {
    if cx.phase() != Phase::Opening {
        return peer.is_failed();
    }
    peer.is_lost() || (!peer.is_up() && cx.now().since(unreachable_since(cx, peer)) >= OPEN_TIMEOUT)
}

fn unreachable_since(cx: &Context, peer: &Peer) -> Time {
    peer.failed_at().max(cx.attachment.granted_at())
}

/// How long a peer has been unreachable; 0 if it responds but is unusable.
fn unreachable_ms(cx: &Context, peer: &Peer) -> u32 {
    if peer.is_lost() || peer.is_up() {
        return 0;
    }
    let duration = cx.now().since(unreachable_since(cx, peer));
    duration.as_millis().clamp(1, (SILENT_FOR_GOOD - 1).into()) as u32
}
