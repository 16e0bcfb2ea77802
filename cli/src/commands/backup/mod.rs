//! `ashlar backup`: arguments and output. The logic is in the `ashlar-backup` crate.
//!
//! Invariants:
//! - `list`, `show`, `verify`, `restore`, `mount` and `serve` need no write access to the repository.
//! - Keys and credentials come only from files and the environment, and are never printed.

mod claims;
mod create;
mod mount;
mod restore;
mod serve;
pub mod worker;

use std::path::PathBuf;
use std::time::Duration;

use ashlar_backup::repository::{FORMAT, writer};
use ashlar_backup::restore::latest;
use ashlar_backup::verify::{self, Report};
use ashlar_backup::{Location, Manifest, Progress, Repository, gc};
use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use serde::Serialize;

use super::Context;
use crate::error::{CliError, Result};
use crate::output::{self, Column, Output, cell};
use crate::{progress, size};

/// Backups.
#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Back up a snapshot or volume, uploading only data that the repository lacks
    Create(create::CreateArgs),
    /// List backups, oldest first
    List {
        /// The repository
        #[command(flatten)]
        repository: RepositoryArgs,
        /// List only backups of this volume (its name at backup time, or its id)
        #[arg(long)]
        volume: Option<String>,
    },
    /// List the backups of Kubernetes claims in the backup workers' default repository
    Claims(claims::ClaimsArgs),
    /// Create the backup workers' default repository, unless it exists
    Init,
    /// Show a backup
    Show {
        /// Backup id or id prefix
        backup: String,
        /// The repository
        #[command(flatten)]
        repository: RepositoryArgs,
    },
    /// Read and verify backups. Exits with 1 if one cannot be restored
    Verify {
        /// Backup ids or id prefixes [default: every backup]
        backups: Vec<String>,
        /// The repository
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Check only that all objects exist. Corrupt data is not detected
        #[arg(long)]
        quick: bool,
        /// Mark corrupt packs, and delete corrupt segments. The next backup of each volume then uploads
        /// the lost data that the volume still has, which repairs older backups
        #[arg(long, conflicts_with = "quick")]
        delete_damaged: bool,
    },
    /// Restore a backup to a volume of any cluster, or to a file or device
    Restore(restore::RestoreArgs),
    /// Mount the file systems of a backup read-only, until stopped. Needs root, but no cluster
    Mount(mount::MountArgs),
    /// Export a backup read-only over NBD, until stopped. Needs no cluster
    Serve(serve::ServeArgs),
    /// Delete backups. Other backups are unaffected. `gc` frees the space
    Delete {
        /// Backup ids or id prefixes
        #[arg(required = true)]
        backups: Vec<String>,
        /// The repository
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
    /// Delete unreferenced objects left by deleted and interrupted backups, and repack sparse ones
    #[command(visible_alias = "clean")]
    Gc {
        /// The repository
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Keep objects younger than this
        #[arg(long, value_name = "HOURS", default_value_t = 24)]
        grace_hours: u64,
        /// Report what would be deleted, without deleting it
        #[arg(long)]
        dry_run: bool,
        /// Remove the locks of processes known to be dead. Locks otherwise expire after 15 minutes
        #[arg(long, conflicts_with = "dry_run")]
        break_locks: bool,
    },
    /// Switch a repository to the newest format. Releases before 0.3.0 can then no longer open it
    Upgrade {
        /// The repository
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
    /// Run the backups of schedules, until stopped
    Worker(worker::WorkerArgs),
}

/// Names the key file where `--key-file` does not.
pub(super) const KEY_FILE_VARIABLE: &str = "ASHLAR_BACKUP_KEY_FILE";

/// Names the key file of the repository in `ASHLAR_BACKUP_REPOSITORY`, and of no other.
pub(super) const REPOSITORY_KEY_VARIABLE: &str = "ASHLAR_BACKUP_REPOSITORY_KEY_FILE";

/// A repository with the key file that was given, or else that of the default repository.
pub(super) fn location(url: String, key_file: Option<PathBuf>) -> Location {
    let default = std::env::var("ASHLAR_BACKUP_REPOSITORY").unwrap_or_default();
    let is_default = default.trim_end_matches('/') == url.trim_end_matches('/');
    let of_default = std::env::var_os(REPOSITORY_KEY_VARIABLE).filter(|_| is_default);
    let key_file = key_file.or(of_default.map(PathBuf::from));
    Location { url, key_file }
}

/// Which repository.
#[derive(Args, Clone, Debug)]
pub struct RepositoryArgs {
    /// file:///DIRECTORY or s3://BUCKET/PREFIX; S3 uses AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and
    /// AWS_SECRET_ACCESS_KEY from the environment
    #[arg(
        long = "repository",
        visible_aliases = ["from", "to"],
        value_name = "URL",
        env = "ASHLAR_BACKUP_REPOSITORY",
        hide_env_values = true
    )]
    url: String,
    /// File with the repository's key: 32 bytes, 64 hexadecimal digits, or a passphrase
    /// [default: ASHLAR_BACKUP_REPOSITORY_KEY_FILE, for the repository in the environment]
    #[arg(long, value_name = "FILE", env = KEY_FILE_VARIABLE)]
    key_file: Option<PathBuf>,
}

