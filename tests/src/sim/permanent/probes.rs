//! A daemon's probes of other nodes' data paths. Their outcome follows from the faults, and their
//! timing from `storage_daemon::control::probe`.

use std::collections::BTreeMap;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::DiskId;
use ashlar_proto::rpc::metadata as pb;

use crate::sim::cluster::Cluster;
use crate::sim::metadata::node_of;
use crate::sim::schedule::MS;

/// Pause after a successful probe.
const PERIOD_NS: u64 = 10_000 * MS;
/// Time for a probe to fail.
const TIMEOUT_NS: u64 = 3_000 * MS;

#[derive(Clone, Copy)]
enum Path {
    Reached(Time),
    /// Since the start of the first probe that fails. That probe may have followed a success.
    Failing {
        since: Time,
        was_reached: bool,
    },
}

/// The targets that the leader has ordered. `None`: not probed yet.
#[derive(Default)]
pub(super) struct Probes(BTreeMap<DiskId, Option<Path>>);

impl Probes {
    pub fn follow(&mut self, orders: pb::ProbeOrders) {
        let targets = orders.targets.iter();
        let targets = targets.filter_map(|target| DiskId::from_slice(&target.disk_id));
        let kept = targets.map(|disk| (disk, self.0.get(&disk).copied().flatten()));
        self.0 = kept.collect();
    }

    /// Runs the probes that are due at `host`, and returns all results.
    pub fn report(&mut self, cluster: &Cluster, host: u32) -> pb::ProbeReport {
        let now = cluster.now();
        let results = self.0.iter_mut().filter_map(|(disk, path)| {
            let target = node_of(*disk);
            let node = cluster.nodes.get(&target);
            let works = node.is_some_and(|node| node.incarnation().is_some() && !node.failed)
                && !(cluster.external.as_ref()).is_some_and(|e| e.blocks(host, target));
            let next = match *path {
                Some(Path::Reached(at)) if now.0 < at.0 + PERIOD_NS => Path::Reached(at),
                _ if works => Path::Reached(now),
                Some(failing @ Path::Failing { .. }) => failing,
                earlier => Path::Failing {
                    since: now,
                    was_reached: earlier.is_some(),
                },
            };
            *path = Some(next);
            let (failure, failing_ns) = match next {
                Path::Failing { since, .. } if now.0 >= since.0 + TIMEOUT_NS => {
                    let ended = (now.0 - since.0) / TIMEOUT_NS * TIMEOUT_NS;
                    (pb::ProbeFailure::Connect, ended)
                }
                Path::Failing { was_reached, .. } if !was_reached => return None,
                _ => (pb::ProbeFailure::Unspecified, 0),
            };
            Some(pb::ProbeResult {
                disk_id: disk.to_vec(),
                failure: failure.into(),
                failing_ms: failing_ns / MS,
            })
        });
        pb::ProbeReport {
            results: results.collect(),
        }
    }
}
