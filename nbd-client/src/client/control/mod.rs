//! The control task. It assigns volumes to workers, runs their metadata requests, watches the
//! volumes, and publishes their status.
//!
//! Invariants:
//! - A process never reuses a volume index, so a late message matches no volume.
//! - The owner of a volume sees [`Phase::Ended`] exactly once.

pub(super) mod attachment;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use ashlar_platform::clock::{self, Time};
use ashlar_platform::sizing::Resources;
use ashlar_proto::ids::{ClientId, Epoch};
use ashlar_proto::ticket::PublicKey;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::attachment::CloseHook;
use self::attachment::Volume;
use self::attachment::mode::Mode;
use self::attachment::tickets::TicketCache;
use super::engine_trait::VolumeEngine;
use super::messages::{FromWorker, ToWorker, VolumeSetup};
use super::metadata::Members;
use super::spec::OpenSpec;
use super::status::{Ended, Phase, VolumeStatus};
use super::worker::handle::WorkerSender;
use crate::engine::{MetadataRequest, Replay, Session, SessionConfig, Sharer, StopReason};

/// Why a volume ends whose worker did.
const BROKEN: &str = "a reactor thread exited";

/// Session numbers: upper 16 bits of request ids, of which one is not for sessions.
const SESSION_NUMBERS: usize = u16::MAX as usize;

/// A volume to be opened, and where its status goes.
pub(super) struct Open {
    pub index: usize,
    pub spec: OpenSpec,
    pub status: watch::Sender<VolumeStatus>,
    /// See [`Volume::returns`].
    pub returns: Arc<OnceLock<CloseHook>>,
    /// Receives the number of the volume's worker, once the volume is in its inbox.
    pub placed: oneshot::Sender<usize>,
    pub replay: Replay,
}

/// A volume that is being served.
struct Served {
    volume: Arc<Volume>,
    worker: usize,
    session_number: u16,
    status: watch::Sender<VolumeStatus>,
    tasks: JoinSet<()>,
    watching: bool,
}

/// See the module.
pub(super) struct Control {
    pub client: ClientId,
    /// What the client proves itself with to disks.
    pub key: PublicKey,
    pub members: Members,
    pub senders: Vec<WorkerSender>,
    pub inbox: mpsc::Receiver<FromWorker>,
    pub opens: mpsc::Receiver<Box<Open>>,
    served: BTreeMap<usize, Served>,
    /// Told once, when a worker has ended that was not asked to.
    broken: Option<oneshot::Sender<()>>,
}

impl Control {
    pub fn new(
        (client, key): (ClientId, PublicKey),
        members: Members,
        senders: Vec<WorkerSender>,
        inbox: mpsc::Receiver<FromWorker>,
        opens: mpsc::Receiver<Box<Open>>,
        broken: oneshot::Sender<()>,
    ) -> Self {
        Self {
            client,
            key,
            members,
            senders,
            inbox,
            opens,
            served: BTreeMap::new(),
            broken: Some(broken),
        }
    }

    /// Runs until every worker has ended.
    pub async fn run(mut self) {
        let mut opening = true;
        loop {
            tokio::select! {
                // The simulator needs a fixed order. Opens are few, and starve nothing.
                biased;
                open = self.opens.recv(), if opening => match open {
                    Some(open) => self.open(*open).await,
                    None => opening = false,
                },
                message = self.inbox.recv() => match message {
                    Some(message) => self.message(message).await,
                    None => break,
                },
            }
        }
        for (_, served) in std::mem::take(&mut self.served) {
            end(&served, Ended::Failed(BROKEN.into()));
        }
    }

