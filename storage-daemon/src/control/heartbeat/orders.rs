//! Orders in heartbeat responses: drop a replica, store a layer list, flatten a clone, set weights,
//! probe disks.
//!
//! Invariants:
//! - The leader repeats an order until a heartbeat shows its effect, so orders may be skipped.
//! - A replica is dropped only if its fence does not exceed the order's epoch.

use std::mem::take;
use std::sync::Arc;

use ashlar_proto::ids::{DiskId, Epoch, SnapshotNumber, VolumeId};
use ashlar_proto::layers::LayerList;
use ashlar_proto::rpc::metadata::{
    DiskWeights, DropReplica, Flatten, HeartbeatResponse, SetLayers,
};
use ashlar_proto::weight::Weight;
use futures::future::join_all;
use tokio::task::JoinHandle;

use crate::control::probe::Prober;
use crate::daemon::Daemon;
use crate::engine::{AdminReply, AdminRequest};

/// The running orders, by kind.
#[derive(Default)]
pub(super) struct Orders {
    drops: OrderBatch,
    layers: OrderBatch,
    flattens: OrderBatch,
    weights: OrderBatch,
    pub prober: Prober,
}

impl Orders {
    /// Takes the orders out of a heartbeat response and starts them.
    pub fn dispatch(&mut self, daemon: &Arc<Daemon>, response: &mut HeartbeatResponse) {
        let owner = || Arc::clone(daemon);
        let drop = |order| drop_replica(owner(), order);
        self.drops.begin(take(&mut response.drop), drop);
        let set = |order| set_layers(owner(), order);
        self.layers.begin(take(&mut response.set_layers), set);
        let flatten = |order| flatten(owner(), order);
        self.flattens.begin(take(&mut response.flatten), flatten);
        let weigh = |order| set_weights(owner(), order);
        self.weights.begin(take(&mut response.weights), weigh);
        self.prober.follow(daemon, response.probe.take());
    }
}

/// Orders of one kind, run in the background because a busy disk may take seconds for one.
#[derive(Default)]
struct OrderBatch(Option<JoinHandle<()>>);

impl OrderBatch {
    /// Starts `orders` unless the previous batch still runs. The leader repeats skipped orders.
    fn begin<T, F>(&mut self, orders: Vec<T>, execute: impl Fn(T) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let busy = self.0.as_ref().is_some_and(|task| !task.is_finished());
        if !busy && !orders.is_empty() {
            let all = join_all(orders.into_iter().map(execute));
            self.0 = Some(tokio::spawn(async move {
                all.await;
            }));
        }
    }
}

async fn drop_replica(daemon: Arc<Daemon>, order: DropReplica) {
    let (Some(disk), Some(volume)) = (
        DiskId::from_slice(&order.disk_id),
        VolumeId::from_slice(&order.volume_id),
    ) else {
        tracing::warn!("ignoring a drop order without a valid disk and volume id");
        return;
    };
    let request = AdminRequest::DropReplica {
        volume,
        epoch: Epoch(order.epoch),
    };
    match daemon.admin(disk, request).await {
        Ok(AdminReply::Dropped) => {
            tracing::info!(%volume, %disk, "dropped a replica that is no longer needed")
        }
        Ok(reply) => tracing::debug!(%volume, %disk, ?reply, "disk refused to drop a replica"),
        Err(error) => tracing::debug!(%volume, %disk, %error, "cannot drop a replica"),
    }
}

async fn flatten(daemon: Arc<Daemon>, order: Flatten) {
    let (Some(disk), Some(volume)) = (
        DiskId::from_slice(&order.disk_id),
        VolumeId::from_slice(&order.volume_id),
    ) else {
        tracing::warn!("ignoring a flatten order without a valid disk and volume id");
        return;
    };
    let asked = order.asked;
    let request = AdminRequest::Flatten { volume, asked };
    match daemon.admin(disk, request).await {
        Ok(AdminReply::Flattening) => tracing::debug!(%volume, %disk, "flattening a clone"),
        Ok(reply) => tracing::debug!(%volume, %disk, ?reply, "disk refused to flatten a clone"),
        Err(error) => tracing::debug!(%volume, %disk, %error, "cannot flatten a clone"),
    }
}

async fn set_weights(daemon: Arc<Daemon>, order: DiskWeights) {
    let Some(disk) = DiskId::from_slice(&order.disk_id) else {
        tracing::warn!("ignoring weights without a valid disk id");
        return;
    };
    let volumes = order.volumes.iter();
    let weights =
        volumes.filter_map(|v| Some((VolumeId::from_slice(&v.volume_id)?, Weight::new(v.weight)?)));
    let request = AdminRequest::SetWeights(weights.collect());
    if let Err(error) = daemon.admin(disk, request).await {
        tracing::debug!(%disk, %error, "cannot set the weights");
    }
}

async fn set_layers(daemon: Arc<Daemon>, order: SetLayers) {
    let (Some(disk), Some(volume), Some(list)) = (
        DiskId::from_slice(&order.disk_id),
        VolumeId::from_slice(&order.volume_id),
        order.layers,
    ) else {
        tracing::warn!("ignoring an incomplete layer list order");
        return;
    };
    let layers = LayerList {
        revision: list.revision,
        settled: SnapshotNumber(list.settled),
        live: list.live.into_iter().map(SnapshotNumber).collect(),
    };
    if let Err(error) = layers.check() {
        tracing::warn!(%volume, %error, "ignoring an invalid layer list");
        return;
    }
    let revision = layers.revision;
    match daemon
        .admin(disk, AdminRequest::PutLayers { volume, layers })
        .await
    {
        Ok(AdminReply::LayersKept) => {
            tracing::debug!(%volume, %disk, revision, "updated the layer list of a replica");
        }
        // The next heartbeat says that it is missing, and brings it again.
        Ok(reply) => tracing::debug!(%volume, %disk, ?reply, "disk refused a layer list"),
        Err(error) => tracing::debug!(%volume, %disk, %error, "cannot store a layer list"),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {

    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    #[tokio::test]
    async fn orders_are_carried_out_beside_heartbeats_and_the_next_when_they_are_done() {
        let (begun, mut what) = unbounded_channel();
        let end = Arc::new(tokio::sync::Notify::new());
        let execute = |order: u32| {
            let (begun, end) = (begun.clone(), Arc::clone(&end));
            async move {
                begun.send(order).unwrap();
                end.notified().await;
            }
        };
        let mut orders = OrderBatch::default();
        orders.begin(vec![1, 2], execute);
        assert_eq!((what.recv().await, what.recv().await), (Some(1), Some(2)));
        orders.begin(vec![3], execute);
        end.notify_waiters();
        while orders.0.as_ref().is_some_and(|task| !task.is_finished()) {
            tokio::task::yield_now().await;
        }
        orders.begin(vec![4], execute);
        assert_eq!(what.recv().await, Some(4));
    }
}
