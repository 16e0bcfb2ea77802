//! Read selection: the nearest in-sync replica, unless it is saturated or much slower than another.
//!
//! Invariants:
//! - The choice affects only performance. Every readable replica returns the same blocks (R6).
//! - The same node comes first, then the same zone. The chunk breaks ties, to spread the load.
//! - A replica is slow if its reads take more than [`QUICK`] and over [`SLOW_FACTOR`] times as long
//!   as another's. Until it recovers it gets only latency probes, for at most 5% of the time.
//! - Reads spill over from a saturated replica, but not into another zone (Q8).
//! - A rebuild avoids the replica on this node, which serves the client's reads. Volume and group
//!   break ties, so that all remaining disks share the rebuild of a lost one.

use ashlar_platform::clock::Time;
use ashlar_proto::ids::VolumeId;

use super::read_stats::{Distance, QUICK};
use super::set::ReplicaSet;
use crate::engine::common::{PeerId, PeerSet};

const SLOW_FACTOR: u32 = 4;

/// A chunk's preferred replica may have this multiple of the least load. Latency follows the queue,
/// so that is a queue of twice the length.
const PREFERRED_LOAD_FACTOR: u32 = 4;

/// The nearest readable replica that is neither slow nor in `skip`.
pub fn source(
    replicas: &ReplicaSet,
    now: Time,
    g: usize,
    chunk: u32,
    skip: PeerSet,
) -> Option<PeerId> {
    let readable = readable(replicas, now, g, skip);
    nearest(replicas, without_slow(replicas, readable), chunk)
}

/// As [`source`], for a read whose latency is recorded. Unless the nearest replica is quick, the
/// read may probe a replica whose latency is unknown or outdated.
pub fn read_source(
    replicas: &mut ReplicaSet,
    now: Time,
    g: usize,
    chunk: u32,
    skip: PeerSet,
) -> Option<PeerId> {
    let readable = readable(replicas, now, g, skip);
    let mut source = nearest(replicas, readable, chunk)?;
    if let Some(peer) = spill_over(replicas, now, readable, source, chunk) {
        source = peer;
    } else if !replicas.peer(source).read_latency.is_quick() {
        let due = replicas.filter(readable, |p| p.read_latency.is_probe_due(now));
        source = nearest(replicas, due, chunk)
            .or_else(|| nearest(replicas, without_slow(replicas, readable), chunk))?;
    }
    replicas.peer_mut(source).read_latency.on_read_sent(now);
    Some(source)
}

/// One of the replicas that may share the reads of the nearest one, if that is saturated. Each chunk
/// prefers one of them, so that their sector caches hold different parts of the volume.
fn spill_over(
    replicas: &ReplicaSet,
    now: Time,
    readable: PeerSet,
    nearest: PeerId,
    chunk: u32,
) -> Option<PeerId> {
    let nearest = replicas.peer(nearest);
    if nearest.read_latency.is_fast() {
        return None;
    }
    let reach = nearest.distance().max(Distance::Far);
    let peers = replicas.filter(readable, |p| p.distance() <= reach);
    // The nearest may be avoided as slow, while its substitute is saturated.
    if peers.len() < 2 || !replicas.any(peers, |p| p.read_latency.is_saturated()) {
        return None;
    }
    let load = |peer: &PeerId| replicas.peer(*peer).read_latency.load(now);
    let least = peers.iter().min_by_key(load)?;
    let is_acceptable = |peer: &PeerId| {
        load(peer) <= load(&least).saturating_mul(PREFERRED_LOAD_FACTOR)
            && without_slow(replicas, peers).contains(*peer)
    };
    let preferred = of_chunk(replicas, peers, chunk).filter(is_acceptable);
    preferred.or(Some(least))
}

/// The replica that a rebuild target pulls from. One in `avoid` is never chosen, because
/// an unreachable replica soon returns or is excluded, which restarts the rebuild.
pub fn pull_source(
    replicas: &ReplicaSet,
    now: Time,
    volume: VolumeId,
    g: usize,
    avoid: PeerSet,
) -> Option<PeerId> {
    let in_sync = replicas.group(g).in_sync();
    let local = replicas.filter(in_sync, |p| p.distance() == Distance::Node);
    let hash = volume
        .0
        .iter()
        .fold(g as u32, |hash, byte| hash ^ u32::from(*byte));
    let chunk = hash * replicas.groups().len() as u32;
    [local.union(avoid), avoid]
        .into_iter()
        .find_map(|skip| source(replicas, now, g, chunk, skip))
}

fn readable(replicas: &ReplicaSet, now: Time, g: usize, skip: PeerSet) -> PeerSet {
    let group = replicas.group(g);
    if !group.is_readable() {
        return PeerSet::EMPTY;
    }
    replicas.filter(group.in_sync().without(skip), |p| p.is_healthy(now))
}

/// Never removes all of the peers: the fastest one is not slow.
fn without_slow(replicas: &ReplicaSet, peers: PeerSet) -> PeerSet {
    let average = |peer| replicas.peer(peer).read_latency.average();
    let Some(fastest) = peers.iter().filter_map(average).min() else {
        return peers;
    };
    let limit = QUICK.max(fastest * SLOW_FACTOR);
    peers.filter(|peer| average(peer).is_none_or(|average| average <= limit))
}

fn nearest(replicas: &ReplicaSet, peers: PeerSet, chunk: u32) -> Option<PeerId> {
    let least = peers.iter().map(|p| replicas.peer(p).distance()).min()?;
    let nearest = replicas.filter(peers, |p| p.distance() == least);
    of_chunk(replicas, nearest, chunk)
}

/// Spreads the chunks of a group evenly over the peers, which must not be empty.
fn of_chunk(replicas: &ReplicaSet, peers: PeerSet, chunk: u32) -> Option<PeerId> {
    let spread = chunk as usize / replicas.groups().len();
    peers.nth(spread % peers.len())
}
