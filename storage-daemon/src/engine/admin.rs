//! What the daemon itself asks of a disk's engine: how it fares, dropping replicas, stopping.

use std::collections::BTreeSet;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{Epoch, VolumeId};
use ashlar_proto::wire::Status;

use super::completions::status_of;
use super::{
    AdminReply, AdminRequest, BlockList, ChunkStore, DiskEngine, EngineCommand, EngineStatus, Life,
    ReplicaStatus, Stage, Work,
};
use crate::store::{ReplicaInfo, StoreError, StoreReply, StoreRequest};

impl<S: ChunkStore> DiskEngine<S> {
    pub(super) fn on_admin(
        &mut self,
        now: Time,
        tag: u64,
        request: AdminRequest,
        out: &mut Vec<EngineCommand>,
    ) {
        match request {
            AdminRequest::Status => {
                self.ask(now, Work::Status { tag }, StoreRequest::Stats, out);
            }
            AdminRequest::AllowFormat2 => {
                self.store.allow_format_2();
                self.on_admin(now, tag, AdminRequest::Status, out);
            }
            AdminRequest::AllowFormat3 => {
                self.store.allow_format_3();
                self.on_admin(now, tag, AdminRequest::Status, out);
            }
            AdminRequest::ListReplicas => {
                self.ask(now, Work::List { tag }, StoreRequest::ListReplicas, out);
            }
            AdminRequest::DropReplica { volume, epoch } => {
                let reply = match self.drop_replica(now, tag, volume, epoch, out) {
                    Ok(true) => return,
                    Ok(false) => AdminReply::Dropped,
                    Err(status) => AdminReply::Refused(status),
                };
                out.push(EngineCommand::Admin { tag, reply });
            }
            AdminRequest::Fence { volumes, epoch } => {
                let reply = match self.fence_unasked(now, &volumes, epoch, out) {
                    Ok(()) => AdminReply::Fencing,
                    Err(status) => AdminReply::Refused(status),
                };
                out.push(EngineCommand::Admin { tag, reply });
            }
            AdminRequest::PutLayers { volume, layers } => {
                let known = self.replicas.get(&volume).is_some_and(|r| !r.dropping);
                let refused = match self.refusal() {
                    None if known => None,
                    None => Some(Status::UnknownVolume),
                    refused => refused,
                };
                if let Some(status) = refused {
                    let reply = AdminReply::Refused(status);
                    return out.push(EngineCommand::Admin { tag, reply });
                }
                let request = StoreRequest::PutLayers { volume, layers };
                self.ask(now, Work::Layers { tag }, request, out);
            }
            AdminRequest::Flatten { volume, asked } => {
                let request = StoreRequest::Flatten { volume, asked };
                self.ask(now, Work::Flatten { tag }, request, out);
            }
            AdminRequest::ListBlocks(list) => {
                if let Err(status) = self.admit_list(&list) {
                    let reply = AdminReply::Refused(status);
                    return out.push(EngineCommand::Admin { tag, reply });
                }
                let BlockList {
                    volume,
                    epoch,
                    order,
                } = list;
                let work = Work::Blocks { tag, volume, epoch };
                self.ask(now, work, StoreRequest::ListBlocks { volume, order }, out);
            }
            AdminRequest::CountSpace { volume, order } => {
                let request = StoreRequest::CountSpace { volume, order };
                self.ask(now, Work::Space { tag }, request, out);
            }
            AdminRequest::Trust(trust) => {
                self.ticket_check.trust(trust, now);
                let reply = AdminReply::Trusting;
                out.push(EngineCommand::Admin { tag, reply });
            }
            AdminRequest::SetWeights(weights) => {
                self.scheduler.set_weights(weights);
                let reply = AdminReply::Weighted;
                out.push(EngineCommand::Admin { tag, reply });
            }
            AdminRequest::Stop => {
                if matches!(self.life, Life::Opening | Life::Serving) {
                    self.life = Life::Stopping(false);
                    self.cancel_pulls(now, |_, _| true, out);
                }
                out.push(EngineCommand::Admin {
                    tag,
                    reply: AdminReply::Stopping,
                });
                if matches!(self.life, Life::Failed(_) | Life::Stopped) {
                    out.push(EngineCommand::Stopped);
                }
            }
        }
    }

    /// Fences replicas as a client would that has no connection and needs no answer. Those that have the fence are passed over,
    /// so that asking again is cheap.
    fn fence_unasked(
        &mut self,
        now: Time,
        volumes: &[VolumeId],
        epoch: Epoch,
        out: &mut Vec<EngineCommand>,
    ) -> Result<(), Status> {
        if let Some(status) = self.refusal() {
            return Err(status);
        }
        for &volume in volumes {
            let Some(replica) = self.replicas.get(&volume).filter(|r| !r.dropping) else {
                continue;
            };
            let (durable, raised) = (replica.fence, self.fence_of(volume));
            // One that was raised, and is not on its way to the disk, was refused there: too many others were.
            let is_coming = raised >= epoch && self.fencing.in_flight(volume) > 0;
            if durable < epoch && !is_coming {
                self.raise_unasked(now, volume, durable, raised.max(epoch), out)?;
            }
        }
        Ok(())
    }

