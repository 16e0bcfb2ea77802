//! Runs the control plane's futures in a fixed order.
//!
//! Tokio wakes the waiters of a channel in random order. So only Raft's own tasks and the watch
//! streams, whose order has no effect, are tokio tasks. All other futures are polled here, oldest
//! first.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Wake, Waker};

use futures::future::LocalBoxFuture;
use tokio::runtime::{Builder, Runtime};
use tokio::task::yield_now;

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

struct Task {
    /// The host whose process runs it.
    owner: u32,
    future: LocalBoxFuture<'static, ()>,
    woken: Arc<Woken>,
}

/// The futures, and the runtime that provides their timers.
pub(super) struct Executor {
    tasks: Vec<Task>,
    runtime: Runtime,
}

impl Executor {
    pub fn new() -> Result<Self, String> {
        let mut builder = Builder::new_current_thread();
        // One yield then runs tokio's tasks until all are idle.
        let runtime = builder.enable_time().event_interval(u32::MAX).build();
        Ok(Self {
            tasks: Vec::new(),
            runtime: runtime.map_err(|error| format!("cannot start a runtime: {error}"))?,
        })
    }

    pub fn spawn(&mut self, owner: u32, future: LocalBoxFuture<'static, ()>) {
        self.tasks.push(Task {
            owner,
            future,
            woken: Arc::new(Woken(AtomicBool::new(true))),
        });
    }

    /// Drops the futures of a process that has ended.
    pub fn cancel(&mut self, owner: u32) {
        self.tasks.retain(|task| task.owner != owner);
    }

    /// Runs everything that is ready at the current virtual time.
    pub fn run(&mut self) {
        let tasks = &mut self.tasks;
        self.runtime.block_on(async {
            // Fires the timers.
            yield_now().await;
            loop {
                yield_now().await;
                let mut polled = false;
                tasks.retain_mut(|task| {
                    if !task.woken.0.swap(false, Relaxed) {
                        return true;
                    }
                    polled = true;
                    let waker = Waker::from(task.woken.clone());
                    let mut context = Context::from_waker(&waker);
                    task.future.as_mut().poll(&mut context).is_pending()
                });
                if !polled {
                    return;
                }
            }
        });
    }
}
