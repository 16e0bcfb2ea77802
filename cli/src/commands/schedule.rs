//! `ashlar schedule`: recurring snapshots and backups.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ashlar_backup::repository::storage;
use ashlar_platform::input::labels::Labels;
use ashlar_platform::input::url;
use ashlar_platform::random::request_id;
use ashlar_proto::class_schedule::LABELS;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::control::schedules_client::SchedulesClient;
use ashlar_proto::unstable::control::{self, ListRetentionsRequest};
use ashlar_proto::unstable::retention::{self, KeepFor};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand};
use metadata_raft::dashboard::view::outcome_name;
use serde::Serialize;

use super::Context;
use crate::error::{CliError, Context as _, Result};
use crate::output::{self, Column, cell, health};

/// Schedules.
#[derive(Subcommand, Debug)]
pub enum ScheduleCommand {
    /// Create a schedule of snapshots or backups, with retention
    Create(CreateArgs),
    /// List schedules
    List,
    /// Show a schedule with its last and next run
    Show {
        /// Schedule name
        schedule: String,
    },
    /// Change a schedule. Omitted settings, and its snapshots and backups, are kept
    Update(UpdateArgs),
    /// Delete a schedule. Its snapshots and backups are kept, and a running backup continues
    Delete {
        /// Schedule name
        schedule: String,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
    /// Cancel a backup run that is queued or running. It counts as failed, and later runs take place
    Cancel {
        /// Schedule name
        schedule: String,
    },
    /// Pause a schedule
    Pause {
        /// Schedule name
        schedule: String,
    },
    /// Resume a schedule, without catching up on runs missed during the pause
    Resume {
        /// Schedule name
        schedule: String,
    },
}

/// Of `schedule create`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("retention").args(["keep", "keep_for"]).multiple(true).required(true))]
pub struct CreateArgs {
    /// Schedule name; snapshots are named NAME-DATE-TIME
    name: String,
    /// Cron expression (minute, hour, day, month, weekday): "0 3 * * *" is daily at 03:00 UTC, and
    /// "CRON_TZ=Europe/Berlin 0 3 * * *" at 03:00 in Berlin
    #[arg(long)]
    cron: String,
    /// Select this volume (name or id)
    #[arg(long, required_unless_present = "labels", conflicts_with = "labels")]
    volume: Option<String>,
    /// Select all volumes labelled NAME=VALUE at run time, as a consistency group (repeatable)
    #[arg(long = "labels", visible_alias = "label", value_parser = Labels::parse)]
    labels: Vec<Labels>,
    /// Keep this many of the newest snapshots or backups per volume, whatever their age
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Keep the first snapshot or backup of each period for a time, such as hourly=2d,daily=30d.
    /// The periods are hourly, daily, weekly, monthly and yearly, in UTC
    #[arg(long, value_name = "PERIOD=AGE,...")]
    keep_for: Option<KeepFor>,
    /// Create backups in this repository instead of snapshots: s3://BUCKET/PREFIX or
    /// file:///DIRECTORY. Backup workers take the credentials from their environment
    #[arg(long, value_name = "URL")]
    backup_to: Option<String>,
    /// Path of the repository's key file on the backup workers; without one the
    /// backups are not encrypted, unless a worker has its own --key-file
    /// [env: ASHLAR_BACKUP_KEY_FILE]
    #[arg(long, value_name = "FILE", requires = "backup_to")]
    key_file: Option<PathBuf>,
}

/// Of `schedule update`.
#[derive(Args, Debug)]
pub struct UpdateArgs {
    /// Schedule name
    schedule: String,
    /// New cron expression, which applies from now on
    #[arg(
        long,
        value_parser = NonEmptyStringValueParser::new(),
        required_unless_present_any = ["volume", "labels", "keep", "keep_for"]
    )]
    cron: Option<String>,
    /// Select this volume (name or id) instead
    #[arg(long, conflicts_with = "labels")]
    volume: Option<String>,
    /// Select all volumes labelled NAME=VALUE at run time instead (repeatable)
    #[arg(long = "labels", visible_alias = "label", value_parser = Labels::parse)]
    labels: Vec<Labels>,
    /// Keep this many of the newest snapshots or backups per volume; the next run deletes the
    /// others, except those that --keep-for keeps
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Replace the retention by age, such as with hourly=2d,daily=30d. "none" removes it, and
    /// needs --keep
    #[arg(long, value_name = "PERIOD=AGE,...")]
    keep_for: Option<KeepFor>,
}

