//! The queue of backup runs, and their leases to workers (`docs/internals/backup.md`).
//!
//! Invariants:
//! - A run changes its worker only if that worker declines it (J12). A run inherited from another
//!   leader is never offered (J1).
//! - Only the run's worker renews its lease or reports its result. The first result is final.

use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata::{self as pb, BackupRunId, BackupWorkerKind};
use tonic::Status;

use super::backup_workers::{Declines, Workers};

const DEFAULT_LEASE: Duration = Duration::from_secs(30);
/// A queued run fails after this many lease periods without an eligible worker (J6).
const LEASES_WITHOUT_WORKER: u32 = 4;
/// Delay before a worker with the `backup` role can claim a run. A new leader needs this long to
/// hear from every storage daemon whether it accepts the role.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(2);

/// A request is forgotten after this long without a worker or a caller (J9).
const REQUEST_LIFETIME: Duration = Duration::from_secs(3600);
const RUNS_MAX: usize = 10_000;

/// How a run ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum End {
    Done,
    Failed(String),
    /// The process that ran it was lost, so a retry may succeed (J3).
    Interrupted(String),
    /// No worker was available (J6).
    NoWorker,
    /// No worker could open the repository (J12).
    Declined(String),
}

pub(crate) struct BackupRuns {
    lease: Duration,
    /// In queue order: about one per schedule at most, and the requests.
    runs: Vec<Entry>,
    workers: Workers,
    /// The last poll of an eligible worker.
    worker_seen: Option<Instant>,
    /// The last heartbeat without support for the `backup` role.
    older_daemon_seen: Option<Instant>,
}

struct Entry {
    id: BackupRunId,
    owner: Owner,
    /// When it was added, or its worker last polled.
    renewed: Instant,
    /// Set once `Running` is committed.
    job: Option<pb::BackupJob>,
    /// The worker has confirmed receipt of the job.
    is_received: bool,
    declines: Declines,
    /// The volumes of the job.
    volume_ids: Vec<Vec<u8>>,
    end: Option<End>,
    /// Set for a request: its result, once it has ended.
    backups: Option<Vec<pb::BackupInfo>>,
    history: Option<pb::BackupHistory>,
    verification: Option<pb::BackupVerification>,
}

#[derive(PartialEq)]
enum Owner {
    Queued,
    /// A previous leader assigned it, and its worker has not polled yet (J4).
    Unknown,
    Worker(String),
}

impl Entry {
    fn is_leased_to(&self, worker: &str) -> bool {
        matches!(&self.owner, Owner::Worker(name) if name == worker)
    }

    fn decline(&mut self, worker: &str, reason: &str) {
        let Some(job) = &self.job else {
            // Only the previous leader had the job.
            self.end = Some(End::Interrupted(reason.to_owned()));
            return;
        };
        tracing::warn!(
            schedule = job.schedule,
            worker,
            reason,
            "backup run declined"
        );
        self.declines.add(worker, reason);
        (self.owner, self.is_received) = (Owner::Queued, false);
    }

    /// Whether it only reads the catalog of the repository.
    fn is_lookup(&self) -> bool {
        use pb::BackupAction::{Find, History, List};
        let request = self.job.as_ref().and_then(|job| job.request.as_ref());
        request.is_some_and(|request| matches!(request.action(), Find | History | List))
    }

    fn is_queued(&self) -> bool {
        self.owner == Owner::Queued && self.end.is_none()
    }
}

impl Default for BackupRuns {
    fn default() -> Self {
        Self {
            lease: DEFAULT_LEASE,
            runs: Vec::new(),
            workers: Workers::default(),
            worker_seen: None,
            older_daemon_seen: None,
        }
    }
}

impl BackupRuns {
    pub fn set_lease(&mut self, lease: Duration) {
        self.lease = lease;
    }

    /// Makes declined runs wait for this member's local worker.
    pub fn expect_local_worker(&mut self) {
        self.workers.has_local = true;
    }

