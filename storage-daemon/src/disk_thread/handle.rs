//! The daemon's handle to a disk thread: start, admin requests, state and stop.
//!
//! Invariants:
//! - The request channel is bounded. If it is full, the thread counts as unresponsive.
//! - A thread that exits unexpectedly is published as failed.
//! - Dropping the handle stops the thread.
//! - The daemon's waits have timeouts, because the thread of a hung disk may never exit.
//! - Work that can hang on a disk gets its own thread. The runtime's small blocking pool also
//!   resolves metadata addresses, and exhausting it would take the whole node offline.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use ashlar_platform::reactor::Waker;
use tokio::sync::{oneshot, watch};

use super::boot;
use super::event_loop::DiskThread;
use super::messages::{Control, DiskState, DiskThreadConfig};
use super::simulated::DiskPort;
use crate::engine::{AdminReply, AdminRequest};
use crate::error::DiskError;
use crate::host_file::WriteTracker;
use crate::store::CacheShortage;

/// Administrative requests that may wait for a disk's thread.
const CONTROL_QUEUE: usize = 64;
/// How long the daemon waits for an administrative answer.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a disk may take to finish what it was asked, when it is stopped.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long it may take to write down that it did not: the data directory may hang as well.
const NOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// The thread did not answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DiskGone {
    /// It ended.
    #[error("the disk thread has exited")]
    Ended,
    /// It has too much to do.
    #[error("the disk thread does not respond")]
    Silent,
}

/// A disk's thread, as the daemon sees it.
pub struct DiskHandle {
    /// `None` only while it is dropped.
    control: Option<SyncSender<Control>>,
    /// `None`: the simulator polls the channel.
    waker: Option<Waker>,
    state: watch::Receiver<DiskState>,
    cache_shortage: watch::Receiver<Option<CacheShortage>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    path: PathBuf,
    /// See [`DiskThreadConfig::failure_note`].
    failure_note: Option<PathBuf>,
}

impl DiskHandle {
    /// Opens the disk's file and starts its thread; `Serving` or `Failed` follows in `state`.
    ///
    /// # Errors
    /// If the file cannot be opened, or no reactor can start.
    pub fn start(config: DiskThreadConfig) -> Result<Self, DiskError> {
        Self::start_tracked(config, WriteTracker::default())
    }

    /// Likewise, for a file that may have to be copied while it is served.
    pub(crate) fn start_tracked(
        config: DiskThreadConfig,
        writes: WriteTracker,
    ) -> Result<Self, DiskError> {
        let (path, failure_note) = (config.path.clone(), config.failure_note.clone());
        let failed = |message: String| DiskError::Thread {
            path: path.clone(),
            message,
        };
        let (control, receiver) = sync_channel(CONTROL_QUEUE);
        let (publish, state) = watch::channel(DiskState::Opening);
        let (publish_shortage, cache_shortage) = watch::channel(None);
        // The reactor is made on the thread that uses it; its waker comes back once.
        let (ready, made) = sync_channel::<Result<Waker, DiskError>>(1);
        let name = path
            .file_name()
            .map_or("disk".into(), |n| n.to_string_lossy().into_owned());
        let thread = std::thread::Builder::new()
            .name(format!("disk {name}"))
            .spawn(move || {
                let guard = ExitGuard(publish.clone());
                let prepared = DiskThread::prepare(config, publish);
                match prepared {
                    Err(error) => {
                        let _ = ready.send(Err(error));
                    }
                    Ok(mut thread) => {
                        thread.writes = writes;
                        thread.cache_shortage = publish_shortage;
                        let _ = ready.send(Ok(thread.waker()));
                        thread.run(&receiver);
                    }
                }
                drop(guard);
            })
            .map_err(|error| failed(format!("cannot start its thread: {error}")))?;
        let waker = made
            .recv()
            .map_err(|_| failed("its thread exited during startup".to_owned()))??;
        Ok(Self {
            control: Some(control),
            waker: Some(waker),
            state,
            cache_shortage,
            thread: Mutex::new(Some(thread)),
            path,
            failure_note,
        })
    }

    /// A handle without a thread, for a disk that listens at `address`.
    pub(crate) fn simulated(address: SocketAddr) -> (Self, DiskPort) {
        let (control, requests) = sync_channel(CONTROL_QUEUE);
        let port = DiskPort {
            requests,
            state: watch::Sender::new(DiskState::Opening),
            address,
            waiting: Default::default(),
        };
        let handle = Self {
            control: Some(control),
            waker: None,
            state: port.state.subscribe(),
            cache_shortage: watch::channel(None).1,
            thread: Mutex::new(None),
            path: PathBuf::new(),
            failure_note: None,
        };
        (handle, port)
    }

    /// What the thread publishes.
    pub fn state(&self) -> watch::Receiver<DiskState> {
        self.state.clone()
    }

    /// The shortage of a serving disk's sector cache, as of its last status.
    pub(crate) fn cache_shortage(&self) -> Option<CacheShortage> {
        let is_serving = matches!(*self.state.borrow(), DiskState::Serving { .. });
        self.cache_shortage.borrow().filter(|_| is_serving)
    }

    /// Asks the thread.
    pub async fn admin(&self, request: AdminRequest) -> Result<AdminReply, DiskGone> {
        self.admin_within(ADMIN_TIMEOUT, request).await
    }

