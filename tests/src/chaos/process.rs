//! A process of the cluster that is killed, frozen and started again.
//!
//! Invariants:
//! - It dies with the thread that started it, whatever becomes of that.
//! - Nobody signals a process id that may belong to another process by now: only children that were not waited for are signalled.

use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::e2e::NbdClient;

/// Pause between two looks at a process that is to end, or to serve.
const POLL: Duration = Duration::from_millis(20);

/// How a process is started, and the one that runs.
#[derive(Debug)]
pub struct Process {
    /// As in `daemon-3`.
    pub name: String,
    program: PathBuf,
    arguments: Vec<OsString>,
    log: PathBuf,
    child: Option<Child>,
}

impl Process {
    /// A process that does not run yet; what it says is appended to the log.
    pub fn new(name: &str, program: PathBuf, log: PathBuf) -> Self {
        Self {
            name: name.to_owned(),
            program,
            arguments: Vec::new(),
            log,
            child: None,
        }
    }

    /// With more arguments.
    #[must_use]
    pub fn args<I: IntoIterator<Item = S>, S: Into<OsString>>(mut self, arguments: I) -> Self {
        self.arguments.extend(arguments.into_iter().map(Into::into));
        self
    }

    /// Starts it by `command`, which runs the program that its last arguments name. Nothing happens if it is there.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(&mut self, mut command: Command) -> Result<()> {
        if self.child.is_some() {
            return Ok(());
        }
        let log = File::options().create(true).append(true).open(&self.log)?;
        let child = command
            .arg(&self.program)
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot start {}", self.name))?;
        self.child = Some(child);
        Ok(())
    }

    /// Waits until it serves `export` on `socket`, and connects to that.
    ///
    /// # Errors
    /// If it ends before, or does not serve after `limit`.
    pub fn served(&mut self, socket: &Path, export: &str, limit: Duration) -> Result<NbdClient> {
        let begun = Instant::now();
        loop {
            if let Ok(nbd) = NbdClient::connect_unix(socket, export) {
                return Ok(nbd);
            }
            if let Some(status) = self.take_end() {
                bail!("{} ended ({status}): {}", self.name, self.last_words(3));
            }
            if begun.elapsed() > limit {
                let text = self.last_words(3);
                bail!("{export} is not served after {limit:?}: {text}");
            }
            std::thread::sleep(POLL);
        }
    }

    /// How it ended, once, if it has ended by itself.
    pub fn take_end(&mut self) -> Option<ExitStatus> {
        let ended = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(ended)
    }

    /// Whether it is there, frozen or not.
    pub fn is_there(&self) -> bool {
        self.child.is_some()
    }

    /// Signals it, if it is there.
    pub fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child {
            // It may be a zombie, which takes signals as well.
            let _ = kill_process(Pid::from_child(child), signal);
        }
    }

    /// Ends it as a crash does.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Asks it to end, and waits for that. `None`: it was not there.
    ///
    /// # Errors
    /// If it is still there after `limit`; it is killed then.
    pub fn stop(&mut self, limit: Duration) -> Result<Option<ExitStatus>> {
        self.signal(Signal::TERM);
        let begun = Instant::now();
        while self.child.is_some() {
            if let Some(status) = self.take_end() {
                return Ok(Some(status));
            }
            if begun.elapsed() > limit {
                self.kill();
                bail!("{} did not end within {limit:?} of SIGTERM", self.name);
            }
            std::thread::sleep(POLL);
        }
        Ok(None)
    }

    /// The end of its log.
    pub fn last_words(&self, count: usize) -> String {
        let text = std::fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(count)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
