//! The fake metadata cluster: epochs, holders, changes of replicas, a repair planner.

use ashlar_proto::ids::{DiskId, Epoch, Incarnation, ReplicaState, SnapshotNumber};

use super::world::{Event, MS, World};
use crate::engine::*;

impl World {
    pub fn metadata(&mut self, client: usize, request: MetadataRequest) {
        if !self.metadata_up || self.clients[client].cut {
            self.waiting_metadata.push((client, request));
            return;
        }
        let id = self.clients[client].id;
        let event = match request {
            MetadataRequest::Open => {
                let first_open = !self.view.opened_once;
                // Always by force, as far as readers are concerned: they may go on for a lease.
                let left = self.view.readers.is_empty() && !self.reader_revoked;
                let cares = self.clients[client].cares;
                let beside = cares && !self.view.readers.is_empty();
                let stands_in = cares && self.view.absent.is_some();
                let previous_clean = beside || (self.clean && left);
                self.view.carer = (beside || stands_in).then_some(id);
                if !beside {
                    self.clean = false;
                    self.reader_revoked = false;
                    self.view.holder = (!stands_in).then_some(id);
                    self.view.readers.clear();
                }
                if !stands_in {
                    self.view.absent = None;
                }
                for replica in self.view.groups.iter_mut().flatten() {
                    if replica.state == ReplicaState::Rebuilding {
                        replica.state = ReplicaState::Stale;
                    }
                }
                self.bump();
                self.view.granted = self.view.epoch;
                self.notify();
                SessionEvent::Granted {
                    view: Box::new(self.view.clone()),
                    previous_clean,
                    first_open,
                }
            }
            MetadataRequest::ChangeReplicas { epoch, changes } => {
                // They hear of its disk, and others may reach it.
                let lives = |c: &ReplicaChange| self.disks[self.disk_index(c.disk)].alive;
                let mut silent = changes.iter().filter(|c| c.silent_ms > 0);
                let is_awaited = |c: &ReplicaChange| {
                    c.silent_ms == ashlar_proto::volume::SILENT_FOR_GOOD && !self.gives_disks_up
                };
                let is_spared = (self.clients[client].cares && silent.any(lives))
                    || changes.iter().any(is_awaited);
                let is_current = self.view.is_held_by(id) && self.view.epoch == epoch;
                let applied = !is_spared && is_current && self.change(&changes);
                SessionEvent::ChangeAnswer {
                    epoch,
                    applied,
                    view: Box::new(self.view.clone()),
                }
            }
            MetadataRequest::Close { epoch, clean } => {
                if self.view.readers.contains(&id) {
                    self.view.readers.retain(|r| *r != id);
                    self.view.revision += 1;
                    SessionEvent::CloseAnswer
                } else if self.view.absent.is_some_and(|(client, _)| client == id) {
                    self.view.absent = None;
                    self.view.revision += 1;
                    SessionEvent::CloseAnswer
                } else if self.view.is_held_by(id) && self.view.epoch == epoch {
                    self.clean = clean || !self.view.readers.is_empty();
                    (self.view.holder, self.view.carer) = (None, None);
                    self.view.revision += 1;
                    SessionEvent::CloseAnswer
                } else {
                    SessionEvent::ConfigChanged(Box::new(self.view.clone()))
                }
            }
            MetadataRequest::ReportHeld { .. } => return,
            MetadataRequest::RaiseFloor { epoch, floor } => {
                if self.view.is_held_by(id) && self.view.epoch == epoch {
                    self.view.floor = Some(floor);
                    self.view.revision += 1;
                    self.notify();
                }
                return;
            }
            MetadataRequest::Share { .. }
            | MetadataRequest::PutOut { .. }
            | MetadataRequest::Follows { .. } => {
                panic!("nobody shares the volume here")
            }
            MetadataRequest::SaveScrub {
                epoch,
                number,
                checkpoint,
            } => {
                let is_current = self.view.is_held_by(id)
                    && (self.view.epoch, self.view.scrub) == (epoch, number);
                let saved = self.view.scrub_checkpoint.as_mut().unwrap();
                if is_current && checkpoint.sequence > saved.sequence {
                    *saved = *checkpoint;
                    self.view.revision += 1;
                    self.notify();
                }
                return;
            }
            MetadataRequest::ReportScrub { .. } if !self.view.is_held_by(id) => return,
            MetadataRequest::ReportScrub { report, .. } => {
                self.scrubs.push(report);
                if !report.done || report.number != self.view.scrub {
                    return;
                }
                self.view.scrub = 0;
                self.view.revision += 1;
                SessionEvent::ConfigChanged(Box::new(self.view.clone()))
            }
            MetadataRequest::Refresh => SessionEvent::ConfigChanged(Box::new(self.view.clone())),
            MetadataRequest::Confirm => SessionEvent::Confirmed(Box::new(self.view.clone())),
            MetadataRequest::Join if self.view.holder.is_some() => {
                // As the owner of a session does: it asks again until nobody holds the volume.
                return self.schedule(100 * MS, Event::Metadata { client, request });
            }
            MetadataRequest::Join if !self.clean || !self.view.opened_once => {
                SessionEvent::NotReadable
            }
            MetadataRequest::Join => {
                self.view.readers.retain(|r| *r != id);
                self.view.readers.push(id);
                self.view.revision += 1;
                SessionEvent::Granted {
                    view: Box::new(self.view.clone()),
                    previous_clean: true,
                    first_open: false,
                }
            }
        };
        let after = self.delay();
        self.schedule(
            after,
            Event::ToSession {
                client,
                event: Box::new(event),
            },
        );
    }

