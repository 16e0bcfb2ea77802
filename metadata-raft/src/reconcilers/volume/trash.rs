//! Purges expired volumes from the trash (docs/internals/metadata.md, D3).

use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::ids::VolumeId;

use crate::clock::unix_ms;
use crate::consensus::role::leads;
use crate::context::Context;
use crate::model::{Command, Operation, RequestKey, validate};

/// Pause between rounds.
const PERIOD: Duration = Duration::from_secs(5);

/// Runs for the life of the member.
pub(crate) async fn run(cx: Arc<Context>) {
    let mut role = cx.consensus.watch_role();
    while leads(&mut role).await {
        purge_expired(&cx).await;
        tokio::select! {
            () = tokio::time::sleep(PERIOD) => {}
            _ = role.changed() => {}
        }
    }
}

async fn purge_expired(cx: &Context) {
    let now_unix_ms = unix_ms();
    let (volumes, names): (Vec<VolumeId>, Vec<String>) = {
        let state = cx.consensus.state();
        let expired = state
            .trash()
            .filter(|(_, e)| e.expires_unix_ms <= now_unix_ms);
        let batch = expired.take(validate::BATCH_MAX);
        batch.map(|(v, _)| (v.id, v.name.clone())).unzip()
    };
    if volumes.is_empty() {
        return;
    }
    let command = Command {
        request: RequestKey::generate(),
        operation: Operation::ExpireTrash {
            volumes,
            now_unix_ms,
        },
    };
    // After a failure, the next round retries.
    if cx.consensus.propose(command).await.is_ok() {
        tracing::info!(volumes = ?names, "purged expired volumes from the trash");
    }
}
