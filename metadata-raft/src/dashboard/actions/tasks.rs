//! Tasks: the running and recent commands of actions, with their output.
//!
//! Invariants:
//! - A task runs its plan's arguments unchanged, without a shell or standard input.
//! - It does not depend on the request that started it, so a closed page interrupts nothing.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tonic::Status;

use super::forms::{Action, BUNDLE};
use super::plan::Plan;
use crate::clock::unix_ms;

const RUNNING_MAX: usize = 16;
/// Tasks that are remembered, including the running ones.
const TASKS_MAX: usize = 50;
/// The last lines of output that a task keeps.
const LINES_MAX: usize = 100;
/// Starts a line that holds the command's progress bar.
const PROGRESS: &str = "progress: ";

#[derive(Clone, Serialize)]
pub(super) struct Task {
    id: u64,
    title: &'static str,
    command: String,
    state: State,
    started_unix_ms: u64,
    ended_unix_ms: Option<u64>,
    progress: Option<String>,
    output: VecDeque<String>,
    /// The name of the file that it writes for download.
    file: Option<&'static str>,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Running,
    Done,
    Failed,
}

pub(super) struct Tasks {
    program: Box<dyn Fn() -> Command + Send + Sync>,
    directory: PathBuf,
    /// The newest first.
    all: Mutex<VecDeque<Task>>,
}

impl Tasks {
    pub fn new(program: Box<dyn Fn() -> Command + Send + Sync>, directory: PathBuf) -> Self {
        Self {
            program,
            directory,
            all: Mutex::default(),
        }
    }

    pub fn list(&self) -> Vec<Task> {
        self.lock().iter().cloned().collect()
    }

    pub fn running(&self) -> usize {
        self.lock()
            .iter()
            .filter(|task| task.state == State::Running)
            .count()
    }

    /// The file of a task that is done.
    pub fn file(&self, id: u64) -> Option<PathBuf> {
        let all = self.lock();
        let task = all
            .iter()
            .find(|task| task.id == id && task.state == State::Done)?;
        Some(self.directory_of(id).join(task.file?))
    }

    pub fn start(self: &Arc<Self>, plan: Plan) -> Result<Task, Status> {
        let mut all = self.lock();
        let running = || all.iter().filter(|task| task.state == State::Running);
        if running().any(|task| task.command == plan.command) {
            return Err(Status::failed_precondition(
                "this command is already running; see Tasks",
            ));
        }
        if running().count() >= RUNNING_MAX {
            return Err(Status::failed_precondition(format!(
                "{RUNNING_MAX} tasks are running; wait for one to end"
            )));
        }
        let task = Task {
            id: all.front().map_or(1, |newest| newest.id + 1),
            title: plan.form.title,
            command: plan.command,
            state: State::Running,
            started_unix_ms: unix_ms(),
            ended_unix_ms: None,
            progress: None,
            output: VecDeque::new(),
            file: (plan.form.action == Action::SupportBundle).then_some(BUNDLE),
        };
        let child = self.spawn(&task, &plan.arguments);
        let child = child
            .map_err(|error| Status::internal(format!("cannot start the command: {error}")))?;
        all.push_front(task.clone());
        if all.len() > TASKS_MAX
            && let Some(oldest) = all.iter().rposition(|task| task.state != State::Running)
            && let Some(removed) = all.remove(oldest)
        {
            // Most tasks have no directory.
            let _ = std::fs::remove_dir_all(self.directory_of(removed.id));
        }
        tokio::spawn(self.clone().follow(task.id, child));
        Ok(task)
    }

    fn spawn(&self, task: &Task, arguments: &[String]) -> std::io::Result<Child> {
        let mut command = (self.program)();
        if task.file.is_some() {
            std::fs::create_dir_all(self.directory_of(task.id))?;
            command.current_dir(self.directory_of(task.id));
        }
        command.args(arguments).stdin(Stdio::null());
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
    }

    async fn follow(self: Arc<Self>, id: u64, mut child: Child) {
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let (status, (), ()) = tokio::join!(
            child.wait(),
            self.record(id, stdout),
            self.record(id, stderr)
        );
        self.update(id, |task| {
            (task.ended_unix_ms, task.progress) = (Some(unix_ms()), None);
            task.state = State::Failed;
            match status {
                Ok(status) if status.success() => task.state = State::Done,
                // The command has printed its error.
                Ok(status) if status.code().is_some() => {}
                Ok(status) => task.output.push_back(format!("error: {status}")),
                Err(error) => task.output.push_back(format!("error: {error}")),
            }
        });
    }

    async fn record(&self, id: u64, stream: Option<impl AsyncRead + Unpin>) {
        let Some(stream) = stream else { return };
        let mut lines = BufReader::new(stream).split(b'\n');
        while let Ok(Some(line)) = lines.next_segment().await {
            let line = String::from_utf8_lossy(&line);
            self.update(id, |task| match line.strip_prefix(PROGRESS) {
                Some(progress) => task.progress = Some(progress.to_owned()),
                None => {
                    if task.output.len() == LINES_MAX {
                        task.output.pop_front();
                    }
                    task.output.push_back(line.to_string());
                }
            });
        }
    }

    fn update(&self, id: u64, change: impl FnOnce(&mut Task)) {
        if let Some(task) = self.lock().iter_mut().find(|task| task.id == id) {
            change(task);
        }
    }

    fn directory_of(&self, id: u64) -> PathBuf {
        self.directory.join(id.to_string())
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Task>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
