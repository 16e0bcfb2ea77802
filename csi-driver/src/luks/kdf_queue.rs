//! The queue of processes that derive memory-hard keys.
//!
//! cryptsetup's own lock covers only `open`, and one process does both the derivation and the I/O.
//!
//! Invariants:
//! - Only the process with the permit runs. A lock file extends this to `csi-driver rotate-key`.
//! - A process that blocks without the derivation's memory loses the permit, so a hung device does
//!   not hold up other volumes. It is stopped until it has the permit again, because the devices
//!   of a node often recover together.

use std::convert::Infallible;
use std::fs::{File, TryLockError};
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};

use crate::error::{Error, Result};
use crate::mounter::{Finished, run_watched};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A process loses the permit when this many consecutive polls find it blocked.
const BLOCKED_POLLS_MAX: u32 = 20;
/// A process with this much anonymous memory is in a derivation.
const DERIVING_KIB_MIN: u64 = 16 * 1024;

pub(super) struct KdfQueue {
    /// Orders the waiters of this process.
    order: Mutex<()>,
    lock_directory: PathBuf,
}

struct Permit<'a> {
    _file: Option<File>,
    _order: MutexGuard<'a, ()>,
}

#[derive(PartialEq)]
enum Activity {
    Working,
    Blocked,
    Stopped,
}

impl KdfQueue {
    pub fn new(lock_directory: PathBuf) -> Self {
        Self {
            order: Mutex::new(()),
            lock_directory,
        }
    }

    /// Runs a program with the permit. `limit` bounds the wait for it, and then the program.
    pub async fn run(
        &self,
        program: &'static str,
        arguments: &[&str],
        input: Option<&[u8]>,
        limit: Duration,
    ) -> Result<Finished> {
        let permit = timeout(limit, self.acquire()).await.map_err(|elapsed| {
            Error::system("wait for the key derivations of other volumes", elapsed)
        })?;
        let watch = |pid| self.watch(pid, permit);
        Ok(run_watched(program, arguments, input, limit, watch).await?)
    }

    async fn acquire(&self) -> Permit<'_> {
        let order = self.order.lock().await;
        // Without a writable directory, the queue still covers this process.
        let _ = ashlar_platform::fs::create_private_dir(&self.lock_directory);
        let file = File::create(self.lock_directory.join("ashlar-kdf")).ok();
        while matches!(
            file.as_ref().map(File::try_lock),
            Some(Err(TryLockError::WouldBlock))
        ) {
            sleep(POLL_INTERVAL).await;
        }
        Permit {
            _file: file,
            _order: order,
        }
    }

    async fn watch<'a>(&'a self, pid: Option<u32>, mut permit: Permit<'a>) -> Infallible {
        let Some(pid) = pid.and_then(|pid| Pid::from_raw(pid.try_into().ok()?)) else {
            loop {
                std::future::pending::<()>().await;
            }
        };
        loop {
            let mut blocked = 0;
            while blocked < BLOCKED_POLLS_MAX {
                sleep(POLL_INTERVAL).await;
                blocked = match activity(pid) {
                    Activity::Working => 0,
                    Activity::Blocked | Activity::Stopped => blocked + 1,
                };
            }
            tracing::debug!(?pid, "a key derivation is blocked; others go first");
            // Signals fail only after an exit. This one takes effect when the I/O returns.
            let _ = kill_process(pid, Signal::STOP);
            drop(permit);
            while activity(pid) == Activity::Blocked {
                sleep(POLL_INTERVAL).await;
            }
            permit = self.acquire().await;
            let _ = kill_process(pid, Signal::CONT);
        }
    }
}

/// From proc_pid_status(5). A process that cannot be inspected counts as working.
fn activity(pid: Pid) -> Activity {
    let path = format!("/proc/{}/status", pid.as_raw_nonzero());
    let status = std::fs::read_to_string(path).unwrap_or_default();
    let field = |name: &str| {
        let rest = status.lines().find_map(|line| line.strip_prefix(name))?;
        rest.split_whitespace().next()
    };
    let memory_kib = field("RssAnon:").and_then(|kib| kib.parse::<u64>().ok());
    match field("State:") {
        Some("T") => Activity::Stopped,
        Some("D" | "S") if memory_kib < Some(DERIVING_KIB_MIN) => Activity::Blocked,
        _ => Activity::Working,
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    /// Keeps the CPU busy for a moment.
    const WORK: &str = "i=0; while [ $i -lt 50000 ]; do i=$((i + 1)); done";

    async fn shell(queue: &KdfQueue, script: &str) {
        let script = format!("cd {}; {script}", queue.lock_directory.display());
        let finished = queue
            .run("sh", &["-ec", &script], None, Duration::from_secs(120))
            .await
            .unwrap();
        assert_eq!(finished.code, Some(0), "{finished:?}");
    }

    #[tokio::test]
    async fn programs_run_one_at_a_time_even_from_two_queues() {
        let directory = tempfile::tempdir().unwrap();
        let [one, other] = [(); 2].map(|()| KdfQueue::new(directory.path().into()));
        let script = format!("printf '(' >>log; {WORK}; printf ')' >>log");
        tokio::join!(
            shell(&one, &script),
            shell(&one, &script),
            shell(&other, &script)
        );
        let log = std::fs::read_to_string(directory.path().join("log"));
        assert_eq!(log.unwrap(), "()()()");
    }

    #[tokio::test]
    async fn a_blocked_program_lets_the_next_run_and_resumes_only_after_it() {
        let directory = tempfile::tempdir().unwrap();
        let queue = KdfQueue::new(directory.path().into());
        shell(&queue, "mkfifo device").await;
        let blocked = "exec 3<>device; printf a >>log; read -r line <&3; printf c >>log";
        let next = format!("echo >device; {WORK}; printf b >>log");
        tokio::join!(shell(&queue, blocked), shell(&queue, &next));
        let log = std::fs::read_to_string(directory.path().join("log"));
        assert_eq!(log.unwrap(), "abc");
    }
}
