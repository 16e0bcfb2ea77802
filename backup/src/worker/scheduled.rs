//! A scheduled run: backups, and then the verification of a share of their volumes' data (J11).
//!
//! Invariant: the run fails if a volume's newest backup is known to be incomplete.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_proto::rpc::metadata as pb;

use super::task::Found;
use crate::create::{Backup, Created, Options, Subject};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::manifest::parse_object_name;
use crate::repository::now_unix_ms;
use crate::verify::{Report, Share, mark_suspects, verify_share};
use crate::{Cluster, Location, Progress, Repository, Silent};

/// Backups that a status names.
const NAMED_MAX: usize = 5;

pub(super) async fn execute(
    cluster: &Cluster,
    location: &Location,
    job: &pb::BackupJob,
    period: Duration,
) -> Result<Found> {
    let repository = match job.create_repository {
        true => location.open_or_create().await?,
        false => location.open().await?,
    };
    let run = Run {
        cluster,
        repository,
        job,
        read_bytes: AtomicU64::new(0),
    };
    let report = run.back_up(Some(job.keep)).await?;
    let mut found = Found {
        failure: report.result.err(),
        ..Found::default()
    };
    if !report.created.is_empty() {
        let share = Share::after(
            job.verified_until_ms,
            now_unix_ms(),
            period.as_millis() as u64,
        );
        let verified = run
            .verify_and_repair(share, &report.created, &mut found.verification)
            .await;
        found.failure = found.failure.or(verified.err());
    }
    if !job.skipped_volumes.is_empty() {
        found
            .failure
            .get_or_insert(Failure::new(Kind::Conflict, &job.skipped_volumes));
    }
    Ok(found)
}

struct Run<'a> {
    cluster: &'a Cluster,
    repository: Repository,
    job: &'a pb::BackupJob,
    /// By verification.
    read_bytes: AtomicU64,
}

impl Progress for Run<'_> {
    fn begin(&self, _total: u64) {}

    fn step(&self, _bytes: u64, moved: u64) {
        self.read_bytes.fetch_add(moved, Ordering::Relaxed);
    }
}

impl Run<'_> {
    async fn back_up(&self, keep: Option<u32>) -> Result<crate::create::Report> {
        let backup = Backup {
            cluster: self.cluster,
            repository: &self.repository,
            options: Options {
                schedule: Some(self.job.schedule.clone()),
                keep,
                ..Options::default()
            },
            progress: &Silent,
        };
        Box::pin(backup.run(Subject::Volumes(self.job.volume_ids.clone()))).await
    }

    async fn verify_and_repair(
        &self,
        share: Share,
        created: &[Created],
        status: &mut Option<pb::BackupVerification>,
    ) -> Result<()> {
        let report = self.verify(share).await?;
        *status = Some(self.status(share, &report));
        let needs_repair = is_any_bad(created, &report);
        if !report.problems.is_empty() {
            mark_suspects(&self.repository, &report, needs_repair).await?;
        }
        if !needs_repair {
            return Ok(());
        }
        // Without retention, so that a corrupt backup does not displace an intact one.
        let again = self.back_up(None).await?;
        let report = self.verify(Share::NONE).await?;
        *status = Some(self.status(share, &report));
        match is_any_bad(&again.created, &report) {
            true => Err(
                Failure::new(Kind::Other, "the new backup is corrupt even after a repair")
                    .hint("check the object store"),
            ),
            false => again.result,
        }
    }

    async fn verify(&self, share: Share) -> Result<Report> {
        let verified = async {
            let mut names = self.repository.manifest_names().await?;
            names.retain(|name| {
                parse_object_name(name)
                    .is_some_and(|(volume, _)| self.job.volume_ids.contains(&volume.into()))
            });
            verify_share(&self.repository, names, share, self).await
        };
        verified.await.map_err(|error| {
            Failure::from(error).context("the backups are stored, but cannot be verified")
        })
    }

    fn status(&self, share: Share, report: &Report) -> pb::BackupVerification {
        let bad = &report.bad_backups;
        let problem = report.problems.first().map(|first| {
            let named = bad[..bad.len().min(NAMED_MAX)].join(", ");
            format!(
                "{} of {} backups cannot be restored in full, such as {named}: {}",
                bad.len(),
                report.backups,
                first.error
            )
        });
        pb::BackupVerification {
            unix_ms: 0,
            bytes: self.read_bytes.load(Ordering::Relaxed),
            problem: problem.unwrap_or_default(),
            until_ms: share.until_ms,
        }
    }
}

fn is_any_bad(created: &[Created], report: &Report) -> bool {
    created.iter().any(|new| {
        report
            .bad_backups
            .contains(&new.manifest.backup_id.to_string())
    })
}
