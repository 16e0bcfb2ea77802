//! The sending side of a transfer: reads one volume's changes at a point.

use std::pin::pin;
use std::time::Duration;

use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::mirror::{Batch, ReadRequest, Run};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use nbd_client::block_io::BlockIo;
use nbd_client::extents::{Extent, Extents, ExtentsError};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::batch::{self, Runs};
use super::server::Item;
use super::turns::{Class, Turn, Turns};
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::{Cluster, create};

/// How often a running transfer picks up a new rate limit.
const REFRESH: Duration = Duration::from_secs(5);
/// Unused time that a rate limit makes up for.
const BURST: Duration = Duration::from_millis(250);

/// What a request refers to.
struct Source {
    snapshot: pb::Snapshot,
    base: Option<SnapshotId>,
    bytes_per_second: u64,
}

/// Fails unless the point and the base are there and undamaged (M11).
async fn resolve(cluster: &Cluster, request: &ReadRequest) -> Result<Source> {
    let mirror = cluster.mirror(&request.name).await?;
    let index = request.position.unwrap_or_default().volume as usize;
    let find = |id: &[u8]| {
        let point = mirror.point(id).filter(|point| !point.damaged);
        let found = point.and_then(|point| point.snapshots.get(index));
        found.ok_or_else(|| {
            Failure::new(
                Kind::NotFound,
                "the point or its base is no longer available",
            )
        })
    };
    let base = (!request.base_id.is_empty())
        .then(|| find(&request.base_id))
        .transpose()?;
    Ok(Source {
        snapshot: snapshot_of(&mirror, find(&request.point_id)?),
        base: base.map(id_of),
        bytes_per_second: mirror.settings.unwrap_or_default().bytes_per_second,
    })
}

pub(super) fn id_of(snapshot: &pb::MirrorSnapshot) -> SnapshotId {
    SnapshotId::from_slice(&snapshot.snapshot_id).unwrap_or_default()
}

/// Enough of a snapshot to open it.
pub(super) fn snapshot_of(mirror: &pb::Mirror, snapshot: &pb::MirrorSnapshot) -> pb::Snapshot {
    pb::Snapshot {
        snapshot_id: snapshot.snapshot_id.clone(),
        name: format!("{} of mirror {}", id_of(snapshot), mirror.name),
        size_bytes: snapshot.size_bytes,
        ..pb::Snapshot::default()
    }
}

pub(super) async fn send(
    cluster: &Cluster,
    turns: &Turns,
    mut request: ReadRequest,
    sink: &mpsc::Sender<Item>,
) -> Result<()> {
    let class = if request.base_id.is_empty() {
        Class::Initial
    } else {
        Class::Incremental
    };
    loop {
        let turn = turns.acquire(class).await;
        match send_slice(cluster, &request, &turn, sink).await? {
            Some(offset) => request.position.get_or_insert_default().offset = offset,
            None => return resolve(cluster, &request).await.map(drop),
        }
    }
}

/// Returns the offset at which to continue, if it stopped early.
async fn send_slice(
    cluster: &Cluster,
    request: &ReadRequest,
    turn: &Turn<'_>,
    sink: &mpsc::Sender<Item>,
) -> Result<Option<u64>> {
    let source = resolve(cluster, request).await?;
    let id = SnapshotId::from_slice(&source.snapshot.snapshot_id).unwrap_or_default();
    let (lists, offset) = (
        cluster.block_lists()?,
        request.position.unwrap_or_default().offset,
    );
    let mut changes = Changes {
        extents: lists
            .changed_from_intact(id, source.base, offset)
            .await
            .map_err(cannot_list)?,
        has_base: source.base.is_some(),
        rest: None,
        zeros_only: request.zeros_only,
        bytes_per_second: source.bytes_per_second,
    };
    // A volume that was never attached has no changes, and no replicas to open.
    let Some(first) = changes.next().await? else {
        return Ok(None);
    };
    let reader = create::open(cluster, &source.snapshot).await?;
    let later = stream::try_unfold(changes, async |mut changes| {
        Ok(changes.next().await?.map(|runs| (runs, changes)))
    });
    let batches = stream::iter([Ok(first)])
        .chain(later)
        .map_ok(|runs| read(&reader, runs));
    let stopped = pace(
        cluster,
        request,
        source.bytes_per_second,
        batches.try_buffered(batch::IN_FLIGHT),
        turn,
        sink,
    )
    .await?;
    create::close(reader, &source.snapshot).await;
    Ok(stopped)
}

/// Sends batches within the mirror's rate limit, until that changes or the turn ends.
async fn pace(
    cluster: &Cluster,
    request: &ReadRequest,
    bytes_per_second: u64,
    batches: impl futures::Stream<Item = Result<Batch>>,
    turn: &Turn<'_>,
    sink: &mpsc::Sender<Item>,
) -> Result<Option<u64>> {
    let mut batches = pin!(batches);
    let (mut due, mut refreshed) = (Instant::now(), Instant::now());
    while let Some(batch) = batches.try_next().await? {
        let end = batch.runs.last().map(|run| run.offset + run.length);
        if bytes_per_second > 0 {
            let cost =
                Duration::from_secs_f64(batch.encoded_len() as f64 / bytes_per_second as f64);
            due += due.elapsed().saturating_sub(BURST) + cost;
            tokio::time::sleep_until(due).await;
        }
        let sent = sink.send(Ok(Some(batch))).await;
        sent.map_err(|_| Failure::new(Kind::Unavailable, "the peer closed the transfer"))?;
        if turn.must_yield(Instant::now()) {
            return Ok(end);
        }
        if refreshed.elapsed() >= REFRESH {
            if resolve(cluster, request).await?.bytes_per_second != bytes_per_second {
                return Ok(end);
            }
            refreshed = Instant::now();
        }
    }
    Ok(None)
}

/// The changed extents, grouped into batches.
struct Changes {
    extents: Extents,
    /// Without a base the receiver zeroes the holes, so they are skipped.
    has_base: bool,
    zeros_only: bool,
    rest: Option<Extent>,
    bytes_per_second: u64,
}

impl Changes {
    async fn next(&mut self) -> Result<Option<Vec<Run>>> {
        let mut batch = Runs::for_rate(self.bytes_per_second);
        while !batch.is_full() {
            let extent = match self.rest.take() {
                None => self.extents.next().await.map_err(cannot_list)?,
                rest => rest,
            };
            match extent {
                Some(extent) if extent.data && self.zeros_only => {}
                Some(extent) if extent.data || self.has_base => self.rest = batch.add(extent),
                Some(_) => {}
                None => break,
            }
        }
        Ok(Some(batch.runs).filter(|runs| !runs.is_empty()))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "an argument of map_err")]
fn cannot_list(error: ExtentsError) -> Failure {
    Failure::new(
        Kind::Unavailable,
        format!("cannot list the changed blocks: {error}"),
    )
}

async fn read(reader: &BlockIo, runs: Vec<Run>) -> Result<Batch> {
    let reads = runs
        .iter()
        .filter(|run| !run.zeros)
        .map(|run| reader.read(run.offset, run.length as u32));
    let pieces: std::io::Result<Vec<_>> = stream::iter(reads)
        .buffered(batch::RUNS_IN_FLIGHT)
        .try_collect()
        .await;
    let pieces = pieces
        .map_err(|error| Failure::new(Kind::Other, format!("cannot read the point: {error}")))?;
    batch::blocking(move || batch::encode(runs, &pieces.concat())).await
}