    pub fn note_older_daemon(&mut self, now: Instant) {
        self.older_daemon_seen = Some(now);
    }

    /// Offers a run to workers.
    pub fn enqueue(&mut self, id: BackupRunId, now: Instant) {
        self.add(id, Owner::Queued, now);
    }

    /// Waits for the worker of a run that a previous leader assigned.
    pub fn adopt(&mut self, id: BackupRunId, now: Instant) {
        self.add(id, Owner::Unknown, now);
    }

    fn add(&mut self, id: BackupRunId, owner: Owner, renewed: Instant) {
        self.runs.push(Entry {
            id,
            owner,
            renewed,
            job: None,
            is_received: false,
            declines: Declines::default(),
            volume_ids: Vec::new(),
            end: None,
            backups: None,
            history: None,
            verification: None,
        });
    }

    /// Queues a request unless it is known, and returns its result once (J9).
    pub fn request(
        &mut self,
        request: pb::BackupRequest,
        now: Instant,
    ) -> Result<Option<pb::BackupRunResult>, Status> {
        // Only the same query gets a result (P3).
        let query = request.query.as_ref().map(prost::Message::encode_to_vec);
        let query = query.unwrap_or_default();
        let id = BackupRunId {
            schedule_id: [request.id.as_slice(), &request.volume_id, &query].concat(),
            number: request.action() as u64,
        };
        self.runs
            .retain(|run| run.backups.is_none() || now - run.renewed < REQUEST_LIFETIME);
        let (outcome, message) = match self.end(&id, now) {
            None if self.runs.iter().any(|run| run.id == id) => return Ok(None),
            None | Some(End::Interrupted(_)) => {
                return self.enqueue_request(id, request, now).map(|()| None);
            }
            Some(End::Done) => (pb::BackupRunOutcome::Done, String::new()),
            Some(End::Failed(why) | End::Declined(why)) => (pb::BackupRunOutcome::Failed, why),
            Some(End::NoWorker) => (
                pb::BackupRunOutcome::Failed,
                "no backup worker is running".to_owned(),
            ),
        };
        let run = self.runs.iter_mut().find(|run| run.id == id);
        let (backups, history) =
            run.map_or((None, None), |run| (run.backups.take(), run.history.take()));
        self.remove(&id);
        Ok(Some(pb::BackupRunResult {
            outcome: outcome.into(),
            message,
            backups: backups.unwrap_or_default(),
            history,
            declined: false,
            verification: None,
        }))
    }

    fn enqueue_request(
        &mut self,
        id: BackupRunId,
        request: pb::BackupRequest,
        now: Instant,
    ) -> Result<(), Status> {
        self.remove(&id);
        if self.runs.len() >= RUNS_MAX {
            return Err(Status::aborted(
                "too many backup requests are queued; try again",
            ));
        }
        let job = pb::BackupJob {
            id: Some(id.clone()),
            schedule: format!("{:?} request", request.action()),
            request: Some(request),
            ..pb::BackupJob::default()
        };
        self.runs.push(Entry {
            id,
            owner: Owner::Queued,
            renewed: now,
            job: Some(job),
            is_received: false,
            declines: Declines::default(),
            volume_ids: Vec::new(),
            end: None,
            backups: Some(Vec::new()),
            history: None,
            verification: None,
        });
        Ok(())
    }

    pub fn remove(&mut self, id: &BackupRunId) {
        self.runs.retain(|run| run.id != *id);
    }

    /// Fails a run, unless it has ended.
    pub fn cancel(&mut self, id: &BackupRunId) {
        if let Some(run) = self.runs.iter_mut().find(|run| run.id == *id) {
            let cancelled = || End::Failed("cancelled by an administrator".to_owned());
            run.end.get_or_insert_with(cancelled);
        }
    }

    /// Sends a claimed run's job with its worker's next poll.
    pub fn start(&mut self, id: &BackupRunId, job: pb::BackupJob) {
        if let Some(run) = self.runs.iter_mut().find(|run| run.id == *id) {
            run.volume_ids.clone_from(&job.volume_ids);
            run.job = Some(job);
        }
    }

