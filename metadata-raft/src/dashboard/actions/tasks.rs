//! Tasks: the running and recent commands of actions, with their output.
//!
//! Invariants:
//! - A task runs its plan's arguments unchanged, without a shell or standard input.
//! - It does not depend on the request that started it, so a closed page interrupts nothing.
//! - A cancelled command gets SIGTERM and may clean up. Its task runs until it has exited, and the
//!   plan's stop command too.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::Notify;
use tonic::Status;

use super::forms::{Action, BUNDLE, command_line};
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
    /// The command that a cancellation runs.
    stop_command: Option<String>,
    cancel_requested: bool,
    #[serde(skip)]
    cancellation: Arc<Notify>,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Running,
    Done,
    Failed,
    Cancelled,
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
            stop_command: plan.stop.as_ref().map(|stop| command_line("ashlar", stop)),
            cancel_requested: false,
            cancellation: Arc::default(),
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
        tokio::spawn(self.clone().follow(task.clone(), child, plan.stop));
        Ok(task)
    }

    pub fn cancel(&self, id: u64) -> Result<Task, Status> {
        let mut all = self.lock();
        let task = all.iter_mut().find(|task| task.id == id);
        let task = task.ok_or_else(|| Status::not_found(format!("task {id} does not exist")))?;
        if task.state != State::Running {
            return Err(Status::failed_precondition(format!(
                "task {id} has already ended"
            )));
        }
        task.cancel_requested = true;
        task.cancellation.notify_one();
        Ok(task.clone())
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

    async fn follow(self: Arc<Self>, task: Task, child: Child, stop: Option<Vec<String>>) {
        let id = task.id;
        let state = match (self.wait(id, child, &task.cancellation).await, stop) {
            (State::Cancelled, Some(stop)) => {
                self.print(id, format!("$ {}", command_line("ashlar", &stop)));
                match self.spawn(&task, &stop) {
                    Ok(child) => match self.wait(id, child, &Notify::new()).await {
                        State::Done => State::Cancelled,
                        failed => failed,
                    },
                    Err(error) => {
                        self.print(id, format!("error: cannot start the command: {error}"));
                        State::Failed
                    }
                }
            }
            (state, _) => state,
        };
        self.update(id, |task| {
            (task.state, task.ended_unix_ms, task.progress) = (state, Some(unix_ms()), None);
        });
    }

    /// Records a command's output until it exits. One that succeeds in spite of a cancellation is
    /// done.
    async fn wait(&self, id: u64, mut child: Child, cancellation: &Notify) -> State {
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let ((status, is_cancelled), (), ()) = tokio::join!(
            exit(child, cancellation),
            self.record(id, stdout),
            self.record(id, stderr)
        );
        match status {
            Ok(status) if status.success() => return State::Done,
            Ok(_) if is_cancelled => return State::Cancelled,
            // The command has printed its error.
            Ok(status) if status.code().is_some() => {}
            Ok(status) => self.print(id, format!("error: {status}")),
            Err(error) => self.print(id, format!("error: {error}")),
        }
        State::Failed
    }

    async fn record(&self, id: u64, stream: Option<impl AsyncRead + Unpin>) {
        let Some(stream) = stream else { return };
        let mut lines = BufReader::new(stream).split(b'\n');
        while let Ok(Some(line)) = lines.next_segment().await {
            let line = String::from_utf8_lossy(&line);
            match line.strip_prefix(PROGRESS) {
                Some(bar) => self.update(id, |task| task.progress = Some(bar.to_owned())),
                None => self.print(id, line.to_string()),
            }
        }
    }

    fn print(&self, id: u64, line: String) {
        self.update(id, |task| {
            if task.output.len() == LINES_MAX {
                task.output.pop_front();
            }
            task.output.push_back(line);
        });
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

/// The exit status of a command, and whether it was asked to stop.
async fn exit(mut child: Child, cancellation: &Notify) -> (std::io::Result<ExitStatus>, bool) {
    tokio::select! {
        status = child.wait() => return (status, false),
        () = cancellation.notified() => {}
    }
    // A child keeps its id until it is reaped, so the signal reaches no other process.
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
        let _ = kill_process(pid, Signal::TERM);
    }
    (child.wait().await, true)
}
