//! Snapshots are created and deleted during faults, and read from every replica at the end.
//!
//! The oracle checks each as a read of the whole volume, at the instant when the leader learned
//! that writes were paused.

use std::collections::BTreeMap;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, BlockRange, ChunkIndex, ClientId, Epoch, ReplicaState,
    SnapshotId, SnapshotNumber,
};
use ashlar_proto::layers::REPORT_TIME;
use ashlar_proto::wire::{BlockState, Read, ReplyBody, RequestBody};
use metadata_raft::model::{
    CommitSnapshot, ModifyVolume, NewSnapshot, Operation, ReserveSnapshots,
};
use nbd_client::engine::SessionEvent;

use crate::sim::client::Client;
use crate::sim::cluster::{Cluster, Timer};
use crate::sim::history::{Kind, Outcome, SECTORS_PER_BLOCK, Value, decode};
use crate::sim::metadata::{Metadata, VOLUME, node_of};
use crate::sim::oracle::convergence::ask;

/// Half the hold time: later reports are worth nothing (S3).
const REPORT_WITHIN_NS: u64 = REPORT_TIME.as_nanos() as u64;
/// Blocks of one read.
const READ_BLOCKS: u16 = 64;

/// What metadata knows of snapshots besides the state machine: the leader's memory.
#[derive(Default)]
pub struct Snapshots {
    count: u64,
    /// The pending one, its number, and when it was proposed.
    pending: Option<(SnapshotId, SnapshotNumber, Time)>,
    /// What is done when its writes are held, instead of committing it.
    instead: Option<ModifyVolume>,
    /// Holders hear of every second number before it is reserved (S2).
    pub ahead: bool,
    /// The committed ones that are not deleted.
    pub live: Vec<Taken>,
    /// How many were committed, for statistics.
    pub taken: u64,
}

/// A committed snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Taken {
    pub(in crate::sim) id: SnapshotId,
    pub(in crate::sim) number: SnapshotNumber,
    pub(in crate::sim) size_bytes: u64,
    /// An instant at which its volume's writes were held.
    pub(in crate::sim) at: Time,
    holder: ClientId,
}

impl Metadata {
    /// Has the holder hold its writes for a change of the volume; whether that changed anything.
    pub(in crate::sim) fn hold_to_modify(&mut self, now: Time, modify: ModifyVolume) -> bool {
        let reserved = self.snapshots.pending.is_none() && self.take_snapshot(now);
        if reserved {
            self.snapshots.instead = Some(modify);
        }
        reserved
    }

    /// Reserves a number; whether that changed anything.
    pub fn take_snapshot(&mut self, now: Time) -> bool {
        self.snapshots.count += 1;
        let id = SnapshotId((self.snapshots.count as u128).to_be_bytes());
        let reserve = Operation::ReserveSnapshots(ReserveSnapshots {
            snapshots: vec![NewSnapshot {
                id,
                name: format!("s{}", self.snapshots.count),
                volume: VOLUME,
                labels: Default::default(),
            }],
            group: None,
            created_unix_ms: 1,
        });
        if self.apply(reserve).is_err() {
            return false;
        }
        let number = self.volume().snapshot;
        self.snapshots.pending = Some((id, number, now));
        if self.volume().holder.is_none() {
            // Closed cleanly, or never served, or it could not have been reserved.
            self.commit(now, id, number, None);
        }
        true
    }

    fn commit(
        &mut self,
        now: Time,
        snapshot: SnapshotId,
        number: SnapshotNumber,
        holder: Option<(ClientId, Epoch)>,
    ) {
        if let Some(modify) = self.snapshots.instead.take() {
            // Refused where the replicas changed since it was planned.
            let _ = self.apply(Operation::ModifyVolume(ModifyVolume {
                held: holder,
                ..modify
            }));
            self.give_up_snapshot();
            return;
        }
        let commit = Operation::CommitSnapshots(vec![CommitSnapshot { snapshot, holder }]);
        if self.apply(commit).is_ok() {
            let size_bytes = self
                .state()
                .snapshots()
                .get(snapshot)
                .map_or(0, |s| s.size_bytes);
            self.snapshots.taken += 1;
            self.snapshots.live.push(Taken {
                id: snapshot,
                number,
                size_bytes,
                at: now,
                holder: holder.map_or(ClientId::NIL, |(client, _)| client),
            });
        }
        self.snapshots.pending = None;
    }

