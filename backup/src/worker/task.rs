//! One run on its own thread and runtime, with a watchdog (J5).
//!
//! Invariants:
//! - The first result is final.
//! - A run that times out, is interrupted or is dropped stops at its next await point. To the
//!   repository this is a crash, which B1 and B5 cover. The thread is never joined, because it may
//!   be blocked in the kernel.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata::{
    BackupHistory, BackupInfo, BackupRunOutcome as Outcome, BackupRunResult, BackupVerification,
};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::activity;
use crate::failure::{Failure, FailureKind, Result};

/// Time limit without progress. A backup may wait an hour for garbage collection.
const STALL_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// What a run reports.
#[derive(Default)]
pub(super) struct Found {
    /// Of a request.
    pub backups: Vec<BackupInfo>,
    pub history: Option<BackupHistory>,
    pub verification: Option<BackupVerification>,
    /// Set if the run failed all the same.
    pub failure: Option<Failure>,
    /// The run did not start, and another worker may take it (J12).
    pub is_declined: bool,
}

impl Found {
    pub fn declined(failure: Failure) -> Self {
        Self {
            failure: Some(failure),
            is_declined: true,
            ..Self::default()
        }
    }
}

fn describe(failure: Failure) -> String {
    match failure.hint {
        Some(hint) => format!("{failure} (hint: {hint})"),
        None => failure.message,
    }
}

pub(super) struct Task {
    schedule: String,
    /// Closing it cancels the run.
    completion: oneshot::Receiver<Result<Found>>,
    result: Option<BackupRunResult>,
    started: Instant,
    limit: Duration,
    /// Units of work since the last check.
    progress: Arc<AtomicU64>,
    progressed: Instant,
}

impl Task {
    pub fn spawn<F: Future<Output = Result<Found>>>(
        schedule: String,
        limit: Duration,
        work: impl FnOnce() -> F + Send + 'static,
    ) -> Self {
        tracing::info!(schedule, "starting a backup run");
        let (sender, completion) = oneshot::channel();
        let progress = Arc::<AtomicU64>::default();
        let (counter, span) = (progress.clone(), tracing::warn_span!("run", schedule));
        let thread = std::thread::Builder::new().name("backup-run".to_owned());
        let spawned = thread.spawn(move || {
            activity::count_thread_in(counter);
            isolate_umask();
            span.in_scope(|| run_until_cancelled(Box::pin(work()), sender));
        });
        let started = Instant::now();
        let mut task = Self {
            schedule,
            completion,
            result: None,
            started,
            limit,
            progress,
            progressed: started,
        };
        if let Err(error) = spawned {
            task.finish(Outcome::Failed, format!("cannot start a thread: {error}"));
        }
        task
    }

    /// Checks the run and its time limits. Returns `None` while it is executing.
    pub fn result(&mut self, now: Instant) -> Option<BackupRunResult> {
        if self.result.is_none() {
            match self.check(now)? {
                Ok(found) => {
                    let result = match found.failure {
                        None => self.finish(Outcome::Done, String::new()),
                        Some(failure) => self.finish(Outcome::Failed, describe(failure)),
                    };
                    (result.backups, result.verification) = (found.backups, found.verification);
                    result.history = found.history;
                    result.declined = found.is_declined;
                }
                Err(message) => _ = self.finish(Outcome::Failed, message),
            }
        }
        self.result.clone()
    }

    /// Cancels an unfinished run, so that the leader retries it.
    pub fn interrupt(&mut self) {
        if self.result(Instant::now()).is_none() {
            self.finish(
                Outcome::Interrupted,
                "the backup worker shut down".to_owned(),
            );
        }
    }

    fn check(&mut self, now: Instant) -> Option<std::result::Result<Found, String>> {
        if self.progress.swap(0, Ordering::Relaxed) > 0 {
            self.progressed = now;
        }
        let hours = |time: Duration| time.as_secs() / 3600;
        let message = match self.completion.try_recv() {
            Ok(Ok(found)) => return Some(Ok(found)),
            Ok(Err(failure)) => describe(failure),
            Err(TryRecvError::Closed) => "the run panicked: report this bug".to_owned(),
            Err(_) if now - self.started >= self.limit => {
                format!("timed out after {} hours", hours(self.limit))
            }
            Err(_) if now - self.progressed >= STALL_TIMEOUT => format!(
                "no progress for {} hours: check the repository and the volumes' replicas",
                hours(STALL_TIMEOUT)
            ),
            Err(TryRecvError::Empty) => return None,
        };
        Some(Err(message))
    }

