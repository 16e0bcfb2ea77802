//! A member's own condition, as its log store, network and timers observe it.
//!
//! Invariant: reading it never waits for the disk or for openraft's core, because it is needed
//! exactly when those are stuck.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ashlar_proto::rpc::raft as pb;
use tokio::sync::watch;

use super::types::{LogId, MemberId, Vote};
use super::witness::{Damage, Promise, promise};

/// A disk whose sync has not returned for this long is stalled.
pub(crate) const STALL: Duration = Duration::from_secs(10);

/// Syncs of which the median is reported.
const SYNCS_KEPT: usize = 5;

/// The threads that sync. Each has at most one sync in flight.
#[derive(Clone, Copy)]
pub(crate) enum Syncer {
    Log,
    Probe,
}

/// What decides whether this member may start an election.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Voting {
    /// The newest vote, from the moment that its write begins.
    pub vote: Option<Promise>,
    /// When that write began, while it is in flight.
    pub saving_since: Option<Instant>,
    /// Until then, the candidate may still be waiting for disks as slow as this one.
    pub patient_until: Option<Instant>,
    /// Why this member must not vote.
    pub damage: Option<Damage>,
}

#[derive(Default)]
struct Observed {
    /// By [`Syncer`].
    syncing_since: [Option<Instant>; 2],
    syncs: VecDeque<Duration>,
    /// The newest leader that sent a message.
    leader: Option<Promise>,
    /// The newest leader that got an acknowledgement from this process, and the last entry in it.
    acknowledged: Option<(Promise, Option<LogId>)>,
    is_muted: bool,
    /// The fields of the report that the monitor fills.
    published: pb::ProbeResponse,
    overview: Option<pb::Overview>,
}

/// Faults that a test injects into one member.
#[cfg(test)]
#[derive(Clone, Default)]
pub(crate) struct Faults {
    /// Added to each sync. A change also affects the syncs in flight.
    pub sync_delay: Duration,
    pub free_bytes: Option<u64>,
    pub clock_offset_ms: i64,
    /// Members to which no message is sent.
    pub cut_off: Vec<MemberId>,
    /// Members that do not respond to large probes.
    pub lossy: Vec<MemberId>,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Vitals {
    observed: Mutex<Observed>,
    pub voting: watch::Sender<Voting>,
    #[cfg(test)]
    pub faults: Mutex<Faults>,
}

impl Vitals {
    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs and times a blocking sync.
    pub fn sync<T>(&self, syncer: Syncer, sync: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        self.observed().syncing_since[syncer as usize] = Some(began);
        #[cfg(test)]
        while began.elapsed() < self.faults.lock().unwrap().sync_delay {
            std::thread::sleep(Duration::from_millis(10));
        }
        let result = sync();
        let mut observed = self.observed();
        observed.syncing_since[syncer as usize] = None;
        observed.syncs.truncate(SYNCS_KEPT - 1);
        observed.syncs.push_front(began.elapsed());
        result
    }

