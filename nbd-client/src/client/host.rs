//! The volume host: the API that opens, uses and closes the volumes of a process.
//!
//! Invariant: a volume stays open until it is closed or stops by itself. Dropping a
//! [`HostedVolume`] has no effect.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::identity::Tls;
use ashlar_platform::random;
use ashlar_proto::ids::{ClientId, Epoch, SnapshotId};
use ashlar_proto::ticket::{PublicKey, Signer};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::control::attachment::CloseHook;
use super::control::{Control, Open};
use super::messages::{Endpoint, FromWorker, PassedSocket, Released, ToWorker, UblkEvent};
use super::metadata::{BadAddress, Members};
use super::snapshot::{Unreadable, view_snapshot};
use super::spec::OpenSpec;
use super::stats::Statistics;
use super::status::{Ended, Phase, VolumeStatus};
use super::worker::handle::{WorkerConfig, WorkerHandle, WorkerSender, spawn_worker};
use crate::engine::{ClientError, ClientOp, ClientReply, Replay};

/// Messages from workers that may wait for the control task.
pub(super) const CONTROL_MAX: usize = 4096;
/// Time for a worker to tell its statistics.
const STATS_TIMEOUT: Duration = Duration::from_secs(1);
/// Opens that may wait for it.
const OPENS_MAX: usize = 64;
/// At a close, the part of the time limit in which requests under way may be answered.
const DRAIN_PARTS: u32 = 2;

/// What all volumes of a process share.
#[derive(Clone, Debug)]
pub struct HostConfig {
    /// `host:port` of metadata members, at least one.
    pub metadata: Vec<String>,
    /// Who this process is to servers; `None`: it speaks without TLS.
    pub tls: Option<Arc<Tls>>,
    /// Identity of this process towards metadata and daemons.
    pub client: ClientId,
    /// Reactor threads.
    pub threads: usize,
    /// Where storage daemons on this machine have a unix socket per disk.
    pub local_sockets: Option<PathBuf>,
    /// Time for an orderly end of a volume.
    pub close_timeout: Duration,
}

