//! Scrubs that the leader starts by itself.

use ashlar_proto::ids::{DiskId, ReplicaState, VolumeId};

use crate::clock::unix_ms;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::{Command, Operation, RequestKey, State, validate};

/// Proposes scrubs once. Those that do not begin are still due, here or at another leader.
pub(crate) async fn try_begin_scrubs(cx: &Context, volumes: Vec<VolumeId>, now_unix_ms: u64) {
    let operation = Operation::BeginScrubs {
        volumes,
        now_unix_ms,
    };
    let request = RequestKey::generate();
    if let Err(Fault::Status(status)) = cx.consensus.propose(Command { request, operation }).await {
        tracing::debug!(%status, "cannot start scrubs now");
    }
}

/// Starts scrubs of volumes with a rolled-back replica. The scrub's primary excludes that
/// replica, which is then rebuilt. The next heartbeat retries the volumes that are left.
pub(crate) async fn scrub_rolled_back(cx: &Context, volumes: impl IntoIterator<Item = VolumeId>) {
    let volumes: Vec<_> = volumes.into_iter().take(validate::BATCH_MAX).collect();
    if volumes.is_empty() {
        return;
    }
    tracing::warn!(
        ?volumes,
        "replicas are corrupt or were rolled back; scrubbing their volumes"
    );
    try_begin_scrubs(cx, volumes, unix_ms()).await;
}

/// Of the volumes that a disk wants scrubbed, those that are in sync there and have no scrub running.
pub(crate) fn requested_scrubs(state: &State, disk: DiskId, ids: &[Vec<u8>]) -> Vec<VolumeId> {
    let volumes = ids
        .iter()
        .filter_map(|id| state.volume(VolumeId::from_slice(id)?));
    let due = volumes.filter(|volume| {
        let mut replicas = volume.all_replicas();
        state.running_scrub(volume.id) == 0
            && replicas.any(|(_, r)| r.disk == disk && r.state == ReplicaState::InSync)
    });
    due.map(|volume| volume.id).collect()
}

/// Starts scrubs of volumes whose rebuild found bad blocks at its sources. The rebuilt replica may
/// have the only intact copy. The next heartbeat retries the volumes that are left.
pub(crate) async fn scrub_corrupt(cx: &Context, volumes: impl IntoIterator<Item = VolumeId>) {
    let volumes: Vec<_> = volumes.into_iter().take(validate::BATCH_MAX).collect();
    if !volumes.is_empty() {
        tracing::warn!(
            ?volumes,
            "rebuilds found bad blocks; scrubbing their volumes"
        );
        try_begin_scrubs(cx, volumes, unix_ms()).await;
    }
}
