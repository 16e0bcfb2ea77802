//! The running Raft node: proposals, linearizable reads and leadership.
//!
//! Invariants:
//! - Every command passes [`Consensus::propose`], which encodes it and checks its size and
//!   feature level.
//! - A new cluster that awaits recovery (L2) accepts only registrations and the recovery itself.
//!   Other callers get UNAVAILABLE, as without a quorum, so that attached volumes keep working.
//! - The state lock is never held across an await.

pub(crate) mod contacts;
pub(crate) mod fault;
pub(crate) mod log;
mod outbox;
pub(crate) mod peers;
mod read_barrier;
pub(crate) mod role;
pub(crate) mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use ashlar_platform::level;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::upgrade::FINISH_UPGRADE;
use futures::TryFutureExt as _;
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{Mutex, watch};
use tonic::Status;

use self::contacts::Contacts;
use self::fault::{Fault, Unconfirmed, no_quorum, write_fault};
use self::log::Log;
use self::outbox::Outbox;
use self::read_barrier::ReadBarrier;
use self::role::Role;
use self::survey::Survey;
use crate::clock::unix_ms;
use crate::metrics::{self, Outcome};
use crate::model::events::EventLog;
use crate::model::recovery::STEP_BYTES_MAX;
use crate::model::{Answer, Command, Mutation, Operation, Proposal, notable, validate};
use crate::raft::codec;
use crate::raft::state_machine::{Shared, StateGuard};
use crate::raft::types::{MemberId, Raft};
use crate::raft::vitals::Vitals;

/// Time for a quorum to confirm a command or a read.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(2500);

/// Default size limit of a command. It fits an object with the most labels, or a long list.
const COMMAND_BYTES_MAX: usize = 128 * 1024;

/// Time for a leadership transfer.
const HAND_OVER_DEADLINE: Duration = Duration::from_secs(2);

/// RPCs that are served while the cluster awaits recovery.
const ALLOWED_BEFORE_RECOVERY: [&str; 7] = [
    "remove_member",
    "register_node",
    "register_disk",
    "heartbeat",
    "list_nodes",
    "list_disks",
    "restore_state",
];

/// Facts fixed at process start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Startup {
    /// `--recover` was given: a cluster without an id awaits recovery (L2).
    pub to_recover: bool,
    /// The log contained no decision of any cluster.
    pub had_empty_log: bool,
}

/// This member's handle to the replicated log and state.
pub struct Consensus {
    id: MemberId,
    log: Log,
    shared: Shared,
    role: watch::Receiver<Role>,
    startup: Startup,
    reads: ReadBarrier<Result<(), Unconfirmed>>,
    membership_lock: Mutex<()>,
    vitals: Arc<Vitals>,
    survey: std::sync::Mutex<Survey>,
    outbox: std::sync::Mutex<Outbox>,
    contacts: std::sync::Mutex<Contacts>,
}

impl Consensus {
    pub fn new(
        id: MemberId,
        log: impl Into<Log>,
        shared: Shared,
        role: watch::Receiver<Role>,
        startup: Startup,
    ) -> Self {
        Self {
            id,
            log: log.into(),
            shared,
            role,
            startup,
            reads: ReadBarrier::default(),
            membership_lock: Mutex::default(),
            vitals: Arc::default(),
            survey: std::sync::Mutex::default(),
            outbox: std::sync::Mutex::default(),
            contacts: std::sync::Mutex::default(),
        }
    }

    pub(crate) fn with_vitals(self, vitals: Arc<Vitals>) -> Self {
        Self { vitals, ..self }
    }

    /// This member's own condition.
    pub(crate) fn vitals(&self) -> &Arc<Vitals> {
        &self.vitals
    }