#[derive(Serialize)]
struct RunView {
    due_unix_ms: u64,
    began_unix_ms: u64,
    /// 0 while it runs.
    ended_unix_ms: u64,
    /// `running`, `done`, `failed` or `skipped`.
    outcome: &'static str,
    message: String,
}

impl RunView {
    fn new(run: &pb::ScheduleRun) -> Self {
        Self {
            due_unix_ms: run.due_unix_ms,
            began_unix_ms: run.began_unix_ms,
            ended_unix_ms: run.ended_unix_ms,
            outcome: outcome_name(run.outcome()),
            message: run.message.clone(),
        }
    }

    fn text(&self) -> String {
        let mut text = format!("{} {}", output::time(self.due_unix_ms), self.outcome);
        if !self.message.is_empty() {
            text = format!("{text}: {}", self.message);
        }
        text
    }
}

#[derive(Serialize)]
struct VerificationView {
    unix_ms: u64,
    read_bytes: u64,
    problem: Option<String>,
}

impl VerificationView {
    fn text(&self) -> String {
        let found = self.problem.as_deref().unwrap_or("no problem found");
        format!(
            "{}, {} read: {found}",
            output::time(self.unix_ms),
            crate::size::format(self.read_bytes)
        )
    }
}

#[derive(Serialize)]
struct ScheduleView {
    id: String,
    name: String,
    cron: String,
    volume_id: Option<String>,
    /// Absent also if it was deleted.
    volume: Option<String>,
    labels: BTreeMap<String, String>,
    keep: u32,
    keep_for: Option<String>,
    backup_to: Option<String>,
    key_file: Option<String>,
    paused: bool,
    created_unix_ms: u64,
    /// 0 while it is paused.
    next_unix_ms: u64,
    last: Option<RunView>,
    skipped: Option<RunView>,
    succeeded_unix_ms: u64,
    runs: u64,
    failures: u64,
    skips: u64,
    verification: Option<VerificationView>,
}

impl ScheduleView {
    fn new(schedule: &pb::Schedule, ages: &Ages) -> Self {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Self {
            id: output::id_text(&schedule.schedule_id),
            name: schedule.name.clone(),
            cron: schedule.cron.clone(),
            volume_id: given(&output::id_text(&schedule.volume_id)),
            volume: given(&schedule.volume_name),
            labels: schedule.labels.clone().into_iter().collect(),
            keep: schedule.keep,
            keep_for: ages.get(&schedule.schedule_id).cloned(),
            // A 0.1.0 leader does not redact it.
            backup_to: given(&url::redact(&schedule.backup_url)),
            key_file: given(&schedule.backup_key_file),
            paused: schedule.paused,
            created_unix_ms: schedule.created_unix_ms,
            next_unix_ms: schedule.next_unix_ms,
            last: schedule.last.as_ref().map(RunView::new),
            skipped: schedule.skipped.as_ref().map(RunView::new),
            succeeded_unix_ms: schedule.succeeded_unix_ms,
            runs: schedule.runs,
            verification: schedule
                .verification
                .as_ref()
                .map(|found| VerificationView {
                    unix_ms: found.unix_ms,
                    read_bytes: found.bytes,
                    problem: given(&found.problem),
                }),
            failures: schedule.failures,
            skips: schedule.skips,
        }
    }

    fn target(&self) -> String {
        match (&self.volume, &self.volume_id) {
            (Some(name), _) => name.clone(),
            (None, Some(id)) => format!("{id} (deleted)"),
            (None, None) if let Some(namespace) = self.class_namespace() => {
                format!("claims of {namespace} with this schedule")
            }
            (None, None) => output::labels(&self.labels),
        }
    }

    fn class_namespace(&self) -> Option<&str> {
        let value = LABELS.iter().find_map(|label| self.labels.get(*label))?;
        let namespace = retention::ClassRule::parse(value)?.namespace;
        (self.labels.len() == 1 && !namespace.is_empty()).then_some(namespace)
    }