    async fn open(&mut self, open: Open) {
        let Open {
            replay,
            index,
            spec,
            status,
            returns,
            placed,
        } = open;
        let used = |n: u16| self.served.values().any(|s| s.session_number == n);
        let numbers = (0..SESSION_NUMBERS).map(|n| ((index + n) % SESSION_NUMBERS) as u16);
        let Some(session_number) = numbers.clone().find(|n| !used(*n)) else {
            let error = "too many volumes in one process".to_owned();
            status.send_modify(|s| s.phase = Phase::Ended(Ended::Failed(error)));
            return;
        };
        let mode = match Mode::of(&spec) {
            Ok(mode) => mode,
            Err(reason) => {
                status.send_modify(|s| s.phase = Phase::Ended(Ended::Refused(reason.into())));
                return;
            }
        };
        let worker = self.worker_for(&spec);
        let engine = engine(&spec, &mode, self.client, session_number, replay);
        let volume = Volume {
            index,
            name: spec.name.clone(),
            id: spec.volume,
            client: self.client,
            key: self.key,
            ticket: TicketCache::default(),
            node: spec.node,
            zone: OnceLock::new(),
            force: spec.force,
            first_open: spec.first_open,
            mode,
            trace: spec.trace,
            members: self.members.clone(),
            worker: self.senders[worker].clone(),
            disks: Mutex::default(),
            granted_epoch: AtomicU64::new(0),
            granted_at: AtomicU64::new(0),
            closed_epoch: AtomicU64::new(0),
            returns,
        };
        let setup = VolumeSetup {
            index,
            volume: volume.id,
            name: spec.name,
            endpoint: spec.endpoint,
            read_only: spec.read_only || spec.snapshot.is_some(),
            share: volume.mode.multi_attach().and(spec.share),
            loss_note: spec.loss_note,
            engine,
        };
        let served = Served {
            volume: Arc::new(volume),
            worker,
            session_number,
            status,
            tasks: JoinSet::new(),
            watching: false,
        };
        let sender = served.volume.worker.clone();
        self.served.insert(index, served);
        if !sender.send(ToWorker::Add(Box::new(setup))).await
            && let Some(served) = self.served.remove(&index)
        {
            end(&served, Ended::Failed(BROKEN.into()));
        }
        if placed.send(worker).is_err() {
            // The open was cancelled, so no handle exists that could close the volume.
            sender.send(ToWorker::Close { index }).await;
        }
    }

    /// The worker with the fewest volumes. A volume that is open already goes to the same worker,
    /// which refuses it: two sessions must not share one client id.
    ///
    /// A volume and each of its snapshots need different workers, because a disk link tells replies
    /// and tickets apart by volume id.
    fn worker_for(&self, spec: &OpenSpec) -> usize {
        let wanted = (spec.volume, spec.snapshot.map(|s| s.id));
        let same = self
            .served
            .values()
            .find(|s| (s.volume.id, s.volume.mode.snapshot()) == wanted);
        let load = |worker: &usize| {
            let own = self.served.values().filter(|s| s.worker == *worker);
            (own.clone().any(|s| s.volume.id == spec.volume), own.count())
        };
        same.map(|s| s.worker)
            .or_else(|| (0..self.senders.len()).min_by_key(load))
            .unwrap_or(0)
    }

    /// What a worker served that has ended ends, too; the others go on, until their owner has left them in good order.
    fn lose(&mut self, worker: usize) {
        let all = std::mem::take(&mut self.served).into_iter();
        let (lost, others): (BTreeMap<_, _>, BTreeMap<_, _>) =
            all.partition(|(_, served)| served.worker == worker);
        self.served = others;
        for served in lost.values() {
            end(served, Ended::Failed(BROKEN.into()));
        }
        if let Some(broken) = self.broken.take() {
            // Not everybody wants to know.
            let _ = broken.send(());
        }
    }