impl RepositoryArgs {
    fn location(&self) -> Location {
        location(self.url.clone(), self.key_file.clone())
    }

    async fn open(&self) -> Result<Repository> {
        Ok(self.location().open().await?)
    }

    /// The latest backup of a volume if one is given, or else the backup with an id.
    async fn select(
        &self,
        id: &Option<String>,
        latest_of: &Option<String>,
    ) -> Result<(Repository, Manifest)> {
        let repository = self.open().await?;
        let manifest = match latest_of {
            Some(volume) => latest(&repository, volume).await?,
            None => repository.backup(id.as_deref().unwrap_or_default()).await?,
        };
        Ok((repository, manifest))
    }
}

fn describe(manifest: &Manifest) -> String {
    let origin = &manifest.origin;
    let taken = output::time(origin.snapshot_unix_ms);
    format!("the backup of {} taken at {taken}", origin.volume_name)
}

/// A progress bar on standard error, if that is a terminal.
pub(super) struct Bar(ProgressBar);

impl Bar {
    pub(super) fn new(doing: &str) -> Self {
        let bar = progress::bar(
            doing,
            "{prefix} [{bar:30}] {percent:>3}% {bytes}/{total_bytes} {bytes_per_sec}, {eta} left, {msg}",
        );
        bar.set_length(0);
        Self(bar)
    }
}

impl Progress for Bar {
    fn begin(&self, total: u64) {
        self.0.set_length(total);
        self.0.reset();
    }