    /// Locks the evidence from all members. Take no other lock while holding it.
    pub(crate) fn survey(&self) -> MutexGuard<'_, Survey> {
        self.survey.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the observations that await their commit. Take no other lock while holding it.
    pub(crate) fn outbox(&self) -> MutexGuard<'_, Outbox> {
        self.outbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the periods in which this member had a leader. Take no other lock while holding it.
    pub(crate) fn contacts(&self) -> MutexGuard<'_, Contacts> {
        self.contacts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The event log as it will be once the outbox is committed.
    pub(crate) fn previewed_events(&self) -> EventLog {
        let state = self.state();
        let mut log = state.events().clone();
        self.outbox()
            .preview(&mut log, |key| state.has_answered(key));
        log
    }

    pub fn id(&self) -> MemberId {
        self.id
    }

    /// The openraft handle, for membership changes and shutdown. Commands use [`Self::propose`].
    pub fn raft(&self) -> &Raft {
        match &self.log {
            Log::Raft(raft) => raft,
            Log::Immediate(_) => unreachable!("a simulated leader runs nothing that needs Raft"),
        }
    }

    /// Held throughout every membership change. A change has two steps, and openraft rejects the
    /// second if another change came between them.
    pub(crate) fn membership_lock(&self) -> &Mutex<()> {
        &self.membership_lock
    }

