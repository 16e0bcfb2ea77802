//! The readiness probe that gates rolling updates: `storage-daemon ready` asks the running daemon
//! over a unix socket. `gate` holds the rules.
//!
//! Invariant: it fails closed. Only the running process can answer "ready", and any error or
//! timeout, here or in the metadata cluster, means "not ready".

mod gate;

use std::io::{self, Read as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata as pb;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixListener;
use tonic::Status;

use self::gate::{Confirmed, Findings, Gate, LocalDisk};
use crate::daemon::{Daemon, DiskReport};
use crate::engine::{AdminReply, AdminRequest};

/// Time for the daemon to collect the state of its disks and replicas.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for the daemon's response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(25);
/// Pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const PAGE_SIZE: u32 = 200;
/// A page of volumes with 64 replica groups each exceeds gRPC's default limit.
const PAGE_BYTES_MAX: usize = 64 << 20;
const RESPONSE_BYTES_MAX: u64 = 64 * 1024;

/// The response on the socket, as JSON: ready, or the reason why not.
type Verdict = Result<(), String>;

/// Asks the daemon that listens on `socket`.
///
/// # Errors
/// The reason why the node is not ready.
pub fn probe(socket: &Path) -> Result<(), String> {
    let ask = || -> io::Result<Verdict> {
        let stream = std::os::unix::net::UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
        let mut response = Vec::new();
        stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)?;
        Ok(serde_json::from_slice(&response)?)
    };
    ask().map_err(|error| {
        format!(
            "no response from the daemon at {}: {error}",
            socket.display()
        )
    })?
}

/// Listens on `socket`, replacing the socket of an earlier process.
///
/// # Errors
/// If the path cannot be bound, or names something other than a socket.
pub fn listen(socket: &Path) -> io::Result<UnixListener> {
    if std::fs::symlink_metadata(socket).is_ok_and(|m| m.file_type().is_socket()) {
        std::fs::remove_file(socket)?;
    }
    UnixListener::bind(socket)
}

/// Answers probes, one at a time. `wait` limits how long a problem that puts no replica at risk
/// keeps the node unready without progress.
pub async fn serve(listener: UnixListener, daemon: Arc<Daemon>, wait: Duration) {
    let mut gate = Gate::new(wait);
    loop {
        let mut stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a readiness probe");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let verdict: Verdict = match gate.is_ready() {
            true => Ok(()),
            false => {
                let findings = check(&daemon).await;
                gate.step(Instant::now(), findings)
            }
        };
        // A probe that gets no response reports "not ready" by itself.
        let response = serde_json::to_vec(&verdict).unwrap_or_default();
        let _ = stream.write_all(&response).await;
    }
}

async fn check(daemon: &Daemon) -> Findings {
    match tokio::time::timeout(CHECK_TIMEOUT, Box::pin(collect(daemon))).await {
        Ok(Ok(findings)) => findings,
        Ok(Err(status)) => Findings::blocked(format!(
            "cannot query the metadata cluster: {}",
            status.message()
        )),
        Err(_) => Findings::blocked("timed out querying the disks and the metadata cluster".into()),
    }
}

async fn collect(daemon: &Daemon) -> Result<Findings, Status> {
    if let Err(reason) = daemon.standing() {
        return Ok(Findings::blocked(reason));
    }
    let reports = daemon.reports().await;
    if daemon.disks_opening().await > 0 || reports.len() < daemon.disk_count().await {
        let reason = "a disk is being opened or does not respond";
        return Ok(Findings::blocked(reason.to_owned()));
    }
    let confirmed = confirmed_replicas(daemon, &reports).await;
    let local = reports.into_iter().map(|report| LocalDisk {
        id: report.disk.to_vec(),
        path: report.path,
        incarnation: report.incarnation,
        failure: report.failure,
    });
    let list_disks = daemon.metadata().call(|client| {
        let mut client = client.max_decoding_message_size(PAGE_BYTES_MAX);
        async move { client.list_disks(pb::ListDisksRequest::default()).await }
    });
    let mut disks = list_disks.await?.disks;
    let mut findings = Findings::default();
    findings.check_disk_files(&disks);
    disks.retain(|disk| disk.node_id == daemon.node().0);
    findings.check_disks(&local.collect::<Vec<_>>(), &disks);
    let mut page_token = String::new();
    while !findings.is_blocked() {
        let list_volumes = daemon.metadata().call(|client| {
            let mut client = client.max_decoding_message_size(PAGE_BYTES_MAX);
            let request = pb::ListVolumesRequest {
                page_token: page_token.clone(),
                page_size: PAGE_SIZE,
            };
            async move { client.list_volumes(request).await }
        });
        let page = list_volumes.await?;
        for volume in &page.volumes {
            findings.check_volume(volume, &disks, &confirmed);
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    Ok(findings)
}

/// A disk that does not respond has none.
async fn confirmed_replicas(daemon: &Daemon, reports: &[DiskReport]) -> Confirmed {
    let mut confirmed = Confirmed::new();
    for report in reports.iter().filter(|report| report.failure.is_none()) {
        let reply = daemon.admin(report.disk, AdminRequest::ListReplicas).await;
        if let Ok(AdminReply::Replicas(replicas)) = reply {
            let sound = replicas.iter().filter(|replica| !replica.info.suspect);
            confirmed.extend(sound.map(|r| (report.disk.to_vec(), r.info.volume.to_vec())));
        }
    }
    confirmed
}
