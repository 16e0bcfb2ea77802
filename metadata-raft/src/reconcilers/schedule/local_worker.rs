//! The local backup worker: a child process of the leader, for runs that no other worker takes.
//!
//! Invariants:
//! - The child runs only while this leader has work for it.
//! - The child exits when its standard input closes, so it stops even if this process is killed.

use std::convert::Infallible;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata::DefaultBackupKeys;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::context::Context;
use crate::leader::backup_runs::End;
use crate::leader::backup_workers::local_name;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time for the child to report its runs and exit, before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Overrides the default binary, `ashlar` next to this one.
const PROGRAM_VARIABLE: &str = "ASHLAR_BACKUP_PROGRAM";
const SIGKILL: i32 = 9;

pub(crate) async fn supervise(cx: &Context, tls_dir: Option<&Path>) -> Infallible {
    cx.leader.backup_runs().expect_local_worker();
    // J13: the child would report these, but external workers get runs before it starts.
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let has_key = is_set("ASHLAR_BACKUP_KEY_FILE");
    cx.leader.backup_keys.add(DefaultBackupKeys {
        schedules: has_key,
        default_repository: has_key && is_set("ASHLAR_BACKUP_REPOSITORY"),
    });
    loop {
        let name = local_name(cx.consensus.id());
        while !cx.leader.backup_runs().has_work_for(&name, Instant::now()) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        let started = Instant::now();
        let stop = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let runs = cx.leader.backup_runs();
                if !runs.has_work_for(&name, Instant::now())
                    || runs.is_worker_overdue(started, Instant::now())
                {
                    return;
                }
            }
        };
        let end = match run_child(command(cx, &name, tls_dir), stop, STOP_TIMEOUT).await {
            Ok(()) => End::Interrupted("the local backup worker stopped responding".to_owned()),
            Err(cause) => End::Failed(format!("local backup worker: {cause}")),
        };
        cx.leader.backup_runs().worker_exited(&name, started, &end);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn command(cx: &Context, name: &str, tls_dir: Option<&Path>) -> Command {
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
    command.args([
        "backup",
        "worker",
        "--log-format=text",
        "--supervised",
        name,
    ]);
    if let Some(directory) = tls_dir {
        command.arg("--tls-dir").arg(directory);
    }
    command
}

/// Runs a child until `stop` completes. An earlier exit is an error.
async fn run_child(
    mut command: Command,
    stop: impl Future<Output = ()>,
    stop_timeout: Duration,
) -> Result<(), String> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| {
        let program = command.as_std().get_program();
        format!("cannot start {program:?}: {error}; install it there or set {PROGRAM_VARIABLE}")
    })?;
    prefer_as_oom_victim(&child);
    let stdin = child.stdin.take();
    tokio::select! {
        cause = wait(&mut child) => return Err(cause),
        () = stop => drop(stdin),
    }
    if tokio::time::timeout(stop_timeout, child.wait())
        .await
        .is_err()
    {
        // Without waiting: it may be blocked in the kernel. The runtime reaps it.
        let _ = child.start_kill();
    }
    Ok(())
}

/// Forwards the child's log, and describes its exit.
async fn wait(child: &mut Child) -> String {
    let mut last = String::new();
    if let Some(stderr) = &mut child.stderr {
        let mut lines = BufReader::new(stderr).split(b'\n');
        while let Ok(Some(line)) = lines.next_segment().await {
            let line = String::from_utf8_lossy(&line);
            tracing::warn!("backup worker: {line}");
            if !last.starts_with("error: ") {
                last = line.into_owned();
            }
        }
    }
    let exit = child.wait().await.map_or_else(|e| e.to_string(), describe);
    format!("{exit} {last}").trim_end().to_owned()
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
        run_child(command, pending(), STOP_TIMEOUT)
            .await
            .unwrap_err()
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
            assert_eq!(run_child(shell(script), async {}, timeout).await, Ok(()));
        }
    }

    #[tokio::test]
    async fn the_child_is_the_first_oom_victim() {
        let script = r#"until [ "$(cat /proc/self/oom_score_adj)" = 1000 ]; do :; done"#;
        assert_eq!(failure(shell(script)).await, "exited (exit status: 0)");
    }
}
