//! Removal of the records of deleted nodes and abandoned disks (docs/internals/operator.md, N4, N5).
//!
//! Invariant: apply refuses to remove a disk with replicas or a node with volumes, and whatever
//! returns registers again.

use std::sync::Arc;
use std::time::Duration;

use crate::context::Context;
use crate::model::{Command, Operation, RequestKey};
use crate::reconcilers::pacing::Reconciler;
use crate::workflows::node_removal::forget_node;

const PERIOD: Duration = Duration::from_secs(5);

/// Runs for the life of the member.
pub(crate) async fn run(cx: Arc<Context>) {
    let mut reconciler = Reconciler::periodic(&cx.consensus);
    while reconciler.next_round().await {
        remove_disks(&cx).await;
        remove_nodes(&cx).await;
        reconciler.pause(PERIOD, None).await;
    }
}

async fn remove_disks(cx: &Context) {
    let unused: Vec<_> = cx.with_view(|state, view| {
        let disks = state.disks().map(|disk| disk.id);
        let empty = disks.filter(|disk| state.disk_use(*disk).replicas == 0);
        empty.filter(|disk| view.is_written_off(*disk)).collect()
    });
    for disk in unused {
        let command = Command {
            request: RequestKey::generate(),
            operation: Operation::RemoveDisk(disk),
        };
        if cx.consensus.propose(command).await.is_ok() {
            cx.leader.liveness().forget(disk);
            tracing::info!(%disk, "removed a disk of a deleted or reinstalled node");
        }
    }
}

async fn remove_nodes(cx: &Context) {
    let unused: Vec<_> = cx.with_view(|state, view| {
        let nodes = state.deleted_nodes();
        let gone = nodes.filter(|node| !view.liveness.node_alive(view.now, node.id));
        let unused = gone.filter(|node| !state.has_disks(node.id) && !state.has_volumes(node));
        unused.cloned().collect()
    });
    for node in unused {
        if forget_node(cx, RequestKey::generate(), node.id)
            .await
            .is_ok()
        {
            tracing::info!(node = node.name, "deregistered a deleted node");
        }
    }
}