/// Why there is no host.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// A metadata address is malformed.
    #[error(transparent)]
    Address(#[from] BadAddress),
    /// No thread or no reactor.
    #[error("cannot start a reactor thread")]
    Reactor(#[source] std::io::Error),
}

/// The process's volumes.
#[derive(Clone)]
pub struct Host {
    members: Members,
    senders: Vec<WorkerSender>,
    opens: mpsc::Sender<Box<Open>>,
    next_index: Arc<AtomicUsize>,
}

/// What ends when the host is shut down.
pub struct HostThreads {
    workers: Vec<WorkerHandle>,
    control: JoinHandle<()>,
    broken: oneshot::Receiver<()>,
}

impl Host {
    /// Starts the threads. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// If an address is malformed, or there is no thread or reactor to be had.
    pub fn start(config: HostConfig) -> Result<(Self, HostThreads), HostError> {
        let members = Members::new(&config.metadata, config.tls.clone())?;
        Self::start_with(members, config)
    }

    /// As [`Self::start`], with an existing metadata client.
    pub(crate) fn start_with(
        members: Members,
        config: HostConfig,
    ) -> Result<(Self, HostThreads), HostError> {
        let (control, inbox) = mpsc::channel(CONTROL_MAX);
        // New with each process, and nowhere but in its memory.
        let signer = Arc::new(Signer::from_seed(&random::bytes()));
        let mut workers = Vec::new();
        for number in 0..config.threads.max(1) {
            let settings = WorkerConfig {
                number,
                client: config.client,
                signer: signer.clone(),
                drain_timeout: config.close_timeout / DRAIN_PARTS,
                local_sockets: config.local_sockets.clone(),
                tls: config.tls.clone(),
            };
            workers.push(spawn_worker(settings, control.clone()).map_err(HostError::Reactor)?);
        }
        let senders: Vec<WorkerSender> = workers.iter().map(WorkerHandle::sender).collect();
        let identity = (config.client, signer.public());
        let (host, threads) = Self::start_control(members, identity, senders, inbox);
        Ok((host, HostThreads { workers, ..threads }))
    }

    /// Starts the control task for workers that exist.
    pub(super) fn start_control(
        members: Members,
        identity: (ClientId, PublicKey),
        senders: Vec<WorkerSender>,
        inbox: mpsc::Receiver<FromWorker>,
    ) -> (Self, HostThreads) {
        let (opens, opens_inbox) = mpsc::channel(OPENS_MAX);
        let (told, broken) = oneshot::channel();
        let control = Control::new(
            identity,
            members.clone(),
            senders.clone(),
            inbox,
            opens_inbox,
            told,
        );
        let host = Self {
            members,
            senders,
            opens,
            next_index: Arc::default(),
        };
        let control = tokio::spawn(control.run());
        let threads = HostThreads {
            workers: Vec::new(),
            control,
            broken,
        };
        (host, threads)
    }

    /// The metadata cluster.
    pub(crate) fn members(&self) -> &Members {
        &self.members
    }

    /// Begins to open a volume; its status tells the rest.
    pub async fn open(&self, spec: OpenSpec) -> HostedVolume {
        self.open_with(spec, Replay::default()).await
    }

    /// Likewise. A multi-attach volume stays with this client alone while `replay` runs.
    pub(crate) async fn open_with(&self, spec: OpenSpec, replay: Replay) -> HostedVolume {
        let index = self.next_index.fetch_add(1, Ordering::Relaxed);
        let (status, watcher) = watch::channel(VolumeStatus {
            phase: Phase::Opening,
            size_bytes: 0,
            epoch: Epoch(0),
            granted_at: Time(0),
            connections: 0,
        });
        let returns = Arc::<OnceLock<CloseHook>>::default();
        let (placed, worker) = oneshot::channel();
        let open = Open {
            index,
            spec,
            status,
            returns: returns.clone(),
            placed,
            replay: replay.clone(),
        };
        // If the control task is gone the status ends with it, and says so.
        let _ = self.opens.send(Box::new(open)).await;
        // A volume without a worker has ended, and every worker ignores its index.
        let worker = worker.await.unwrap_or(0);
        HostedVolume {
            index,
            worker: self.senders[worker].clone(),
            returns,
            status: watcher,
            replay,
        }
    }

    /// Begins to open a snapshot, which is only read; its status tells the rest.
    ///
    /// # Errors
    /// If it does not exist, or there is nothing to read.
    pub async fn open_snapshot(
        &self,
        snapshot: SnapshotId,
        endpoint: Endpoint,
    ) -> Result<HostedVolume, Unreadable> {
        let view = view_snapshot(self.members(), snapshot)
            .await
            .map_err(|status| Unreadable::Refused(status.message().to_owned()))?;
        let spec = OpenSpec::of_snapshot(&view, endpoint)?;
        Ok(self.open(spec).await)
    }

    /// Statistics of all volumes; `reset` starts longest times anew afterwards.
    pub async fn stats(&self, reset: bool) -> Statistics {
        collect_stats(self.senders.clone(), reset).await
    }

    /// Whether all its threads have ended: it opens nothing any more.
    pub fn has_ended(&self) -> bool {
        self.opens.is_closed()
    }

    /// Ends the workers as soon as all volumes are closed: requests are drained first.
    pub async fn shut_down(&self) {
        for sender in &self.senders {
            sender.send(ToWorker::Shutdown).await;
        }
    }
}

impl HostThreads {
    /// Returns when a thread has ended that was not asked to. Its volumes are not served any more, and only another process can.
    pub async fn broken(&mut self) {
        // Without a sender all threads have ended.
        let _ = (&mut self.broken).await;
    }

    /// Waits for the end of the threads that have something to tell, and tells it.
    pub fn join(self) {
        self.control.abort();
        for worker in self.workers {
            if worker.thread.is_finished() {
                match worker.thread.join() {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        tracing::error!(%error, "a reactor thread failed; restart this process")
                    }
                    Err(_) => tracing::error!("a reactor thread panicked; report this bug"),
                }
            }
        }
    }
}

/// A volume of a [`Host`].
#[derive(Clone)]
pub struct HostedVolume {
    index: usize,
    worker: WorkerSender,
    returns: Arc<OnceLock<CloseHook>>,
    status: watch::Receiver<VolumeStatus>,
    pub(crate) replay: Replay,
}