    fn kept(&self) -> String {
        match &self.keep_for {
            Some(ages) => format!("{}, {ages}", self.keep),
            None => self.keep.to_string(),
        }
    }

    fn what(&self) -> &str {
        self.backup_to.as_deref().unwrap_or("snapshots")
    }

    fn next(&self) -> String {
        if self.paused {
            return "paused".to_owned();
        }
        output::time(self.next_unix_ms)
    }

    fn is_well(&self) -> bool {
        self.last.as_ref().is_none_or(|run| run.outcome != "failed")
    }
}

/// The retention by age of the schedules that have one, by their ids.
type Ages = BTreeMap<Vec<u8>, String>;

/// An empty `schedule_id` selects all schedules.
async fn ages(schedule_id: &[u8], context: &mut Context) -> Result<Ages> {
    if context.metadata.cluster().await?.feature_level < retention::LEVEL {
        return Ok(Ages::new());
    }
    let send = |channel| {
        let schedule_id = schedule_id.to_vec();
        let request = ListRetentionsRequest { schedule_id };
        async move { SchedulesClient::new(channel).list_retentions(request).await }
    };
    let operation = "read the retention of the schedules";
    let response = context.metadata.call_any_service(operation, send).await?;
    let by_age = (response.retentions.into_iter()).filter(|r| r.keep_for != "none");
    Ok(by_age.map(|r| (r.schedule_id, r.keep_for)).collect())
}

async fn view_of(schedule: &pb::Schedule, context: &mut Context) -> Result<ScheduleView> {
    let ages = ages(&schedule.schedule_id, context).await?;
    Ok(ScheduleView::new(schedule, &ages))
}

/// Otherwise the count alone would apply, which is often 1.
fn check_retention(keep: Option<u32>, keep_for: Option<KeepFor>) -> Result<()> {
    match keep.is_none() && keep_for.is_some_and(|ages| ages.is_none()) {
        true => Err(CliError::usage(
            "--keep-for none needs --keep, because only that many snapshots or backups will stay",
        )),
        false => Ok(()),
    }
}

/// Carries out a command.
pub async fn run(command: &ScheduleCommand, context: &mut Context) -> Result<()> {
    match command {
        ScheduleCommand::Create(args) => create(args, context).await,
        ScheduleCommand::List => list(context).await,
        ScheduleCommand::Show { schedule } => show(schedule, context).await,
        ScheduleCommand::Update(args) => update(args, context).await,
        ScheduleCommand::Delete { schedule, yes } => delete(schedule, *yes, context).await,
        ScheduleCommand::Cancel { schedule } => cancel(schedule, context).await,
        ScheduleCommand::Pause { schedule } => pause(schedule, true, context).await,
        ScheduleCommand::Resume { schedule } => pause(schedule, false, context).await,
    }
}

