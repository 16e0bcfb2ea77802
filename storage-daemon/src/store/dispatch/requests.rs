//! Routing of requests to components.

use crate::store::api::{ReplicaInfo, StoreCommand, StoreError, StoreReply, StoreRequest};
use crate::store::index::replica::replica_info;
use crate::store::listing::execute_listing;
use crate::store::request::{Pending, respond};
use crate::store::updates::Updater;
use crate::store::updates::flush::execute_flush;
use crate::store::updates::queue::UpdateQueue;
use crate::store::{Phase, Store};

impl Store {
    #[inline]
    fn updates(&mut self) -> (&mut UpdateQueue, Updater<'_>) {
        let updater = Updater {
            device: &mut self.device,
            contents: &mut self.contents,
            loader: &mut self.loader,
            staging: &mut self.staging,
            reclaimer: &mut self.reclaimer,
            flattener: &self.jobs.flattener,
        };
        (&mut self.queue, updater)
    }

    pub(crate) fn on_request(
        &mut self,
        tag: u64,
        request: StoreRequest,
        out: &mut Vec<StoreCommand>,
    ) {
        let refusal = match &self.phase {
            Phase::Ready => None,
            Phase::Failed(error) => Some(error.clone()),
            Phase::Recovering(_) | Phase::Closing(_) | Phase::Closed => Some(StoreError::NotReady),
        };
        if let Some(error) = refusal {
            return respond(out, tag, Err(error));
        }
        self.execute(
            Pending {
                tag,
                request,
                verified: false,
                attempts: 0,
                sectors: 0,
                staged: Vec::new(),
                prefetched: None,
            },
            out,
        );
    }

    /// Runs a new or resumed request.
    pub(super) fn execute(&mut self, p: Pending, out: &mut Vec<StoreCommand>) {
        match &p.request {
            StoreRequest::Write { .. }
            | StoreRequest::Trim { .. }
            | StoreRequest::Repair { .. }
            | StoreRequest::Seal { .. }
            | StoreRequest::PullApply { .. } => self.execute_update(p, out),
            StoreRequest::Read { .. } => self.reads.execute(
                &mut self.device,
                &mut self.contents,
                &mut self.loader,
                p,
                out,
            ),
            StoreRequest::Collect { .. }
            | StoreRequest::Digest { .. }
            | StoreRequest::ChunkDigests { .. }
            | StoreRequest::ListBlocks { .. }
            | StoreRequest::CountSpace { .. } => execute_listing(
                &mut self.device,
                &mut self.contents,
                &mut self.loader,
                p,
                out,
            ),
            StoreRequest::Flush {
                volume,
                watermark,
                forget_below,
            } => {
                let (volume, watermark, forget) = (*volume, *watermark, *forget_below);
                execute_flush(
                    &mut self.device,
                    &mut self.contents,
                    p.tag,
                    volume,
                    watermark,
                    forget,
                    out,
                );
            }
            StoreRequest::PutFence { .. }
            | StoreRequest::PutDescriptor { .. }
            | StoreRequest::PutLayers { .. }
            | StoreRequest::ClearSuspect { .. }
            | StoreRequest::DropReplica { .. } => {
                self.slots
                    .enqueue(&self.device.config, p.tag, p.request, out)
            }
            StoreRequest::GetReplica { volume } => {
                let info = self.replica(*volume).ok_or(StoreError::UnknownVolume);
                respond(out, p.tag, info.map(|r| StoreReply::Replica(Box::new(r))));
            }
            StoreRequest::ListReplicas => {
                let mut all: Vec<_> = self
                    .contents
                    .index
                    .replicas
                    .iter()
                    .flatten()
                    .map(|r| ReplicaInfo {
                        newest_layer: r.newest_layer(),
                        ..replica_info(&self.device.superblock, r)
                    })
                    .collect();
                all.sort_by_key(|r| r.volume);
                respond(out, p.tag, Ok(StoreReply::Replicas(all)));
            }
            StoreRequest::Flatten { volume, asked } => {
                let reply = self
                    .jobs
                    .flattener
                    .request(&mut self.contents.index, *volume, *asked)
                    .map(|()| StoreReply::Done);
                respond(out, p.tag, reply);
            }
            StoreRequest::LayerProgress => {
                let progress = self.contents.index.layer_progress(&self.device.superblock);
                respond(out, p.tag, Ok(StoreReply::LayerProgress(progress)));
            }
            StoreRequest::Stats => {
                respond(out, p.tag, Ok(StoreReply::Stats(self.stats())));
            }
            StoreRequest::Shutdown => self.phase = Phase::Closing(p.tag),
        }
    }

    pub(super) fn execute_update(&mut self, p: Pending, out: &mut Vec<StoreCommand>) {
        let (queue, mut updater) = self.updates();
        queue.submit(&mut updater, p, out);
    }

    #[inline]
    pub(super) fn drain_queue(&mut self, out: &mut Vec<StoreCommand>) {
        let (queue, mut updater) = self.updates();
        queue.drain(&mut updater, out);
    }
}