    fn finish(&mut self, outcome: Outcome, message: String) -> &mut BackupRunResult {
        match outcome {
            Outcome::Done => tracing::info!(schedule = self.schedule, "backup run succeeded"),
            _ => tracing::warn!(schedule = self.schedule, "backup run failed: {message}"),
        }
        self.completion.close();
        self.result.insert(BackupRunResult {
            outcome: outcome.into(),
            message,
            backups: Vec::new(),
            history: None,
            verification: None,
            declined: false,
        })
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        if self.result.is_none() {
            tracing::warn!(schedule = self.schedule, "lease lost; cancelling the run");
        }
    }
}

fn run_until_cancelled(
    work: impl Future<Output = Result<Found>>,
    mut sender: oneshot::Sender<Result<Found>>,
) {
    match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime.block_on(async {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                result = work => drop(sender.send(result)),
            }
        }),
        Err(error) => {
            let message = format!("cannot start a runtime: {error}");
            let _ = sender.send(Err(Failure::new(FailureKind::Other, message)));
        }
    }
}

/// Gives this thread and its children their own umask, which [`crate::Location`] sets per
/// repository. On failure, runs share the strictest umask so far.
#[expect(deprecated, reason = "only unsharing the descriptor table is unsound")]
fn isolate_umask() {
    if let Err(error) = rustix::thread::unshare(rustix::thread::UnshareFlags::FS) {
        tracing::warn!(%error, "cannot unshare the umask; new files may lack group access");
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::sync::mpsc;

    use rustix::fs::Mode;
    use rustix::process::umask;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(24 * 3600);

    /// A run that makes progress once and then hangs. The channel closes when it is cancelled.
    fn hanging() -> (Task, mpsc::Receiver<()>) {
        let (sender, alive) = mpsc::channel();
        let task = Task::spawn("nightly".into(), LIMIT, move || async move {
            activity::did_part();
            sender.send(()).unwrap();
            std::future::pending().await
        });
        alive.recv().unwrap();
        (task, alive)
    }

    fn wait(task: &mut Task) -> BackupRunResult {
        loop {
            match task.result(task.started) {
                Some(result) => return result,
                None => std::thread::yield_now(),
            }
        }
    }

    #[test]
    fn a_stalled_run_is_cancelled_although_another_makes_progress() {
        let (mut task, alive) = hanging();
        assert_eq!(task.result(task.started + STALL_TIMEOUT), None);
        let _other = hanging();
        let result = task.result(task.started + 2 * STALL_TIMEOUT).unwrap();
        assert!(result.message.starts_with("no progress"), "{result:?}");
        assert!(alive.recv().is_err());
    }

    #[test]
    fn progress_does_not_extend_the_overall_limit() {
        let (mut task, _alive) = hanging();
        let result = task.result(task.started + LIMIT).unwrap();
        assert_eq!(result.message, "timed out after 24 hours");
    }

    #[test]
    fn a_released_or_interrupted_run_is_cancelled() {
        let (task, alive) = hanging();
        drop(task);
        assert!(alive.recv().is_err());
        let (mut task, alive) = hanging();
        task.interrupt();
        assert_eq!(wait(&mut task).outcome(), Outcome::Interrupted);
        assert!(alive.recv().is_err());
    }

    #[test]
    fn a_failure_is_final_and_includes_its_hint() {
        let failure = Failure::new(FailureKind::Other, "no").hint("retry");
        let mut task = Task::spawn("nightly".into(), LIMIT, || async { Err(failure) });
        assert_eq!(wait(&mut task).message, "no (hint: retry)");
        task.interrupt();
        assert_eq!(wait(&mut task).outcome(), Outcome::Failed);
    }

    #[test]
    fn a_run_does_not_inherit_the_umask_of_the_previous_run() {
        for _ in 0..2 {
            let mut task = Task::spawn("nightly".into(), LIMIT, || async {
                assert_ne!(umask(Mode::XOTH), Mode::XOTH);
                Ok(Found::default())
            });
            assert_eq!(wait(&mut task).outcome(), Outcome::Done);
        }
    }
}
