//! `ashlar backup claims` and `ashlar backup init`, which reach the default repository through the
//! backup workers (docs/internals/claim-restore.md, P3).

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_platform::random::request_id;
use ashlar_proto::backup_request::MEASURED_MAX;
use ashlar_proto::rpc::metadata as pb;
use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use crate::commands::Context;
use crate::error::{CliError, Result};
use crate::output::{self, Column, cell, id_text};
use crate::size;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `backup claims`.
#[derive(Args, Debug)]
pub struct ClaimsArgs {
    /// List only the backups of this claim
    #[arg(value_name = "NAMESPACE/NAME")]
    claim: Option<String>,
    /// List only these backups, with the size of their data
    #[arg(long, value_name = "ID", value_delimiter = ',', value_parser = Uuid::parse_str)]
    measure: Vec<Uuid>,
}

#[derive(Serialize)]
struct HistoryView {
    backups: Vec<BackupView>,
    unreadable: Vec<String>,
}

#[derive(Serialize)]
struct BackupView {
    id: String,
    claim: String,
    cluster_id: String,
    volume_id: String,
    snapshot_id: String,
    snapshot_unix_ms: u64,
    size_bytes: u64,
    /// Only with `--measure`.
    data_bytes: Option<u64>,
    schedule: String,
    group_complete: bool,
    encrypted: bool,
    pool: String,
    replicas: u32,
    labels: BTreeMap<String, String>,
}

pub async fn list(args: &ClaimsArgs, context: &mut Context) -> Result<()> {
    if args.claim.as_ref().is_some_and(|c| !c.contains('/')) {
        return Err(CliError::usage("the claim must be NAMESPACE/NAME"));
    }
    let mut batches: Vec<_> = args.measure.chunks(MEASURED_MAX).collect();
    if batches.is_empty() {
        batches.push(&[]);
    }
    let (mut backups, mut unreadable) = (Vec::new(), Vec::new());
    for ids in batches {
        let mut query = pb::BackupHistoryQuery {
            claim: args.claim.clone().unwrap_or_default(),
            measure_ids: ids.iter().copied().map(Vec::from).collect(),
            ..Default::default()
        };
        loop {
            let page = request(context, query.clone()).await?;
            let after = page.backups.last().map(|last| last.backup_id.clone());
            backups.extend(page.backups.into_iter().map(|b| view(b, !ids.is_empty())));
            unreadable.extend(page.unreadable);
            match after.filter(|_| page.has_more) {
                Some(after) => query.after_backup_id = after,
                None => break,
            }
        }
    }
    backups.sort_by_key(|b| (b.claim.clone(), b.snapshot_unix_ms));
    unreadable.sort();
    unreadable.dedup();
    show(
        context,
        &HistoryView {
            backups,
            unreadable,
        },
    )
}

pub async fn init(context: &mut Context) -> Result<()> {
    let query = pb::BackupHistoryQuery {
        // Selects no backup.
        claim: "/".to_owned(),
        create_repository: true,
        ..Default::default()
    };
    request(context, query).await?;
    let exists = serde_json::json!({ "exists": true });
    (context.output).done(&exists, "the default repository exists")
}

/// Waits for a worker's response. The leader fails the request if there is no worker (J6).
async fn request(
    context: &mut Context,
    query: pb::BackupHistoryQuery,
) -> Result<pb::BackupHistory> {
    let operation = "read the default repository";
    let request = pb::BackupRequest {
        action: pb::BackupAction::History.into(),
        id: Uuid::now_v7().into(),
        volume_id: Vec::new(),
        query: Some(query),
    };
    loop {
        let request = pb::RequestBackupRequest {
            request_id: request_id(),
            request: Some(request.clone()),
        };
        let response = context.metadata.call(operation, request, async |mut c, q| {
            c.request_backup(q).await
        });
        let Some(result) = response.await?.result else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        let why = match result.outcome() {
            pb::BackupRunOutcome::Done => "upgrade the backup workers",
            _ => &result.message,
        };
        let failure = CliError::error(format!("cannot {operation}: {why}"));
        return result.history.ok_or(failure);
    }
}

fn view(backup: pb::BackupInfo, is_measured: bool) -> BackupView {
    BackupView {
        id: id_text(&backup.backup_id),
        claim: backup.claim,
        cluster_id: id_text(&backup.cluster_id),
        volume_id: id_text(&backup.volume_id),
        snapshot_id: id_text(&backup.snapshot_id),
        snapshot_unix_ms: backup.snapshot_unix_ms,
        size_bytes: backup.size_bytes,
        data_bytes: is_measured.then_some(backup.data_bytes),
        schedule: backup.schedule,
        group_complete: backup.group_complete,
        encrypted: backup.encrypted_volume,
        pool: backup.pool,
        replicas: backup.replicas,
        labels: backup.labels.into_iter().collect(),
    }
}

fn show(context: &Context, history: &HistoryView) -> Result<()> {
    if context.output.is_structured() {
        return context.output.done(history, "");
    }
    for error in &history.unreadable {
        ashlar_platform::terminal::warn(&format!("a backup cannot be read: {error}"));
    }
    let header = [
        Column::Left("claim"),
        Column::Left("taken"),
        Column::Right("size"),
        Column::Right("data"),
        Column::Left("id"),
        Column::Left("cluster"),
    ];
    context.output.list(&history.backups, &header, |b| {
        vec![
            cell(&b.claim),
            cell(output::time(b.snapshot_unix_ms)),
            cell(size::format(b.size_bytes)),
            cell(b.data_bytes.map_or_else(|| "-".to_owned(), size::format)),
            cell(&b.id),
            cell(&b.cluster_id),
        ]
    })
}