    async fn message(&mut self, message: FromWorker) {
        match message {
            FromWorker::Metadata { index, request } => self.metadata(index, request),
            FromWorker::Resolve {
                worker,
                disk,
                address,
            } => {
                let Some(sender) = self.senders.get(worker).cloned() else {
                    return;
                };
                tokio::spawn(async move {
                    let address = match tokio::net::lookup_host(&address).await {
                        Ok(mut found) => found.next().ok_or_else(|| "no address".to_owned()),
                        Err(error) => Err(error.to_string()),
                    };
                    sender.send(ToWorker::Resolved { disk, address }).await;
                });
            }
            FromWorker::Outdated { index } => {
                if let Some(served) = self.served.get(&index) {
                    served.volume.ticket.refused(Instant::now());
                }
            }
            FromWorker::Listening { index, address } => {
                let Some(served) = self.served.get(&index) else {
                    return;
                };
                let name = &served.volume.name;
                match address {
                    Some(address) => tracing::info!(volume = name, %address, "listening"),
                    None => tracing::info!(volume = name, "listening"),
                }
            }
            FromWorker::Reachable { index, address } => {
                let served = self.served.get(&index);
                if let Some(own) = served.and_then(|s| s.volume.mode.multi_attach()) {
                    // It is told once.
                    let _ = own.address.set(address);
                }
            }
            FromWorker::Serving { index, size_bytes } => {
                if let Some(served) = self.served.get(&index) {
                    if served.status.borrow().phase == Phase::Opening {
                        tracing::info!(volume = served.volume.name, "open and served");
                    }
                    let epoch = served.volume.granted_epoch.load(Ordering::Relaxed);
                    let granted_at = served.volume.granted_at.load(Ordering::Relaxed);
                    served.status.send_modify(|s| {
                        s.phase = Phase::Serving;
                        s.size_bytes = size_bytes;
                        s.epoch = Epoch(epoch);
                        s.granted_at = Time(granted_at);
                    });
                }
            }
            FromWorker::Connections { index, count } => {
                if let Some(served) = self.served.get(&index) {
                    served.status.send_modify(|s| s.connections = count);
                }
            }
            FromWorker::Stopped { index, reason } => {
                if let Some(served) = self.served.remove(&index) {
                    stopped(&served, reason);
                }
            }
            FromWorker::Abandoned { index } => {
                if let Some(served) = self.served.remove(&index) {
                    tracing::info!(
                        volume = served.volume.name,
                        "abandoned the volume without closing it"
                    );
                    end(&served, Ended::Abandoned);
                }
            }
            FromWorker::Broken { worker } => self.lose(worker),
            FromWorker::Failed { index, error } => {
                if let Some(served) = self.served.remove(&index) {
                    let volume = &served.volume.name;
                    tracing::error!(volume, error, "cannot serve the volume: check its socket");
                    end(&served, Ended::Failed(error));
                }
            }
        }
    }

    fn metadata(&mut self, index: usize, request: MetadataRequest) {
        let Some(served) = self.served.get_mut(&index) else {
            return;
        };
        // Finished tasks are cleared away, so that the set stays small.
        while served.tasks.try_join_next().is_some() {}
        let volume = served.volume.clone();
        // The first question of a session, whatever it is.
        let opens = match request {
            MetadataRequest::Open | MetadataRequest::Join | MetadataRequest::Share { .. } => true,
            MetadataRequest::Confirm => volume.mode.snapshot().is_some(),
            _ => false,
        };
        if opens && !served.watching {
            served.watching = true;
            served
                .tasks
                .spawn(async move { volume.open_and_watch(request).await });
        } else {
            served
                .tasks
                .spawn(async move { volume.answer(request).await });
        }
    }
}

fn engine(
    spec: &OpenSpec,
    mode: &Mode,
    client: ClientId,
    session_number: u16,
    replay: Replay,
) -> Box<dyn VolumeEngine + Send> {
    let mut config = SessionConfig::new(spec.volume, client);
    config.retained_bytes_max *= Resources::available().write_buffer_factor();
    config.node = spec.node;
    config.session_number = session_number;
    config.read_only = spec.read_only || spec.snapshot.is_some();
    config.snapshot = spec.snapshot.map(|s| s.source);
    config.trust_suspects = spec.trust_suspects;
    config.resumed = spec.resumed;
    config.cares = spec.care;
    config.untold_loss = has_unreported_loss(spec);
    match mode.multi_attach() {
        Some(_) => Box::new(Sharer::new(config, clock::now()).with_replay(replay)),
        None => Box::new(Session::new(config, clock::now())),
    }
}

/// Whether the last process left it to this one to tell the volume's users of a loss.
fn has_unreported_loss(spec: &OpenSpec) -> bool {
    let Some(note) = &spec.loss_note else {
        return false;
    };
    if spec.resumed {
        return note.is_there();
    }
    // It was about the users of another device, and the next process would tell those of this one.
    if let Err(error) = note.remove() {
        tracing::error!(volume = spec.name, %error, "cannot remove an outdated data-loss marker; check the state directory");
    }
    false
}

fn end(served: &Served, ended: Ended) {
    served.status.send_modify(|s| {
        s.connections = 0;
        s.phase = Phase::Ended(ended);
    });
}

