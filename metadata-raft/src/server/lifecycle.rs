//! Start-up and shutdown of a member, its gRPC server and its background tasks.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ashlar_platform::grpc::{GuardLayer, Incoming};
use ashlar_platform::level;
use ashlar_platform::os::clock as monotonic;
use ashlar_platform::unstable::ClusterCheckLayer;
use ashlar_proto::rpc::metadata::backup_key_record_server::BackupKeyRecordServer;
use ashlar_proto::rpc::metadata::metadata_server::MetadataServer;
use ashlar_proto::rpc::raft::raft_server::RaftServer as RaftService;
use ashlar_proto::unstable::control::disks_server::DisksServer;
use ashlar_proto::unstable::control::locks_server::LocksServer;
use ashlar_proto::unstable::control::schedules_server::SchedulesServer;
use ashlar_proto::unstable::control::shares_server::SharesServer;
use ashlar_proto::unstable::control::upgrade_server::UpgradeServer;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::Server;

use super::backup_key_record::KeyRecord;
use super::bootstrap::{self, join_cluster};
use super::data_directory::{self, DataDirectory};
use super::member::Member;
use super::metrics::report_health;
use super::options::Options;
use super::role_tracker::follow_role;
use super::{large_probes, monitor, overviews};
use crate::backup;
use crate::clock::{Timekeeper, wall_ms};
use crate::consensus::peers::{MESSAGE_BYTES_MAX, Peers};
use crate::consensus::role::Role;
use crate::consensus::{Consensus, Startup};
use crate::context::Context;
use crate::leader::ticket_issuer::TicketIssuer;
use crate::raft::codec::VALUE_BYTES_MAX;
use crate::raft::config::raft_config;
use crate::raft::elections;
use crate::raft::network::NetworkFactory;
use crate::raft::server::{Admission, RaftServer};
use crate::raft::state_machine::{Shared, StateMachine};
use crate::raft::timers::{self, Contact};
use crate::raft::types::Raft;
use crate::raft::vitals::{STALL, Vitals};
use crate::reconcilers::cluster::{
    departed, events, feature_level, io_history, joint_consensus, member_addresses,
    metadata_backup, node_gc, ticket_keys,
};
use crate::reconcilers::schedule;
use crate::reconcilers::volume::{
    evict, idle, locks, offline_rebuild, rebuild, relocate, scrub, snapshot_gc, trash,
};
use crate::rpc::service::Service;

/// Time for open calls to end when the process stops.
const STOP_DEADLINE: Duration = Duration::from_secs(2);

/// Time for a stopping leader to commit its last events.
const EVENTS_DEADLINE: Duration = Duration::from_millis(500);

/// Why a member cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory or the listener.
    #[error("{what}: {source}")]
    Io {
        /// The failed operation.
        what: String,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// The options are inconsistent.
    #[error("{0}")]
    Configuration(String),
    /// Raft failed to start.
    #[error("cannot start Raft: {0}")]
    Raft(String),
    /// The member was not admitted.
    #[error("{0}")]
    Refused(String),
    /// The member failed while running.
    #[error(
        "this member has failed: {0}; check whether its disk is full or faulty, then start it \
         again"
    )]
    Ended(String),
}

impl StartError {
    /// Whether member `id` was refused because its data are lost or outdated. It can join again
    /// under another id.
    pub fn needs_new_id(&self, id: u64) -> bool {
        let causes = [
            bootstrap::data_lost_message(id),
            bootstrap::data_outdated_message(id),
        ];
        matches!(self, Self::Refused(why) if causes.contains(why))
    }
}

pub(super) fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> StartError {
    let what = what.into();
    move |source| StartError::Io { what, source }
}

/// A running member.
pub struct Running {
    /// The member.
    pub member: Arc<Member>,
    /// The bound address.
    pub address: SocketAddr,
    role: watch::Sender<Role>,
    admission: watch::Receiver<Admission>,
    tasks: Vec<JoinHandle<()>>,
    server: JoinHandle<()>,
}

