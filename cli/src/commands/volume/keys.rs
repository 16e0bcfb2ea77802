//! `ashlar volume keys`: the encryption keys that volumes, snapshots and backups still need.
//!
//! Invariants:
//! - The keys come from the headers themselves, so reverts, clones and restores cannot outdate them.
//! - A header that cannot be read is listed, and fails the command.

use std::collections::BTreeSet;
use std::path::PathBuf;

use ashlar_backup::{Location, head};
use ashlar_proto::rpc::metadata as pb;
use clap::Args;
use futures::FutureExt as _;
use serde::Serialize;

use super::luks::{self, Key};
use crate::commands::backup::{KEY_FILE_VARIABLE, location};
use crate::commands::{Context, trash};
use crate::error::{CliError, Result};
use crate::output::{Column, cell};
use crate::signals::termination;

/// Arguments of `ashlar volume keys`.
#[derive(Args, Debug)]
pub struct KeysArgs {
    /// Include the backups in this repository
    #[arg(
        long,
        value_name = "URL",
        env = "ASHLAR_BACKUP_REPOSITORY",
        hide_env_values = true
    )]
    repository: Option<String>,
    /// Read the repository's key from this file
    #[arg(long, value_name = "FILE", env = KEY_FILE_VARIABLE)]
    key_file: Option<PathBuf>,
}

#[derive(Serialize)]
struct Row {
    kind: &'static str,
    name: String,
    volume: String,
    /// Any one of them suffices.
    keys: BTreeSet<Key>,
    error: Option<String>,
}

impl Row {
    fn new(
        kind: &'static str,
        name: &str,
        volume: &str,
        head: std::result::Result<Vec<u8>, impl ToString>,
    ) -> Self {
        let head = head.map_err(|error| error.to_string());
        let keys = head.and_then(|head| luks::keys(&head).map_err(str::to_owned));
        Self {
            kind,
            name: name.to_owned(),
            volume: volume.to_owned(),
            error: keys.as_ref().err().cloned(),
            keys: keys.unwrap_or_default(),
        }
    }

    fn needs(&self) -> String {
        match &self.error {
            Some(error) => format!("unknown: {error}"),
            None => Vec::from_iter(self.keys.iter().map(Key::to_string)).join(" or "),
        }
    }
}

pub(super) async fn list(args: &KeysArgs, context: &mut Context) -> Result<()> {
    let mut rows = Vec::new();
    let mut signal = Box::pin(termination()?);
    let interrupted = || CliError::error("the listing was interrupted");
    let cluster = context.metadata.for_backup();
    let mut plain = BTreeSet::new();
    for volume in context.metadata.volumes().await? {
        if is_plain(|label| volume.labels.contains_key(label)) {
            plain.insert(volume.volume_id);
            continue;
        }
        // A signal waits for the deletion of the temporary snapshot.
        let head = Box::pin(head::of_volume(&cluster, &volume)).await;
        rows.push(Row::new("volume", &volume.name, &volume.name, head));
        if signal.as_mut().now_or_never().is_some() {
            return Err(interrupted());
        }
    }
    tokio::select! {
        copies = Box::pin(of_copies(args, &plain, context)) => rows.extend(copies?),
        () = signal => return Err(interrupted()),
    }
    rows.retain(|row| row.error.is_some() || !row.keys.is_empty());
    rows.sort_by(|a, b| a.keys.cmp(&b.keys));
    let header = ["kind", "name", "volume", "needs"].map(Column::Left);
    context.output.list(&rows, &header, |row| {
        vec![
            cell(row.kind),
            cell(&row.name),
            cell(&row.volume),
            cell(row.needs()),
        ]
    })?;
    if rows.iter().any(|row| row.error.is_some()) {
        return Err(CliError::error("cannot read all encryption headers")
            .hint("keep the old keys while any entry is unknown"));
    }
    Ok(())
}

/// Whether a StorageClass without encryption provisioned the volume. Other volumes may be
/// encrypted without a label, by their PersistentVolume.
fn is_plain(has_label: impl Fn(&str) -> bool) -> bool {
    has_label("csi.ashlar.io/name") && !has_label("csi.ashlar.io/encryption")
}

/// The trash, snapshots and backups. `plain` has the ids of unencrypted volumes.
async fn of_copies(
    args: &KeysArgs,
    plain: &BTreeSet<Vec<u8>>,
    context: &mut Context,
) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for volume in trash::all(context).await? {
        if !is_plain(|label| volume.labels.contains_key(label)) {
            let head = Err("it is in the trash; restore or purge it");
            rows.push(Row::new("volume", &volume.name, &volume.name, head));
        }
    }
    let cluster = context.metadata.for_backup();
    for snapshot in context.metadata.snapshots(Default::default()).await? {
        if snapshot.state() == pb::SnapshotState::Ready && !plain.contains(&snapshot.volume_id) {
            let head = Box::pin(head::of_snapshot(&cluster, &snapshot)).await;
            rows.push(Row::new(
                "snapshot",
                &snapshot.name,
                &snapshot.volume_name,
                head,
            ));
        }
    }
    let Some(url) = args.repository.clone() else {
        eprintln!("note: backups are not listed without --repository");
        return Ok(rows);
    };
    let key_file = args.key_file.clone();
    match Box::pin(of_backups(location(url, key_file))).await {
        Ok(backups) => rows.extend(backups),
        Err(error) => rows.push(Row::new("backup", "", "", Err(error.message))),
    }
    Ok(rows)
}

async fn of_backups(location: Location) -> Result<Vec<Row>> {
    let repository = location.open().await?;
    let (backups, unreadable) = repository.backups().await?;
    let unknown = |error| Row::new("backup", "", "", Err(error));
    let mut rows: Vec<_> = unreadable.into_iter().map(unknown).collect();
    for backup in backups {
        if !is_plain(|label| backup.origin.labels.contains_key(label)) {
            let head = head::of_backup(&repository, &backup).await;
            let id = backup.backup_id.to_string();
            rows.push(Row::new("backup", &id, &backup.origin.volume_name, head));
        }
    }
    Ok(rows)
}
