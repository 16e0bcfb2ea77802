//! The standby's side: transfers and rollbacks, which write the heads of its volumes (M5, M6).
//!
//! Invariant: a checkpoint covers only flushed writes.

use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};

use ashlar_platform::random::request_id;
use ashlar_proto::ids::{ClientId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::advance_mirror_request::Step;
use ashlar_proto::rpc::mirror::{Batch, ReadRequest};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use nbd_client::block_io::BlockIo;
use nbd_client::client::{Ended, Endpoint, OpenSpec};
use nbd_client::revert::Revert;
use prost::Message as _;

use super::jobs::Cancel;
use super::send::{id_of, snapshot_of};
use super::{Context, batch, link};
use crate::cluster::wait_open;
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::{Cluster, create};

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(3);
/// Bytes that one request zeroes.
const ZERO_BYTES_MAX: u64 = 1 << 30;

/// Receives the point of the mirror's step, or resumes that.
pub(super) async fn receive(context: &Context, mirror: &pb::Mirror, cancel: &Cancel) -> Result<()> {
    let points = cancel
        .or(context.link.describe(mirror, false))
        .await?
        .points;
    let point = points
        .into_iter()
        .find(|p| p.point_id == mirror.step_point_id);
    let point =
        point.ok_or_else(|| Failure::new(Kind::Conflict, "the peer no longer has the point"))?;
    grow(&context.cluster, mirror, &point).await?;
    let attempt = Attempt::begin(&context.cluster, mirror, Some(point), cancel).await?;
    let transfer = attempt.mirror.transfer.clone().unwrap_or_default();
    if transfer.position.is_none() {
        attempt.restore(&transfer.base_id).await?;
        attempt.checkpoint(pb::MirrorPosition::default(), 0).await?;
    }
    let (mut position, mut bytes) = (transfer.position.unwrap_or_default(), transfer.bytes);
    let (mut peer, count) = (context.link.connect(), attempt.mirror.volumes.len() as u32);
    while position.volume < count {
        let request = ReadRequest {
            name: mirror.name.clone(),
            point_id: transfer.point_id.clone(),
            base_id: transfer.base_id.clone(),
            position: Some(position),
        };
        let before = bytes;
        attempt.pull(&mut peer, request, &mut bytes).await?;
        position = pb::MirrorPosition {
            volume: position.volume + 1,
            offset: 0,
        };
        if bytes > before || position.volume == count {
            attempt.checkpoint(position, bytes).await?;
        }
    }
    tracing::debug!(mirror = mirror.name, bytes, "received a point");
    Ok(())
}

/// Rolls the volumes back to the newest point, which completes a forced promotion (M8).
pub(super) async fn roll_back(
    context: &Context,
    mirror: &pb::Mirror,
    cancel: &Cancel,
) -> Result<()> {
    let attempt = Attempt::begin(&context.cluster, mirror, None, cancel).await?;
    let newest = attempt.mirror.points.last().ok_or_else(point_is_gone)?;
    attempt.restore(&newest.point_id).await?;
    attempt.checkpoint(pb::MirrorPosition::default(), 0).await?;
    tracing::info!(
        mirror = mirror.name,
        "rolled back to the last point; now primary"
    );
    Ok(())
}

fn point_is_gone() -> Failure {
    Failure::new(Kind::Conflict, "the point to roll back to is gone")
}

async fn grow(cluster: &Cluster, mirror: &pb::Mirror, point: &pb::MirrorPoint) -> Result<()> {
    for (volume, snapshot) in mirror.volumes.iter().zip(&point.snapshots) {
        if snapshot.size_bytes > volume.size_bytes {
            let request = pb::ResizeVolumeRequest {
                request_id: request_id(),
                volume_id: volume.volume_id.clone(),
                size_bytes: snapshot.size_bytes,
            };
            let operation = format!("grow volume {}", volume.name);
            cluster
                .call(&operation, request, async |mut c, q| {
                    c.resize_volume(q).await
                })
                .await?;
        }
    }
    Ok(())
}

/// The right to write a standby's volumes, until the next attempt begins.
struct Attempt<'a> {
    cluster: &'a Cluster,
    cancel: &'a Cancel,
    client: ClientId,
    /// As of the beginning.
    mirror: pb::Mirror,
}

impl<'a> Attempt<'a> {
    async fn begin(
        cluster: &'a Cluster,
        mirror: &pb::Mirror,
        point: Option<pb::MirrorPoint>,
        cancel: &'a Cancel,
    ) -> Result<Self> {
        let client = ClientId::generate();
        let begin = Step::Begin(pb::MirrorAttempt {
            client_id: client.to_vec(),
            attempt: mirror.attempt,
            point,
        });
        let mirror = cluster
            .advance(mirror, "begin to write the standby", begin)
            .await?;
        Ok(Self {
            cluster,
            cancel,
            client,
            mirror,
        })
    }

    async fn checkpoint(&self, position: pb::MirrorPosition, bytes: u64) -> Result<()> {
        let step = Step::Checkpoint(pb::MirrorCheckpoint {
            client_id: self.client.to_vec(),
            position: Some(position),
            bytes,
        });
        self.cluster
            .advance(&self.mirror, "record a checkpoint", step)
            .await
            .map(drop)
    }