/// Like [`Running::start`], with the settings that the released [`Options`] cannot take.
///
/// # Errors
/// See [`StartError`].
pub async fn start_member(options: Options, holds_level: bool) -> Result<Running, StartError> {
    Running::start_with(options, holds_level).await
}

impl Running {
    /// Opens the data directory, starts consensus and serves.
    pub async fn start(options: Options) -> Result<Self, StartError> {
        Self::start_with(options, false).await
    }

    async fn start_with(options: Options, holds_level: bool) -> Result<Self, StartError> {
        if options.id == 0 {
            return Err(StartError::Configuration("--id must not be 0".to_owned()));
        }
        if !options.bootstrap.is_empty() && !options.bootstrap.contains_key(&options.id) {
            return Err(StartError::Configuration(
                "--bootstrap must include this member".to_owned(),
            ));
        }
        let data = &options.data;
        ashlar_platform::private::create_dir(data)
            .map_err(io_error(format!("cannot create {}", data.display())))?;
        level::check_directory(data).map_err(io_error(data.display().to_string()))?;
        check_identity(&options)?;
        let log = data.join("log");
        let vitals = Arc::new(Vitals::default());
        let DataDirectory {
            log: store,
            snapshots: directory,
            record,
        } = data_directory::open(&options, &vitals)?;
        // No earlier, because any file makes the directory count as a member's data.
        ashlar_platform::grpc::remember_addresses_in(data);
        for address in options.bootstrap.values() {
            // This starts the lookups. The first request reports a malformed address.
            let _ = crate::raft::network::channel(address, options.tls.as_ref());
        }
        let is_recovering = record.recovery.is_some();
        let timekeeper = Timekeeper::new(monotonic::now(), wall_ms().max(record.unix_ms));
        timekeeper.publish();
        let snapshots = data.join("snapshots");
        let machine = StateMachine::open(directory.clone())
            .map_err(io_error(snapshots.display().to_string()))?;
        let shared = machine.shared();
        let in_log = || io_error(log.display().to_string());
        let why_not =
            bootstrap::startup_refusal(&options, &store, machine.has_snapshot(), is_recovering);
        if let Some(why) = why_not.map_err(in_log())? {
            return Err(StartError::Refused(why));
        }
        let startup = Startup {
            to_recover: options.to_recover,
            had_empty_log: !is_recovering && !store.has_decisions().map_err(in_log())?,
        };
        let (admission, admission_receiver) = watch::channel(Admission::Asking);
        let listener = TcpListener::bind(options.listen)
            .await
            .map_err(io_error(format!("cannot listen on {}", options.listen)))?;
        let address = listener.local_addr().map_err(io_error("listener"))?;
        let mut config =
            raft_config(options.tuning).map_err(|e| StartError::Configuration(e.to_string()))?;
        Arc::make_mut(&mut config).enable_elect = !is_recovering;
        let network = NetworkFactory::new(shared.clone(), options.tls.clone())
            .with_configured_addresses(options.bootstrap.clone())
            .with_vitals(vitals.clone());
        let raft = Raft::new(options.id, config, network, store.clone(), machine)
            .await
            .map_err(|e| log_error(&shared).unwrap_or_else(|| StartError::Raft(e.to_string())))?;

        let (role, role_receiver) = watch::channel(Role::default());
        let consensus = Consensus::new(
            options.id,
            raft.clone(),
            shared.clone(),
            role_receiver,
            startup,
        )
        .with_vitals(vitals.clone());
        let cx = Context::new(
            consensus,
            Peers::new(options.tls.clone()),
            TicketIssuer::new(options.tickets),
            options.replace_after,
        );
        cx.holds_level.store(holds_level, Ordering::Relaxed);
        let member = Arc::new(Member {
            id: options.id,
            context: cx.clone(),
        });
        let contact = Arc::new(Contact::new(Instant::now()));
        let raft_server = RaftServer::new(
            options.id,
            raft.clone(),
            shared,
            directory,
            admission_receiver.clone(),
            contact.clone(),
        )
        .with_vitals(vitals.clone());
        let keys = KeyRecord::new(cx.clone(), options.data.clone());
        let server = serve(listener, cx.clone(), raft_server, keys.clone());
        let advertise = options
            .advertise
            .clone()
            .unwrap_or_else(|| address.to_string());
        // Boxed, so that tokio's task code is compiled once.
        let tasks: Vec<BoxFuture<'static, ()>> = vec![
            Box::pin(elections::pace_candidacy(raft.clone(), vitals.clone())),
            Box::pin(elections::release_followers(raft.clone(), vitals)),
            Box::pin(monitor::watch_disk(
                cx.clone(),
                store.clone(),
                options.data.clone(),
            )),
            Box::pin(monitor::watch_members(cx.clone(), timekeeper)),
            Box::pin(large_probes::run(cx.clone())),
            Box::pin(overviews::run(cx.clone())),
            Box::pin(timers::run(options.id, raft, contact.clone())),
            Box::pin(follow_role(cx.clone(), role.clone(), contact)),
            Box::pin(joint_consensus::run(cx.clone())),
            Box::pin(member_addresses::run(cx.clone(), options.bootstrap.clone())),
            Box::pin(rebuild::run(cx.clone())),
            Box::pin(relocate::run(
                cx.clone(),
                options.replace_after,
                options.local_after,
            )),
            Box::pin(idle::run(cx.clone())),
            Box::pin(node_gc::run(cx.clone(), options.forget_after)),
            Box::pin(departed::run(cx.clone())),
            Box::pin(offline_rebuild::run(cx.clone())),
            Box::pin(evict::run(cx.clone(), options.replace_after)),
            Box::pin(locks::run(cx.clone())),
            Box::pin(scrub::run(cx.clone(), options.scrub_interval)),
            Box::pin(snapshot_gc::run(cx.clone())),
            Box::pin(trash::run(cx.clone(), Some(options.data.clone()))),
            Box::pin(io_history::run(cx.clone())),
            Box::pin(events::run(cx.clone())),
            Box::pin(ticket_keys::run(cx.clone())),
            Box::pin(keys.replicate()),
            Box::pin(schedule::run(cx.clone())),
            Box::pin(schedule::classes::run(cx.clone())),
            Box::pin(metadata_backup::run(cx.clone(), options.backups.clone())),
            Box::pin(feature_level::run(cx.clone(), options.data.clone())),
            Box::pin(join_cluster(
                cx.clone(),
                options,
                advertise,
                store,
                admission,
                record.recovery,
            )),
        ];
        let tasks = tasks.into_iter().map(tokio::spawn).collect();
        tracing::info!(id = member.id, %address, "metadata member started");
        Ok(Self {
            member,
            address,
            role,
            admission: admission_receiver,
            tasks,
            server,
        })
    }

    /// Returns when this member has failed for good. The caller must then stop it.
    pub async fn ended(&self) -> StartError {
        let consensus = &self.member.context.consensus;
        tokio::select! {
            why = self.refused() => why,
            why = consensus_ended(consensus.raft()) => {
                log_error(consensus.shared()).unwrap_or(StartError::Ended(why))
            }
        }
    }

    /// Returns only if admission is refused.
    async fn refused(&self) -> StartError {
        let mut admission = self.admission.clone();
        let refused = admission.wait_for(|a| matches!(a, Admission::Refused(_)));
        let refused = refused.await.ok().map(|a| a.clone());
        match refused {
            Some(Admission::Refused(why)) => StartError::Refused(why),
            _ => pending().await,
        }
    }

    /// Transfers the leadership, finishes open calls and stops.
    pub async fn stop(self) {
        let consensus = &self.member.context.consensus;
        let _ = tokio::time::timeout(EVENTS_DEADLINE, events::commit(consensus)).await;
        consensus.step_down().await;
        self.finish().await;
    }

    /// Stops like a crash, except that other threads may finish their writes.
    pub async fn kill(self) {
        self.server.abort();
        self.finish().await;
    }

    async fn finish(mut self) {
        self.role.send_modify(|r| r.stopping = true);
        for task in &self.tasks {
            task.abort();
        }
        let shutdown = self.member.context.consensus.raft().shutdown();
        match tokio::time::timeout(STALL, shutdown).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "raft did not stop cleanly"),
            Err(_) => tracing::error!("raft did not stop in time; check this member's disk"),
        }
        if tokio::time::timeout(STOP_DEADLINE, &mut self.server)
            .await
            .is_err()
        {
            self.server.abort();
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.role.send_modify(|r| r.stopping = true);
    }
}

