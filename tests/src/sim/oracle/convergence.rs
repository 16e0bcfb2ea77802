//! Rule "convergence": on an idle cluster, the in-sync replicas of each group hold the same blocks.
//!
//! The check queries the daemons directly.

use std::collections::BTreeMap;

use ashlar_proto::ids::{
    ChunkIndex, ClientId, Epoch, GroupIndex, Incarnation, ReplicaState, RequestId, Version,
    VolumeId,
};
use ashlar_proto::wire::{
    BlockState, ChunkDigests, Cursor, Digest, Reply, ReplyBody, Request, RequestBody,
};
use storage_daemon::engine::{ConnectionId, EngineEvent};

use crate::sim::cluster::{AUDIT, Cluster, disk_of, hello};
use crate::sim::metadata::{VOLUME, node_of};
use crate::sim::run::{healthy, settle};

type Contents = BTreeMap<(u32, u32, u16), (BlockState, Version, u32)>;

/// Compares all replicas. Another list of the volume's layers, which one of them may have sooner than another one, gives what they hold other names:
/// if one comes meanwhile, they are compared again.
pub(in crate::sim) fn audit(cluster: &mut Cluster) -> Result<(), String> {
    loop {
        let revision = cluster.metadata.volume().layers.revision;
        let result = compare(cluster);
        let is_same = cluster.metadata.volume().layers.revision == revision;
        if result.is_ok() || (is_same && cluster.layers_are_known()) {
            return result;
        }
        settle(cluster)?;
    }
}

fn compare(cluster: &mut Cluster) -> Result<(), String> {
    let volume = cluster.metadata.volume().clone();
    cluster.audits += 1;
    for node in 1..=cluster.setup.shape.nodes {
        ask(cluster, node, None)?;
    }
    for (index, group) in volume.groups.iter().enumerate() {
        let mut all: Vec<(u32, Contents)> = Vec::new();
        // Another one may be on its way already, for a move.
        for replica in group.iter().filter(|r| r.state == ReplicaState::InSync) {
            let node = node_of(replica.disk);
            let held = contents(cluster, node, index as u32, volume.groups.len() as u32)?;
            all.push((node, held));
        }
        for (_, held) in &mut all {
            held.retain(|key, _| !cluster.bad_blocks.contains(key));
        }
        for pair in all.windows(2) {
            let [(left, expected), (right, found)] = pair else {
                continue;
            };
            if expected != found {
                let differs = expected.iter().find(|(k, v)| found.get(*k) != Some(*v));
                let other = found.iter().find(|(k, v)| expected.get(*k) != Some(*v));
                return Err(format!(
                    "replicas of group {index} differ: node {left} has {differs:?}, node {right} has {other:?}"
                ));
            }
        }
    }
    Ok(())
}

pub(in crate::sim) fn contents(
    cluster: &mut Cluster,
    node: u32,
    group: u32,
    group_count: u32,
) -> Result<Contents, String> {
    let mut all = Contents::new();
    let mut next_chunk = Some(ChunkIndex(0));
    while let Some(from) = next_chunk {
        let digests = ChunkDigests {
            group: GroupIndex(group),
            group_count,
            from,
        };
        let ReplyBody::ChunkDigests(list) =
            ask(cluster, node, Some(RequestBody::ChunkDigests(digests)))?
        else {
            return Err(format!(
                "node {node} answers ChunkDigests with something else"
            ));
        };
        for chunk in &list.chunks {
            let mut cursor = Some(Cursor {
                chunk: chunk.chunk,
                ..Cursor::default()
            });
            while let Some(from) = cursor {
                let digest = Digest {
                    chunk: chunk.chunk,
                    from,
                };
                let ReplyBody::Entries(entries) =
                    ask(cluster, node, Some(RequestBody::Digest(digest)))?
                else {
                    return Err(format!("node {node} answers Digest with something else"));
                };
                for e in entries.entries {
                    // Tombstones may be forgotten at different times.
                    let counts = match e.state {
                        BlockState::Tombstone => false,
                        // A flipped bit that nobody reads is found by a scrub only.
                        BlockState::Bad if cluster.errors_allowed && !cluster.mended => {
                            cluster
                                .bad_blocks
                                .insert((e.at.chunk.0, e.at.snapshot.0, e.at.block));
                            false
                        }
                        _ => true,
                    };
                    if counts {
                        let key = (e.at.chunk.0, e.at.snapshot.0, e.at.block);
                        all.insert(key, (e.state, e.version, e.checksum));
                    }
                }
                cursor = entries.next;
            }
        }
        next_chunk = list.next;
    }
    Ok(all)
}

/// Asks an engine directly; without a body: says Hello.
pub(in crate::sim) fn ask(
    cluster: &mut Cluster,
    node: u32,
    body: Option<RequestBody>,
) -> Result<ReplyBody, String> {
    let epoch = cluster.metadata.volume().epoch;
    match body {
        None => ask_engine(cluster, node, hello(ClientId([0xad; 16]), disk_of(node))),
        Some(body) => ask_of(cluster, node, (VOLUME, epoch), body),
    }
}

/// Asks an engine about a volume, at an epoch of it.
pub(in crate::sim) fn ask_of(
    cluster: &mut Cluster,
    node: u32,
    (volume, epoch): (VolumeId, Epoch),
    body: RequestBody,
) -> Result<ReplyBody, String> {
    let incarnation = cluster.nodes.get(&node).and_then(|n| n.incarnation());
    let request = Request {
        id: RequestId(1),
        volume,
        epoch,
        incarnation: incarnation.unwrap_or(Incarnation(0)),
        body,
    };
    ask_engine(cluster, node, request)
}

fn ask_engine(cluster: &mut Cluster, node: u32, request: Request) -> Result<ReplyBody, String> {
    cluster.audit_replies.clear();
    let conn = ConnectionId(AUDIT + cluster.audits);
    cluster.engine(node, EngineEvent::Request { conn, request });
    for _ in 0..1000 {
        if let Some(Reply { result, .. }) = cluster.audit_replies.pop() {
            return result.map_err(|status| format!("node {node} refuses the audit: {status}"));
        }
        cluster.run_until(cluster.in_ms(1));
        healthy(cluster)?;
    }
    Err(format!("node {node} does not answer the audit"))
}
