//! An offline rebuild while one node reaches the metadata cluster and no other node.
//!
//! Invariant: whichever daemon attaches the volume, every group keeps an in-sync replica that the
//! others reach, and soon gains another.

use crate::sim::cluster::Cluster;
use crate::sim::metadata::node_of;
use crate::sim::run::{OFFLINE_REBUILD_MS, answered, healthy};
use crate::sim::scenarios::read_only::{FOR_GOOD, LOOK_MS, READERS, read_something, still_read};
use crate::sim::schedule::Fault;

impl Cluster {
    /// What runs on a node reaches what is on its side of the water, and metadata. `host`: the node itself, or its daemon's session.
    pub(in crate::sim) fn part(&mut self, host: u32, node: u32) {
        let Some(island) = self.island else {
            return;
        };
        let mut routes = self.routes_of(host);
        routes.retain(|(from, to)| {
            let other = if *from == host { *to } else { *from };
            other != 0 && (other == island) != (node == island)
        });
        self.cut(routes, FOR_GOOD);
    }

    /// Good copies that the others reach of the group that has fewest.
    fn within_reach(&self, away: [u32; 2]) -> usize {
        let groups = self.in_sync.iter();
        let near = groups.map(|nodes| nodes.iter().filter(|n| !away.contains(n)).count());
        near.min().unwrap_or(0)
    }
}

/// Closes the volume, and perhaps has others read it. Then one of its nodes is an island, and another one is lost.
pub(in crate::sim) fn lose_a_node_and_reach_another(cluster: &mut Cluster) -> Result<(), String> {
    if cluster.setup.shape.replicas < 3 {
        // Nothing would be left to rebuild from.
        return Ok(());
    }
    let writer = cluster.newest;
    cluster.close(writer);
    answered(cluster, writer)?;
    let end = cluster.in_ms(OFFLINE_REBUILD_MS);
    // It may have excluded a replica at the last moment, for what was before.
    while cluster.metadata.volume().is_behind() || cluster.metadata.volume().is_in_care() {
        if cluster.now() > end {
            return Err("what the last client excluded is not rebuilt".to_owned());
        }
        cluster.run_until(cluster.in_ms(LOOK_MS));
        healthy(cluster)?;
    }
    let count = if cluster.rng.coin() { READERS } else { 0 };
    let readers: Vec<u32> = (0..count)
        .map(|_| cluster.start_client(false, true))
        .collect();
    let disks = cluster.metadata.volume().disks().into_iter();
    let mut nodes: Vec<u32> = disks.map(node_of).collect();
    cluster.rng.shuffle(&mut nodes);
    let (island, lost) = (nodes[0], nodes[1]);
    cluster.tell(|| format!("n{island} is an island"));
    cluster.island = Some(island);
    cluster.part(island, island);
    cluster.fault(Fault::Crash {
        node: lost,
        down: FOR_GOOD,
    });
    let end = cluster.in_ms(OFFLINE_REBUILD_MS);
    loop {
        read_something(cluster, &readers);
        cluster.run_until(cluster.in_ms(LOOK_MS));
        healthy(cluster)?;
        match cluster.within_reach([island, lost]) {
            0 => {
                return Err(format!(
                    "only node {island} has a good copy, and is cut off"
                ));
            }
            1 if cluster.now() > end => {
                return Err(format!(
                    "what node {lost} had is not rebuilt {OFFLINE_REBUILD_MS} ms after it was lost, while node {island} is cut off"
                ));
            }
            1 => {}
            _ => break,
        }
    }
    still_read(cluster, &readers)?;
    cluster.island = None;
    cluster.cuts.clear();
    cluster.net.heal_all(cluster.now);
    cluster.start_node(lost);
    for reader in readers {
        cluster.close(reader);
        answered(cluster, reader)?;
    }
    cluster.new_client(true);
    Ok(())
}