    /// Likewise, for whoever has not so much time.
    pub(crate) async fn admin_within(
        &self,
        patience: Duration,
        request: AdminRequest,
    ) -> Result<AdminReply, DiskGone> {
        let answer = self.post(request)?;
        match tokio::time::timeout(patience, answer).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(DiskGone::Ended),
            Err(_) => Err(DiskGone::Silent),
        }
    }

    /// Asks the thread, from code without a runtime.
    pub fn admin_blocking(&self, request: AdminRequest) -> Result<AdminReply, DiskGone> {
        self.post(request)?
            .blocking_recv()
            .map_err(|_| DiskGone::Ended)
    }

    fn post(&self, request: AdminRequest) -> Result<oneshot::Receiver<AdminReply>, DiskGone> {
        let (answer, receiver) = oneshot::channel();
        let control = self.control.as_ref().ok_or(DiskGone::Ended)?;
        match control.try_send(Control { request, answer }) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => return Err(DiskGone::Silent),
            Err(TrySendError::Disconnected(_)) => return Err(DiskGone::Ended),
        }
        self.waker.iter().for_each(Waker::wake);
        Ok(receiver)
    }

    /// Stops the disk: it finishes, flushes and marks itself clean. Waits for the end of its thread, which makes its file
    /// closed and unlocked.
    pub async fn stop(self: &Arc<Self>) {
        self.stop_within(STOP_TIMEOUT).await;
    }

    async fn stop_within(self: &Arc<Self>, patience: Duration) {
        let ended = async {
            // A thread that is silent now may hear of it later.
            if self.admin(AdminRequest::Stop).await != Err(DiskGone::Ended) {
                let mut state = self.state();
                let over =
                    |s: &DiskState| matches!(s, DiskState::Stopped | DiskState::Failed { .. });
                let _ = state.wait_for(over).await.map(drop);
            }
            let handle = Arc::clone(self);
            let _ = on_own_thread(move || handle.join()).await;
        };
        if tokio::time::timeout(patience, ended).await.is_err() {
            tracing::error!(path = %self.path.display(),
                "timed out stopping a disk; the next open will assume that it may have lost writes");
            // Its last sync may fail when this process is gone, and the kernel tells of that once.
            let (path, note) = (self.path.clone(), self.failure_note.clone());
            let noted = on_own_thread(move || boot::record_failure_or_log(&path, note.as_deref()));
            let _ = tokio::time::timeout(NOTE_TIMEOUT, noted).await;
        }
    }

    /// Waits for the thread's end, after [`AdminRequest::Stop`].
    pub fn join(&self) {
        let thread = self
            .thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("a disk thread panicked");
        }
    }
}

impl DiskHandle {
    /// Ends the thread as the death of the process would: nothing is finished, flushed or marked.
    pub fn abandon(self) {
        let thread = self
            .thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        drop(self);
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("a disk thread panicked");
        }
    }
}

/// Does what may hang with a disk, on a thread of its own.
///
/// # Errors
/// There is no thread to be had, or it panicked.
pub(crate) async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (done, outcome) = oneshot::channel();
    std::thread::Builder::new()
        .name("disk work".to_owned())
        .spawn(move || {
            // Whoever asked may have given up.
            let _ = done.send(work());
        })?;
    outcome
        .await
        .map_err(|_| io::Error::other("the thread panicked; report this bug"))
}

/// A thread without a handle ends.
impl Drop for DiskHandle {
    fn drop(&mut self) {
        self.control = None;
        self.waker.iter().for_each(Waker::wake);
    }
}

/// Publishes the end of a thread that ended without saying so.
struct ExitGuard(watch::Sender<DiskState>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.send_if_modified(|state| {
            let served = match state {
                DiskState::Stopped | DiskState::Failed { .. } => return false,
                DiskState::Serving { identity, address } => Some((*identity, *address)),
                DiskState::Opening => None,
            };
            *state = DiskState::Failed {
                message: "the disk thread exited".to_owned(),
                served,
            };
            true
        });
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    /// Of a disk that hangs.
    #[tokio::test]
    async fn a_thread_that_hears_nothing_is_not_waited_for_for_ever_and_may_lose_writes() {
        let dir = tempfile::tempdir().unwrap();
        let note = dir.path().join("failed-disk");
        let now = || boot::id(Some(&note), None).unwrap();
        let before = now();
        let (end, ended) = sync_channel::<()>(0);
        let (control, receiver) = sync_channel(0);
        let (publish, state) = watch::channel(DiskState::Opening);
        let thread = std::thread::spawn(move || {
            let _ = ended.recv();
            drop((receiver, publish));
        });
        let handle = Arc::new(DiskHandle {
            control: Some(control),
            waker: None,
            state,
            cache_shortage: watch::channel(None).1,
            thread: Mutex::new(Some(thread)),
            path: "/dev/none".into(),
            failure_note: Some(note.clone()),
        });
        let stopped = handle.stop_within(Duration::from_millis(50));
        let in_time = tokio::time::timeout(Duration::from_secs(10), stopped).await;
        drop(end);
        in_time.unwrap();
        assert_ne!(now(), before);
    }

    #[test]
    fn what_hangs_with_a_disk_keeps_nobody_else_waiting() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.max_blocking_threads(1).enable_time().build();
        let (end, ended) = sync_channel::<()>(0);
        runtime.unwrap().block_on(async move {
            let hangs = tokio::spawn(on_own_thread(move || ended.recv()));
            tokio::task::yield_now().await;
            // As names are looked up.
            let other = tokio::task::spawn_blocking(|| ());
            let in_time = tokio::time::timeout(Duration::from_secs(10), other).await;
            drop(end);
            in_time.unwrap().unwrap();
            hangs.await.unwrap().unwrap().unwrap_err();
        });
    }
}