/// The error of a member that has stopped at a log entry (X2). Its disk is not the cause.
fn log_error(shared: &Shared) -> Option<StartError> {
    let source = io::Error::new(io::ErrorKind::InvalidData, shared.stop_reason()?);
    Some(io_error("cannot apply the Raft log")(source))
}

/// Returns when Raft has stopped, as after a failed log or snapshot write. It never restarts.
async fn consensus_ended(raft: &Raft) -> String {
    // The full metrics have the cause, but would wake the main thread on every heartbeat.
    let mut metrics = raft.server_metrics();
    while metrics.changed().await.is_ok() {}
    let running = raft.metrics().borrow_watched().running_state.clone();
    match running {
        Err(why) => why.to_string(),
        Ok(()) => "Raft has stopped".to_owned(),
    }
}

/// Binds the directory to one member id, so that no other adopts its votes. An empty id file, left
/// by a power loss during the first start, counts as missing.
fn check_identity(options: &Options) -> Result<(), StartError> {
    let path = options.data.join("id");
    match std::fs::read_to_string(&path) {
        Ok(text) if text.trim() == options.id.to_string() => Ok(()),
        Ok(text) if !text.trim().is_empty() => Err(StartError::Configuration(format!(
            "{} belongs to member {}, not {}",
            options.data.display(),
            text.trim(),
            options.id
        ))),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io_error(path.display().to_string())(error))
        }
        Ok(_) | Err(_) => backup::save(&path, options.id.to_string().as_bytes())
            .map_err(io_error(path.display().to_string())),
    }
}

