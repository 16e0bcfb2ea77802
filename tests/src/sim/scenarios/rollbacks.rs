//! A disk, or a whole node, goes back to an earlier image (docs/internals/replication.md, R12).
//!
//! The faults stay within what the protocol promises:
//! - One node of a run goes back, and only while each group has another in-sync replica. The other
//!   nodes keep their power.
//! - A disk that keeps its incarnation goes back to an image below the floor. A node that reboots
//!   may go back to any image.

use ashlar_platform::sim::{HostId, Rng};
use ashlar_proto::ids::ReplicaState;

use crate::sim::cluster::{Cluster, Timer};
use crate::sim::metadata::disk_id;
use crate::sim::schedule::{Fault, MS, Schedule};

/// A restore that has to wait is tried again after this time.
const RETRY_NS: u64 = 100 * MS;

/// Adds rollbacks of one node to a schedule. Some of them happen between two clients.
pub(in crate::sim) fn plan(rng: &mut Rng, nodes: u32, schedule: &mut Schedule) {
    let node = rng.between(1, u64::from(nodes)) as u32;
    for (_, fault) in &mut schedule.faults {
        if let Fault::PowerLoss { nodes, .. } = fault {
            *nodes = vec![node];
        }
    }
    for _ in 0..rng.between(1, 3) {
        let at = rng.between(100 * MS, schedule.duration * 3 / 4);
        let restore_after = rng.between(50, 2_500) * MS;
        let reboot = rng.coin();
        let image = Fault::TakeImage {
            node,
            restore_after,
            reboot,
        };
        schedule.faults.push((at, image));
        let before = rng.between(0, 50) * MS;
        let duration = rng.between(200, 1_500) * MS;
        let meanwhile = match rng.below(4) {
            0 => Fault::Absence { duration },
            1 => Fault::Readers {
                count: 2,
                writer_after: duration,
                frozen_for: 0,
            },
            2 => Fault::CrashClient {
                reopen_after: duration,
                power: false,
            },
            _ => continue,
        };
        let at = (at + restore_after - before).min(schedule.duration);
        schedule.faults.push((at, meanwhile));
    }
    schedule.faults.sort_by_key(|(at, _)| *at);
}

impl Cluster {
    pub(in crate::sim) fn take_image(&mut self, node: u32, restore_after: u64, reboot: bool) {
        if let Some(saved) = self.nodes.get_mut(&node).filter(|n| n.image.is_none()) {
            saved.take_image();
            let restore = Fault::RestoreImage { node, reboot };
            self.timer(restore_after, Timer::Fault(restore));
        }
    }

    pub(in crate::sim) fn restore_image(&mut self, number: u32, reboot: bool) {
        if !self.may_restore(number, reboot) {
            let again = Fault::RestoreImage {
                node: number,
                reboot,
            };
            return self.timer(RETRY_NS, Timer::Fault(again));
        }
        self.tell(|| format!("n{number} goes back to its image"));
        self.rollbacks += 1;
        let down = self.rng.between(1, 300) * MS;
        let Some(node) = self.nodes.get_mut(&number) else {
            return;
        };
        node.restore_image();
        // The image has an older layer list, which a daemon's next heartbeat would report.
        node.layers = 0;
        if reboot {
            return self.power_loss(number, down);
        }
        let generation = node.generation;
        self.net.kill(self.now, HostId(number));
        self.carers_die(number, false);
        self.timer(
            down,
            Timer::StartNode {
                node: number,
                generation,
            },
        );
    }

    fn may_restore(&self, number: u32, reboot: bool) -> bool {
        let disk = disk_id(number);
        let mut groups = self.metadata.volume().groups.iter();
        let has_others = groups.all(|group| {
            let mut others = group.iter().filter(|r| r.disk != disk);
            others.any(|r| r.state == ReplicaState::InSync)
        });
        let image = self.nodes.get(&number).and_then(|n| n.image.as_ref());
        let is_below_floor = image.is_some_and(|i| i.watermark < self.metadata.floor_of(disk));
        has_others && (reboot || is_below_floor)
    }
}
