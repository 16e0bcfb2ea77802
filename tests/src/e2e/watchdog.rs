//! Clean-up after a test process that is killed, and so runs no destructors.
//!
//! A shell waits for the end of a pipe that only the test process holds open. Unlike
//! `PR_SET_PDEATHSIG`, this does not depend on the life of the spawning thread.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use super::tools::Helper;

/// Runs a command if this process dies. Dropping it cancels the command.
pub(super) struct Watchdog {
    _shell: Helper,
}

impl Watchdog {
    /// `program` may be a shell built-in.
    pub(super) fn arm(program: impl AsRef<OsStr>, args: &[&str]) -> Self {
        let shell = Command::new("sh")
            .args(["-c", r#"read -r line; "$@""#, "watchdog"])
            .arg(program)
            .args(args)
            // Interrupts and time-outs signal the test's whole process group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Self {
            _shell: Helper(shell.expect("sh starts")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_runs_only_when_the_pipe_closes() {
        let directory = tempfile::tempdir().expect("temp dir");
        let marker = directory.path().join("ran");
        let arm = || Watchdog::arm("touch", &[marker.to_str().expect("UTF-8")]);
        drop(arm());
        let Watchdog { _shell: mut shell } =
            std::thread::scope(|s| s.spawn(arm).join().expect("a thread"));
        assert!(!marker.exists());
        // This closes the pipe first, as the death of the process would.
        shell.0.wait().expect("sh exits");
        assert!(marker.exists());
    }
}
