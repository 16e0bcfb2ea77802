//! Runs the control plane's futures in a fixed order.
//!
//! Tokio wakes the waiters of a watch channel in random order. So on the leader only Raft's own tasks
//! and the watch streams, whose order has no effect, are tokio tasks. The [`Executor`] polls all its
//! other futures, oldest first. No two tasks of a daemon or client wait on one such channel, so each
//! is a plain runtime: a [`Process`].

use std::cell::RefCell;
use std::rc::Rc;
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
    owner: u32,
    future: LocalBoxFuture<'static, ()>,
    woken: Arc<Woken>,
}

/// The tasks of one process. Dropping it kills them.
pub(super) struct Process(Runtime);

impl Process {
    pub fn new() -> Self {
        let mut builder = Builder::new_current_thread();
        // One yield then runs tokio's tasks until all are idle.
        let runtime = builder.enable_time().event_interval(u32::MAX).build();
        Self(runtime.expect("a runtime without I/O always starts"))
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(task);
    }

    /// Calls a function that spawns tasks.
    pub fn enter<T>(&self, start: impl FnOnce() -> T) -> T {
        let _entered = self.0.enter();
        start()
    }

    /// Runs everything that is ready at the current virtual time.
    pub fn run(&self) {
        self.0.block_on(async {
            // Fires the timers.
            yield_now().await;
            yield_now().await;
        });
    }
}

/// Adds the futures of one owner to an [`Executor`].
#[derive(Clone)]
pub(super) struct Spawner {
    owner: u32,
    spawned: Rc<RefCell<Vec<Task>>>,
}

impl Spawner {
    pub fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        self.spawned.borrow_mut().push(Task {
            owner: self.owner,
            future: Box::pin(future),
            woken: Arc::new(Woken(AtomicBool::new(true))),
        });
    }
}

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for Spawner {
    fn execute(&self, future: F) {
        self.spawn(future);
    }
}

/// The futures of the leader and the operator, and the runtime that provides their timers.
pub(super) struct Executor {
    tasks: Vec<Task>,
    spawned: Rc<RefCell<Vec<Task>>>,
    process: Process,
}

impl Executor {
    pub fn new() -> Self {
        Self {
            tasks: Vec::new(),
            spawned: Rc::default(),
            process: Process::new(),
        }
    }

    pub fn spawner(&self, owner: u32) -> Spawner {
        let spawned = self.spawned.clone();
        Spawner { owner, spawned }
    }

    /// Calls a function that creates timers.
    pub fn enter<T>(&self, call: impl FnOnce() -> T) -> T {
        self.process.enter(call)
    }

    /// Whether another process has woken a future.
    pub fn has_work(&self) -> bool {
        self.tasks.iter().any(|task| task.woken.0.load(Relaxed))
    }

    /// Drops the futures of a process that has ended.
    pub fn cancel(&mut self, owner: u32) {
        self.tasks.extend(self.spawned.take());
        self.tasks.retain(|task| task.owner != owner);
    }

    /// Runs everything that is ready at the current virtual time.
    pub fn run(&mut self) {
        let tasks = &mut self.tasks;
        self.process.0.block_on(async {
            // Fires the timers.
            yield_now().await;
            loop {
                yield_now().await;
                tasks.extend(self.spawned.take());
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
