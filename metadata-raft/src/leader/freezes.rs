//! Orders to freeze file systems for snapshots, and the nodes' reports (S12).
//!
//! Invariants:
//! - An order lasts while a request waits for it, and [`LINGERS`] longer if that request will be
//!   repeated. So a caller that disappears leaves nothing frozen.
//! - A token is never reused, so a report cannot confirm a later order.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata::{FreezeOrder, FreezeReport, FreezeState};
use tokio::sync::Notify;

/// Longer than a client's pause between attempts.
const LINGERS: Duration = Duration::from_secs(2);
/// A node that has not polled for this long gets no orders.
const POLL_GAP_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct FreezeBoard {
    orders: Mutex<Orders>,
    /// Notified when an order or a report changes.
    pub changed: Notify,
}

#[derive(Default)]
struct Orders {
    polled: BTreeMap<String, Instant>,
    by_volume: BTreeMap<VolumeId, Order>,
}

struct Order {
    node: String,
    token: u64,
    state: FreezeState,
    began: Instant,
    requests: u32,
    /// When it ends, once no request waits for it.
    ends: Instant,
}

/// A request's share in the orders for some volumes.
pub(crate) struct Freeze<'a> {
    board: &'a FreezeBoard,
    volumes: Vec<VolumeId>,
    lingers: Duration,
}

impl FreezeBoard {
    fn lock(&self) -> MutexGuard<'_, Orders> {
        let mut orders = self.orders.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        (orders.by_volume).retain(|_, order| order.requests > 0 || now < order.ends);
        orders
    }

    /// Orders the freeze of volumes on the given nodes, if those poll.
    pub fn order(&self, wanted: Vec<(VolumeId, String)>) -> Freeze<'_> {
        let (mut orders, now) = (self.lock(), Instant::now());
        orders.polled.retain(|_, at| now - *at < POLL_GAP_MAX);
        let mut volumes = Vec::new();
        for (volume, node) in wanted {
            if !orders.polled.contains_key(&node) {
                continue;
            }
            let order = orders.by_volume.entry(volume).or_insert_with(|| Order {
                node,
                token: ashlar_platform::os::random::u64(),
                state: FreezeState::Pending,
                began: now,
                requests: 0,
                ends: now,
            });
            order.requests += 1;
            volumes.push(volume);
        }
        if !volumes.is_empty() {
            self.changed.notify_waiters();
        }
        Freeze {
            board: self,
            volumes,
            lingers: Duration::ZERO,
        }
    }

    /// Takes the reports of a node that polls.
    pub fn report(&self, node: &str, reports: &[FreezeReport]) {
        let mut orders = self.lock();
        orders.polled.insert(node.to_owned(), Instant::now());
        for order in orders.by_volume.values_mut().filter(|o| o.node == node) {
            let report = reports.iter().find(|report| report.token == order.token);
            let state = report.map_or(FreezeState::Pending, FreezeReport::state);
            if std::mem::replace(&mut order.state, state) != state {
                self.changed.notify_waiters();
            }
        }
    }

    pub fn orders_of(&self, node: &str) -> Vec<FreezeOrder> {
        let orders = self.lock();
        let own = orders.by_volume.iter().filter(|(_, o)| o.node == node);
        let message = |(volume, order): (&VolumeId, &Order)| FreezeOrder {
            token: order.token,
            volume_id: volume.to_vec(),
        };
        own.map(message).collect()
    }
}

impl Freeze<'_> {
    /// The age of the oldest order that its node has not completed.
    pub fn pending_for(&self) -> Option<Duration> {
        let orders = self.board.lock();
        let own = self.volumes.iter().filter_map(|v| orders.by_volume.get(v));
        let pending = own.filter(|order| order.state == FreezeState::Pending);
        pending.map(|order| order.began.elapsed()).max()
    }

    pub fn is_frozen(&self, volume: VolumeId) -> bool {
        let orders = self.board.lock();
        let order = orders.by_volume.get(&volume);
        order.is_some_and(|order| order.state == FreezeState::Frozen)
    }

    /// Leaves the orders in place for the request's next attempt.
    pub fn leave_for_retry(mut self) {
        self.lingers = LINGERS;
    }
}

impl Drop for Freeze<'_> {
    fn drop(&mut self) {
        if self.volumes.is_empty() {
            return;
        }
        let mut orders = self.board.lock();
        for volume in &self.volumes {
            if let Some(order) = orders.by_volume.get_mut(volume) {
                order.requests -= 1;
                order.ends = Instant::now() + self.lingers;
            }
        }
        self.board.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId([1; 16]);

    #[test]
    fn an_order_lasts_until_its_last_request_ends_and_needs_its_own_report() {
        let board = FreezeBoard::default();
        let poll = |node, reports: &[FreezeReport]| {
            board.report(node, reports);
            board.orders_of(node)
        };
        let order = || board.order(vec![(VOLUME, "a".to_owned())]);
        assert_eq!(order().pending_for(), None, "the node does not poll");
        assert_eq!(poll("a", &[]), []);

        order().leave_for_retry();
        let token = poll("a", &[])[0].token;
        let state = FreezeState::Frozen.into();
        let frozen = [FreezeReport { token, state }];
        let (first, second) = (order(), order());
        assert_eq!(poll("b", &frozen), []);
        assert!(first.pending_for().is_some() && !first.is_frozen(VOLUME));
        poll("a", &frozen);
        assert!(first.pending_for().is_none() && second.is_frozen(VOLUME));
        drop(first);
        assert_eq!(poll("a", &frozen).len(), 1);
        drop(second);
        assert_eq!(poll("a", &frozen), []);

        let later = order();
        poll("a", &frozen);
        assert!(!later.is_frozen(VOLUME));
    }
}
