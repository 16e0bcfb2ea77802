//! Running commands and waiting for conditions. A failure panics.

use std::io::Write as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The limit of every wait. It catches hangs, and is no target: workers are slow.
pub const WAIT_MAX: Duration = Duration::from_secs(300);

/// A process that is killed when dropped.
pub struct Background(pub Child);

impl Drop for Background {
    fn drop(&mut self) {
        // It may have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a command that must succeed, and returns its standard output.
pub fn run(command: &mut Command) -> String {
    run_with_input(command, "")
}

/// As [`run`], for a command that reads all its input before it prints much.
pub fn run_with_input(command: &mut Command, input: &str) -> String {
    command.stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let written = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success() && written.is_ok(),
        "{command:?} failed ({}):\n{stdout}\n{}",
        output.status,
        String::from_utf8_lossy(&output.stderr),
    );
    stdout
}

/// Polls until `condition` yields a value. Slow polls are spaced out, to leave the cluster its CPU.
pub fn wait_until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        let polled = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        assert!(start.elapsed() < WAIT_MAX, "timed out waiting for {what}");
        let pause = polled.elapsed() * 10;
        std::thread::sleep(pause.clamp(Duration::from_millis(100), Duration::from_secs(2)));
    }
}
