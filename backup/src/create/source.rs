//! A snapshot as the source of a backup.

use std::io;

use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;
use bytes::Bytes;
use nbd_client::block_io::BlockIo;
use nbd_client::extents::{Extent, Extents};
use tokio::sync::Mutex;

use super::check_no_promotion;
use crate::Cluster;
use crate::repository::manifest::{BLOCK_BYTES, Geometry};
use crate::repository::segments::SegmentSet;
use crate::repository::writer::Source;

pub(super) struct SnapshotSource<'a> {
    pub cluster: &'a Cluster,
    pub snapshot: &'a pb::Snapshot,
    /// The forced promotions when the backup was planned.
    pub promotions: &'a [pb::Promotion],
    /// `None` if the snapshot has no data.
    pub io: Option<BlockIo>,
    pub base: Option<SnapshotId>,
    /// The open list of changes, and its current extent. A whole bitmap would take 32 MiB per TiB.
    pub changes: Mutex<Option<(Extents, Option<Extent>)>>,
}

#[async_trait::async_trait]
impl Source for SnapshotSource<'_> {
    async fn read(&self, offset: u64, length: u32) -> io::Result<Bytes> {
        match &self.io {
            Some(io) => io.read(offset, length).await,
            None => Err(io::Error::other("unexpected read of an empty snapshot")),
        }
    }

    /// A failure only costs reads, and the next call lists again.
    async fn changed_blocks(&self, offset: u64, length: u64) -> Option<SegmentSet> {
        let mut changes = self.changes.lock().await;
        let (mut extents, mut current) = match changes.take() {
            Some(open) => open,
            None => {
                let (id, base) = (
                    SnapshotId::from_slice(&self.snapshot.snapshot_id)?,
                    self.base?,
                );
                let lists = self.cluster.block_lists().ok()?;
                let mut extents = lists.changed(id, Some(base), offset).await.ok()?;
                let first = extents.next().await.ok()?;
                (extents, first)
            }
        };
        let mut set = SegmentSet::none(Geometry {
            size_bytes: length,
            segment_bytes: BLOCK_BYTES as u32,
        });
        while let Some(extent) = current {
            let start = extent.offset.max(offset);
            set.add(start - offset, extent.end().saturating_sub(start));
            if extent.end() >= offset + length {
                break;
            }
            current = extents.next().await.ok()?;
        }
        *changes = Some((extents, current));
        Some(set)
    }

    async fn confirm(&self) -> crate::Result<()> {
        check_no_promotion(self.cluster, self.snapshot, self.promotions).await
    }
}
