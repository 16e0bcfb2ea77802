//! Nodes that are reinstalled under their old name.

use super::*;

const NEW: NodeId = NodeId(id16(13));

fn named(id: NodeId, name: &str) -> Node {
    Node {
        id,
        name: name.into(),
        labels: Labels::new(),
        admin_address: String::new(),
    }
}

fn replace(old: u8, node: Node) -> Operation {
    Operation::ReplaceNode {
        old: NodeId(id16(old)),
        node,
    }
}

#[test]
fn a_reinstalled_node_keeps_the_old_replica_until_its_new_disk_is_in_sync() {
    let mut m = Machine::with_volume(3, 3);
    m.open(1, false).unwrap();
    let before = m.volume().clone();
    for _retry in 0..2 {
        m.ok(replace(3, named(NEW, "node-3")));
    }
    assert_eq!(m.volume(), &before);
    assert!(m.state.node(NodeId(id16(3))).is_none());
    assert!(m.state.disks_of(NEW).eq([disk_id(3)]));
    m.ok(Operation::RegisterDisk(Disk {
        node: NEW,
        ..disk(4)
    }));
    m.ok(move_replica(3, 4));
    assert_eq!(m.state.garbage_on(disk_id(3)).count(), 0);
    assert!(m.change(1, m.volume().epoch.0, 4, InSync));
    assert_eq!(m.volume().disks(), [1, 2, 4].map(disk_id));
}

#[test]
fn the_old_disk_returns_on_any_node_with_its_replicas() {
    let mut m = Machine::with_volume(3, 3);
    m.ok(replace(3, named(NEW, "node-3")));
    let old = NodeId(id16(3));
    let same_name = Operation::RegisterNode(named(old, "node-3"));
    assert_eq!(m.refused(same_name), RefusalCode::AlreadyExists);
    m.ok(Operation::RegisterNode(named(old, "rescue")));
    m.ok(Operation::AdmitDisk {
        disk: disk(3),
        generation: 1,
        from: Some(NEW),
    });
    assert!(m.state.disks_of(old).eq([disk_id(3)]));
    assert_eq!(m.states(), [InSync; 3]);
}

#[test]
fn only_a_new_node_replaces_the_node_that_the_leader_saw() {
    let mut m = Machine::with_volume(3, 3);
    for refused in [
        replace(2, named(NEW, "node-3")),
        replace(3, named(NodeId(id16(1)), "node-3")),
    ] {
        assert_eq!(m.refused(refused), RefusalCode::AlreadyExists);
    }
}