impl HostedVolume {
    /// Names the volume in [`Host::stats`].
    pub fn index(&self) -> usize {
        self.index
    }

    /// How it is now.
    pub fn status(&self) -> VolumeStatus {
        let status = self.status.borrow().clone();
        // Without a sender nobody serves it, whatever was said last.
        if self.status.has_changed().is_err() && !matches!(status.phase, Phase::Ended(_)) {
            let phase = Phase::Ended(Ended::Failed("the reactor threads exited".into()));
            return VolumeStatus { phase, ..status };
        }
        status
    }

    /// Waits until `condition` holds of the status, or the volume has ended; the status then.
    pub async fn wait(&self, mut condition: impl FnMut(&VolumeStatus) -> bool) -> VolumeStatus {
        let mut status = self.status.clone();
        let ends = |s: &VolumeStatus| matches!(s.phase, Phase::Ended(_));
        // An error means that there is no sender, which `status` tells.
        let _ = status.wait_for(|s| condition(s) || ends(s)).await;
        self.status()
    }

    /// Waits for the end.
    pub async fn ended(&self) -> Ended {
        match self.wait(|_| false).await.phase {
            Phase::Ended(ended) => ended,
            // `wait` returns only then.
            phase => Ended::Failed(format!("the volume is in phase {phase:?}: report this bug")),
        }
    }

    /// Serves connections past their handshake.
    pub async fn adopt(&self, sockets: Vec<PassedSocket>) {
        let index = self.index;
        self.worker.send(ToWorker::Adopt { index, sockets }).await;
    }

    /// Adopts or drops a ublk queue, which counts as one connection.
    pub(crate) async fn ublk(&self, event: UblkEvent) {
        let index = self.index;
        self.worker.send(ToWorker::Ublk { index, event }).await;
    }

    /// The `notify` function for a ublk queue of this volume.
    pub(crate) fn ublk_notifier(&self) -> impl Fn() + Send + use<> {
        let (index, worker) = (self.index, self.worker.clone());
        move || {
            let event = UblkEvent::Ready;
            worker.blocking_send(ToWorker::Ublk { index, event });
        }
    }

    /// A request of this process to the volume; `None` if the volume ended before it was answered.
    pub async fn ask(&self, op: ClientOp) -> Option<Result<ClientReply, ClientError>> {
        let (reply, answer) = oneshot::channel();
        let index = self.index;
        self.worker.send(ToWorker::Ask { index, op, reply }).await;
        answer.await.ok()
    }

    /// Begins no more requests, answers those under way, gives the connections back. The volume
    /// stays open. `None`: it ended before that.
    pub async fn release(&self) -> Option<Released> {
        let (reply, answer) = oneshot::channel();
        let index = self.index;
        self.worker.send(ToWorker::Release { index, reply }).await;
        answer.await.ok()
    }

    /// Begins to close the volume: requests are drained, connections dropped.
    pub async fn close(&self) {
        let index = self.index;
        self.worker.send(ToWorker::Close { index }).await;
    }

    /// As [`Self::close`], for this client's next process, which opens it at once: metadata let nobody care for it meanwhile. `note` hears of
    /// the epoch before metadata are asked, and of another one if the configuration changes until they have closed it.
    pub async fn close_to_return(&self, note: impl Fn(Epoch) + Send + Sync + 'static) {
        // It is closed once.
        let _ = self.returns.set(Box::new(note));
        self.close().await;
    }

    /// Leaves the volume without closing it: the next open reconciles. Connections are dropped.
    pub async fn abandon(&self) {
        let index = self.index;
        self.worker.send(ToWorker::Abandon { index }).await;
    }
}

/// Asks all workers.
async fn collect_stats(senders: Vec<WorkerSender>, reset: bool) -> Statistics {
    let mut statistics = Statistics {
        pid: std::process::id(),
        volumes: Vec::new(),
    };
    for sender in senders {
        let (reply, answer) = oneshot::channel();
        if sender.send(ToWorker::Stats { reset, reply }).await
            && let Ok(Ok(volumes)) = tokio::time::timeout(STATS_TIMEOUT, answer).await
        {
            statistics.volumes.extend(volumes);
        }
    }
    statistics.volumes.sort_by_key(|v| v.index);
    statistics
}