async fn create(args: &CreateArgs, context: &mut Context) -> Result<()> {
    check_retention(args.keep, args.keep_for)?;
    // It is kept, and shown to everybody: credentials do not belong there.
    if let Some(url) = &args.backup_to {
        storage::parse(url)?;
    }
    let volume_id = match &args.volume {
        Some(name) => context.metadata.volume(name).await?.volume_id,
        None => Vec::new(),
    };
    // Not read by clap: a schedule of snapshots has no use for the variable, and must not fail for it.
    let from_environment = std::env::var_os(super::backup::KEY_FILE_VARIABLE)
        .filter(|_| args.backup_to.is_some())
        .map(PathBuf::from);
    let key_file = match args.key_file.as_ref().or(from_environment.as_ref()) {
        None => String::new(),
        // Read elsewhere, where another directory is the current one.
        Some(path) => std::path::absolute(path)
            .context(|| format!("resolve the path {}", path.display()))?
            .to_str()
            .ok_or_else(|| CliError::usage("the path of the key file is not UTF-8"))?
            .to_owned(),
    };
    let request = pb::CreateScheduleRequest {
        request_id: request_id(),
        name: args.name.clone(),
        cron: args.cron.clone(),
        volume_id,
        labels: Labels::collect(&args.labels),
        keep: args.keep.unwrap_or(1),
        backup_url: args.backup_to.clone().unwrap_or_default(),
        backup_key_file: key_file,
    };
    let doing = format!("create the schedule {:?}", args.name);
    let metadata = &mut context.metadata;
    let made = match args.keep_for {
        None => {
            metadata
                .call(&doing, request, async |mut c, q| c.create_schedule(q).await)
                .await
        }
        Some(keep_for) => {
            let send = |channel| {
                let request = control::CreateScheduleRequest {
                    request_id: request.request_id.clone(),
                    base: Some(request.clone()),
                    keep_for: keep_for.to_string(),
                };
                async move { SchedulesClient::new(channel).create_schedule(request).await }
            };
            metadata.call_any_service(&doing, send).await
        }
    };
    let made = made.map_err(|e| CliError { hint: None, ..e })?;
    let view = view_of(&made, context).await?;
    let encryption = match (&args.backup_to, &view.key_file) {
        (None, _) => String::new(),
        (Some(_), Some(file)) => format!("; backups are encrypted with the key in {file}"),
        (Some(_), None) => {
            "; no key file was given, so backups are not encrypted unless a worker has one"
                .to_owned()
        }
    };
    let sentence = format!(
        "created schedule {}; first run at {}{encryption}",
        view.name,
        view.next()
    );
    context.output.done(&view, &sentence)
}

async fn update(args: &UpdateArgs, context: &mut Context) -> Result<()> {
    check_retention(args.keep, args.keep_for)?;
    let volume_id = match &args.volume {
        Some(name) => context.metadata.volume(name).await?.volume_id,
        None => Vec::new(),
    };
    let request = pb::UpdateScheduleRequest {
        request_id: request_id(),
        name: args.schedule.clone(),
        cron: args.cron.clone().unwrap_or_default(),
        volume_id,
        labels: Labels::collect(&args.labels),
        keep: args.keep.unwrap_or_default(),
    };
    let doing = format!("change the schedule {:?}", args.schedule);
    let metadata = &mut context.metadata;
    let changed = match args.keep_for {
        None => {
            metadata
                .call(&doing, request, async |mut c, q| c.update_schedule(q).await)
                .await
        }
        Some(keep_for) => {
            let send = |channel| {
                let request = control::UpdateScheduleRequest {
                    request_id: request.request_id.clone(),
                    base: Some(request.clone()),
                    keep_for: keep_for.to_string(),
                };
                async move { SchedulesClient::new(channel).update_schedule(request).await }
            };
            metadata.call_any_service(&doing, send).await
        }
    };
    let view = view_of(&changed?, context).await?;
    let sentence = format!("updated schedule {}; next run: {}", view.name, view.next());
    context.output.done(&view, &sentence)
}

async fn found(name: &str, context: &mut Context) -> Result<Vec<ScheduleView>> {
    let request = pb::ListSchedulesRequest {
        name: name.to_owned(),
    };
    let answer = context
        .metadata
        .call("list the schedules", request, async |mut c, q| {
            c.list_schedules(q).await
        })
        .await?;
    let ages = ages(&[], context).await?;
    let views = answer.schedules.iter().map(|s| ScheduleView::new(s, &ages));
    Ok(views.collect())
}

async fn list(context: &mut Context) -> Result<()> {
    let views = found("", context).await?;
    let header = [
        Column::Left("name"),
        Column::Left("cron"),
        Column::Left("volumes"),
        Column::Left("destination"),
        Column::Right("keep"),
        Column::Left("last"),
        Column::Left("next"),
    ];
    context.output.list(&views, &header, |s| {
        let last = s.last.as_ref().map_or_else(
            || "-".to_owned(),
            |run| format!("{} {}", output::time(run.due_unix_ms), run.outcome),
        );
        vec![
            cell(&s.name),
            cell(&s.cron),
            cell(s.target()),
            cell(s.what()),
            cell(s.kept()),
            health(last, s.is_well()),
            cell(s.next()),
        ]
    })
}

