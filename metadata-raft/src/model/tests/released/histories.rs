//! Seeded histories of volume commands, most of which fit the current state.
//!
//! It uses only names that the previous release has, so that it also runs there.

use std::sync::Arc;

use ashlar_platform::sim::Rng;
use ashlar_proto::floor::Floor;
use ashlar_proto::ids::{MirrorId, SnapshotId, Version};
use ashlar_proto::limits::Limits;
use ashlar_proto::placement::Placement;
use ashlar_proto::scrub::ScrubCheckpoint;
use ashlar_proto::ticket::PublicKey;

use crate::model::events::{About, Kind, Observation};
use crate::model::mirror::{MirrorChange, MirrorSettings, NewMirror};
use crate::model::tests::volumes::{clones, trash};
use crate::model::tests::*;

const NODES: u8 = 4;
const OTHER_POOL: PoolId = PoolId([8; 16]);
/// From this level on, a history starts with a snapshot and also draws actions.
const ACTIONS_LEVEL: u32 = 6;

pub(super) struct History {
    pub machine: Machine,
    rng: Rng,
    level: u32,
}

impl History {
    /// Every fourth history starts one level lower, and rises to `level` on the way.
    pub fn new(level: u32, seed: u64) -> Self {
        let mut machine = match level >= ACTIONS_LEVEL {
            true => clones::used(),
            false => Machine::with_volume(NODES, 3),
        };
        machine.ok(raise(level - u32::from(seed.is_multiple_of(4))));
        machine.ok(Operation::CreatePool(Pool {
            id: OTHER_POOL,
            name: "other".into(),
            spec: PoolSpec::default(),
        }));
        Self {
            machine,
            rng: Rng::new(seed),
            level,
        }
    }

    /// Applies the next command that the feature level allows.
    pub fn step(&mut self) -> (Operation, Response) {
        loop {
            let level = self.machine.state.level().0;
            let is_allowed =
                |o: &Operation| o.level() <= level || matches!(o, Operation::RaiseLevel { .. });
            if let Some(operation) = self.draw().filter(is_allowed) {
                return (operation.clone(), self.machine.run(operation));
            }
        }
    }

    fn below(&mut self, limit: u8) -> u8 {
        self.rng.below(limit.into()) as u8
    }

    fn usually(&mut self) -> bool {
        self.below(5) > 0
    }

