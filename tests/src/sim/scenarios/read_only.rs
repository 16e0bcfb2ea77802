//! A volume with only read-only attachments loses its nodes one after another (R10).
//!
//! Invariant: a node returns only when all its replicas are rebuilt elsewhere. No original replica
//! remains, so only maintenance attachments can have preserved the data.

use crate::sim::cluster::Cluster;
use crate::sim::history::Kind;
use crate::sim::metadata::{disk_id, node_of};
use crate::sim::run::{OFFLINE_REBUILD_MS, answered, healthy};
use crate::sim::schedule::{Fault, MS};
use crate::sim::workload::Request;

pub(in crate::sim) const READERS: usize = 2;
/// Longer than any run.
pub(in crate::sim) const FOR_GOOD: u64 = 3_600_000 * MS;
/// Between two reads.
pub(in crate::sim) const LOOK_MS: u64 = 100;

/// Closes the volume, and has others read it while every node goes that has any of it. None of their reads may fail.
pub(in crate::sim) fn lose_all_nodes(cluster: &mut Cluster) -> Result<(), String> {
    let writer = cluster.newest;
    cluster.close(writer);
    answered(cluster, writer)?;
    let readers = [(); READERS].map(|()| cluster.start_client(false, true));
    for disk in cluster.metadata.volume().disks() {
        let node = node_of(disk);
        let fault = if cluster.rng.coin() {
            Fault::Crash {
                node,
                down: FOR_GOOD,
            }
        } else {
            Fault::PowerLoss {
                nodes: vec![node],
                down: FOR_GOOD,
                with_client: false,
            }
        };
        cluster.fault(fault);
        read_until_rebuilt(cluster, &readers, node)?;
        cluster.start_node(node);
    }
    for reader in readers {
        cluster.close(reader);
        answered(cluster, reader)?;
    }
    cluster.new_client(true);
    Ok(())
}

/// Reads again and again until other nodes have what was on a lost one.
fn read_until_rebuilt(cluster: &mut Cluster, readers: &[u32], lost: u32) -> Result<(), String> {
    let end = cluster.in_ms(OFFLINE_REBUILD_MS);
    loop {
        read_something(cluster, readers);
        cluster.run_until(cluster.in_ms(LOOK_MS));
        healthy(cluster)?;
        let is_left = !cluster.metadata.volume().disks().contains(&disk_id(lost));
        if is_left && cluster.metadata.fully_redundant() {
            break;
        }
        if cluster.now() > end {
            return Err(format!(
                "what node {lost} had is not rebuilt {OFFLINE_REBUILD_MS} ms after it was lost, while the volume is only read"
            ));
        }
    }
    still_read(cluster, readers)
}

/// Every reader that has nothing to do reads some place.
pub(in crate::sim) fn read_something(cluster: &mut Cluster, readers: &[u32]) {
    let places = cluster.workload.everything();
    for &reader in readers {
        let client = cluster.clients.get(&reader);
        let is_idle = client.is_some_and(|c| c.serving && c.in_flight.is_empty());
        if is_idle && let Some(&(first, count)) = cluster.rng.pick(&places) {
            let read = Request {
                kind: Kind::Read,
                trim: false,
                first,
                count,
                fua: false,
            };
            cluster.submit(reader, read);
        }
    }
}

/// Whether all readers have their answers, and go on.
pub(in crate::sim) fn still_read(cluster: &mut Cluster, readers: &[u32]) -> Result<(), String> {
    readers.iter().try_for_each(|reader| {
        answered(cluster, *reader)?;
        let client = cluster.clients.get(reader);
        match client.is_some_and(|c| c.serving) {
            true => Ok(()),
            false => Err(format!("reader {reader} does not read any more")),
        }
    })
}
