//! A volume as the metadata cluster would keep it.

use ashlar_proto::ids::{
    ClientId, DiskId, Epoch, Incarnation, NodeId, ReplicaState, SnapshotNumber, VolumeId,
};
use ashlar_proto::volume::{DiskEndpoint, ReplicaView, VolumeView};
use nbd_client::engine::{MetadataRequest, SessionEvent};

use crate::world::{NODES, client_id, disk_id};

pub struct Volume {
    pub view: VolumeView,
}

fn replica(disk: DiskId, state: ReplicaState) -> ReplicaView {
    ReplicaView {
        disk,
        state,
        incarnation: Incarnation(0),
        rebuild_epoch: Epoch(0),
        inherits: false,
    }
}

impl Volume {
    /// A new volume on the first `replicas` nodes.
    pub fn new(number: usize, size_bytes: u64, replicas: usize) -> Self {
        let endpoints = (0..NODES).map(|node| DiskEndpoint {
            disk: disk_id(node),
            node: NodeId(disk_id(node).0),
            address: node.to_string(),
            alive: true,
            zone: String::new(),
        });
        let group = (0..replicas).map(|node| replica(disk_id(node), ReplicaState::InSync));
        let view = VolumeView {
            volume: VolumeId([number as u8 + 1; 16]),
            name: number.to_string(),
            size_bytes,
            min_replicas: 1,
            groups: vec![group.collect()],
            epoch: Epoch(1),
            holder: None,
            readers: Vec::new(),
            carer: None,
            absent: None,
            granted: Epoch(0),
            opened_once: false,
            snapshot: SnapshotNumber(0),
            snapshot_pending: false,
            layers: Default::default(),
            parent: None,
            scrub: 0,
            scrub_checkpoint: None,
            limits: Default::default(),
            sharing: None,
            floor: None,
            link_floor: None,
            rebuilt: Vec::new(),
            revision: 1,
            disks: endpoints.map(|e| (e.disk, e)).collect(),
            zone: String::new(),
        };
        Self { view }
    }

    pub fn is_in_sync(&self) -> bool {
        (self.view.groups[0].iter()).all(|r| r.state == ReplicaState::InSync)
    }

    /// Adds a replica to be rebuilt on the next node.
    pub fn add_replica(&mut self) {
        let group = &mut self.view.groups[0];
        group.push(replica(disk_id(group.len()), ReplicaState::Rebuilding));
        self.next_epoch();
    }

    pub fn reserve_snapshot(&mut self) {
        self.view.snapshot.0 += 1;
        self.view.snapshot_pending = true;
    }

    pub fn delete_snapshots(&mut self) {
        self.view.layers.live.clear();
        self.view.layers.revision += 1;
    }

    /// The response to a session on `host`.
    pub fn respond(&mut self, host: usize, request: MetadataRequest) -> SessionEvent {
        self.view.revision += 1;
        match request {
            MetadataRequest::Open => self.grant(client_id(host)),
            MetadataRequest::ChangeReplicas { epoch, changes } => {
                for change in changes {
                    assert_eq!(change.state, ReplicaState::InSync, "a replica was excluded");
                    let mut group = self.view.groups[0].iter_mut();
                    let replica = group.find(|r| r.disk == change.disk).unwrap();
                    (replica.state, replica.incarnation) = (change.state, change.incarnation);
                }
                self.view.opened_once = true;
                self.next_epoch();
                SessionEvent::ChangeAnswer {
                    epoch,
                    applied: true,
                    view: self.boxed(),
                }
            }
            MetadataRequest::ReportHeld { number, .. } if self.view.snapshot_pending => {
                self.view.snapshot_pending = false;
                self.view.layers.settled = number;
                self.view.layers.live.push(number);
                self.view.layers.revision += 1;
                SessionEvent::ConfigChanged(self.boxed())
            }
            MetadataRequest::ReportScrub { report, .. } if report.done => {
                self.view.scrub = 0;
                SessionEvent::ConfigChanged(self.boxed())
            }
            MetadataRequest::Join => SessionEvent::Granted {
                view: self.boxed(),
                previous_clean: true,
                first_open: false,
            },
            MetadataRequest::Confirm => SessionEvent::Confirmed(self.boxed()),
            _ => SessionEvent::ConfigChanged(self.boxed()),
        }
    }

    pub fn boxed(&self) -> Box<VolumeView> {
        Box::new(self.view.clone())
    }

    fn grant(&mut self, client: ClientId) -> SessionEvent {
        self.next_epoch();
        (self.view.holder, self.view.granted) = (Some(client), self.view.epoch);
        SessionEvent::Granted {
            view: self.boxed(),
            previous_clean: true,
            first_open: true,
        }
    }

    fn next_epoch(&mut self) {
        self.view.epoch.0 += 1;
        for replica in &mut self.view.groups[0] {
            replica.rebuild_epoch = match replica.state {
                ReplicaState::Rebuilding => self.view.epoch,
                _ => Epoch(0),
            };
        }
    }
}