    fn pick<T>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let items: Vec<T> = items.into_iter().collect();
        let index = self.rng.below(items.len().max(1) as u64);
        items.into_iter().nth(index as usize)
    }

    fn fresh_id(&self) -> [u8; 16] {
        (u128::MAX - self.machine.next).to_be_bytes()
    }

    fn draw(&mut self) -> Option<Operation> {
        let volumes: Vec<Arc<Volume>> = self.machine.state.volumes().cloned().collect();
        if self.level >= ACTIONS_LEVEL && self.below(4) > 0 {
            let volume = self.pick(volumes.iter().filter(|v| !v.is_restoring()))?;
            return match self.below(2) {
                0 => self.action(volume),
                _ => self.relocation(volume),
            };
        }
        let first = volumes.iter().find(|v| !v.hidden && self.usually());
        let Some(volume) = first.or_else(|| self.pick(&volumes)) else {
            return self.creation();
        };
        match self.below(20) {
            0..5 => self.opening(volume),
            5..11 => self.closing(volume),
            11..14 => self.replication(volume),
            14..16 => self.snapshotting(volume),
            16..19 => self.administration(volume),
            _ => self.creation(),
        }
    }

    /// Usually the primary and the current epoch.
    fn actor(&mut self, v: &Volume) -> (ClientId, Epoch) {
        let primary = v.holder.as_ref().filter(|_| self.usually());
        let client = primary.map_or_else(|| client(1 + self.below(3)), |h| h.client);
        let age = u64::from(self.below(10) == 0);
        (client, Epoch(v.epoch.0.saturating_sub(age)))
    }

    fn opening(&mut self, v: &Volume) -> Option<Operation> {
        let n = 1 + self.below(3);
        let (state, name) = (&self.machine.state, format!("node-{n}"));
        let grant = state.writer(v).filter(|a| a.client == client(n));
        let grant = grant.map_or(Epoch(0), |a| a.epoch);
        let mut sharers = state.sharing(v.id).into_iter().flat_map(|s| &s.sharers);
        let listing = sharers.find(|s| s.client == client(n)).map(|s| s.since);
        let open = OpenVolume {
            volume: v.id,
            client: client(n),
            node: state.node_by_name(&name)?.id,
            client_name: format!("client {n}"),
            force: !self.usually(),
        };
        Some(match self.below(14) {
            0..4 if v.reverting.is_some() && self.usually() => Operation::OpenToRevert(open),
            0 => Operation::OpenVolume(open),
            1..4 => Operation::OpenToLast(open, Epoch(grant.0 + u64::from(!self.usually()))),
            4..7 => Operation::JoinVolume(open),
            7..10 => Operation::OpenToCare(OpenVolume {
                client: client(10 + n),
                ..open
            }),
            10..12 => Operation::ShareVolume(ShareVolume {
                open,
                key: PublicKey([n; 32]),
                address: name,
                since: listing.filter(|_| self.usually()).unwrap_or(0),
                take_from: (!self.usually()).then(|| self.actor(v).0),
            }),
            _ => {
                use AttachMode::{Exclusive, ReadOnly, Shared};
                let mode = self.pick([Exclusive, Exclusive, ReadOnly, Shared])?;
                Operation::PublishVolume {
                    volume: v.id,
                    node: name,
                    mode,
                }
            }
        })
    }

    fn closing(&mut self, v: &Volume) -> Option<Operation> {
        let n = 1 + self.below(3);
        let (volume, other, clean) = (v.id, client(n), self.usually());
        let (client, epoch) = self.actor(v);
        Some(match self.below(14) {
            0..3 => Operation::CloseVolume {
                volume,
                client,
                epoch,
                clean,
            },
            3..5 => Operation::CloseToReturn {
                volume,
                client,
                epoch,
                clean,
            },
            5..7 => Operation::SetAside {
                volume,
                client,
                epoch,
            },
            7..9 => Operation::DetachClient {
                volume,
                client: other,
            },
            9..11 => Operation::LeaveSharing(LeaveSharing {
                volume,
                sharer: other,
                client: self.pick([client, other])?,
                epoch,
            }),
            11 => Operation::HandOver { volume, to: other },
            _ => Operation::UnpublishVolume {
                volume,
                node: self.pick([String::new(), format!("node-{n}")])?,
            },
        })
    }

    fn replication(&mut self, v: &Volume) -> Option<Operation> {
        let (volume, (client, epoch)) = (v.id, self.actor(v));
        let (group, replica) = self.pick(v.all_replicas())?;
        let (group, disk) = (GroupIndex(group as u32), replica.disk);
        Some(match self.below(10) {
            0..7 if replica.state == Stale => Operation::BeginRebuild {
                volume,
                epoch,
                replicas: vec![(group, disk)],
            },
            0..7 => {
                let state = if self.usually() { InSync } else { Stale };
                let changes = vec![ReplicaChange {
                    group,
                    disk,
                    state,
                    incarnation: Incarnation(1),
                }];
                Operation::ChangeReplicas(ChangeReplicas {
                    volume,
                    client,
                    epoch,
                    changes,
                })
            }
            7 => Operation::MoveReplica {
                volume,
                from: disk,
                to: disk_id(1 + self.below(NODES)),
            },
            8 => {
                let floor = Floor {
                    watermark: Version::new(epoch.0, 1),
                    disks: [disk].into(),
                };
                Operation::RaiseFloor {
                    volume,
                    client,
                    epoch,
                    floor,
                }
            }
            _ => Operation::PromoteReplica(PromoteReplica {
                disk,
                parts: self
                    .machine
                    .state
                    .promotion_parts(volume, disk, &[group])
                    .ok()?,
                end_holders: self.usually(),
                by: String::new(),
                now_unix_ms: 1,
            }),
        })
    }

    fn snapshotting(&mut self, v: &Volume) -> Option<Operation> {
        let (volume, (client, epoch)) = (v.id, self.actor(v));
        let (name, action) = (format!("s{}", self.below(2)), self.below(6));
        let snapshots = self.machine.state.snapshots();
        let found = snapshots.by_name(&name).map(|s| s.id);
        Some(match (v.reverting, found, action) {
            (Some(snapshot), _, 1..) => Operation::EndRevert {
                volume,
                snapshot,
                client,
                epoch,
            },
            _ if v.is_snapshot_pending() => Operation::CommitSnapshots(vec![CommitSnapshot {
                snapshot: snapshots.pending().next()?,
                holder: v.holder.as_ref().map(|_| (client, epoch)),
            }]),
            (_, _, 0) => Operation::BeginRevert {
                volume,
                snapshot: found.unwrap_or(SnapshotId::NIL),
            },
            (_, None, _) => Operation::ReserveSnapshots(ReserveSnapshots {
                snapshots: vec![NewSnapshot {
                    id: SnapshotId(self.fresh_id()),
                    name,
                    volume,
                    labels: Labels::new(),
                }],
                group: None,
                created_unix_ms: 1,
            }),
            (_, Some(snapshot), 1) => Operation::DeleteSnapshots(vec![snapshot]),
            (.., 2) => Operation::CutParent {
                volume,
                parent: v.parent?,
            },
            _ => v.parent.map(|_| Operation::FlattenVolume(volume))?,
        })
    }

    fn administration(&mut self, v: &Volume) -> Option<Operation> {
        let (volume, volumes, now_unix_ms) = (v.id, vec![v.id], v.revision);
        let (client, epoch) = self.actor(v);
        let number = self.machine.state.running_scrub(volume);
        let to = self.pick([POOL, OTHER_POOL])?;
        let modify = ModifyVolume {
            volume,
            limits: LimitsChange {
                read_iops: Some(self.below(3).into()),
                ..LimitsChange::default()
            },
            groups: None,
            min_replicas: self.pick([None, Some(1), Some(2)])?,
            held: None,
        };
        Some(match self.below(20) {
            0 | 1 => Operation::BeginScrubs {
                volumes,
                now_unix_ms,
            },
            2 => Operation::StopScrubs {
                volumes,
                now_unix_ms,
            },
            3 => Operation::EndScrub(EndScrub {
                volume,
                client,
                epoch,
                number,
                now_unix_ms,
                counts: ScrubCounts::default(),
            }),
            4 => {
                let checkpoint = ScrubCheckpoint {
                    sequence: self.below(4).into(),
                    ..ScrubCheckpoint::default()
                };
                Operation::SaveScrub(SaveScrub {
                    volume,
                    client,
                    epoch,
                    number,
                    checkpoint,
                })
            }
            5 => Operation::ModifyVolume(modify),
            6 => Operation::ModifyPlaced(modify, Placement::Local),
            7 => Operation::ModifyWeighted(modify, self.pick([None, Some(Placement::Spread)])?, 50),
            8 => Operation::MigrateVolume {
                volume,
                to,
                now_unix_ms,
            },
            9 => Operation::EndMigration { volume, to },
            10 => Operation::NoteIdle {
                volumes,
                now_unix_ms,
            },
            11 => Operation::SplitVolume {
                volume,
                revision: v.revision,
                size_bytes: v.size_bytes,
                groups: 2,
            },
            12 => Operation::DeleteVolume(volume),
            13 => trash::retain(1),
            14 => trash::trash(volume, 0),
            15 => Operation::RestoreVolume {
                volume: self.machine.state.trash().next()?.0.id,
                name: String::new(),
            },
            16 => Operation::PurgeVolume(self.machine.state.trash().next()?.0.id),
            17 => {
                let old = self.machine.state.node_by_name("node-1")?;
                let node = Node {
                    id: NodeId(self.fresh_id()),
                    ..old.clone()
                };
                Operation::ReplaceNode { old: old.id, node }
            }
            18 => {
                let settings = MirrorSettings {
                    interval_seconds: 60,
                    bytes_per_second: 0,
                };
                let changes = [
                    MirrorChange::Enable(NewMirror {
                        name: "m".into(),
                        volumes,
                        settings,
                        now_unix_ms,
                    }),
                    MirrorChange::Demote,
                    MirrorChange::Disable {
                        delete_volumes: false,
                    },
                ];
                Operation::ChangeMirror(MirrorId([1; 16]), self.pick(changes)?)
            }
            _ => raise(self.level),
        })
    }

    /// A command that needs an envelope, or one that prepares it.
    fn action(&mut self, v: &Volume) -> Option<Operation> {
        let (volume, (client, epoch)) = (v.id, self.actor(v));
        let evicted = self.machine.state.absent(volume).cloned();
        let action = match (self.below(16), evicted) {
            (0..8, Some(grant)) => Action::Detach {
                volume,
                client: grant.client,
                evicted_grant: Some(Epoch(grant.epoch.0 + u64::from(!self.usually()))),
            },
            (0, None) => Action::Detach {
                volume,
                client,
                evicted_grant: Some(epoch),
            },
            (1, None) => {
                return Some(Operation::SetAside {
                    volume,
                    client,
                    epoch,
                });
            }
            (2..5, None) => return self.creation(),
            (5..10, _) => Action::EndMoves {
                volume,
                held: v.holder.as_ref().map(|_| (client, epoch)),
            },
            (10, _) => Action::Create {
                content: Content::Restore(create("restored", VolumeId(self.fresh_id()), 3)),
                settings: Settings::default(),
                must_be_new: true,
            },
            (11, _) => Action::CutParent {
                volume,
                parent: v.parent?,
                epoch,
            },
            (12, _) => Action::SpreadZones {
                pool: self.pick(["fast", "other", "missing"])?.into(),
                spread: self.pick([ZoneSpread::On, ZoneSpread::Off, ZoneSpread::Undecided])?,
            },
            (13, _) => Action::MigrateFamily {
                volume,
                to: self.pick([POOL, OTHER_POOL])?,
                now_unix_ms: v.revision,
            },
            (14, _) => Action::RecordEvents(vec![self.observation(v)?, self.observation(v)?]),
            _ => return Some(raise(self.level)),
        };
        Some(action.operation())
    }

    /// Some repeat an earlier one soon enough to be folded into it.
    fn observation(&mut self, v: &Volume) -> Option<Observation> {
        let kind = self.pick([Kind::Request, Kind::Client, Kind::Fault, Kind::Action])?;
        let about = About::default().volume(&self.machine.state, v.id);
        let unix_ms = self.machine.next as u64 * 20_000;
        let mut seen = Observation::new(kind, "Name", v.name.clone(), about, unix_ms);
        seen.ends = kind == Kind::Fault && self.below(2) == 0;
        Some(seen)
    }

    /// The next step of a replica's move. A clone follows its parent.
    fn relocation(&mut self, v: &Volume) -> Option<Operation> {
        let (volume, epoch) = (v.id, v.epoch);
        let Some(primary) = &v.holder else {
            return self.opening(v);
        };
        let is_due = |r: &Replica| r.state != InSync || r.incarnation.0 == 0;
        let Some((group, replica)) = v.all_replicas().find(|(_, r)| is_due(r)) else {
            let parent = v.parent.and_then(|p| self.machine.state.volume(p.volume));
            let replicas = parent.into_iter().flat_map(|p| p.all_replicas());
            let followed = replicas.filter_map(|(_, r)| Some((r.disk, r.leaving_for?)));
            let (from, to) = match followed.last() {
                Some(followed) => followed,
                None if v.is_moving() => return self.replication(v),
                None => {
                    let mut free = (1..=NODES).map(disk_id).filter(|d| v.groups_on(*d) == 0);
                    (self.pick(v.disks())?, free.next()?)
                }
            };
            return Some(Operation::MoveReplica { volume, from, to });
        };
        let (group, disk) = (GroupIndex(group as u32), replica.disk);
        Some(match replica.state {
            Stale => Operation::BeginRebuild {
                volume,
                epoch,
                replicas: vec![(group, disk)],
            },
            Rebuilding | InSync => Operation::ChangeReplicas(ChangeReplicas {
                volume,
                client: primary.client,
                epoch,
                changes: vec![ReplicaChange {
                    group,
                    disk,
                    state: InSync,
                    incarnation: Incarnation(1),
                }],
            }),
        })
    }

    fn creation(&mut self) -> Option<Operation> {
        let (volume, n) = (VolumeId(self.fresh_id()), self.below(2));
        let limits = Limits {
            write_iops: self.below(2).into(),
            ..Limits::default()
        }
        .normal();
        let new = create("one", volume, 3);
        let source = self.machine.state.snapshots().by_name(&format!("s{n}"));
        let clone = source.map(|s| CloneVolume {
            volume,
            ..clones::clone_as(n, s.id)
        });
        Some(match self.below(7) {
            0 => Operation::CreateVolume(new),
            1 => Operation::CreateLimited(new, limits),
            2 => Operation::CreateNew(new, limits),
            3 => Operation::CreateToRestore(new, limits),
            4 => Operation::CloneVolume(clone?),
            5 => Operation::CloneLimited(clone?, limits),
            _ => Operation::CloneNew(clone?, limits),
        })
    }
}

fn raise(level: u32) -> Operation {
    Operation::RaiseLevel {
        level,
        release: "test".into(),
    }
}
