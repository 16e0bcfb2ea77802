//! A scheduled run: backups, and then the verification of a share of their volumes' data (J11).
//!
//! Invariants:
//! - The run fails if a volume's newest backup is known to be incomplete.
//! - Retention comes last, so that a corrupt backup does not displace an intact one.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::control::ListRetentionsRequest;
use ashlar_proto::unstable::control::schedules_client::SchedulesClient;
use ashlar_proto::unstable::retention::{LEVEL, Rule};
use uuid::Uuid;

use super::task::Found;
use crate::cluster::call_failure;
use crate::create::{Backup, Created, Options, Subject, expire};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::manifest::parse_object_name;
use crate::repository::{now_unix_ms, writer};
use crate::retention::Kept;
use crate::verify::{Report, Share, mark_suspects, verify_share};
use crate::{Cluster, Progress, Repository, Silent};

/// Backups that a status names.
const NAMED_MAX: usize = 5;

pub(super) async fn execute(
    cluster: &Cluster,
    repository: Repository,
    job: &pb::BackupJob,
    period: Duration,
) -> Result<Found> {
    let run = Run {
        cluster,
        repository,
        job,
        read_bytes: AtomicU64::new(0),
    };
    let report = run.back_up().await?;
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
            .verify_and_expire(share, report.created, &mut found.verification)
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
    async fn back_up(&self) -> Result<crate::create::Report> {
        let backup = Backup {
            cluster: self.cluster,
            repository: &self.repository,
            options: Options {
                schedule: Some(self.job.schedule.clone()),
                ..Options::default()
            },
            progress: &Silent,
        };
        let volumes = Subject::Volumes(self.job.volume_ids.clone());
        Box::pin(backup.run_part(volumes, !self.job.skipped_volumes.is_empty())).await
    }

    async fn verify_and_expire(
        &self,
        share: Share,
        mut created: Vec<Created>,
        status: &mut Option<pb::BackupVerification>,
    ) -> Result<()> {
        let report = self.verify(share).await?;
        *status = Some(self.status(share, &report));
        if report.problems.is_empty() {
            return self.expire(&created).await;
        }
        let needs_repair = is_any_bad(&created, &report);
        mark_suspects(&self.repository, &report, needs_repair).await?;
        let result = async {
            if needs_repair {
                created = self.replace(&created).await?;
            }
            self.expire(&created).await
        };
        let result = result.await;
        // The repair or retention may have removed the problem.
        *status = Some(self.status(share, &self.verify(Share::NONE).await?));
        result
    }

    /// Backs up once more. The run's first backups then go, so that it takes one place in retention.
    async fn replace(&self, first: &[Created]) -> Result<Vec<Created>> {
        let again = self.back_up().await?;
        again.result?;
        if is_any_bad(&again.created, &self.verify(Share::NONE).await?) {
            let message = "the new backup is corrupt even after a repair";
            return Err(Failure::new(Kind::Other, message).hint("check the object store"));
        }
        for Created { manifest, .. } in first {
            writer::delete(&self.repository, &manifest.object_name()).await?;
        }
        Ok(again.created)
    }

    async fn expire(&self, created: &[Created]) -> Result<()> {
        let kept = (self.kept().await)
            .map_err(|error| error.context("the backups are complete, but retention failed"))?;
        match kept {
            Some(kept) => expire(&self.repository, created, &self.job.schedule, &kept).await,
            None => Ok(()),
        }
    }

    /// The schedule's current rule (J15), or `None` if all backups must stay.
    async fn kept(&self) -> Result<Option<Kept>> {
        const OPERATION: &str = "read the schedule's retention";
        let may_be_older = self.cluster.feature_level().await? < LEVEL;
        let schedule_id = self.job.id.clone().unwrap_or_default().schedule_id;
        let request = ListRetentionsRequest { schedule_id };
        let send = |channel| {
            let request = request.clone();
            async move { SchedulesClient::new(channel).list_retentions(request).await }
        };
        let response = self.cluster.call_any_service(OPERATION, send).await;
        let response = match response {
            Err(_) if may_be_older => {
                return Ok(Some(Kept::newest(self.job.keep)));
            }
            response => response.map_err(|error| call_failure(OPERATION, &error))?,
        };
        if response.is_overwriting {
            tracing::info!(
                "postponing retention: a restore in place is running, or the leader is new"
            );
            return Ok(None);
        }
        // A deleted schedule keeps its backups.
        let Some(found) = response.retentions.first() else {
            return Ok(None);
        };
        let keep_for = found.keep_for.parse().map_err(|why| {
            Failure::new(Kind::Other, format!("cannot {OPERATION}: {why}"))
                .hint("upgrade the backup worker")
        })?;
        let in_use = response.backups_in_use.iter();
        Ok(Some(Kept {
            rule: Rule {
                keep: found.keep,
                keep_for,
                interval_ms: found.interval_ms,
            },
            in_use: in_use.filter_map(|id| Uuid::from_slice(id).ok()).collect(),
        }))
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
