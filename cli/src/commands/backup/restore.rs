//! `ashlar backup restore`.
//!
//! Invariants:
//! - A backup is restored to a volume that is made for it, and this process holds it. From its creation until everything is written, flushed
//!   and closed, metadata let nobody use it, whatever becomes of this process.
//! - The same command again takes an unfinished one up. What is there can only be of the same backup, so it is written once more.
//! - Schedules that choose volumes by labels choose the new volume as they did the old one.
//! - A volume that could not be restored whole is deleted again, also after Ctrl-C and SIGTERM, unless another process took it up.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use ashlar_cli::backup::nbd::NbdClient;
use ashlar_cli::backup::{Manifest, Repository, reader};
use ashlar_platform::random::request_id;
use ashlar_proto::ids::{ClientId, SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use clap::Args;
use nbd_client::client::{
    Ended, Endpoint, Host, HostConfig, HostError, HostedVolume, OpenSpec, Phase,
};
use serde::Serialize;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{Bar, RepositoryArgs, failed};
use crate::args::parse_label;
use crate::client::Metadata;
use crate::commands::Context;
use crate::commands::revert::{NO_IO_URING, is_restoring};
use crate::error::{CliError, Context as _, Result};
use crate::output;
use crate::size;

/// Time for the volume to be open: after a crash that waits for leases, and reconciles.
const OPEN_MAX: Duration = Duration::from_secs(60);
/// Time for its orderly end: it drains, flushes and tells metadata.
const CLOSE_MAX: Duration = Duration::from_secs(30);
const UNFINISHED: &str = "nobody can use the volume until the same command is carried out to its end; `ashlar volume delete` removes it";

/// Label of a volume that was made by a restore; the value is the backup's id.
const LABEL: &str = "ashlar.io/restored-from";

/// Labels that name the claim which the old volume was made for. The new one is for another, and is none of the CSI driver's making.
const CLAIM_LABELS: [&str; 3] = [
    "csi.ashlar.io/name",
    "csi.storage.k8s.io/pv/name",
    "csi.storage.k8s.io/pvc/name",
];

/// Of `backup restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Id of the backup, or the beginning of it
    backup: String,
    /// Where it is
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Name of the new volume
    #[arg(long)]
    volume: String,
    /// Pool for its replicas [default: the one that the volume had, or the only pool]
    #[arg(long)]
    pool: Option<String>,
    /// Replicas [default: the pool's]
    #[arg(long)]
    replicas: Option<u32>,
    /// A larger size, as in 20GiB [default: the one that the volume had]
    #[arg(long, value_parser = size::parse)]
    size: Option<u64>,
    /// NAME=VALUE (repeatable), in addition to the labels that the volume had; replaces one of the same name
    #[arg(long = "label", value_parser = parse_label)]
    labels: Vec<(String, String)>,
}

#[derive(Serialize)]
struct RestoredView {
    backup: String,
    volume: String,
    volume_id: String,
    size_bytes: u64,
}

/// Carries out the command.
pub async fn run(args: &RestoreArgs, context: &mut Context) -> Result<()> {
    let repository = args.repository.open().await?;
    let manifest = repository.backup(&args.backup).await.map_err(failed)?;
    let directory = tempfile::Builder::new()
        .prefix("ashlar-restore-")
        .tempdir()
        .context(|| "make a temporary directory".to_owned())?;
    // From here on it does not end without deleting what it made.
    let interruption = Interruption::listen()?;
    let metadata = &mut context.metadata;
    let client = ClientId::generate();
    let (host, threads) = Host::start(HostConfig {
        metadata: metadata.addresses(),
        tls: metadata.tls().cloned(),
        client,
        threads: 1,
        local_sockets: None,
        close_timeout: CLOSE_MAX,
    })
    .map_err(|error| no_host(&error))?;
    let mut restore = Restore {
        repository,
        manifest,
        host,
        client,
        socket: directory.path().join("nbd"),
        interruption,
    };
    let restored = restore.run(args, metadata).await;
    restore.host.shut_down().await;
    threads.join();
    let volume = restored?;
    let manifest = &restore.manifest;
    let view = RestoredView {
        backup: manifest.backup_id.to_string(),
        volume_id: output::id_text(&volume.volume_id),
        volume: volume.name,
        size_bytes: volume.size_bytes,
    };
    let sentence = format!(
        "volume {} ({}) is as volume {} was at {}",
        view.volume,
        size::format(view.size_bytes),
        manifest.origin.volume_name,
        output::time(manifest.origin.snapshot_unix_ms)
    );
    context.output.done(&view, &sentence)
}