    /// Whether blocks may be listed. Snapshots were flushed everywhere: another incarnation has them still (S10).
    fn admit_list(&self, list: &BlockList) -> Result<(), Status> {
        if let Some(status) = self.refusal() {
            return Err(status);
        }
        if self.replicas.get(&list.volume).is_none_or(|r| r.dropping) {
            return Err(Status::UnknownVolume);
        }
        if list.epoch < self.fence_of(list.volume) {
            return Err(Status::Fenced);
        }
        Ok(())
    }

    /// A part of a list. A fence that was raised meanwhile may be a rebuild's, which changes layers.
    pub(super) fn blocks_listed(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        result: Result<StoreReply, StoreError>,
    ) -> AdminReply {
        match result {
            Ok(_) if epoch < self.fence_of(volume) => AdminReply::Refused(Status::Fenced),
            Ok(StoreReply::Blocks(runs)) => AdminReply::Blocks(runs),
            Ok(_) => AdminReply::Refused(Status::Invalid),
            Err(error) => AdminReply::Refused(status_of(&error)),
        }
    }

    /// Starts dropping a replica; false if there is none.
    fn drop_replica(
        &mut self,
        now: Time,
        tag: u64,
        volume: VolumeId,
        epoch: Epoch,
        out: &mut Vec<EngineCommand>,
    ) -> Result<bool, Status> {
        if let Some(status) = self.refusal() {
            return Err(status);
        }
        let fence = self.fence_of(volume);
        let Some(replica) = self.replicas.get(&volume) else {
            // One may be on its way to the disk.
            return match self.fencing.in_flight(volume) {
                0 => Ok(false),
                _ => Err(Status::Busy),
            };
        };
        if fence > epoch {
            return Err(Status::Fenced);
        }
        if replica.dropping {
            return Err(Status::Busy);
        }
        self.forget_pulls(now, volume, out);
        if self.fencing.in_flight(volume) > 0 {
            // Somebody still uses it; the next heartbeat asks again.
            return Err(Status::Busy);
        }
        if let Some(replica) = self.replicas.get_mut(&volume) {
            replica.dropping = true;
        }
        self.ask(
            now,
            Work::Drop { tag, volume, epoch },
            StoreRequest::DropReplica { volume },
            out,
        );
        Ok(true)
    }

    pub(super) fn status(&self) -> EngineStatus {
        EngineStatus {
            identity: self.identity,
            store: self.last_stats,
            counters: self.counters,
            connections: self.connections.len() as u32,
            connections_bare: self.connections.values().filter(|c| c.pass.bare).count() as u32,
            clients: (self.connections.values().filter_map(|c| c.pass.client())).collect(),
            layers: self.last_layers.clone(),
            pulls: Vec::new(),
            needs_scrub: Vec::new(),
            failure: match &self.life {
                Life::Failed(message) => Some(message.clone()),
                _ => None,
            },
            hung: false,
            volumes: self.held(),
        }
    }

    /// Volumes with a replica, and those that are about to have one: whoever heard that there is none would never have it dropped, if it is
    /// not wanted any more when it is there.
    fn held(&self) -> Vec<(VolumeId, Epoch)> {
        let coming = self.table.values().filter_map(|work| match work {
            Work::Client(client) if matches!(client.stage, Stage::Fence) => Some(client.volume),
            _ => None,
        });
        let all: BTreeSet<VolumeId> = self.replicas.keys().copied().chain(coming).collect();
        let fenced = |volume| (volume, self.fence_of(volume));
        all.into_iter().map(fenced).collect()
    }

    pub(super) fn describe(&self, now: Time, list: Vec<ReplicaInfo>) -> Vec<ReplicaStatus> {
        list.into_iter()
            .map(|info| ReplicaStatus {
                pull: self.pull_summary(info.volume),
                pace: self.pull_pace(info.volume, now),
                info,
            })
            .collect()
    }

    /// While stopping: closes the store when nothing is under way any more.
    pub(super) fn shut_down_if_drained(&mut self, now: Time, out: &mut Vec<EngineCommand>) {
        if self.life == Life::Stopping(false) && self.identity.is_some() && self.table.len() == 0 {
            self.life = Life::Stopping(true);
            self.ask(now, Work::Shutdown, StoreRequest::Shutdown, out);
        }
    }
}
