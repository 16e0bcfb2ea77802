//! The backup worker, which executes runs for the metadata leader (rules J1 to J13).
//!
//! Invariants:
//! - Every poll reports every run that the worker holds, with its result once it has one. A run is
//!   forgotten only when the leader releases it (J2).
//! - Runs execute on their own threads, so nothing that they do can delay a poll (J5).
//! - Runs continue while the metadata cluster is unreachable (J4, J7).

mod destination;
mod history;
mod request;
mod scheduled;
mod task;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use ashlar_platform::grpc::{self, FailoverClient, RetryLimit, RetryPolicy};
use ashlar_proto::access::Role;
use ashlar_proto::rpc::metadata as pb;
use tonic::{Code, Status};

use self::destination::Destination;
use self::history::Catalog;
use self::task::{Found, Task};
use crate::failure::Result;
use crate::{Cluster, Location};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for the last poll, which reports interrupted runs.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a run, per volume.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

const VERIFY_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// Retries of the requests of a run.
const RUN_POLICY: RetryPolicy = RetryPolicy {
    is_retryable,
    ..RetryPolicy::with_deadline(Duration::from_secs(30))
};
const POLL_POLICY: RetryPolicy = RetryPolicy {
    limit: RetryLimit::OneRound,
    ..RUN_POLICY
};

/// During an upgrade, older members know neither the worker's RPC nor its role.
fn is_retryable(status: &Status) -> bool {
    grpc::is_transient(status)
        || matches!(status.code(), Code::Unimplemented | Code::Unauthenticated)
}

/// Settings of a worker.
#[derive(Debug)]
pub struct Config {
    /// Owner of the leases. Must be unique to this process: see [`unique_name`].
    pub name: String,
    /// Maximum number of concurrent runs.
    pub concurrency: u32,
    /// Claim runs only while older daemons reject the `backup` role.
    pub fallback: bool,
    /// Key file for schedules that name none.
    pub default_key_file: Option<PathBuf>,
    /// The repository of requests and class schedules.
    pub default_repository: Option<Location>,
}

/// The host name with a random suffix.
pub fn unique_name() -> String {
    let (host, suffix) = (rustix::system::uname(), uuid::Uuid::new_v4().as_fields().0);
    format!("{}/{suffix:08x}", host.nodename().to_string_lossy())
}

/// A backup worker.
pub struct Worker {
    client: FailoverClient,
    config: Config,
    verify_period: Duration,
    catalog: Catalog,
    runs: Vec<(pb::BackupRunId, Task)>,
}

impl Worker {
    /// Creates an idle worker. `client` must have keepalive enabled, which binds its connections to
    /// the current runtime and not to the short-lived one of a run.
    pub fn new(client: FailoverClient, config: Config) -> Self {
        Self {
            client,
            config,
            verify_period: VERIFY_PERIOD,
            catalog: Catalog::default(),
            runs: Vec::new(),
        }
    }

    /// Sets the time in which scheduled runs read all their data once: 30 days by default. With zero
    /// they check only that it exists.
    #[must_use]
    pub fn verify_period(self, verify_period: Duration) -> Self {
        Self {
            verify_period,
            ..self
        }
    }

    /// Executes runs until `shutdown` completes, then interrupts those that remain.
    pub async fn run(mut self, shutdown: impl Future<Output = ()>) {
        tracing::info!(worker = self.config.name, "backup worker started");
        tokio::select! {
            () = self.poll_forever() => {}
            () = shutdown => {}
        }
        for (_, task) in &mut self.runs {
            task.interrupt();
        }
        // If this fails, the leases expire instead.
        if !self.runs.is_empty() {
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.poll(0)).await;
        }
    }

    async fn poll_forever(&mut self) {
        let mut is_failing = false;
        loop {
            match self.poll(self.config.concurrency).await {
                Ok(response) => {
                    if std::mem::take(&mut is_failing) {
                        tracing::info!("reconnected to the metadata leader");
                    }
                    self.apply(response);
                }
                Err(error) if !std::mem::replace(&mut is_failing, true) => {
                    tracing::warn!("{error}; retrying");
                }
                Err(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll(&mut self, capacity: u32) -> Result<pb::PollBackupRunsResponse> {
        let now = Instant::now();
        let held = self.runs.iter_mut().map(|(id, task)| pb::HeldBackupRun {
            id: Some(id.clone()),
            result: task.result(now),
        });
        let request = pb::PollBackupRunsRequest {
            held: held.collect(),
            worker: self.config.name.clone(),
            kind: self.kind().into(),
            capacity,
            keys: Some(pb::DefaultBackupKeys {
                schedules: self.config.default_key_file.is_some(),
                default_repository: (self.config.default_repository.as_ref())
                    .is_some_and(|location| location.key_file.is_some()),
            }),
        };
        Cluster::new(self.client.clone(), POLL_POLICY)
            .call("poll for backup runs", request, async |mut c, q| {
                c.poll_backup_runs(q).await
            })
            .await
    }

    fn kind(&self) -> pb::BackupWorkerKind {
        match self.client.tls().map(|tls| tls.credentials().identity.role) {
            Some(Role::Backup) => pb::BackupWorkerKind::Restricted,
            _ if self.config.fallback => pb::BackupWorkerKind::Fallback,
            _ => pb::BackupWorkerKind::Unrestricted,
        }
    }

    fn apply(&mut self, response: pb::PollBackupRunsResponse) {
        self.runs.retain(|(id, _)| !response.released.contains(id));
        for job in response.assigned {
            let id = job.id.clone().unwrap_or_default();
            let cluster = Cluster::new(self.client.clone(), RUN_POLICY);
            let (destination, period) = (Destination::of(&job, &self.config), self.verify_period);
            let limit = VOLUME_TIMEOUT * job.volume_ids.len().max(1) as u32;
            let catalog = self.catalog.clone();
            let task = Task::spawn(job.schedule.clone(), limit, move || async move {
                let opened = async { destination?.open(&job).await };
                let (repository, loss) = match opened.await {
                    Ok(Some(opened)) => opened,
                    Ok(None) => return Ok(Found::default()),
                    Err(failure) => return Ok(Found::declined(failure)),
                };
                match job.request.clone() {
                    Some(request) => {
                        request::execute(&cluster, repository, &catalog, request).await
                    }
                    None => {
                        let with_loss = |failure: crate::Failure| match &loss {
                            Some(loss) => failure.context(&loss.message),
                            None => failure,
                        };
                        let found = scheduled::execute(&cluster, repository, &job, period).await;
                        let mut found = found.map_err(with_loss)?;
                        let failure = found.failure.map(with_loss);
                        found.failure = failure.or(loss);
                        Ok(found)
                    }
                }
            });
            self.runs.push((id, task));
        }
    }
}