fn no_host(error: &HostError) -> CliError {
    let message = match error {
        HostError::Reactor(why) => format!("cannot restore a backup here: {error}: {why}"),
        HostError::Address(_) => return CliError::usage(error.to_string()),
    };
    CliError::error(message).hint(NO_IO_URING)
}

/// What a restore works with.
struct Restore {
    repository: Repository,
    manifest: Manifest,
    host: Host,
    /// Who the host is to metadata.
    client: ClientId,
    /// Where it serves the volume to this process.
    socket: PathBuf,
    interruption: Interruption,
}

impl Restore {
    /// Makes the volume, or finds what an earlier attempt left of it, and fills it.
    async fn run(&mut self, args: &RestoreArgs, metadata: &mut Metadata) -> Result<pb::Volume> {
        let volume = make(args, metadata, &self.manifest).await?;
        let id = VolumeId::from_slice(&volume.volume_id)
            .ok_or_else(|| CliError::error("the cluster sent a volume without an id"))?;
        let spec = OpenSpec {
            // Whoever began this and still has the volume is dead, or does the same.
            force: true,
            revert: true,
            first_open: !volume.opened_once,
            ..OpenSpec::new(id, volume.name.clone(), Endpoint::Unix(self.socket.clone()))
        };
        let hosted = self.host.open(spec).await;
        let filled = self.fill(&hosted, &volume.name).await;
        hosted.close().await;
        let ended = tokio::time::timeout(CLOSE_MAX, hosted.ended()).await;
        let ended = ended.unwrap_or_else(|_| Ended::Failed("it was not closed in time".to_owned()));
        match (filled, ended) {
            (Ok(()), Ended::Closed { epoch }) => self.finish(&volume, epoch, metadata).await,
            (Err(error), Ended::Closed { epoch }) => {
                let left = match delete(&volume, epoch, metadata).await {
                    Ok(()) => "the new volume was deleted again".to_owned(),
                    Err(e) => format!("the new volume is incomplete, and must be deleted: {e}"),
                };
                let message = format!("{}; {left}", error.message);
                Err(CliError { message, ..error })
            }
            // Somebody else may have it, or have finished it.
            (filled, ended) => {
                let what = filled
                    .err()
                    .map_or_else(|| "cannot close the volume".to_owned(), |e| e.message);
                Err(CliError::error(format!("{what}: {ended}")).hint(UNFINISHED))
            }
        }
    }

    /// Writes the backup into the volume, and flushes it.
    async fn fill(&mut self, hosted: &HostedVolume, name: &str) -> Result<()> {
        let serving = hosted.wait(|s| s.phase == Phase::Serving);
        let opened = tokio::time::timeout(OPEN_MAX, serving).await;
        let status = opened.map_err(|_| {
            CliError::unavailable("the volume is not open in time; are its replicas there?")
        })?;
        if status.phase != Phase::Serving {
            return Err(CliError::error("cannot open the volume"));
        }
        let client = NbdClient::connect(&self.socket, name)
            .await
            .context(|| "connect to the volume".to_owned())?;
        let bar = Bar::new("restore");
        tokio::select! {
            result = reader::restore(&self.repository, &self.manifest, &client, &bar) => {
                result.map_err(failed)
            }
            () = self.interruption.wait() => Err(CliError::error("it was interrupted")),
        }
    }

    /// Lets everybody have the volume; refused if somebody opened it since the close in `epoch`.
    async fn finish(
        &self,
        volume: &pb::Volume,
        epoch: u64,
        metadata: &mut Metadata,
    ) -> Result<pb::Volume> {
        let request = pb::EndRevertRequest {
            request_id: request_id(),
            volume_id: volume.volume_id.clone(),
            snapshot_id: SnapshotId::NIL.to_vec(),
            client_id: self.client.to_vec(),
            epoch,
        };
        let ended = metadata.call("finish the restore", request, async |mut c, q| {
            c.end_revert(q).await
        });
        ended.await.map_err(|error| error.hint(UNFINISHED))
    }
}

