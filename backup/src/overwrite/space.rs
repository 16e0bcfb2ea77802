//! The checks that a volume's disks can take an overwrite.
//!
//! Usage comes from heartbeats, and nothing is reserved. A rollback covers an outdated estimate.

use std::time::Duration;

use ashlar_platform::input::size;
use ashlar_proto::ids::CHUNK_SIZE;
use ashlar_proto::rpc::metadata as pb;

use super::difference::{Difference, allocated, changes_since};
use super::undo;
use crate::Cluster;
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::job::blocks::{BlockSet, PAGE_BYTES};
use crate::repository::manifest::BLOCK_BYTES;

/// The share of a disk that stays free for other volumes, as in a rebuild.
const RESERVE_PERCENT: u64 = 5;
/// Above a snapshot, a page with fewer blocks is packed (docs/internals/store.md).
const PACKED_BELOW: u32 = 8;
/// The packed bytes to count on. A disk allows at least 4 GiB for all its replicas.
const PACKED_BYTES_MAX: u64 = 1 << 30;
/// A busy node may miss a few heartbeats.
const ONLINE_CHECKS: u32 = 6;
const ONLINE_PAUSE: Duration = Duration::from_secs(1);

async fn online_disks(cluster: &Cluster) -> Result<Vec<pb::Disk>> {
    let request = pb::ListDisksRequest::default();
    let listed = cluster.call("list the disks", request, async |mut c, q| {
        c.list_disks(q).await
    });
    let mut disks = listed.await?.disks;
    disks.retain(|disk| disk.alive);
    Ok(disks)
}

/// Fails if writes would wait for offline replicas.
pub(super) async fn check_online(cluster: &Cluster, volume: &pb::Volume) -> Result<()> {
    let needed = volume.min_replicas as usize;
    for check in 0..ONLINE_CHECKS {
        if check > 0 {
            tokio::time::sleep(ONLINE_PAUSE).await;
        }
        let disks = online_disks(cluster).await?;
        let is_online = |replica: &&pb::Replica| disks.iter().any(|d| d.disk_id == replica.disk_id);
        let mut groups = volume.groups.iter();
        if groups.all(|group| group.replicas.iter().filter(is_online).count() >= needed) {
            return Ok(());
        }
    }
    let message = format!("fewer than {needed} of its replicas are online");
    Err(Failure::new(Kind::Unavailable, message).hint("see `ashlar volume explain`"))
}

/// Fails unless the difference fits on every online disk with an in-sync replica.
pub(super) async fn check(
    cluster: &Cluster,
    volume: &pb::Volume,
    difference: &Difference,
    undo: &pb::Snapshot,
    keeps_undo: bool,
) -> Result<()> {
    let live = volume.layers.iter().flat_map(|layers| &layers.live);
    let newest = live
        .filter(|number| keeps_undo || **number != undo.number)
        .max();
    let is_layered = newest.is_some() || volume.parent.is_some();
    let snapshots = undo::snapshots(cluster, volume).await?;
    let mut own = BlockSet::default();
    let listed = match snapshots.iter().find(|s| Some(&s.number) == newest) {
        Some(base) => {
            changes_since(cluster, base, |extent| {
                if extent.data {
                    own.add(extent.offset..extent.end());
                }
            })
            .await
        }
        None if is_layered => Ok(()),
        None => allocated(cluster, undo).await.map(|all| own = all),
    };
    if let Err(error) = listed {
        tracing::warn!("{error}; assuming that every write needs new space");
    }
    let layer = Layer {
        own,
        is_layered,
        groups: volume.groups.len().max(1),
    };
    let growth = layer.growth(difference, !keeps_undo);
    for disk in online_disks(cluster).await? {
        let is_here =
            |r: &pb::Replica| r.disk_id == disk.disk_id && r.state() == pb::ReplicaState::InSync;
        let groups = volume.groups.iter().zip(&growth);
        let here = groups.filter(|(group, _)| group.replicas.iter().any(is_here));
        let needed: u64 = here.map(|(_, bytes)| bytes).sum();
        let free = disk.capacity_bytes.saturating_sub(disk.used_bytes);
        let spare = free - (disk.capacity_bytes / 100 * RESERVE_PERCENT).min(free / 2);
        if needed > spare {
            let (needed, spare) = (size::format(needed), size::format(spare));
            let message = format!(
                "it needs {needed} of free space on disk {}:{}, which can spare {spare}",
                disk.node_name, disk.path
            );
            return Err(Failure::new(Kind::Conflict, message).hint(match keeps_undo {
                true => "free some space, or pass --no-undo (`noUndo` in a VolumeRevert) to reuse that of the current contents",
                false => "delete snapshots or volumes, or add disks",
            }));
        }
    }
    Ok(())
}

/// The layer that takes the writes.
struct Layer {
    /// Its blocks, which are overwritten in place.
    own: BlockSet,
    /// Whether a snapshot or a parent lies beneath it.
    is_layered: bool,
    groups: usize,
}

impl Layer {
    /// The new bytes on a replica of each group.
    fn growth(&self, difference: &Difference, zeros_first: bool) -> Vec<u64> {
        let (mut growth, mut packed) = (vec![0; self.groups], 0);
        let group = |page: u64| (page / CHUNK_SIZE) as usize % self.groups;
        let page_from = if self.is_layered { PACKED_BELOW } else { 1 };
        for (page, written) in difference.data.pages() {
            let own = self.own.page(page);
            let new = u64::from((written & !own).count_ones()) * BLOCK_BYTES;
            if new == 0 || own.count_ones() >= page_from {
                continue;
            }
            let is_packed = (written | own).count_ones() < page_from && packed < PACKED_BYTES_MAX;
            packed += if is_packed { new } else { 0 };
            growth[group(page)] += if is_packed { new } else { PAGE_BYTES };
        }
        for (page, zeroed) in difference.zeros.pages().filter(|_| zeros_first) {
            let own = self.own.page(page);
            if own.count_ones() >= page_from
                && own & !zeroed == 0
                && difference.data.page(page) == 0
            {
                growth[group(page)] = growth[group(page)].saturating_sub(PAGE_BYTES);
            }
        }
        growth
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_pages_and_packed_blocks_take_space() {
        let (mut own, mut difference) = (BlockSet::default(), Difference::default());
        own.add(0..2 * PAGE_BYTES);
        difference.zeros.add(0..PAGE_BYTES);
        difference.data.add(PAGE_BYTES..4 * PAGE_BYTES);
        difference.data.add(CHUNK_SIZE..CHUNK_SIZE + BLOCK_BYTES);
        let mut layer = Layer {
            own,
            is_layered: true,
            groups: 2,
        };
        assert_eq!(
            layer.growth(&difference, false),
            [2 * PAGE_BYTES, BLOCK_BYTES]
        );
        layer.is_layered = false;
        assert_eq!(layer.growth(&difference, true), [PAGE_BYTES, PAGE_BYTES]);
    }
}
