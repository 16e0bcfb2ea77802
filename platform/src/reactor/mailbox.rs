//! A queue between threads that costs a system call only if its receiver sleeps.
//!
//! Invariant: after [`Mailbox::may_sleep`] returns true, the next post wakes the receiver.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::reactor::Waker;

pub(super) struct Mailbox<T> {
    state: Mutex<State<T>>,
    receiver: Waker,
}

struct State<T> {
    items: VecDeque<T>,
    is_asleep: bool,
}

impl<T> Mailbox<T> {
    pub fn new(receiver: Waker) -> Self {
        let state = Mutex::new(State {
            items: VecDeque::new(),
            is_asleep: false,
        });
        Self { state, receiver }
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves all `items` to the receiver.
    pub fn post(&self, items: &mut VecDeque<T>) {
        if items.is_empty() {
            return;
        }
        let mut state = self.lock();
        state.items.append(items);
        let is_asleep = std::mem::take(&mut state.is_asleep);
        drop(state);
        if is_asleep {
            self.receiver.interrupt();
        }
    }

    /// Whether it is empty. If so, the receiver counts as asleep until it calls [`Self::take`].
    pub fn may_sleep(&self) -> bool {
        let mut state = self.lock();
        state.is_asleep = state.items.is_empty();
        state.is_asleep
    }

    /// Appends everything posted to `items`.
    pub fn take(&self, items: &mut VecDeque<T>) {
        let mut state = self.lock();
        state.is_asleep = false;
        items.append(&mut state.items);
    }

    pub fn receiver(&self) -> &Waker {
        &self.receiver
    }
}
