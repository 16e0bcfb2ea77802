//! Runs the programs of e2fsprogs, xfsprogs, util-linux and cryptsetup.
//!
//! Invariants: no shell; no input but what is given (it may be a key: it is neither logged nor in an error); the C locale;
//! a program that exceeds its time is killed; what it printed is in the error, cut.

use std::convert::Infallible;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

#[doc(hidden)]
pub use crate::error::ProgramError;

/// Most characters of a program's output in an error.
const SHOWN_MAX: usize = 600;

/// What a program that ran to its end left.
#[derive(Clone, Debug)]
pub struct Finished {
    /// Exit code; None: a signal ended it.
    pub code: Option<i32>,
    /// What it printed.
    pub stdout: String,
    /// What it complained about.
    pub stderr: String,
}

impl Finished {
    /// An error with what it printed.
    pub fn failure(&self, program: &'static str) -> ProgramError {
        let text = format!("{} {}", self.stderr.trim(), self.stdout.trim());
        ProgramError::Failed {
            program,
            status: match self.code {
                Some(code) => format!("exit code {code}"),
                None => "killed by a signal".to_owned(),
            },
            output: text
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
                .chars()
                .take(SHOWN_MAX)
                .collect(),
        }
    }
}

/// Runs a program to its end, whatever its exit code.
pub async fn run(
    program: &'static str,
    arguments: &[&str],
    limit: Duration,
) -> Result<Finished, ProgramError> {
    run_with(program, arguments, None, limit).await
}

/// Runs a program to its end, whatever its exit code, with this as its standard input.
pub async fn run_with(
    program: &'static str,
    arguments: &[&str],
    input: Option<&[u8]>,
    limit: Duration,
) -> Result<Finished, ProgramError> {
    run_watched(program, arguments, input, limit, |_| std::future::pending()).await
}

/// As [`run_with`], and polls `watch`, which gets the process id, until the program exits.
pub async fn run_watched<F: Future<Output = Infallible>>(
    program: &'static str,
    arguments: &[&str],
    input: Option<&[u8]>,
    limit: Duration,
    watch: impl FnOnce(Option<u32>) -> F,
) -> Result<Finished, ProgramError> {
    let started = std::time::Instant::now();
    let mut child = Command::new(program)
        .args(arguments)
        .env("LC_ALL", "C")
        // The device mapper would wait for udev, whose answers do not reach a container.
        .env("DM_DISABLE_UDEV", "1")
        .stdin(match input {
            Some(_) => Stdio::piped(),
            None => Stdio::null(),
        })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|source| ProgramError::Start { program, source })?;
    let watch = watch(child.id());
    let finish = async move {
        if let (Some(input), Some(mut pipe)) = (input, child.stdin.take()) {
            // A program that ended without reading it says why.
            let _ = pipe.write_all(input).await;
        }
        child.wait_with_output().await
    };
    let finished = tokio::select! {
        biased;
        finished = tokio::time::timeout(limit, finish) => finished,
        never = watch => match never {},
    };
    let output = match finished {
        Err(_) => return Err(ProgramError::TimedOut { program, limit }),
        Ok(Err(source)) => return Err(ProgramError::Start { program, source }),
        Ok(Ok(output)) => output,
    };
    let finished = Finished {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    };
    tracing::debug!(program, ?arguments, code = ?finished.code, took = ?started.elapsed(), "process exited");
    Ok(finished)
}

/// Runs a program that must succeed.
pub async fn run_ok(
    program: &'static str,
    arguments: &[&str],
    limit: Duration,
) -> Result<Finished, ProgramError> {
    let finished = run(program, arguments, limit).await?;
    match finished.code {
        Some(0) => Ok(finished),
        _ => Err(finished.failure(program)),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn what_a_program_says_is_in_the_error() {
        let error = run_ok("sh", &["-c", "echo out; echo err >&2; exit 3"], SECOND * 10);
        let text = error.await.unwrap_err().to_string();
        assert_eq!(text, "sh failed (exit code 3): err out");
        let error = run("no-such-program", &[], SECOND).await.unwrap_err();
        assert!(error.to_string().contains("must be installed"), "{error}");
    }

    #[tokio::test]
    async fn input_reaches_the_program_and_ends() {
        let finished = run_with("cat", &[], Some(b"key"), SECOND * 10);
        assert_eq!(finished.await.unwrap().stdout, "key");
        let unread = run_with("true", &[], Some(&[0; 1 << 20]), SECOND * 10);
        assert_eq!(unread.await.unwrap().code, Some(0));
    }

    #[tokio::test]
    async fn a_program_that_hangs_is_stopped() {
        let error = run("sleep", &["100"], Duration::from_millis(20)).await;
        assert!(matches!(error, Err(ProgramError::TimedOut { .. })));
    }
}
