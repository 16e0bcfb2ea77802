//! Heartbeats: what the storage daemons report to the leader, and how they follow its orders.
//!
//! A report has no watermarks and no scrub requests. The leader would otherwise repair the damage
//! that a scenario leaves for a client or a rebuild to find.

use ashlar_platform::level::LEVEL;
use ashlar_proto::ids::{Epoch, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use storage_daemon::engine::{AdminRequest, EngineEvent};

use super::super::metadata::{CAPACITY_BYTES, VOLUME, disk_id, node_id};
use super::super::node::NodeState;
use super::super::scenarios::clones;
use super::super::schedule::MS;
use super::{Cluster, TICK_NS, Timer};

impl Cluster {
    /// Runs the leader's reconcilers. The nodes alternate, so each reports every second tick.
    pub(super) fn tick(&mut self, count: u32) {
        self.timer(TICK_NS, Timer::Tick { count: count + 1 });
        if self.metadata_down > 0 {
            return;
        }
        let before = self.metadata.volume().revision;
        for number in (1 + count % 2..=self.setup.shape.nodes).step_by(2) {
            self.begin_heartbeat(number);
        }
        self.metadata.reconcile();
        if self.metadata.volume().revision != before {
            return self.metadata_changed();
        }
        let clients = self.clients.values().filter(|c| c.lives());
        for client in clients.map(|c| c.host).collect::<Vec<_>>() {
            self.timer(1 + self.now.0 % MS, Timer::Watch { client });
        }
    }

    fn begin_heartbeat(&mut self, number: u32) {
        match self.nodes.get(&number).filter(|n| n.state == NodeState::Up) {
            Some(node) if node.failed => self.heartbeat(number, &[]),
            Some(node) if node.incarnation().is_some() => {
                let request = AdminRequest::Status;
                self.engine(number, EngineEvent::Admin { tag: 0, request });
            }
            _ => {}
        }
    }

    /// Sends the heartbeat of a node whose disk has replicas of `volumes`.
    pub(super) fn heartbeat(&mut self, number: u32, volumes: &[(VolumeId, Epoch)]) {
        let node = self.nodes.get(&number);
        let Some((incarnation, failed)) = node.and_then(|n| Some((n.incarnation()?, n.failed)))
        else {
            return;
        };
        if self.metadata_down > 0 || self.cuts.contains_key(&(number, 0)) {
            return;
        }
        let response = self.metadata.heartbeat(pb::HeartbeatRequest {
            node_id: node_id(number).to_vec(),
            speaks_level: LEVEL,
            accepts_backup_role: true,
            disks: vec![pb::DiskStatus {
                disk_id: disk_id(number).to_vec(),
                capacity_bytes: CAPACITY_BYTES,
                incarnation: incarnation.0,
                failed,
                volumes: volumes.iter().map(|(id, _)| id.to_vec()).collect(),
                ..pb::DiskStatus::default()
            }],
            ..pb::HeartbeatRequest::default()
        });
        if self.cuts.contains_key(&(0, number)) {
            return;
        }
        if !response.known {
            self.metadata.register_disk(number, incarnation);
        }
        if !failed {
            self.follow_disk_orders(number, &response.drop);
        }
        if let Some(orders) = response.care {
            let order = orders.volumes.iter().find(|o| o.volume_id == VOLUME.0);
            self.follow_maintenance_order(number, order);
        }
    }

    fn follow_disk_orders(&mut self, number: u32, drops: &[pb::DropReplica]) {
        for order in drops {
            let request = AdminRequest::DropReplica {
                volume: VolumeId::from_slice(&order.volume_id).expect("a volume id"),
                epoch: Epoch(order.epoch),
            };
            self.engine(number, EngineEvent::Admin { tag: 0, request });
        }
        let newest = self.metadata.volume().layers.revision;
        let is_behind = self.nodes.get(&number).is_some_and(|n| n.layers < newest);
        // Responses are late, or lost.
        if is_behind && self.rng.chance(2, 3) {
            self.send_layers(number);
        }
        clones::order_flatten(self, number);
        self.order_room(number);
    }

    /// Opens or closes a daemon's maintenance attachment.
    fn follow_maintenance_order(&mut self, node: u32, order: Option<&pb::Care>) {
        let mut clients = self.clients.values();
        match clients.find(|c| c.care == Some(node) && c.lives()) {
            Some(c) if !c.closing && order.is_none_or(|o| o.only_open && c.serving) => {
                self.close(c.host);
            }
            None if order.is_some() => self.start_carer(node),
            _ => {}
        }
    }
}