/// Deletes a volume that was closed in `epoch`, unless somebody took it up since.
async fn delete(volume: &pb::Volume, epoch: u64, metadata: &mut Metadata) -> Result<()> {
    let now = metadata.volume(&output::id_text(&volume.volume_id)).await?;
    if now.epoch != epoch || !is_restoring(&now) {
        return Err(CliError::conflict("another process restores it"));
    }
    let request = pb::DeleteVolumeRequest {
        request_id: request_id(),
        volume_id: volume.volume_id.clone(),
    };
    let deleted = metadata.call("delete the volume", request, async |mut c, q| {
        c.delete_volume(q).await
    });
    deleted.await.map(drop)
}

async fn make(
    args: &RestoreArgs,
    metadata: &mut Metadata,
    manifest: &Manifest,
) -> Result<pb::Volume> {
    let size_bytes = args.size.unwrap_or(manifest.size_bytes);
    if size_bytes < manifest.size_bytes {
        return Err(CliError::usage(format!(
            "the volume had {}: the new one cannot be smaller",
            size::format(manifest.size_bytes)
        )));
    }
    let mut labels = labels(&manifest.origin.labels, &args.labels);
    labels.insert(LABEL.to_owned(), manifest.backup_id.to_string());
    let request = pb::CreateVolumeRequest {
        request_id: request_id(),
        name: args.volume.clone(),
        size_bytes,
        pool: pool(args, metadata, manifest).await?,
        replicas: args.replicas.unwrap_or(0),
        labels,
        restore: true,
        ..pb::CreateVolumeRequest::default()
    };
    let doing = format!("create the volume {:?}", args.volume);
    let volume = metadata
        .call(&doing, request, async |mut c, q| c.create_volume(q).await)
        .await?;
    if !is_restoring(&volume) {
        return Err(CliError::conflict(format!(
            "volume {:?} exists already: this backup was restored to it",
            args.volume
        ))
        .hint("choose another name"));
    }
    Ok(volume)
}

/// Those of the new volume: what the old one had, and what was asked for.
fn labels(old: &BTreeMap<String, String>, wanted: &[(String, String)]) -> HashMap<String, String> {
    let mut labels: HashMap<_, _> = old.clone().into_iter().collect();
    labels.retain(|name, _| !CLAIM_LABELS.contains(&name.as_str()));
    labels.extend(wanted.iter().cloned());
    labels
}

async fn pool(args: &RestoreArgs, metadata: &mut Metadata, manifest: &Manifest) -> Result<String> {
    if let Some(pool) = &args.pool {
        return Ok(pool.clone());
    }
    let pools = metadata.pools("").await?;
    let same = pools.iter().find(|p| p.name == manifest.origin.pool);
    match (same, pools.as_slice()) {
        (Some(pool), _) => Ok(pool.name.clone()),
        (None, [only]) => Ok(only.name.clone()),
        (None, _) => Err(CliError::usage(format!(
            "the cluster has no pool {:?}, as the volume's was",
            manifest.origin.pool
        ))
        .hint("name one with --pool (`ashlar pool list`)")),
    }
}

/// Somebody wants this process to end.
struct Interruption {
    interrupt: Signal,
    terminate: Signal,
}

impl Interruption {
    /// Signals from now on are kept until they are asked for.
    fn listen() -> Result<Self> {
        let listen = |kind| signal(kind).context(|| "listen for signals".to_owned());
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    async fn wait(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_volume_has_the_labels_of_the_old_one_but_not_its_claim() {
        let pair = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let kept = [
            ("csi.storage.k8s.io/pvc/namespace", "shop"),
            ("csi.ashlar.io/blockSize", "4096"),
            ("csi.ashlar.io/encryption", "luks2"),
        ];
        let gone = CLAIM_LABELS.map(|name| (name, "pvc-1"));
        let old = kept.into_iter().chain(gone).chain([("team", "a")]);
        let old: BTreeMap<_, _> = old.map(pair).collect();
        let wanted = [("team", "b"), ("copy", "yes")].map(pair);
        let expected = kept.map(pair).into_iter().chain(wanted.clone());
        let expected: HashMap<_, _> = expected.collect();
        assert_eq!(labels(&old, &wanted), expected);
    }
}