    /// The state machine's handle, for subscriptions to changes.
    pub fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Read-locks the applied state. It may be stale unless [`Self::linearize`] came first.
    pub fn state(&self) -> StateGuard<'_> {
        self.shared.state()
    }

    pub fn startup(&self) -> Startup {
        self.startup
    }

    pub fn role(&self) -> Role {
        self.role.borrow().clone()
    }

    pub fn watch_role(&self) -> watch::Receiver<Role> {
        self.role.clone()
    }

    /// Whether this member considers itself the leader. No quorum confirms it.
    pub fn is_leader(&self) -> bool {
        self.role.borrow().leading_term.is_some()
    }

    /// Commits a command and returns its answer.
    pub async fn propose(&self, proposal: impl Into<Proposal>) -> Result<Answer, Fault> {
        let proposal = proposal.into();
        let command = proposal.encode()?;
        self.check_may_propose(&proposal.mutation)?;
        check_length(&command, command_bytes_max(&proposal.mutation))?;
        // If commits take longer than the timeout, only this lets a retry succeed.
        if let Some(answer) = self.shared.state().remembered_answer(&proposal) {
            return Ok(answer);
        }
        self.shared.announce(&command.operation);
        let actions = notable::describe(&self.state(), &proposal.mutation, unix_ms());
        let measured = metrics::Proposal::begin();
        // Boxed, so that openraft's large future is not part of every caller's.
        let write: Pin<Box<dyn Future<Output = _> + Send + '_>> = match &self.log {
            Log::Raft(raft) => Box::pin(raft.client_write(command).map_ok(|written| written.data)),
            Log::Immediate(log) => Box::pin(ready(Ok(Some(log.commit(&self.shared, command))))),
        };
        let (outcome, answer) = match tokio::time::timeout(QUORUM_TIMEOUT, write).await {
            Err(_) => (Outcome::NoMajority, Err(no_quorum().into())),
            Ok(Err(error)) => match write_fault(error) {
                Fault::NotLeader => (Outcome::NotLeader, Err(Fault::NotLeader)),
                fault => (Outcome::Failed, Err(fault)),
            },
            Ok(Ok(response)) => match response {
                Some(Ok(answer)) => (Outcome::Committed, Ok(answer)),
                Some(Err(refusal)) => (Outcome::Refused, Err(refusal.into())),
                None => {
                    let status =
                        Status::internal("the state machine returned no response to a command");
                    (Outcome::Failed, Err(status.into()))
                }
            },
        };
        measured.end(outcome);
        if !matches!(answer, Err(_) | Ok(Answer::Changed { applied: false, .. })) {
            let mut outbox = self.outbox();
            actions.into_iter().for_each(|action| outbox.add(action));
        }
        answer
    }

    /// Returns when the local state contains everything committed before the call (ReadIndex).
    pub async fn linearize(&self) -> Result<(), Fault> {
        // Boxed for the same reason as in `propose`.
        let confirm = || -> Pin<Box<dyn Future<Output = _> + Send + '_>> {
            Box::pin(self.confirm_leadership())
        };
        let pass = self.reads.pass(confirm);
        let confirmed = tokio::time::timeout(QUORUM_TIMEOUT, pass)
            .await
            .map_err(|_| no_quorum())?;
        Ok(confirmed?)
    }

    /// Blocks all read confirmations, as a lost quorum would, until the future is dropped.
    #[cfg(test)]
    pub async fn hold_reads(&self) -> std::convert::Infallible {
        loop {
            // This returns if it joined another read's confirmation.
            let _ = self.reads.pass(std::future::pending).await;
        }
    }

    async fn confirm_leadership(&self) -> Result<(), Unconfirmed> {
        let Log::Raft(raft) = &self.log else {
            return Ok(());
        };
        match raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                Err(Unconfirmed::NotLeader)
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(Unconfirmed::NoMajority)
            }
            Err(RaftError::Fatal(error)) => Err(Unconfirmed::Stopped(error.to_string())),
        }
    }

    /// Members and leadership as this member sees them.
    pub fn cluster(&self) -> pb::Cluster {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let leader = metrics.current_leader.unwrap_or(0);
        let state = self.shared.state();
        let (feature_level, release) = state.level();
        pb::Cluster {
            feature_level,
            feature_level_release: release.to_owned(),
            speaks_level: level::spoken(),
            release: level::RELEASE.to_owned(),
            cluster_id: state.cluster().to_vec(),
            members: membership
                .nodes()
                .map(|(id, node)| pb::Member {
                    id: *id,
                    address: node.addr.clone(),
                    voter: voters.contains(id),
                    leader: *id == leader,
                })
                .collect(),
            leader_id: leader,
            term: metrics.current_term,
            last_applied: metrics.last_applied.map_or(0, |id| id.index),
            answered_by: self.id,
            heard: (metrics.replication.iter().flatten())
                .filter(|(id, confirmed)| **id != self.id && confirmed.is_some())
                .map(|(id, _)| *id)
                .collect(),
            confirmed: (metrics.replication.iter().flatten())
                .filter_map(|(id, last)| last.map(|last| (*id, last.index)))
                .collect(),
            is_new: self.startup.had_empty_log && state.cluster().is_nil(),
        }
    }

    /// Time since each other member responded to this leader. `None`: not in this term.
    pub fn member_silence(&self) -> BTreeMap<u64, Option<Duration>> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let heard = metrics.heartbeat.iter().flatten();
        let others = heard.filter(|(id, _)| **id != self.id);
        let silence =
            others.map(|(id, at)| (*id, at.as_ref().map(|at| openraft::Instant::elapsed(&**at))));
        silence.collect()
    }

    /// Checks that this member can serve requests, and otherwise returns the reason.
    pub fn readiness(&self) -> Result<(), String> {
        if let Some(damage) = self.vitals.damage() {
            return Err(format!(
                "this member is recovering from the others: {damage}"
            ));
        }
        // A rolling update or a drain must not stop the next member in the middle of a replacement.
        let members = self.cluster().members;
        let own = members.iter().find(|member| member.id == self.id);
        let shares_address = |own: &pb::Member| {
            (members.iter()).any(|other| other.id != own.id && other.address == own.address)
        };
        if !members.is_empty() && own.is_none_or(|own| !own.voter || shares_address(own)) {
            return Err(
                "this member is not a voter yet, or its predecessor has not been removed"
                    .to_owned(),
            );
        }
        let role = self.role.borrow();
        match (&role.leader, role.in_touch) {
            _ if role.stopping => Err("stopping".to_owned()),
            (None, _) => Err(
                "no leader is known: a majority of the metadata members must be up and reach each \
                 other"
                    .to_owned(),
            ),
            (Some((id, _)), false) if *id == self.id => {
                Err("this member is the leader, but has no quorum".to_owned())
            }
            (Some((id, address)), false) => Err(format!(
                "the leader, member {id} at {address}, is unreachable"
            )),
            (Some(_), true) => Ok(()),
        }
    }

    /// Transfers the leadership to the fittest other voter, if one responds.
    pub async fn step_down(&self) {
        let mut role = self.role.clone();
        if role.borrow_and_update().leading_term.is_none() {
            return;
        }
        let deadline = tokio::time::Instant::now() + HAND_OVER_DEADLINE;
        let mut successors = self.cluster().members;
        successors.retain(|m| m.voter && m.id != self.id);
        successors.sort_by_key(|m| self.survey().unfitness(m.id));
        for member in successors {
            if let Err(error) = self.raft().trigger().transfer_leader(member.id).await {
                tracing::warn!(%error, "cannot transfer the leadership");
                return;
            }
            let follows = role.wait_for(|r| r.leading_term.is_none() && r.leader.is_some());
            let attempt = tokio::time::Instant::now() + HAND_OVER_DEADLINE / 2;
            if tokio::time::timeout_at(deadline.min(attempt), follows)
                .await
                .is_ok()
            {
                return;
            }
        }
    }

    /// What the check of every call needs (I2).
    pub(crate) fn member_of(&self) -> ashlar_platform::unstable::MemberOf {
        let state = self.shared.state();
        ashlar_platform::unstable::MemberOf {
            cluster: state.cluster(),
            level: state.level().0,
            awaits_recovery: self.startup.to_recover && state.cluster().is_nil(),
        }
    }

    fn awaits_recovery(&self) -> bool {
        self.startup.to_recover && self.shared.state().cluster().is_nil()
    }

    /// Rejects an RPC that must wait for the recovery.
    pub fn check_recovered(&self, call: &str) -> Result<(), Status> {
        if self.awaits_recovery() && !ALLOWED_BEFORE_RECOVERY.contains(&call) {
            return Err(not_recovered());
        }
        Ok(())
    }

    /// Rejects a command that must wait for the recovery or for a higher feature level.
    fn check_may_propose(&self, mutation: &Mutation) -> Result<(), Fault> {
        let serves_recovery = matches!(
            mutation,
            Mutation::Released(
                Operation::RegisterNode(_)
                    | Operation::RegisterDisk(_)
                    | Operation::AdmitDisk { .. }
                    | Operation::RegisterAttacher(_)
                    | Operation::InitializeTickets { .. }
                    | Operation::RaiseLevel { .. }
                    | Operation::Restore(_)
            )
        );
        if !serves_recovery && self.awaits_recovery() {
            return Err(not_recovered().into());
        }
        let raises = matches!(mutation, Mutation::Released(Operation::RaiseLevel { .. }));
        let (reached, needed) = (self.shared.state().level().0, mutation.level());
        if needed > reached && !raises {
            return Err(Status::failed_precondition(format!(
                "this operation needs feature level {needed}, but the cluster is at {reached}; \
                 {FINISH_UPGRADE}"
            ))
            .into());
        }
        Ok(())
    }
}

/// Rejects oversized commands. Validation happens only on apply, when every member has already
/// stored the command and will read it again at its next start.
fn check_length(command: &Command, most: usize) -> Result<(), Status> {
    let bytes = codec::encoded_bytes(command).map_err(|e| Status::internal(e.to_string()))?;
    if bytes <= most {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "the request needs {bytes} bytes in the metadata log, but the limit is {most}; use \
         shorter names and labels"
    )))
}

fn command_bytes_max(mutation: &Mutation) -> usize {
    match mutation {
        Mutation::Released(Operation::Restore(_)) => STEP_BYTES_MAX + COMMAND_BYTES_MAX,
        // Each snapshot has labels of its own.
        Mutation::Released(Operation::ReserveSnapshots(_)) => {
            validate::SNAPSHOT_VOLUMES_MAX * COMMAND_BYTES_MAX / 2
        }
        _ => COMMAND_BYTES_MAX,
    }
}

fn not_recovered() -> Status {
    Status::unavailable(
        "this new metadata cluster is waiting for recovery; run `ashlar metadata recover` or \
         `ashlar metadata restore`",
    )
}