    /// Whether an unfinished job of this leader includes a volume, whatever its schedule selects now.
    pub fn includes(&self, volume_id: &[u8]) -> bool {
        let unfinished = self.runs.iter().filter(|run| run.end.is_none());
        unfinished
            .flat_map(|run| &run.volume_ids)
            .any(|id| id == volume_id)
    }

    /// Renews a worker's leases, takes its results, and fills its free capacity. Returns the jobs
    /// that it has not received yet.
    pub fn poll(
        &mut self,
        request: &pb::PollBackupRunsRequest,
        now: Instant,
    ) -> Vec<pb::BackupJob> {
        let (worker, mut jobs) = (&request.worker, Vec::new());
        // For transfers, and for lookups (J9).
        let mut free = [request.capacity; 2];
        let mut take_slot = |run: &Entry| {
            let free = &mut free[usize::from(run.is_lookup())];
            free.checked_sub(1).map(|left| *free = left).is_some()
        };
        for run in &mut self.runs {
            let held = request.held.iter().find(|h| h.id.as_ref() == Some(&run.id));
            let declined = held.and_then(|h| h.result.as_ref()).filter(|r| r.declined);
            // The previous leader may have passed a declined run on.
            if held.is_some() && declined.is_none() && run.owner == Owner::Unknown {
                run.owner = Owner::Worker(worker.clone());
            }
            if !run.is_leased_to(worker) || run.end.is_some() {
                continue;
            }
            run.renewed = now;
            if let Some(result) = declined {
                run.decline(worker, &result.message);
                continue;
            }
            take_slot(run);
            if let Some(held) = held {
                run.is_received = true;
                run.end = held.result.as_ref().map(reported_end);
                run.verification = held.result.as_ref().and_then(|r| r.verification.clone());
                if let (Some(backups), Some(result)) = (&mut run.backups, &held.result) {
                    backups.clone_from(&result.backups);
                    run.history.clone_from(&result.history);
                }
            }
            if !run.is_received {
                jobs.extend(run.job.clone());
            }
        }
        let has_older_daemon = self.is_recent(self.older_daemon_seen, now);
        let (is_eligible, delay) = match request.kind() {
            BackupWorkerKind::Unrestricted => (true, Duration::ZERO),
            BackupWorkerKind::Restricted => (!has_older_daemon, HEARTBEAT_WAIT),
            BackupWorkerKind::Fallback => (has_older_daemon, Duration::ZERO),
        };
        if is_eligible {
            self.worker_seen = Some(now);
            self.workers.note_poll(worker, now, self.lease);
            let queued = self
                .runs
                .iter_mut()
                .filter(|run| run.is_queued() && now - run.renewed >= delay)
                .filter(|run| self.workers.may_claim(worker, &run.declines, now));
            for run in queued.filter(|run| take_slot(run)) {
                (run.owner, run.renewed) = (Owner::Worker(worker.clone()), now);
            }
        }
        jobs
    }

    /// The worker that holds a run's lease.
    pub fn worker(&self, id: &BackupRunId) -> Option<&str> {
        match &self.runs.iter().find(|run| run.id == *id)?.owner {
            Owner::Worker(name) => Some(name),
            Owner::Queued | Owner::Unknown => None,
        }
    }

    /// The verification that a run's worker has reported (J11).
    pub fn verification(&self, id: &BackupRunId) -> Option<pb::BackupVerification> {
        self.runs
            .iter()
            .find(|run| run.id == *id)?
            .verification
            .clone()
    }

