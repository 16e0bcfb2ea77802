//! `ashlar metadata`: backup of the cluster metadata, and the entry points of recovery.
//!
//! Invariants: a backup is verified before it gets its final name, and only its owner can read it.

mod recover;

use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_platform::input;
use ashlar_proto::rpc::metadata as pb;
use clap::Subcommand;
use metadata_raft::backup::{self, Backup};
use serde::Serialize;
use tonic::{Status, Streaming};

use self::recover::RecoverArgs;
use super::Context;
use crate::client::Metadata;
use crate::error::{CliError, Context as _, Result};
use crate::output;
use crate::size;

/// Time for one part of the state, of which each has a megabyte: enough for a slow line, too.
const PART_TIMEOUT: Duration = Duration::from_secs(10);

/// Far more than the state of any cluster, which every member holds in memory.
const BACKUP_BYTES_MAX: u64 = 2 << 30;

/// Subcommands of `ashlar metadata`.
#[derive(Subcommand, Debug)]
pub enum MetadataCommand {
    /// Save the cluster metadata (volumes, pools, names and schedules) to a file. Volume data is
    /// not included
    Backup {
        /// Write to this file, or - for standard output. Keep it private: it may contain cluster
        /// keys
        file: PathBuf,
    },
    /// Restore a backup into a new metadata cluster, merging newer state from the disks
    Restore {
        /// Read this backup file, or - for standard input
        file: PathBuf,
        #[command(flatten)]
        recover: RecoverArgs,
    },
    /// Rebuild metadata from the disks into a new cluster, or import volumes from returned disks
    /// into a running one
    Recover {
        /// Read the state from the disks of all registered storage daemons
        #[arg(long, required = true)]
        from_disks: bool,
        #[command(flatten)]
        recover: RecoverArgs,
    },
}

/// Runs the command.
pub async fn run(command: &MetadataCommand, context: &mut Context) -> Result<()> {
    match command {
        MetadataCommand::Backup { file } => save(file, context).await,
        MetadataCommand::Restore { file, recover } => {
            let backup = load(file)?;
            recover::run(recover, Some(&backup), context).await
        }
        MetadataCommand::Recover { recover, .. } => recover::run(recover, None, context).await,
    }
}

/// All parts of an answer. Each has a time of its own: there may be any number of them.
async fn join(mut parts: Streaming<pb::StatePart>) -> std::result::Result<Vec<u8>, Status> {
    let mut bytes = Vec::new();
    loop {
        let part = tokio::time::timeout(PART_TIMEOUT, parts.message()).await;
        let part = part.map_err(|_| Status::deadline_exceeded("the response stream stalled"))?;
        match part? {
            Some(part) => bytes.extend_from_slice(&part.data),
            None => return Ok(bytes),
        }
    }
}

/// The whole state as it is now, and the bytes of its backup.
pub async fn read_state(metadata: &mut Metadata) -> Result<(Backup, Vec<u8>)> {
    let doing = "read the metadata";
    let mut others = metadata.addresses().len() - 1;
    let bytes = loop {
        let request = pb::ReadStateRequest {};
        let begun = metadata.call(doing, request, async |mut c, q| c.read_state(q).await);
        match join(begun.await?).await {
            Ok(bytes) => break bytes,
            Err(status) if others > 0 => {
                tracing::debug!(%status, "response stream failed; retrying on another member");
                others -= 1;
                metadata.pass_over();
            }
            Err(status) => return Err(CliError::from_status(doing, &status)),
        }
    };
    let backup = backup::decode(&bytes).map_err(|e| CliError::error(e.to_string()))?;
    Ok((backup, bytes))
}

#[derive(Serialize)]
struct SavedView {
    file: String,
    bytes: usize,
    created_unix_ms: u64,
    volumes: usize,
}

async fn save(file: &Path, context: &mut Context) -> Result<()> {
    let standard = file == Path::new("-");
    if standard && std::io::stdout().is_terminal() {
        return Err(
            CliError::usage("cannot write a metadata backup to a terminal")
                .hint("specify a file, or redirect standard output"),
        );
    }
    let (backup, bytes) = read_state(&mut context.metadata).await?;
    if standard {
        let mut out = std::io::stdout().lock();
        let written = out.write_all(&bytes).and_then(|()| out.flush());
        return written.context(|| "write the backup to standard output".to_owned());
    }
    backup::save(file, &bytes).context(|| format!("write {}", file.display()))?;
    let view = SavedView {
        file: file.display().to_string(),
        bytes: bytes.len(),
        created_unix_ms: backup.created_unix_ms,
        volumes: backup.state.volume_count(),
    };
    let sentence = format!(
        "saved {}: {} volume(s), {}. The file may contain cluster keys: restrict it to \
         administrators",
        view.file,
        view.volumes,
        size::format(view.bytes as u64)
    );
    context.output.done(&view, &sentence)
}

fn load(file: &Path) -> Result<Backup> {
    let bytes = input::file::open_or_stdin(file)
        .and_then(|file| input::file::read_limited(file, backup::MAGIC, BACKUP_BYTES_MAX))
        .context(|| format!("read {}", file.display()))?;
    let backup =
        backup::decode(&bytes).map_err(|e| CliError::error(format!("{}: {e}", file.display())))?;
    tracing::info!(made = %output::time(backup.created_unix_ms), "verified the metadata backup");
    Ok(backup)
}