    fn step(&self, bytes: u64, _moved: u64) {
        self.0.inc(bytes);
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// A backup.
#[derive(Serialize)]
struct BackupView {
    id: String,
    volume: String,
    volume_id: String,
    snapshot: String,
    snapshot_id: String,
    snapshot_unix_ms: u64,
    size_bytes: u64,
    /// `full` or `incremental`; each can be restored alone.
    kind: &'static str,
    base: Option<String>,
    schedule: Option<String>,
    began_unix_ms: u64,
    finished_unix_ms: u64,
    read_bytes: u64,
    sent_bytes: u64,
    sent_objects: u64,
    compression: String,
    format: u32,
    pool: String,
    replicas: u32,
    labels: std::collections::BTreeMap<String, String>,
}

impl BackupView {
    fn new(manifest: &Manifest) -> Self {
        let origin = &manifest.origin;
        Self {
            id: manifest.backup_id.to_string(),
            volume: origin.volume_name.clone(),
            volume_id: origin.volume_id.to_string(),
            snapshot: origin.snapshot_name.clone(),
            snapshot_id: origin.snapshot_id.to_string(),
            snapshot_unix_ms: origin.snapshot_unix_ms,
            size_bytes: manifest.size_bytes,
            kind: if manifest.base.is_some() {
                "incremental"
            } else {
                "full"
            },
            base: manifest.base.map(|b| b.to_string()),
            schedule: manifest.schedule.clone(),
            began_unix_ms: manifest.began_unix_ms,
            finished_unix_ms: manifest.finished_unix_ms,
            read_bytes: manifest.read_bytes,
            sent_bytes: manifest.sent_bytes,
            sent_objects: manifest.sent_objects,
            compression: format!("{:?}", manifest.compression).to_lowercase(),
            format: manifest.format,
            pool: origin.pool.clone(),
            replicas: origin.replicas,
            labels: origin.labels.clone(),
        }
    }
}

/// Runs a command that needs no cluster; `None` if it needs one.
pub async fn run_alone(command: &BackupCommand, output: Output) -> Option<Result<()>> {
    Some(match command {
        BackupCommand::Restore(args) => {
            Box::pin(restore::to_file(args, args.file.as_ref()?, output)).await
        }
        BackupCommand::Mount(args) => Box::pin(mount::run(args, output)).await,
        BackupCommand::Serve(args) => Box::pin(serve::run(args, output)).await,
        BackupCommand::Upgrade { repository, yes } => upgrade(repository, *yes, output).await,
        BackupCommand::Create(_)
        | BackupCommand::Worker(_)
        | BackupCommand::Claims(_)
        | BackupCommand::Init => {
            return None;
        }
        BackupCommand::List { repository, volume } => {
            list(repository, volume.as_deref(), output).await
        }
        BackupCommand::Show { backup, repository } => show(backup, repository, output).await,
        BackupCommand::Verify {
            backups,
            repository,
            quick,
            delete_damaged,
        } => {
            let how = How {
                deep: !*quick,
                delete_damaged: *delete_damaged,
            };
            verify(backups, repository, how, output).await
        }
        BackupCommand::Delete {
            backups,
            repository,
            yes,
        } => delete(backups, repository, *yes, output).await,
        BackupCommand::Gc {
            repository,
            grace_hours,
            dry_run,
            break_locks,
        } => {
            let options = gc::Options {
                grace: Duration::from_secs(grace_hours.saturating_mul(3600)),
                dry_run: *dry_run,
                break_locks: *break_locks,
            };
            collect(repository, options, output).await
        }
    })
}

/// Runs a command that needs a cluster.
pub async fn run(command: &BackupCommand, context: &mut Context) -> Result<()> {
    match command {
        BackupCommand::Create(args) => create::run(args, context).await,
        BackupCommand::Restore(args) => restore::run(args, context).await,
        BackupCommand::Worker(args) => worker::run(args, context).await,
        BackupCommand::Claims(args) => claims::list(args, context).await,
        BackupCommand::Init => claims::init(context).await,
        other => match run_alone(other, context.output).await {
            Some(result) => result,
            None => Ok(()),
        },
    }
}

async fn list(args: &RepositoryArgs, volume: Option<&str>, output: Output) -> Result<()> {
    let repository = args.open().await?;
    let (mut backups, damaged) = repository.backups().await?;
    let volumes = backups
        .iter()
        .map(|m| (m.origin.volume_name.clone(), m.origin.volume_id));
    let volumes = Vec::from_iter(std::collections::BTreeSet::from_iter(volumes));
    let shared = volumes.windows(2).filter(|pair| pair[0].0 == pair[1].0);
    let namesakes = Vec::from_iter(shared.map(|pair| &pair[0].0));
    if let Some(wanted) = volume {
        backups
            .retain(|m| m.origin.volume_name == wanted || m.origin.volume_id.to_string() == wanted);
    }
    let views: Vec<_> = backups.iter().map(BackupView::new).collect();
    let header = [
        Column::Left("id"),
        Column::Left("volume"),
        Column::Left("snapshot"),
        Column::Left("taken"),
        Column::Right("size"),
        Column::Left("kind"),
        Column::Right("sent"),
    ];
    output.list(&views, &header, |b| {
        vec![
            cell(&b.id),
            match namesakes.contains(&&b.volume) {
                true => cell(format!("{} ({})", b.volume, b.volume_id)),
                false => cell(&b.volume),
            },
            cell(&b.snapshot),
            cell(output::time(b.snapshot_unix_ms)),
            cell(size::format(b.size_bytes)),
            cell(b.kind),
            cell(size::format(b.sent_bytes)),
        ]
    })?;
    match damaged.as_slice() {
        [] => Ok(()),
        some => {
            let lines: Vec<_> = some.iter().map(ToString::to_string).collect();
            Err(CliError::error(format!(
                "{} backups cannot be read: {}",
                some.len(),
                lines.join("; ")
            )))
        }
    }
}

async fn show(backup: &str, args: &RepositoryArgs, output: Output) -> Result<()> {
    let repository = args.open().await?;
    let view = BackupView::new(&repository.backup(backup).await?);
    let bytes = |n: u64| format!("{} ({n} bytes)", size::format(n));
    let fields = [
        ("Backup", view.id.clone()),
        ("Volume", view.volume.clone()),
        ("Volume id", view.volume_id.clone()),
        ("Snapshot", view.snapshot.clone()),
        ("Snapshot id", view.snapshot_id.clone()),
        ("Taken", output::time(view.snapshot_unix_ms)),
        ("Size", bytes(view.size_bytes)),
        ("Kind", view.kind.to_owned()),
        ("Base", view.base.clone().unwrap_or_else(|| "-".to_owned())),
        (
            "Schedule",
            view.schedule.clone().unwrap_or_else(|| "-".to_owned()),
        ),
        ("Started", output::time(view.began_unix_ms)),
        ("Finished", output::time(view.finished_unix_ms)),
        ("Read", bytes(view.read_bytes)),
        ("Sent", bytes(view.sent_bytes)),
        ("Objects sent", view.sent_objects.to_string()),
        ("Compression", view.compression.clone()),
        ("Format", view.format.to_string()),
        ("Pool", view.pool.clone()),
        ("Replicas", view.replicas.to_string()),
        ("Labels", output::labels(&view.labels)),
    ];
    output.object(&view, &fields)
}

#[derive(Serialize)]
struct ProblemView {
    object: String,
    problem: String,
}

#[derive(Serialize)]
struct ReportView {
    backups: usize,
    objects: u64,
    deep: bool,
    /// Damaged ones, on request.
    deleted_objects: usize,
    problems: Vec<ProblemView>,
    bad_backups: Vec<String>,
}

/// How to verify.
#[derive(Clone, Copy)]
struct How {
    deep: bool,
    delete_damaged: bool,
}

async fn verify(ids: &[String], args: &RepositoryArgs, how: How, output: Output) -> Result<()> {
    let deep = how.deep;
    let repository = args.open().await?;
    let mut names = Vec::new();
    for id in ids {
        names.push(repository.find(id).await?);
    }
    let names = (!names.is_empty()).then_some(names);
    let bar = Bar::new("verify");
    let report = verify::verify(&repository, names, deep, &bar).await;
    drop(bar);
    let report = report?;
    let deleted_objects = if how.delete_damaged {
        verify::delete_damaged(&repository, &report).await?
    } else {
        if let Err(error) = verify::record_damage(&repository, &report).await {
            tracing::warn!("cannot mark the corrupt objects for repair: {error}");
        }
        0
    };
    let Report {
        backups,
        objects,
        problems,
        mut bad_backups,
        ..
    } = report;
    bad_backups.sort();
    let view = ReportView {
        backups,
        objects,
        deep,
        deleted_objects,
        problems: problems
            .into_iter()
            .map(|p| ProblemView {
                object: p.object,
                problem: p.error.to_string(),
            })
            .collect(),
        bad_backups,
    };
    if view.problems.is_empty() {
        let how = if deep {
            "verified"
        } else {
            "exist (omit --quick to verify their content)"
        };
        return output.done(
            &view,
            &format!("{backups} backups: {objects} objects {how}"),
        );
    }
    let lines: Vec<_> = view.problems.iter().map(|p| p.problem.as_str()).collect();
    output.done(&view, &lines.join("\n"))?;
    Err(CliError::error(format!(
        "{} of {backups} backups cannot be restored: {}",
        view.bad_backups.len(),
        view.bad_backups.join(", ")
    ))
    .hint(match lines.iter().any(|line| line.contains("archive storage class")) {
        true => "archived objects are intact: restore them in the bucket, and verify again",
        false if how.delete_damaged => "back up each volume again to upload the lost data, and delete \
         the backups that remain corrupt",
        false => "run `ashlar backup verify --delete-damaged`, back up each volume again to upload the \
         lost data, and delete the backups that remain corrupt",
    }))
}

#[derive(Serialize)]
struct DeletedView {
    id: String,
    deleted: bool,
}

async fn delete(ids: &[String], args: &RepositoryArgs, yes: bool, output: Output) -> Result<()> {
    let repository = args.open().await?;
    let mut names = Vec::new();
    for id in ids {
        names.push(repository.find(id).await?);
    }
    let all = ids.join(", ");
    super::confirm_that(&format!("deletes backups: {all}"), "yes", yes)?;
    for name in &names {
        writer::delete(&repository, name).await?;
    }
    let views: Vec<_> = names
        .iter()
        .map(|name| DeletedView {
            id: name
                .rsplit('/')
                .next()
                .unwrap_or(name)
                .trim_end_matches(".manifest")
                .to_owned(),
            deleted: true,
        })
        .collect();
    output.done(
        &views,
        &format!("deleted: {all}; `ashlar backup gc` frees the space"),
    )
}

async fn collect(args: &RepositoryArgs, options: gc::Options, output: Output) -> Result<()> {
    let repository = args.open().await?;
    let found = gc::collect(&repository, options).await?;
    let verb = if options.dry_run { "would be" } else { "were" };
    let early = match found.ended_early {
        true => "; stopped early to unblock backups: run it again for the rest",
        false => "",
    };
    let sentence = format!(
        "{} objects {verb} deleted and {} repacked, which frees {}; {} ({}) are in use; {} are unreferenced but within the grace period{early}",
        found.deleted_objects,
        found.repacked_objects,
        size::format(found.deleted_bytes),
        found.kept_objects,
        size::format(found.kept_bytes),
        found.young_objects
    );
    output.done(&found, &sentence)
}

#[derive(Serialize)]
struct UpgradedView {
    format: u32,
    upgraded: bool,
}

async fn upgrade(args: &RepositoryArgs, yes: bool, output: Output) -> Result<()> {
    let mut repository = args.open().await?;
    let upgraded = repository.description().format < FORMAT;
    let mut sentence = format!("the repository has format {FORMAT}");
    if upgraded {
        super::confirm_that(
            "makes the repository unreadable for releases before 0.3.0",
            "yes",
            yes,
        )?;
        repository.upgrade().await?;
        sentence.push_str("; the next backup of each volume uploads all its data");
    }
    output.done(
        &UpgradedView {
            format: FORMAT,
            upgraded,
        },
        &sentence,
    )
}