    /// How a run has ended, by a report or a timeout.
    pub fn end(&self, id: &BackupRunId, now: Instant) -> Option<End> {
        let run = self.runs.iter().find(|run| run.id == *id)?;
        match &run.owner {
            _ if run.end.is_some() => run.end.clone(),
            Owner::Queued => {
                if let Some(reasons) = run.declines.reasons()
                    && !self.workers.has_candidate(&run.declines, now)
                {
                    return Some(End::Declined(reasons));
                }
                let since = self.worker_seen.unwrap_or(run.renewed).max(run.renewed);
                (now - since >= self.lease * LEASES_WITHOUT_WORKER).then_some(End::NoWorker)
            }
            _ if now - run.renewed < self.lease => None,
            Owner::Unknown => Some(End::Interrupted(
                "the leader changed, and no backup worker reported the run".to_owned(),
            )),
            Owner::Worker(name) => Some(End::Interrupted(format!(
                "the lease of backup worker {name} expired"
            ))),
        }
    }

    /// Whether an eligible worker polled within one lease period.
    pub fn has_worker(&self, now: Instant) -> bool {
        self.is_recent(self.worker_seen, now)
    }

    /// When an external worker last appeared or returned.
    pub fn last_arrival(&self) -> Option<Instant> {
        self.workers.arrived
    }

    /// Whether the local worker, started at `started`, has had time to poll and does not.
    pub fn is_worker_overdue(&self, started: Instant, now: Instant) -> bool {
        !self.is_recent(self.workers.local_seen.max(Some(started)), now)
    }

    /// Whether any run is offered or leased to `worker`.
    pub fn has_work_for(&self, worker: &str, now: Instant) -> bool {
        self.runs.iter().any(|run| {
            run.is_leased_to(worker)
                || (run.is_queued() && self.workers.may_claim(worker, &run.declines, now))
        })
    }

    /// Ends the runs of a local worker that has exited. If it has not polled since it was
    /// `started`, it cannot start at all, and the runs offered to it end too.
    pub fn worker_exited(&mut self, worker: &str, started: Instant, end: &End) {
        let never_polled = self.workers.local_seen < Some(started);
        for run in &mut self.runs {
            let is_offered =
                run.is_queued() && self.workers.may_claim(worker, &run.declines, started);
            if run.is_leased_to(worker) {
                run.end.get_or_insert_with(|| end.clone());
            } else if never_polled && is_offered {
                run.end = Some(
                    run.declines
                        .reasons()
                        .map_or_else(|| end.clone(), End::Declined),
                );
            }
        }
    }

    fn is_recent(&self, time: Option<Instant>, now: Instant) -> bool {
        time.is_some_and(|time| now - time < self.lease)
    }
}