    /// A holder reports that it holds.
    pub fn held(&mut self, now: Time, client: ClientId, epoch: Epoch, number: SnapshotNumber) {
        if let Some((id, pending, began)) = self.snapshots.pending
            && pending == number
            && now.0 - began.0 < REPORT_WITHIN_NS
            && self.volume().is_current(client, epoch)
        {
            self.commit(now, id, number, Some((client, epoch)));
        }
    }

    /// Gives up what was not committed in time; whether that changed anything.
    pub fn give_up_snapshot(&mut self) -> bool {
        self.snapshots.instead = None;
        let Some((id, ..)) = self.snapshots.pending.take() else {
            return false;
        };
        let before = self.volume().revision;
        self.must(Operation::CancelSnapshots(vec![id]));
        self.volume().revision != before
    }

    /// Deletes a committed snapshot; whether there was one.
    pub fn delete_snapshot(&mut self, index: usize) -> bool {
        if self.snapshots.live.is_empty() {
            return false;
        }
        let index = index % self.snapshots.live.len();
        let id = self.snapshots.live[index].id;
        // Refused while the volume is being reverted to it.
        let is_deleted = self.apply(Operation::DeleteSnapshots(vec![id])).is_ok();
        if is_deleted {
            self.snapshots.live.remove(index);
        }
        is_deleted
    }
}

impl Cluster {
    pub(in crate::sim) fn snapshot_due(&mut self) {
        if self.metadata_down > 0 {
            return;
        }
        let deletes = self.rng.chance(1, 3);
        let index = self.rng.below(1000) as usize;
        if !deletes && self.metadata.snapshots.ahead && self.now.0.is_multiple_of(2) {
            self.snapshot_ahead();
        }
        let changed = if deletes {
            self.metadata.delete_snapshot(index)
        } else {
            self.metadata.take_snapshot(self.now)
        };
        if changed {
            self.tell(|| format!("snapshot {}", if deletes { "deleted" } else { "reserved" }));
            match deletes {
                true => self.metadata_changed(),
                false => self.snapshot_reserved(),
            }
        }
    }

    /// Who may hold the volume hears that a number is about to be reserved, also if that is refused then.
    fn snapshot_ahead(&mut self) {
        let next = SnapshotNumber(self.metadata.volume().snapshot.0 + 1);
        let hears = |c: &&Client| c.granted && !self.cuts.contains_key(&(0, c.host));
        let hosts: Vec<u32> = self
            .clients
            .values()
            .filter(hears)
            .map(|c| c.host)
            .collect();
        for host in hosts {
            self.session(host, SessionEvent::SnapshotAhead(next));
        }
    }

    /// Who holds the volume hears of it, and has to answer in time.
    pub(in crate::sim) fn snapshot_reserved(&mut self) {
        self.metadata_changed();
        self.timer(REPORT_WITHIN_NS, Timer::SnapshotOver);
    }

    pub(in crate::sim) fn snapshot_over(&mut self) {
        if self.metadata_down > 0 {
            return self.timer(REPORT_WITHIN_NS, Timer::SnapshotOver);
        }
        if self.metadata.give_up_snapshot() {
            self.tell(|| "snapshot given up".to_owned());
            self.metadata_changed();
        }
    }

    pub(in crate::sim) fn snapshot_held(
        &mut self,
        client: ClientId,
        epoch: Epoch,
        number: SnapshotNumber,
    ) {
        let before = self.metadata.volume().revision;
        self.metadata.held(self.now, client, epoch, number);
        if self.metadata.volume().revision != before {
            self.tell(|| format!("snapshot {} committed", number.0));
            self.metadata_changed();
        }
    }
}

