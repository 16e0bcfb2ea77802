//! Metadata RPCs of a multi-attach volume (docs/internals/multi-attach.md, W1, W7, W8, W11 and
//! W12).
//!
//! Invariant: keepalives wait for neither a metadata quorum nor a worker, because a client that
//! misses them may lose the volume.

use std::time::Duration;

use ashlar_platform::random;
use ashlar_proto::ids::{ClientId, Epoch};
use ashlar_proto::rpc::metadata as pb;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::mode::MultiAttach;
use super::{REFUSED_PAUSE, Volume};
use crate::client::messages::{Divide, ToWorker};

/// Between two signs of life.
const KEEP_PAUSE: Duration = Duration::from_millis(500);
/// Time for one of them.
const KEEP_TIMEOUT: Duration = Duration::from_millis(400);
/// For so long after its last request a client keeps its part of the limits.
const BUSY_FOR: Duration = Duration::from_secs(5);

/// Whether the metadata cluster has looked at the volume, and says no.
fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::NotFound
            | Code::ResourceExhausted
            | Code::Unimplemented
    )
}

impl Volume {
    /// Joins the sharers, or asks for the volume in place of a holder that is gone.
    pub(super) async fn share(&self, since: u64, take_from: Option<ClientId>) {
        let address = self.mode.multi_attach().and_then(|own| own.address.get());
        let Some(address) = address.cloned() else {
            let reason = "this client has no multi-attach listener";
            return self.open_refused(&Status::internal(reason)).await;
        };
        let request = pb::OpenVolumeRequest {
            share_address: address,
            since,
            take_from_id: take_from.map_or(Vec::new(), |holder| holder.to_vec()),
            // Only the first time, from clients that do not share it.
            force: self.force && since == 0,
            ..self.open_request()
        };
        loop {
            let status = match self.ask_grant(request.clone()).await {
                Ok(response) => return self.granted(response).await,
                Err(status) => status,
            };
            // A refusal ends the client, and with it the connections of its users. What says nothing about the volume is none.
            if since == 0 || is_refusal(&status) {
                return self.open_refused(&status).await;
            }
            tracing::warn!(volume = self.name, %status, "cannot determine the primary of a multi-attach volume; retrying");
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
    }

    /// Takes a sharer off the list.
    pub(super) async fn put_out(&self, epoch: Epoch, sharer: ClientId) {
        let request = pb::CloseVolumeRequest {
            request_id: random::request_id(),
            volume_id: self.id.to_vec(),
            client_id: self.client.to_vec(),
            epoch: epoch.0,
            clean: false,
            sharer_id: sharer.to_vec(),
            returns: false,
        };
        let left = self.members.ask("CloseVolume", |mut c| {
            let request = request.clone();
            async move { c.close_volume(request).await }
        });
        match left.await {
            Ok(_) => {
                let event = self.look().await;
                self.tell(event).await;
            }
            Err(status) => self.refused("CloseVolume", &status).await,
        }
    }

    /// Sends keepalives and divides the QoS limits, until the volume's tasks end.
    pub(super) async fn keep_shared(&self, state: &MultiAttach) {
        let (busy, is_busy) = watch::channel(false);
        let (among, parts) = watch::channel(1);
        tokio::join!(
            self.say_shared(state, &is_busy, &among),
            self.divide_limits(&parts, &busy)
        );
    }

    /// Has the worker keep to this client's part of the limits, and hears from it whether users ask for something.
    async fn divide_limits(&self, parts: &watch::Receiver<u32>, busy: &watch::Sender<bool>) {
        let mut asked_at = None;
        loop {
            let (asked, answer) = oneshot::channel();
            let divide = Divide {
                index: self.index,
                among: *parts.borrow(),
                asked,
            };
            self.worker.send(ToWorker::Divide(divide)).await;
            if answer.await == Ok(true) {
                asked_at = Some(Instant::now());
            }
            busy.send_replace(asked_at.is_some_and(|at| at.elapsed() < BUSY_FOR));
            tokio::time::sleep(KEEP_PAUSE).await;
        }
    }

    /// Says again and again that this client is there, and whom it serves as the holder: at once when that changes, for somebody may wait. Hears
    /// how many clients have the limits together.
    async fn say_shared(
        &self,
        state: &MultiAttach,
        is_busy: &watch::Receiver<bool>,
        among: &watch::Sender<u32>,
    ) {
        let mut followed = state.followed.subscribe();
        loop {
            let request = pb::KeepSharedRequest {
                volume_id: self.id.to_vec(),
                client_id: self.client.to_vec(),
                revision: *followed.borrow_and_update(),
                busy: *is_busy.borrow(),
            };
            let (at, mut client) = self.members.client();
            let told = tokio::time::timeout(KEEP_TIMEOUT, client.keep_shared(request));
            match told.await {
                Ok(Ok(answer)) => {
                    among.send_replace(answer.into_inner().busy);
                }
                _ => self.members.pass_over(at),
            }
            // It is told of what changed meanwhile.
            let _ = tokio::time::timeout(KEEP_PAUSE, followed.changed()).await;
        }
    }
}