async fn show(name: &str, context: &mut Context) -> Result<()> {
    let views = found(name, context).await?;
    let view = views
        .first()
        .ok_or_else(|| CliError::not_found(format!("no schedule is named {name:?}")))?;
    let text = |run: &Option<RunView>| run.as_ref().map_or_else(|| "-".to_owned(), RunView::text);
    let fields = [
        ("Schedule", view.name.clone()),
        ("Id", view.id.clone()),
        ("Cron", view.cron.clone()),
        ("Volumes", view.target()),
        ("Destination", view.what().to_owned()),
        (
            "Key file",
            view.key_file.clone().unwrap_or_else(|| "-".to_owned()),
        ),
        ("Keep", view.kept()),
        ("Created", output::time(view.created_unix_ms)),
        ("Next", view.next()),
        ("Last", text(&view.last)),
        ("Last success", output::time(view.succeeded_unix_ms)),
        (
            "Last verified",
            view.verification
                .as_ref()
                .map_or_else(|| "-".to_owned(), VerificationView::text),
        ),
        ("Last skipped", text(&view.skipped)),
        (
            "Runs",
            format!(
                "{}, of which {} failed; {} skipped",
                view.runs, view.failures, view.skips
            ),
        ),
    ];
    context.output.object(view, &fields)
}

#[derive(Serialize)]
struct DeletedView {
    name: String,
    deleted: bool,
}

async fn delete(name: &str, yes: bool, context: &mut Context) -> Result<()> {
    super::confirm_that(&format!("deletes the schedule {name:?}"), name, yes)?;
    let request = pb::DeleteScheduleRequest {
        request_id: request_id(),
        name: name.to_owned(),
    };
    let doing = format!("delete the schedule {name:?}");
    context
        .metadata
        .call(&doing, request, async |mut c, q| c.delete_schedule(q).await)
        .await?;
    let view = DeletedView {
        name: name.to_owned(),
        deleted: true,
    };
    context.output.done(
        &view,
        &format!("deleted schedule {name}; its snapshots and backups are kept"),
    )
}

async fn cancel(name: &str, context: &mut Context) -> Result<()> {
    let doing = format!("cancel the run of schedule {name:?}");
    let request = pb::ListSchedulesRequest {
        name: name.to_owned(),
    };
    let metadata = &mut context.metadata;
    let listed = metadata.call(&doing, request, async |mut c, q| c.list_schedules(q).await);
    let schedule = listed.await?.schedules.pop().unwrap_or_default();
    let is_unfinished = |run: &pb::ScheduleRun| run.ended_unix_ms == 0;
    if schedule.backup_url.is_empty() || !schedule.last.as_ref().is_some_and(is_unfinished) {
        let message = format!("schedule {name:?} has no queued or running backup");
        return Err(CliError::conflict(message));
    }
    let request = control::CancelRunRequest {
        request_id: request_id(),
        name: name.to_owned(),
        run: Some(pb::BackupRunId {
            schedule_id: schedule.schedule_id,
            number: schedule.runs,
        }),
    };
    let send = |channel| {
        let request = request.clone();
        async move { SchedulesClient::new(channel).cancel_run(request).await }
    };
    let ended = metadata.call_any_service(&doing, send).await?;
    if ended.last.as_ref().is_some_and(is_unfinished) {
        let message = format!("the run of schedule {name:?} has ended, but another one has begun");
        return Err(CliError::conflict(message).hint("run the command again to cancel that one"));
    }
    let view = view_of(&ended, context).await?;
    let sentence = format!(
        "the run of schedule {name} has ended; next run: {}",
        view.next()
    );
    context.output.done(&view, &sentence)
}

async fn pause(name: &str, paused: bool, context: &mut Context) -> Result<()> {
    let request = pb::PauseScheduleRequest {
        request_id: request_id(),
        name: name.to_owned(),
        paused,
    };
    let doing = format!("change the schedule {name:?}");
    let changed = context
        .metadata
        .call(&doing, request, async |mut c, q| c.pause_schedule(q).await)
        .await?;
    let view = view_of(&changed, context).await?;
    let sentence = if paused {
        format!("schedule {name} is paused")
    } else {
        format!("schedule {name} runs next at {}", view.next())
    };
    context.output.done(&view, &sentence)
}