/// Reads every live snapshot from every replica: they agree, and the history gets what they show.
pub(in crate::sim) fn read_back(cluster: &mut Cluster) -> Result<(), String> {
    for taken in cluster.metadata.snapshots.live.clone() {
        let mut seen: BTreeMap<(u32, u16), (u32, Vec<Value>)> = BTreeMap::new();
        let volume = cluster.metadata.volume().clone();
        let chunks = volume.size_bytes.div_ceil(4 << 20) as u32;
        for chunk in 0..chunks {
            let group = &volume.groups[chunk as usize % volume.groups.len()];
            for replica in group.iter().filter(|r| r.state == ReplicaState::InSync) {
                read_chunk(cluster, node_of(replica.disk), chunk, taken, &mut seen)?;
            }
        }
        let client = cluster
            .clients
            .values()
            .find(|c| c.id == taken.holder)
            .map_or(0, |c| c.host);
        for ((chunk, block), (_, values)) in seen {
            let block = u64::from(chunk) * u64::from(BLOCKS_PER_CHUNK) + u64::from(block);
            let first = block * SECTORS_PER_BLOCK;
            let count = SECTORS_PER_BLOCK;
            if !cluster.workload.touches(first, count) {
                continue;
            }
            let id = cluster
                .history
                .begin(client, Kind::Read, first, count, false, taken.at);
            if let Some(operation) = cluster.history.operations.get_mut(id.0 as usize) {
                operation.outcome = Outcome::Done(taken.at);
                operation.values = values;
            }
        }
    }
    Ok(())
}

fn read_chunk(
    cluster: &mut Cluster,
    node: u32,
    chunk: u32,
    taken: Taken,
    seen: &mut BTreeMap<(u32, u16), (u32, Vec<Value>)>,
) -> Result<(), String> {
    for first in (0..BLOCKS_PER_CHUNK as u16).step_by(usize::from(READ_BLOCKS)) {
        let range = BlockRange {
            chunk: ChunkIndex(chunk),
            first,
            count: READ_BLOCKS,
        };
        let start = u64::from(chunk) * u64::from(BLOCKS_PER_CHUNK) + u64::from(first);
        let sectors = u64::from(READ_BLOCKS) * SECTORS_PER_BLOCK;
        if !cluster.workload.touches(start * SECTORS_PER_BLOCK, sectors) {
            continue;
        }
        let read = Read {
            range,
            snapshot: SnapshotNumber(taken.number.0 - 1),
            exact_layer: false,
        };
        let ReplyBody::Read(reply) = ask(cluster, node, Some(RequestBody::Read(read)))? else {
            return Err(format!("node {node} answers Read with something else"));
        };
        let mut data = reply.data.iter().flat_map(|b| b.chunks(BLOCK_SIZE));
        for (info, block) in reply.blocks.iter().zip(first..) {
            let sector = (start + u64::from(block - first)) * SECTORS_PER_BLOCK;
            let values: Vec<Value> = match info.state {
                BlockState::Data => {
                    let bytes = data.next().ok_or("a read without data")?;
                    let sectors = bytes.chunks(512).zip(sector..);
                    sectors.map(|(bytes, at)| decode(at, bytes)).collect()
                }
                BlockState::Absent | BlockState::Tombstone => {
                    vec![Value::Zero; SECTORS_PER_BLOCK as usize]
                }
                BlockState::Bad if cluster.errors_allowed => continue,
                BlockState::Bad => return Err(format!("node {node}: a bad block nobody damaged")),
            };
            let (other, known) = seen.entry((chunk, block)).or_insert((node, values.clone()));
            if *known != values {
                return Err(format!(
                    "snapshot {} differs at chunk {chunk} block {block}: node {other} has {known:?}, node {node} {values:?}",
                    taken.number.0
                ));
            }
        }
    }
    Ok(())
}