fn reported_end(result: &pb::BackupRunResult) -> End {
    match result.outcome() {
        pb::BackupRunOutcome::Done => End::Done,
        pb::BackupRunOutcome::Failed => End::Failed(result.message.clone()),
        pb::BackupRunOutcome::Interrupted => End::Interrupted(result.message.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::backup_workers::local_name;

    const LEASE: Duration = DEFAULT_LEASE;

    fn id(number: u64) -> BackupRunId {
        BackupRunId {
            number,
            ..Default::default()
        }
    }

    fn queue(count: u64) -> (BackupRuns, Instant) {
        let (mut runs, now) = (BackupRuns::default(), Instant::now());
        (0..count).for_each(|number| runs.enqueue(id(number), now));
        (runs, now)
    }

    fn idle(worker: &str) -> pb::PollBackupRunsRequest {
        pb::PollBackupRunsRequest {
            worker: worker.to_owned(),
            capacity: 2,
            ..Default::default()
        }
    }

    /// A poll that holds run 0.
    fn holding(worker: &str, is_done: bool) -> pb::PollBackupRunsRequest {
        let done = pb::BackupRunResult {
            declined: false,
            verification: None,
            backups: Vec::new(),
            history: None,
            outcome: pb::BackupRunOutcome::Done.into(),
            message: String::new(),
        };
        let held = vec![pb::HeldBackupRun {
            id: Some(id(0)),
            result: is_done.then_some(done),
        }];
        pb::PollBackupRunsRequest {
            held,
            ..idle(worker)
        }
    }

    fn declining(worker: &str) -> pb::PollBackupRunsRequest {
        let mut request = holding(worker, false);
        request.held[0].result = Some(pb::BackupRunResult {
            declined: true,
            message: "no key".into(),
            ..Default::default()
        });
        request
    }

    #[test]
    fn lookups_do_not_wait_for_transfers() {
        use pb::BackupAction::{Find, History, List, Restore};
        let (mut runs, now) = queue(2);
        runs.poll(&idle("a"), now);
        for action in [Restore, History, Find, List] {
            let request = pb::BackupRequest {
                action: action.into(),
                ..Default::default()
            };
            assert!(matches!(runs.request(request, now), Ok(None)));
        }
        for _ in 0..2 {
            runs.poll(&idle("a"), now);
        }
        let jobs = runs.poll(&idle("a"), now).into_iter();
        let actions: Vec<_> = jobs.filter_map(|job| Some(job.request?.action())).collect();
        assert_eq!(actions, [History, Find]);
    }

    #[test]
    fn a_declined_run_goes_to_each_worker_once_and_to_the_local_one_last() {
        let ((mut runs, now), local) = (queue(0), local_name(1));
        let external = ["a", "member-1/0123abcd"];
        runs.expect_local_worker();
        for worker in external {
            runs.poll(&idle(worker), now);
        }
        runs.enqueue(id(0), now);
        runs.start(&id(0), pb::BackupJob::default());
        assert!(
            runs.has_work_for(&local, now + LEASE),
            "the others are lost"
        );
        for worker in [external[0], external[1], &local] {
            assert_eq!(runs.end(&id(0), now), None);
            assert_eq!(runs.has_work_for(&local, now), worker == local);
            let polls = [
                idle(worker),
                idle(worker),
                holding(worker, false),
                declining(worker),
                idle(worker),
            ];
            assert_eq!(polls.map(|p| runs.poll(&p, now).len()), [0, 1, 0, 0, 0]);
        }
        assert_eq!(runs.end(&id(0), now), Some(End::Declined("no key".into())));
    }

    #[test]
    fn a_repeated_decline_does_not_take_an_inherited_run() {
        let (mut runs, now) = queue(0);
        runs.adopt(id(0), now);
        runs.poll(&declining("a"), now);
        runs.poll(&holding("b", false), now);
        assert_eq!(runs.worker(&id(0)), Some("b"));
        runs.poll(&declining("b"), now);
        assert!(matches!(runs.end(&id(0), now), Some(End::Interrupted(_))));
    }

    #[test]
    fn workers_claim_runs_in_order_up_to_their_capacity() {
        let (mut runs, now) = queue(10);
        for worker in ["a", "a", "b", "a"] {
            runs.poll(&idle(worker), now);
        }
        let owners = (0..10).map(|number| runs.worker(&id(number)).unwrap_or("-"));
        assert_eq!(owners.collect::<String>(), "aabb------");
    }

    #[test]
    fn a_job_is_resent_to_its_worker_until_confirmed() {
        let (mut runs, now) = queue(1);
        assert_eq!(runs.poll(&idle("a"), now), []);
        runs.start(&id(0), pb::BackupJob::default());
        let polls = [
            idle("b"),
            idle("a"),
            idle("a"),
            holding("a", false),
            idle("a"),
        ];
        assert_eq!(polls.map(|p| runs.poll(&p, now).len()), [0, 1, 1, 0, 0]);
    }

    #[test]
    fn a_request_runs_once_however_often_it_is_asked_for() {
        let (mut runs, now) = queue(0);
        let ask = |runs: &mut BackupRuns, at| {
            runs.request(pb::BackupRequest::default(), at)
                .ok()
                .flatten()
        };
        assert_eq!((ask(&mut runs, now), ask(&mut runs, now)), (None, None));
        assert_eq!([(); 2].map(|()| runs.poll(&idle("a"), now).len()), [0, 1]);
        // Its worker is lost, so it is queued again.
        let later = now + 2 * DEFAULT_LEASE;
        assert_eq!(ask(&mut runs, later), None);
        assert_eq!([(); 2].map(|()| runs.poll(&idle("b"), later).len()), [0, 1]);
        runs.poll(&holding("b", true), later);
        assert_eq!(
            ask(&mut runs, later).map(|r| r.outcome()),
            Some(pb::BackupRunOutcome::Done)
        );
        assert!(runs.runs.is_empty());
    }

    #[test]
    fn a_job_includes_its_volumes_until_it_ends() {
        let (mut runs, now) = queue(1);
        runs.poll(&idle("a"), now);
        let job = pb::BackupJob {
            volume_ids: vec![vec![1]],
            ..Default::default()
        };
        runs.start(&id(0), job);
        runs.poll(&holding("a", false), now);
        assert!(runs.includes(&[1]) && !runs.includes(&[2]));
        runs.poll(&holding("a", true), now);
        assert!(!runs.includes(&[1]));
    }

    #[test]
    fn only_the_owner_renews_a_lease_or_reports_a_result() {
        let (mut runs, now) = queue(1);
        runs.poll(&idle("a"), now);
        runs.poll(&holding("a", false), now + LEASE / 2);
        assert_eq!(runs.end(&id(0), now + LEASE), None);
        runs.poll(&holding("b", true), now + LEASE * 2);
        assert!(matches!(
            runs.end(&id(0), now + LEASE * 2),
            Some(End::Interrupted(_))
        ));
    }

    #[test]
    fn an_inherited_run_goes_only_to_the_worker_that_holds_it() {
        let (mut runs, now) = queue(0);
        runs.adopt(id(0), now);
        runs.poll(&idle("b"), now);
        assert_eq!(runs.worker(&id(0)), None);
        assert!(matches!(
            runs.end(&id(0), now + LEASE),
            Some(End::Interrupted(_))
        ));
        runs.poll(&holding("a", true), now);
        // A delayed poll does not retract the result.
        runs.poll(&holding("a", false), now);
        assert_eq!(runs.end(&id(0), now + LEASE), Some(End::Done));
    }

    #[test]
    fn a_queued_run_waits_for_busy_workers_but_not_for_missing_ones() {
        let (mut runs, now) = queue(3);
        runs.poll(&idle("a"), now + LEASE * 3);
        assert_eq!(runs.end(&id(2), now + LEASE * 6), None);
        assert_eq!(runs.end(&id(2), now + LEASE * 7), Some(End::NoWorker));
    }

    #[test]
    fn the_fallback_worker_claims_only_while_a_daemon_is_older() {
        use BackupWorkerKind::{Fallback, Restricted};
        for (kind, older, elapsed, claims) in [
            (Restricted, false, Duration::ZERO, false),
            (Restricted, true, HEARTBEAT_WAIT, false),
            (Restricted, true, LEASE, true),
            (Fallback, true, HEARTBEAT_WAIT, true),
            (Fallback, true, LEASE, false),
        ] {
            let (mut runs, now) = queue(1);
            if older {
                runs.note_older_daemon(now);
            }
            let mut request = idle("a");
            request.set_kind(kind);
            runs.poll(&request, now + elapsed);
            assert_eq!(
                runs.worker(&id(0)).is_some(),
                claims,
                "{kind:?} {elapsed:?}"
            );
        }
    }

    #[test]
    fn a_worker_exit_fails_queued_runs_only_if_it_never_polled() {
        let ((mut runs, now), failed) = (queue(3), End::Failed("exit".into()));
        let local = local_name(1);
        runs.poll(&idle(&local), now);
        runs.worker_exited(&local, now, &failed);
        assert_eq!(runs.end(&id(1), now), Some(failed.clone()));
        assert_eq!(runs.end(&id(2), now), None);
        runs.worker_exited(&local_name(1), now + LEASE, &failed);
        assert_eq!(runs.end(&id(2), now + LEASE), Some(failed));
    }
}