    /// The age of the oldest sync in flight.
    fn pending_sync(&self) -> Duration {
        let oldest = self.observed().syncing_since.into_iter().flatten().min();
        oldest.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub fn begin_vote(&self, vote: &Vote) {
        self.voting.send_modify(|voting| {
            voting.vote = Some(promise(vote));
            voting.saving_since = Some(Instant::now());
        });
    }

    /// After a vote, the winner needs the votes of the others and one more write of its own.
    pub fn end_vote(&self) {
        self.voting.send_modify(|voting| {
            let took = voting.saving_since.take().map(|since| since.elapsed());
            let until = took.map(|took| Instant::now() + 2 * took.min(STALL));
            voting.patient_until = voting.patient_until.max(until);
        });
    }

    pub fn damage(&self) -> Option<Damage> {
        self.voting.borrow().damage
    }

    pub fn hear_leader(&self, vote: &Vote) {
        let mut observed = self.observed();
        observed.leader = observed.leader.max(Some(promise(vote)));
    }

    /// The newest leader that sent a message, unless this member has voted since.
    pub fn heard_leader(&self) -> Option<MemberId> {
        let vote = self.voting.borrow().vote;
        let leader = self.observed().leader;
        leader.filter(|_| leader >= vote).map(|(_, id)| id)
    }

    /// Notes that the log durably matches that of the leader with `vote`, up to `last`.
    pub fn acknowledge(&self, vote: &Vote, last: Option<LogId>) {
        let mut observed = self.observed();
        observed.acknowledged = observed.acknowledged.max(Some((promise(vote), last)));
    }

    pub fn has_acknowledged(&self) -> bool {
        self.observed().acknowledged.is_some()
    }

    /// Whether a heartbeat can be acknowledged without the disk. The response then claims only that
    /// no newer vote was cast, and that an entry is durable which was acknowledged before.
    pub fn may_acknowledge(&self, vote: &Vote, previous: Option<LogId>) -> bool {
        let leader = promise(vote);
        let acknowledged = self.observed().acknowledged;
        let is_durable = previous.is_none()
            || acknowledged.is_some_and(|(to, last)| to == leader && previous <= last);
        let is_current = self.voting.borrow().vote <= Some(leader);
        is_durable && is_current && self.pending_sync() < STALL
    }

    /// Suspends or resumes this leader's messages to its followers.
    pub fn mute(&self, is_muted: bool) {
        self.observed().is_muted = is_muted;
    }

    pub fn is_muted(&self) -> bool {
        self.observed().is_muted
    }

    /// Changes the fields of the report that are measured elsewhere.
    pub fn publish(&self, change: impl FnOnce(&mut pb::ProbeResponse)) {
        change(&mut self.observed().published);
    }

    /// Keeps a leader's overview of the cluster, unless a newer one is known. One that is dated in
    /// the future is from a wrong clock, and counts as older than the others.
    pub fn hear_overview(&self, overview: pb::Overview) {
        let latest_ms = crate::clock::unix_ms() + crate::clock::SKEW_MS_MAX;
        let rank = |overview: &pb::Overview| (overview.unix_ms <= latest_ms, overview.unix_ms);
        let known = &mut self.observed().overview;
        if known.as_ref().is_none_or(|k| rank(k) <= rank(&overview)) {
            *known = Some(overview);
        }
    }

    pub fn overview(&self) -> Option<pb::Overview> {
        self.observed().overview.clone()
    }

    /// This member's evidence, as of now.
    pub fn report(&self) -> pb::ProbeResponse {
        let (published, mut syncs) = {
            let observed = self.observed();
            (
                observed.published.clone(),
                Vec::from(observed.syncs.clone()),
            )
        };
        syncs.resize(SYNCS_KEPT, Duration::ZERO);
        syncs.sort_unstable();
        let report = pb::ProbeResponse {
            unix_ms: crate::clock::wall_ms(),
            sync_ms: syncs[SYNCS_KEPT / 2].as_millis() as u64,
            pending_sync_ms: self.pending_sync().as_millis() as u64,
            damage: self.damage().map(|d| d.to_string()).unwrap_or_default(),
            ..published
        };
        #[cfg(test)]
        let report = {
            let faults = self.faults.lock().unwrap();
            pb::ProbeResponse {
                unix_ms: report.unix_ms.saturating_add_signed(faults.clock_offset_ms),
                free_bytes: faults.free_bytes.unwrap_or(report.free_bytes),
                ..report
            }
        };
        report
    }

    #[cfg(test)]
    pub fn is_cut_off(&self, member: MemberId) -> bool {
        self.faults.lock().unwrap().cut_off.contains(&member)
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;
    use crate::raft::types::TypeConfig;

    #[test]
    fn an_early_acknowledgement_claims_nothing_new() {
        let (vitals, leader) = (Vitals::default(), Vote::new_committed(3, 1));
        let entry = |index| Some(log_id::<TypeConfig>(3, 1, index));
        assert!(vitals.may_acknowledge(&leader, None));
        assert!(!vitals.may_acknowledge(&leader, entry(7)));
        vitals.acknowledge(&leader, entry(7));
        assert!(vitals.may_acknowledge(&leader, entry(7)));
        assert!(!vitals.may_acknowledge(&leader, entry(8)));
        assert!(!vitals.may_acknowledge(&Vote::new_committed(4, 2), entry(7)));
        vitals.begin_vote(&Vote::new(4, 2));
        assert!(!vitals.may_acknowledge(&leader, None));
    }
}
