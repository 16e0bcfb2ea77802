//! Freezing of mounted file systems on the leader's order (docs/internals/snapshots.md, S12).
//!
//! Invariants:
//! - Dirty data are written back before the freeze, while applications go on.
//! - A file system thaws when its order is withdrawn, and after [`HOLD_MAX`] in any case.
//! - The volume's lock is held meanwhile, so nothing unmounts a frozen file system.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata::{self as pb, FreezeState};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::NodeService;
use crate::error::Result;
use crate::mounter::freezer::{Freezer, HOLD_MAX};
use crate::mounter::run_ok;

/// Pause after a failed poll. A leader of an older release has no orders.
const ERROR_PAUSE: Duration = Duration::from_secs(2);
const LOCK_PAUSE: Duration = Duration::from_millis(50);
const SYNC_TIMEOUT: Duration = Duration::from_secs(120);

/// The worker's end of an order. The poller withdraws it by dropping its receiver.
struct Order {
    state: watch::Sender<FreezeState>,
    changed: Arc<Notify>,
}

impl Order {
    fn report(&self, state: FreezeState) {
        self.state.send_replace(state);
        self.changed.notify_one();
    }
}

impl NodeService {
    /// Polls the leader for orders and carries them out. Never returns.
    pub(crate) async fn follow_freezes(self, freezer: Freezer) {
        let mut orders = BTreeMap::<u64, watch::Receiver<FreezeState>>::new();
        let changed = Arc::new(Notify::new());
        loop {
            let known = orders.iter().map(|(token, state)| pb::FreezeReport {
                token: *token,
                state: (*state.borrow()).into(),
            });
            let request = pb::PollFreezesRequest {
                node_name: self.options.name.clone(),
                known: known.collect(),
            };
            let poll = self
                .metadata
                .ask("poll for freezes", request, async |mut c, q| {
                    c.poll_freezes(q).await
                });
            let response = tokio::select! {
                response = poll => response,
                () = changed.notified() => continue,
            };
            let Ok(response) = response else {
                orders.clear();
                sleep(ERROR_PAUSE).await;
                continue;
            };
            orders.retain(|token, _| response.orders.iter().any(|o| o.token == *token));
            for order in response.orders {
                orders.entry(order.token).or_insert_with(|| {
                    let (state, receiver) = watch::channel(FreezeState::Pending);
                    let volume = VolumeId::from_slice(&order.volume_id).unwrap_or_default();
                    let changed = changed.clone();
                    let order = Order { state, changed };
                    tokio::spawn(self.clone().obey(freezer.clone(), volume, order));
                    receiver
                });
            }
        }
    }

    async fn obey(self, freezer: Freezer, volume: VolumeId, order: Order) {
        if let Err(error) = self.hold(&freezer, volume, &order).await {
            tracing::warn!(%volume, %error, "cannot freeze a file system for its snapshot");
        }
        order.report(FreezeState::Skipped);
    }

    async fn hold(&self, freezer: &Freezer, volume: VolumeId, order: &Order) -> Result<()> {
        let Some(target) = self.writable_mount(volume).await? else {
            return Ok(());
        };
        run_ok(
            "sync",
            &["--file-system", &target.to_string_lossy()],
            SYNC_TIMEOUT,
        )
        .await?;
        let _lock = loop {
            if order.state.is_closed() {
                return Ok(());
            }
            match self.locks.take(&volume.to_string()) {
                Ok(lock) => break lock,
                Err(_) => sleep(LOCK_PAUSE).await,
            }
        };
        // It may have been unmounted during the sync.
        let Some(target) = self.writable_mount(volume).await? else {
            return Ok(());
        };
        let (began, name) = (Instant::now(), volume.to_string());
        freezer.freeze(&name, &target).await?;
        if began.elapsed() < HOLD_MAX {
            order.report(FreezeState::Frozen);
            let _ = timeout_at(began + HOLD_MAX, order.state.closed()).await;
        }
        order.report(FreezeState::Skipped);
        freezer.thaw(&name, &target).await?;
        tracing::info!(%volume, frozen_for = ?began.elapsed(), "froze a file system for a snapshot");
        Ok(())
    }
}