fn serve(
    listener: TcpListener,
    cx: Arc<Context>,
    raft: RaftServer,
    keys: KeyRecord,
) -> JoinHandle<()> {
    let mut stopping = cx.consensus.watch_role();
    let (health, health_service) = tonic_health::server::health_reporter();
    let reporting = report_health(cx.clone(), health);
    let tls = cx.peers.tls().cloned();
    let member = cx.clone();
    let cluster_check = ClusterCheckLayer(Arc::new(move || member.consensus.member_of()));
    let disk_service = DisksServer::new(Service(cx.clone()));
    let lock_service = LocksServer::new(Service(cx.clone()));
    let schedule_service = SchedulesServer::new(Service(cx.clone()));
    let share_service = SharesServer::new(Service(cx.clone()));
    let upgrade = UpgradeServer::new(Service(cx.clone()));
    let metadata = MetadataServer::new(Service(cx)).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let raft = RaftService::new(raft)
        .max_decoding_message_size(VALUE_BYTES_MAX)
        .max_encoding_message_size(VALUE_BYTES_MAX);
    let incoming = Incoming::new(listener, tls);
    tokio::spawn(async move {
        let stop = async move {
            // A closed channel is a stop, too.
            let _ = stopping.wait_for(|r| r.stopping).await;
        };
        let serving = Server::builder()
            .layer(cluster_check)
            .layer(GuardLayer)
            .add_service(health_service)
            .add_service(metadata)
            .add_service(upgrade)
            .add_service(schedule_service)
            .add_service(share_service)
            .add_service(lock_service)
            .add_service(disk_service)
            .add_service(raft)
            .add_service(BackupKeyRecordServer::new(keys))
            .serve_with_incoming_shutdown(incoming, stop);
        let served = tokio::select! {
            served = serving => served,
            never = async { reporting.await; pending::<Infallible>().await } => match never {},
        };
        if let Err(error) = served {
            tracing::error!(%error, "the gRPC server has stopped");
        }
    })
}