fn stopped(served: &Served, reason: StopReason) {
    let volume = &served.volume.name;
    let ended = match reason {
        StopReason::Closed => {
            tracing::info!(volume, "closed");
            let epoch = served.volume.closed_epoch.load(Ordering::Relaxed);
            Ended::Closed { epoch }
        }
        StopReason::Superseded => Ended::Superseded,
        StopReason::SetAside => Ended::SetAside,
        StopReason::OpenRefused(reason) => Ended::Refused(reason),
        StopReason::Deleted => Ended::Deleted,
    };
    match &ended {
        Ended::Closed { .. } => {}
        // Whoever can be set aside opens it again by itself.
        Ended::SetAside => {
            tracing::warn!(volume, why = %ended, "volume is temporarily unavailable; dropping its connections");
        }
        _ => {
            tracing::error!(volume, why = %ended, "stopped serving a volume; its connections are dropped");
        }
    }
    end(served, ended);
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::time::Duration;

    use ashlar_proto::ids::VolumeId;
    use ashlar_proto::ticket::Signer;

    use super::super::messages::Endpoint;
    use super::*;
    use crate::client::worker::handle::{WorkerConfig, spawn_worker};
    use crate::client::{Host, HostConfig};

    /// Begins to open a volume, which never comes to it: no metadata answer.
    async fn open(opens: &mpsc::Sender<Box<Open>>, index: usize) -> watch::Receiver<VolumeStatus> {
        let (status, watcher) = watch::channel(VolumeStatus {
            phase: Phase::Opening,
            size_bytes: 0,
            epoch: Epoch(0),
            granted_at: Time(0),
            connections: 0,
        });
        let id = VolumeId([index as u8 + 1; 16]);
        let (placed, worker) = oneshot::channel();
        let open = Open {
            replay: Replay::default(),
            index,
            placed,
            spec: OpenSpec::new(id, format!("v{index}"), Endpoint::Given),
            status,
            returns: Arc::default(),
        };
        assert!(opens.send(Box::new(open)).await.is_ok());
        worker.await.unwrap();
        watcher
    }

    #[tokio::test]
    async fn a_handle_reaches_its_volume_after_others_have_ended() {
        let config = HostConfig {
            metadata: vec!["127.0.0.1:9".into()],
            tls: None,
            client: ClientId::generate(),
            threads: 2,
            local_sockets: None,
            close_timeout: Duration::from_secs(1),
        };
        let (host, _threads) = Host::start(config).unwrap();
        for _ in 0..3 {
            let spec = OpenSpec::new(VolumeId::generate(), "v".into(), Endpoint::Given);
            let hosted = host.open(spec).await;
            hosted.abandon().await;
            let ended = tokio::time::timeout(Duration::from_secs(60), hosted.ended());
            assert!(ended.await.is_ok(), "the request went to another worker");
        }
    }

    #[tokio::test]
    async fn a_worker_that_ends_takes_its_own_volumes_with_it_and_it_is_told() {
        let (client, signer) = (ClientId::generate(), Signer::from_seed(&[1; 32]));
        let (key, signer) = (signer.public(), Arc::new(signer));
        let (told, inbox) = mpsc::channel(16);
        let workers = [0, 1].map(|number| {
            let config = WorkerConfig {
                number,
                client,
                signer: signer.clone(),
                drain_timeout: Duration::from_secs(1),
                local_sockets: None,
                tls: None,
            };
            spawn_worker(config, told.clone()).unwrap().sender()
        });
        let members = Members::new(&["127.0.0.1:9".into()], None).unwrap();
        let (opens, asked) = mpsc::channel(1);
        let (broken, is_broken) = oneshot::channel();
        let senders = workers.to_vec();
        let control = Control::new((client, key), members, senders, inbox, asked, broken);
        tokio::spawn(control.run());

        let (other, lost) = (open(&opens, 0).await, open(&opens, 1).await);
        // The same volume as index 1.
        let mut twice = open(&opens, 257).await;
        let is_refused = |s: &VolumeStatus| matches!(&s.phase, Phase::Ended(Ended::Failed(why)) if why.contains("already served"));
        twice.wait_for(is_refused).await.unwrap();
        told.send(FromWorker::Broken { worker: 1 }).await.unwrap();
        is_broken.await.unwrap();
        let failed = |s: &VolumeStatus| matches!(s.phase, Phase::Ended(Ended::Failed(_)));
        assert!(failed(&lost.borrow()) && !failed(&other.borrow()));

        // Nobody waits for what is opened there later.
        workers[1].send(ToWorker::Abandon { index: 1 }).await;
        while workers[1].send(ToWorker::Shutdown).await {
            tokio::task::yield_now().await;
        }
        let mut late = open(&opens, 3).await;
        assert!(late.wait_for(failed).await.is_ok());
    }
}
