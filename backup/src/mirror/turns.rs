//! The turns of transfers: a limit on how many run at once, shared out in time slices.
//!
//! Invariants:
//! - A free turn goes to the oldest incremental transfer, but initial syncs get at least every
//!   second one while none of them runs.
//! - At most one running transfer yields per waiting one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// Time after which a transfer yields to any other.
const SLICE: Duration = Duration::from_secs(30);
/// Time after which an initial sync yields to an incremental transfer.
const SHORT_SLICE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Class {
    Incremental,
    Initial,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Waiting,
    Running(Instant),
    Yielding,
}

pub(super) struct Turns {
    limit: usize,
    queue: RefCell<Queue>,
    granted: Notify,
}

#[derive(Default)]
struct Queue {
    /// By order of arrival.
    transfers: BTreeMap<u64, (Class, Phase)>,
    last_granted: Option<Class>,
}

/// A place in the queue, or a turn. Dropping it releases either.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    ticket: u64,
}

impl Queue {
    fn count(&self, is_counted: impl Fn(Class, Phase) -> bool) -> usize {
        self.transfers
            .values()
            .filter(|(class, phase)| is_counted(*class, *phase))
            .count()
    }

    fn next(&self) -> Option<(u64, Class)> {
        let is_initial_due = self.last_granted != Some(Class::Initial)
            && self.count(|class, phase| class == Class::Initial && phase != Phase::Waiting) == 0;
        let waiting = self
            .transfers
            .iter()
            .filter(|(_, (_, phase))| *phase == Phase::Waiting);
        waiting
            .map(|(ticket, (class, _))| (*ticket, *class))
            .min_by_key(|(_, class)| (*class == Class::Initial) != is_initial_due)
    }
}

impl Turns {
    pub fn new(limit: usize) -> Self {
        Self {
            limit,
            queue: RefCell::default(),
            granted: Notify::new(),
        }
    }

    pub async fn acquire(&self, class: Class) -> Turn<'_> {
        let turn = self.enqueue(class);
        while turn.is_waiting() {
            self.granted.notified().await;
        }
        turn
    }

    fn enqueue(&self, class: Class) -> Turn<'_> {
        let mut queue = self.queue.borrow_mut();
        let ticket = queue
            .transfers
            .keys()
            .next_back()
            .map_or(0, |last| last + 1);
        queue.transfers.insert(ticket, (class, Phase::Waiting));
        self.grant(&mut queue);
        Turn {
            turns: self,
            ticket,
        }
    }

    fn grant(&self, queue: &mut Queue) {
        if queue.count(|_, phase| phase != Phase::Waiting) < self.limit
            && let Some((ticket, class)) = queue.next()
        {
            queue
                .transfers
                .insert(ticket, (class, Phase::Running(Instant::now())));
            queue.last_granted = Some(class);
            self.granted.notify_waiters();
        }
    }
}

impl Turn<'_> {
    fn is_waiting(&self) -> bool {
        self.turns.queue.borrow().transfers[&self.ticket].1 == Phase::Waiting
    }

    /// Whether the transfer must stop and drop its turn.
    pub fn must_yield(&self, now: Instant) -> bool {
        let mut queue = self.turns.queue.borrow_mut();
        let (own, Phase::Running(since)) = queue.transfers[&self.ticket] else {
            return true;
        };
        let slice = |waiting| match (own, waiting) {
            (Class::Initial, Class::Incremental) => SHORT_SLICE,
            _ => SLICE,
        };
        let due =
            queue.count(|class, phase| phase == Phase::Waiting && now - since >= slice(class));
        let yields = due > queue.count(|_, phase| phase == Phase::Yielding);
        if yields {
            queue.transfers.insert(self.ticket, (own, Phase::Yielding));
        }
        yields
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut queue = self.turns.queue.borrow_mut();
        queue.transfers.remove(&self.ticket);
        self.turns.grant(&mut queue);
    }
}

#[cfg(test)]
mod tests {
    use super::Class::{Incremental, Initial};
    use super::*;

    #[test]
    fn one_initial_sync_yields_to_an_incremental_transfer_that_came_last() {
        let turns = Turns::new(2);
        let [first, second, third] = [Initial; 3].map(|class| turns.enqueue(class));
        let soon = Instant::now() + SHORT_SLICE;
        assert!(!first.must_yield(soon));
        let database = turns.enqueue(Incremental);
        assert!(first.must_yield(soon) && !second.must_yield(soon));
        drop(first);
        assert!(!database.is_waiting() && third.is_waiting());
        assert!(second.must_yield(soon + SLICE));
    }

    #[test]
    fn the_classes_alternate_on_a_single_turn() {
        let turns = Turns::new(1);
        let classes = [Incremental, Incremental, Incremental, Initial, Initial];
        let mut queued = classes.map(|class| Some(turns.enqueue(class)));
        for index in [0, 3, 1, 4, 2] {
            assert_eq!(
                queued.iter().flatten().filter(|t| !t.is_waiting()).count(),
                1
            );
            assert!(queued[index].take().is_some_and(|turn| !turn.is_waiting()));
        }
    }
}
