//! `ashlar` as a child process of the leader, for work on volume data.
//!
//! Invariant: the child exits when its standard input closes, so it stops even if this process is
//! killed.

use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::context::Context;

/// Overrides the default binary, `ashlar` next to this one.
const PROGRAM_VARIABLE: &str = "ASHLAR_BACKUP_PROGRAM";
const SIGKILL: i32 = 9;

pub(super) struct Exit {
    pub is_success: bool,
    /// The exit status, and the child's error.
    pub text: String,
}

/// The command without its subcommand, for this member's cluster.
pub(super) fn ashlar(cx: &Context, tls_dir: Option<&Path>) -> Command {
    let sibling = || {
        std::env::current_exe()
            .unwrap_or_default()
            .with_file_name("ashlar")
    };
    let program = std::env::var_os(PROGRAM_VARIABLE).map_or_else(sibling, PathBuf::from);
    let members = cx.consensus.cluster().members;
    let addresses: Vec<_> = members.into_iter().map(|m| m.address).collect();
    let mut command = Command::new(program);
    command.args(["--metadata", &addresses.join(",")]);
    if let Some(directory) = tls_dir {
        command.arg("--tls-dir").arg(directory);
    }
    command
}

/// Runs a child until it exits, or else stops it when `stop` completes. `name` labels its log.
pub(super) async fn run(
    mut command: Command,
    name: &str,
    stop: impl Future<Output = ()>,
    stop_timeout: Duration,
) -> Option<Exit> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            let program = command.as_std().get_program();
            let text = format!(
                "cannot start {program:?}: {error}; install it there or set {PROGRAM_VARIABLE}"
            );
            let is_success = false;
            return Some(Exit { is_success, text });
        }
    };
    prefer_as_oom_victim(&child);
    let stdin = child.stdin.take();
    tokio::select! {
        exit = wait(&mut child, name) => return Some(exit),
        () = stop => drop(stdin),
    }
    if tokio::time::timeout(stop_timeout, child.wait())
        .await
        .is_err()
    {
        // Without waiting: it may be blocked in the kernel. The runtime reaps it.
        let _ = child.start_kill();
    }
    None
}

/// Forwards the child's log, and describes its exit.
async fn wait(child: &mut Child, name: &str) -> Exit {
    let mut last = String::new();
    if let Some(stderr) = &mut child.stderr {
        let mut lines = BufReader::new(stderr).split(b'\n');
        while let Ok(Some(line)) = lines.next_segment().await {
            let line = String::from_utf8_lossy(&line);
            tracing::warn!("{name}: {line}");
            if !last.starts_with("error: ") {
                last = line.into_owned();
            }
        }
    }
    let status = child.wait().await;
    let is_success = status.as_ref().is_ok_and(ExitStatus::success);
    let exit = status.map_or_else(|e| e.to_string(), describe);
    let text = format!("{exit} {last}").trim_end().to_owned();
    Exit { is_success, text }
}

fn describe(status: ExitStatus) -> String {
    match status.signal() {
        Some(SIGKILL) => format!("killed by signal {SIGKILL}: out of memory?"),
        _ => format!("exited ({status})"),
    }
}

/// Makes the kernel kill the child before this member when memory runs out.
fn prefer_as_oom_victim(child: &Child) {
    let Some(pid) = child.id() else { return };
    let file = format!("/proc/{pid}/oom_score_adj");
    if let Err(error) = std::fs::write(&file, "1000") {
        tracing::debug!("cannot write {file}: {error}");
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    async fn failure(command: Command) -> String {
        let exit = run(command, "test", pending(), Duration::MAX).await;
        exit.map(|exit| exit.text).unwrap_or_default()
    }

    #[tokio::test]
    async fn an_exit_is_reported_with_its_cause() {
        for (script, expected) in [
            ("kill -9 $$", "killed by signal 9: out of memory?"),
            ("echo WARN w >&2; kill -9 $$", "out of memory? WARN w"),
            ("exit 3", "(exit status: 3)"),
            (
                r"printf 'WARN w\nerror: no\nUsage' >&2; exit 1",
                "1) error: no",
            ),
        ] {
            let cause = failure(shell(script)).await;
            assert!(cause.ends_with(expected), "{cause}");
        }
        let missing = failure(Command::new("/nonexistent/ashlar")).await;
        assert!(missing.contains(PROGRAM_VARIABLE), "{missing}");
    }

    #[tokio::test]
    async fn a_child_stops_at_end_of_input_or_is_killed() {
        for (script, timeout) in [("cat", Duration::MAX), ("exec sleep 600", Duration::ZERO)] {
            assert!(
                run(shell(script), "test", async {}, timeout)
                    .await
                    .is_none()
            );
        }
    }

    #[tokio::test]
    async fn the_child_is_the_first_oom_victim() {
        let script = r#"until [ "$(cat /proc/self/oom_score_adj)" = 1000 ]; do :; done"#;
        assert_eq!(failure(shell(script)).await, "exited (exit status: 0)");
    }
}
