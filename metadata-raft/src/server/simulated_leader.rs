//! One term of a leader for the simulator's short runs: the production handlers and reconcilers,
//! as in `simulated`, but without Raft. The caller replicates the commands.
//!
//! Invariants:
//! - It starts no task. Its futures need tokio's timers, and run only when the caller polls them.
//! - A command commits at once, so only a timer or another command makes a future wait.

use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tonic::Status;

use super::simulated::{LOCAL_AFTER, begin_term, keep_looking};
use crate::consensus::fault::Fault;
use crate::consensus::log::{ImmediateLog, Log};
use crate::consensus::role::Role;
use crate::context::Context;
use crate::leader::liveness::View;
use crate::model::{Answer, ChangeReplicas, Command, OpenVolume, Response, State, Volume};
use crate::raft::state_machine::{Shared, StateGuard};
use crate::reconcilers::volume::{offline_rebuild, rebuild, relocate, scrub};
use crate::rpc::cluster::{disks, heartbeat};
use crate::workflows::maintenance;

/// See the module.
pub struct SimulatedLeader {
    cx: Arc<Context>,
    log: Arc<ImmediateLog>,
    _role: watch::Sender<Role>,
}

impl SimulatedLeader {
    /// A leader that has `state`, and has heard nobody.
    pub fn new(state: State, term: u64, replace_after: Duration) -> Self {
        let log = Arc::<ImmediateLog>::default();
        let shared = Shared::without_raft(state);
        let (cx, _role) = begin_term(Log::Immediate(log.clone()), shared, term, replace_after);
        Self { cx, log, _role }
    }

    /// The replicated state.
    pub fn state(&self) -> StateGuard<'_> {
        self.cx.consensus.state()
    }

    /// Calls `look` with the state and what the leader has heard.
    pub fn with_view<T>(&self, look: impl FnOnce(&State, &View<'_>) -> T) -> T {
        self.cx.with_view(look)
    }

    /// The endpoints of a volume's disks.
    pub fn endpoints(&self, volume: &Volume) -> Vec<pb::DiskEndpoint> {
        self.cx.endpoints(&self.state(), volume)
    }

    /// Commits a command without a handler.
    pub fn commit(&self, command: Command) -> Response {
        self.log.commit(self.cx.consensus.shared(), command)
    }

    /// The commands that were committed since the last call, in order.
    pub fn take_committed(&self) -> Vec<Command> {
        self.log.take()
    }

    /// The loops that detect failures, start rebuilds and order maintenance attachments.
    pub fn rebuild_loops(&self) -> Vec<BoxFuture<'static, ()>> {
        vec![
            Box::pin(keep_looking(self.cx.clone())),
            Box::pin(rebuild::run(self.cx.clone())),
            Box::pin(offline_rebuild::run(self.cx.clone())),
        ]
    }

    /// The loop that moves replicas to other disks.
    pub fn relocation_loop(&self) -> BoxFuture<'static, ()> {
        let cx = self.cx.clone();
        Box::pin(relocate::run(cx, self.cx.replace_after, LOCAL_AFTER))
    }

    /// The loop that scrubs each volume after `interval`.
    pub fn scrub_loop(&self, interval: Duration) -> BoxFuture<'static, ()> {
        Box::pin(scrub::run(self.cx.clone(), Some(interval)))
    }

    /// Handles the Heartbeat RPC.
    pub async fn heartbeat(
        &self,
        request: pb::HeartbeatRequest,
    ) -> Result<pb::HeartbeatResponse, Status> {
        let response = heartbeat::heartbeat(&self.cx, request).await;
        response.map_err(status)
    }

    /// Handles the RegisterDisk RPC.
    pub async fn register_disk(
        &self,
        request: pb::RegisterDiskRequest,
    ) -> Result<pb::Disk, Status> {
        let response = disks::register_disk(&self.cx, request).await;
        response.map_err(status)
    }

    /// Handles the RemoveDisk RPC.
    pub async fn remove_disk(&self, request: pb::RemoveDiskRequest) -> Result<(), Status> {
        let response = disks::remove_disk(&self.cx, request).await;
        response.map(drop).map_err(status)
    }

    /// Ends a volume's maintenance attachment, as before an open or a revert.
    pub fn vacate(
        &self,
        volume: VolumeId,
        opener: Option<OpenVolume>,
    ) -> BoxFuture<'static, Result<(), Status>> {
        let cx = self.cx.clone();
        Box::pin(async move {
            let vacated = maintenance::vacate(&cx, volume, opener.as_ref()).await;
            vacated.map_err(status)
        })
    }

    /// The refusal of an exclusion, if the ChangeReplicas RPC would not propose it.
    pub async fn veto_exclusion(
        &self,
        change: &ChangeReplicas,
        reported: &[pb::ReplicaChange],
    ) -> Result<Option<Answer>, Status> {
        let veto = maintenance::veto_exclusion(&self.cx, change, reported).await;
        veto.map_err(status)
    }

    /// Requests that a daemon open a detached volume and close it cleanly.
    pub fn await_closed(&self, volume: VolumeId) {
        self.cx.leader.maintenance.await_closed(volume);
    }
}

fn status(fault: Fault) -> Status {
    match fault {
        Fault::Status(status) => *status,
        Fault::NotLeader => Status::unavailable("this member is not the leader"),
    }
}
