//! Child processes of the NFS server.
//!
//! Invariants: no child outlives this process. If one exits, the whole server restarts.

use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use tokio::process::{Child, Command};

use crate::error::{Error, Result};

/// Limit for each startup step. It only ends a hang: on an overloaded node, a restarted server
/// would be just as slow.
pub const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Shortest interval between readiness checks. It grows, so that polling does not starve the child.
const LOOK_PAUSE: Duration = Duration::from_millis(10);
/// Interval between checks for an exited child.
const WATCH_PAUSE: Duration = Duration::from_millis(500);

/// Running programs.
#[derive(Debug, Default)]
pub struct Children {
    running: Vec<(&'static str, Child)>,
}

/// A program that should have gone on.
#[derive(Debug, thiserror::Error)]
#[error("{program} exited ({status}); see its output above")]
pub struct Ended {
    program: &'static str,
    status: ExitStatus,
}

impl Children {
    /// Starts a program; what it prints goes to this process' standard error.
    pub fn start(&mut self, program: &'static str, arguments: &[&str]) -> Result<()> {
        let child = Command::new(program)
            .args(arguments)
            .env("LC_ALL", "C")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .spawn()
            .map_err(|e| {
                Error::system(
                    format!("start {program} (it must be installed in the driver's image)"),
                    e,
                )
            })?;
        self.running.push((program, child));
        Ok(())
    }

    /// Waits until the program that was started last has a file open whose name ends with `file`: then it listens there.
    pub async fn wait_open(&mut self, file: &str) -> Result<()> {
        self.wait_until(START_TIMEOUT, file, |id| has_open(id, file))
            .await
    }

    /// Waits until the program that was started last listens at a TCP port: before that its clients would be refused.
    pub async fn wait_listening(&mut self, port: u16) -> Result<()> {
        let what = format!("port {port}");
        self.wait_until(START_TIMEOUT, &what, |_| is_listening(port))
            .await
    }

    async fn wait_until(
        &mut self,
        limit: Duration,
        what: &str,
        is_ready: impl Fn(u32) -> bool,
    ) -> Result<()> {
        let begun = Instant::now();
        let Some((program, child)) = self.running.last_mut() else {
            return Err(Error::Internal("no child process is running"));
        };
        loop {
            let waited = begun.elapsed();
            if child.id().is_some_and(&is_ready) {
                return Ok(());
            }
            let ended = child
                .try_wait()
                .map_err(|e| Error::system(format!("check the status of {program}"), e))?;
            if let Some(status) = ended {
                return Err(Error::Precondition(Ended { program, status }.to_string()));
            }
            if waited > limit {
                return Err(Error::Precondition(format!(
                    "{program} did not open {what} within {limit:?}; see its output above"
                )));
            }
            tokio::time::sleep((waited / 8).clamp(LOOK_PAUSE, WATCH_PAUSE)).await;
        }
    }

    /// Returns when any of them has ended.
    pub async fn ended(&mut self) -> Ended {
        loop {
            for (program, child) in &mut self.running {
                if let Ok(Some(status)) = child.try_wait() {
                    let program = *program;
                    return Ended { program, status };
                }
            }
            tokio::time::sleep(WATCH_PAUSE).await;
        }
    }

    /// Ends all of them, at once.
    pub async fn kill(&mut self) {
        for (program, mut child) in self.running.drain(..) {
            if let Err(error) = child.kill().await {
                tracing::warn!(program, %error, "cannot kill a child process");
            }
        }
    }
}

fn has_open(process: u32, file: &str) -> bool {
    let files = std::fs::read_dir(format!("/proc/{process}/fd"));
    let links = files.into_iter().flatten().flatten();
    links
        .filter_map(|entry| std::fs::read_link(entry.path()).ok())
        .any(|link: PathBuf| link.to_string_lossy().ends_with(file))
}

/// Whether anybody in this network namespace listens at a TCP port (proc_net_tcp.rst: the second field is the address, the fourth the state).
fn is_listening(port: u16) -> bool {
    let address = format!(":{port:04X}");
    ["tcp", "tcp6"].iter().any(|table| {
        let table = std::fs::read_to_string(format!("/proc/self/net/{table}"));
        table.unwrap_or_default().lines().any(|line| {
            let mut fields = line.split_whitespace().skip(1);
            let local = fields.next().is_some_and(|at| at.ends_with(&address));
            local && fields.nth(1) == Some("0A")
        })
    })
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_port_listens_from_its_listener_to_its_end() {
        for address in ["127.0.0.1:0", "[::]:0"] {
            let listener = std::net::TcpListener::bind(address).unwrap();
            let port = listener.local_addr().unwrap().port();
            assert!(is_listening(port));
            // A close is not enough: a child of another test holds the socket until its exec.
            rustix::net::shutdown(&listener, rustix::net::Shutdown::Read).unwrap();
            assert!(!is_listening(port));
        }
    }

    #[tokio::test]
    async fn a_slow_program_is_waited_for_and_a_hung_one_is_not() {
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let path = file.to_str().unwrap();
        let mut children = Children::default();
        let script = format!("sleep 11; exec 5<{path}; exec sleep 1000");
        children.start("sh", &["-c", &script]).unwrap();
        children.wait_open(path).await.unwrap();
        let hung = children.wait_until(LOOK_PAUSE, "a file", |_| false).await;
        let error = hung.unwrap_err().to_string();
        assert!(error.contains("did not open a file within"), "{error}");
    }

    #[tokio::test]
    async fn a_program_is_ready_when_it_has_its_file_open() {
        // Closed, because a child has its parent's files until its exec has finished.
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let path = file.to_str().unwrap();
        let mut children = Children::default();
        let script = format!("exec 5<{path}; exec sleep 100");
        children.start("sh", &["-c", &script]).unwrap();
        children.wait_open(path).await.unwrap();
        children.kill().await;
        children.start("sh", &["-c", "exit 3"]).unwrap();
        let error = children.wait_open(path).await.unwrap_err();
        assert!(error.to_string().contains("exit status: 3"), "{error}");
        let ended = children.ended().await;
        assert!(ended.to_string().contains("exit status: 3"), "{ended}");
    }
}