    /// Metadata has a majority again, or a client reaches it again.
    pub fn metadata_back(&mut self) {
        for (client, request) in std::mem::take(&mut self.waiting_metadata) {
            self.metadata(client, request);
        }
        self.notify();
    }

    pub fn bump(&mut self) {
        self.view.epoch.0 += 1;
        self.view.revision += 1;
        self.changes += 1;
        let epoch = self.view.epoch;
        for replica in self.view.groups.iter_mut().flatten() {
            replica.rebuild_epoch = if replica.state == ReplicaState::Rebuilding {
                epoch
            } else {
                Epoch(0)
            };
        }
    }

    pub fn change(&mut self, changes: &[ReplicaChange]) -> bool {
        let mut groups = self.view.groups.clone();
        for change in changes {
            let group = &mut groups[change.group.0 as usize];
            let Some(replica) = group.iter_mut().find(|r| r.disk == change.disk) else {
                return false;
            };
            if change.state == ReplicaState::InSync && replica.state == ReplicaState::Stale {
                return false;
            }
            replica.state = change.state;
            if change.state == ReplicaState::InSync {
                replica.incarnation = change.incarnation;
            }
            if !group.iter().any(|r| r.state == ReplicaState::InSync) {
                return false;
            }
        }
        self.view.groups = groups;
        let mut replicas = self.view.groups.iter().flatten();
        self.view.opened_once |=
            replicas.all(|r| r.state != ReplicaState::InSync || r.incarnation.0 != 0);
        self.bump();
        self.notify();
        true
    }

    /// The repair planner: stale replicas of living disks are rebuilt.
    pub fn plan(&mut self) {
        let is_held = self.view.holder.or(self.view.carer).is_some();
        if !self.rebuilds || !self.metadata_up || !is_held {
            return;
        }
        let now = self.now;
        let alive: Vec<DiskId> = self
            .disks
            .iter()
            .filter(|d| d.alive && d.paused_until <= now)
            .map(|d| d.id)
            .collect();
        let stale = self.view.groups.iter_mut().flatten();
        let Some(replica) = stale
            .into_iter()
            .find(|r| r.state == ReplicaState::Stale && alive.contains(&r.disk))
        else {
            return;
        };
        replica.state = ReplicaState::Rebuilding;
        self.bump();
        self.notify();
    }

    pub fn notify(&mut self) {
        for client in 0..self.clients.len() {
            if !self.clients[client].cut && self.metadata_up {
                let event = Box::new(SessionEvent::ConfigChanged(Box::new(self.view.clone())));
                let after = self.delay();
                self.schedule(after, Event::ToSession { client, event });
            }
        }
    }

    /// UnpublishVolume of everybody: whoever has the volume loses it.
    pub fn revoke(&mut self) {
        self.clean &= self.view.holder.is_none();
        self.reader_revoked |= !self.view.readers.is_empty();
        (self.view.holder, self.view.absent) = (None, None);
        self.view.readers.clear();
        self.bump();
        self.notify();
    }

    /// Metadata heard nothing of the holder for long (R11).
    pub fn set_aside(&mut self) {
        let holder = self.view.holder.take().unwrap();
        self.view.absent = Some((holder, self.view.granted));
        self.clean = false;
        self.bump();
        self.notify();
    }

    /// The last resort (L1): the copy on a disk becomes the truth in these groups.
    pub fn promote(&mut self, disk: usize, groups: &[usize]) {
        let id = self.disks[disk].id;
        for group in groups {
            for replica in &mut self.view.groups[*group] {
                let own = replica.disk == id;
                replica.state = if own {
                    ReplicaState::InSync
                } else {
                    ReplicaState::Stale
                };
                if own {
                    replica.incarnation = Incarnation(0);
                }
            }
        }
        self.view.holder = None;
        self.clean = false;
        self.bump();
        self.notify();
    }

    /// A snapshot's number is reserved (S1).
    pub fn reserve(&mut self) -> SnapshotNumber {
        assert!(!self.view.snapshot_pending);
        self.view.snapshot.0 += 1;
        self.view.snapshot_pending = true;
        self.view.revision += 1;
        self.notify();
        self.view.snapshot
    }

    /// It is committed or cancelled (S3).
    pub fn settle(&mut self, commit: bool) {
        self.view.snapshot_pending = false;
        self.view.layers.settled = self.view.snapshot;
        self.view.layers.revision += 1;
        if commit {
            self.view.layers.live.push(self.view.snapshot);
        }
        self.view.revision += 1;
        self.notify();
    }

    /// What a client that reports *held* promises: what it acknowledged is durable on every in-sync replica, and
    /// no write is on its way.
    pub fn check_held(&mut self, client: usize) {
        let in_sync = self.view.groups.iter().flatten();
        let in_sync = in_sync.filter(|r| r.state == ReplicaState::InSync);
        let disks: Vec<usize> = in_sync.map(|r| self.disk_index(r.disk)).collect();
        for disk in disks {
            let loose = self.disks[disk].unflushed();
            assert_eq!(
                loose, 0,
                "client {client} holds, disk {disk} is not flushed"
            );
        }
    }

    /// An operator wants writes to need so many replicas.
    pub fn need(&mut self, min_replicas: u8) {
        self.view.min_replicas = min_replicas;
        self.bump();
        self.notify();
    }

    /// An operator wants a group to have a replica fewer.
    pub fn drop_replica(&mut self, group: usize, disk: usize) {
        let id = self.disks[disk].id;
        self.view.groups[group].retain(|r| r.disk != id);
        self.bump();
        self.notify();
    }

    pub fn resize(&mut self, size_bytes: u64) {
        self.view.size_bytes = size_bytes;
        self.view.revision += 1;
        self.notify();
    }
}