    /// Opens a volume for `write`, which gets its size, and then flushes and closes it.
    async fn with_volume(
        &self,
        index: usize,
        write: impl AsyncFnOnce(&BlockIo, u64) -> Result<()>,
    ) -> Result<()> {
        let volume = self
            .cluster
            .volume(&self.mirror.volumes[index].volume_id)
            .await?;
        let id = VolumeId::from_slice(&volume.volume_id).unwrap_or_default();
        let spec = OpenSpec {
            revert: true,
            first_open: !volume.opened_once,
            ..OpenSpec::new(id, volume.name.clone(), Endpoint::Given)
        };
        let target = self.cluster.block_host(self.client)?.open(spec).await;
        let written = self.cancel.or(async {
            write(&target, wait_open(&target, &volume.name).await?).await?;
            target.flush().await.map_err(cannot_write)
        });
        let written = written.await;
        let closed = match target.close().await {
            Ended::Closed { .. } => Ok(()),
            ended => Err(Failure::new(
                Kind::Other,
                format!("cannot close it: {ended}"),
            )),
        };
        written
            .and(closed)
            .map_err(|failure| failure.context(&format!("volume {}", volume.name)))
    }

    /// Makes every head equal to a point, or zeroes it if the id is empty.
    async fn restore(&self, point_id: &[u8]) -> Result<()> {
        let point =
            (!point_id.is_empty()).then(|| self.mirror.point(point_id).ok_or_else(point_is_gone));
        let point = point.transpose()?;
        for index in 0..self.mirror.volumes.len() {
            let restored = self.with_volume(index, async |target, size_bytes| match point {
                None => zero(target, 0, size_bytes).await.map_err(cannot_write),
                Some(point) => self.copy_back(target, index, point).await,
            });
            restored.await?;
        }
        Ok(())
    }

    async fn copy_back(
        &self,
        target: &BlockIo,
        index: usize,
        point: &pb::MirrorPoint,
    ) -> Result<()> {
        let (volume, shown) = (
            &self.mirror.volumes[index],
            point.snapshots.get(index).ok_or_else(point_is_gone)?,
        );
        let snapshot = snapshot_of(&self.mirror, shown);
        let revert = Revert {
            volume: VolumeId::from_slice(&volume.volume_id).unwrap_or_default(),
            name: volume.name.clone(),
            snapshot: id_of(shown),
            snapshot_bytes: shown.size_bytes,
        };
        let source = create::open(self.cluster, &snapshot).await?;
        let copied = target
            .copy_back(&revert, &source, &self.cluster.block_lists()?)
            .await;
        create::close(source, &snapshot).await;
        copied
            .map(drop)
            .map_err(|error| Failure::new(Kind::Other, format!("cannot roll it back: {error}")))
    }

    /// Writes the rest of one volume, and adds what it received to `bytes`.
    async fn pull(
        &self,
        peer: &mut link::Client,
        request: ReadRequest,
        bytes: &mut u64,
    ) -> Result<()> {
        let volume = request.position.unwrap_or_default().volume;
        let opened = self.cancel.or(async {
            let response = peer
                .read(request)
                .await
                .map_err(|status| link::failure(&status))?;
            let mut batches = response
                .into_inner()
                .map_err(|status| link::failure(&status));
            Ok((batches.try_next().await?, batches))
        });
        // An unchanged volume is not opened, which leaves it to rebuilds and scrubs.
        let (Some(first), later) = opened.await? else {
            return Ok(());
        };
        let written = self.with_volume(volume as usize, async |target, _| {
            let writes = stream::iter([Ok(first)])
                .chain(later)
                .map_ok(|batch| write(target, batch));
            // In order, so that all blocks below an offset are written.
            let mut writes = pin!(writes.try_buffered(batch::IN_FLIGHT));
            let mut saved = Instant::now();
            while let Some((offset, received)) = writes.try_next().await? {
                *bytes += received;
                if saved.elapsed() >= CHECKPOINT_INTERVAL {
                    target.flush().await.map_err(cannot_write)?;
                    self.checkpoint(pb::MirrorPosition { volume, offset }, *bytes)
                        .await?;
                    saved = Instant::now();
                }
            }
            Ok(())
        });
        written.await
    }
}

/// Returns the end of the batch in the volume, and its size on the link.
async fn write(target: &BlockIo, batch: Batch) -> Result<(u64, u64)> {
    let received = batch.encoded_len() as u64;
    let pieces = batch::blocking(move || batch::decode(batch)).await?;
    let end = pieces.last().map_or(0, |(run, _)| run.offset + run.length);
    let writes = stream::iter(pieces).map(async |(run, data)| match run.zeros {
        true => zero(target, run.offset, run.offset + run.length).await,
        false => target.write(run.offset, data).await,
    });
    let written: io::Result<()> = writes
        .buffer_unordered(batch::RUNS_IN_FLIGHT)
        .try_collect()
        .await;
    written.map(|()| (end, received)).map_err(cannot_write)
}

pub(crate) async fn zero(target: &BlockIo, start: u64, end: u64) -> io::Result<()> {
    for offset in (start..end).step_by(ZERO_BYTES_MAX as usize) {
        target
            .write_zeroes(offset, ZERO_BYTES_MAX.min(end - offset))
            .await?;
    }
    Ok(())
}

#[expect(clippy::needless_pass_by_value, reason = "an argument of map_err")]
fn cannot_write(error: io::Error) -> Failure {
    Failure::new(Kind::Other, format!("cannot write it: {error}"))
}
