//! Cordons, drains and moves of empty replicas.

use super::*;
use crate::model::tests::attachments::maintenance;

fn serve(part: Part, service: Service) -> Operation {
    Operation::SetService { part, service }
}

const DISK: Part = Part::Disk(DiskId(id16(1)));

fn to(n: u8) -> Service {
    Service::Draining {
        to: Some(disk_id(n)),
    }
}

#[test]
fn what_counts_for_a_disk_is_what_is_said_of_it_or_of_its_node() {
    let mut m = Machine::new(3);
    let node = Part::Node(NodeId(id16(1)));
    let draining = Service::Draining { to: None };
    for (own, of_node, counts) in [
        (Service::InUse, Service::InUse, Service::InUse),
        (Service::InUse, Service::Cordoned, Service::Cordoned),
        (Service::Cordoned, Service::InUse, Service::Cordoned),
        (Service::Cordoned, draining, draining),
        (to(2), draining, to(2)),
    ] {
        m.ok(serve(DISK, own));
        m.ok(serve(node, of_node));
        assert_eq!(m.state.disk_service(disk_id(1)), counts);
        let drains = m.state.draining().any(|d| d == disk_id(1));
        assert_eq!(drains, matches!(counts, Service::Draining { .. }));
        m.ok(serve(DISK, Service::InUse));
        m.ok(serve(node, Service::InUse));
    }
    assert_eq!(m.state.draining().count(), 0);
}

#[test]
fn what_cannot_be_is_refused() {
    let mut m = Machine::new(3);
    let refused = |m: &mut Machine, part, service| m.refused(serve(part, service));
    let nowhere = Part::Node(NodeId(id16(9)));
    assert_eq!(
        refused(&mut m, nowhere, Service::Cordoned),
        RefusalCode::NotFound
    );
    assert_eq!(
        refused(&mut m, Part::Disk(disk_id(9)), Service::Cordoned),
        RefusalCode::NotFound
    );
    assert_eq!(refused(&mut m, DISK, to(9)), RefusalCode::NotFound);
    assert_eq!(refused(&mut m, DISK, to(1)), RefusalCode::InvalidArgument);
    let node = Part::Node(NodeId(id16(1)));
    assert_eq!(refused(&mut m, node, to(2)), RefusalCode::InvalidArgument);
    m.ok(serve(Part::Disk(disk_id(2)), Service::Cordoned));
    assert_eq!(
        refused(&mut m, DISK, to(2)),
        RefusalCode::FailedPrecondition
    );
    // What is said of a disk goes with it.
    m.ok(serve(DISK, to(3)));
    m.ok(Operation::RemoveDisk(disk_id(1)));
    assert_eq!(m.state.draining().count(), 0);
}

#[test]
fn what_was_never_opened_moves_at_once() {
    let mut m = Machine::with_volume(5, 3);
    m.ok(move_replica(1, 4));
    let disks: Vec<_> = m.volume().disks();
    assert_eq!(disks, [2, 3, 4].map(disk_id));
    assert!(m.states().iter().all(|s| *s == InSync));
    assert_eq!(m.state.garbage_on(disk_id(1)).count(), 1);
    // Also what had begun to move while somebody held it.
    m.open(1, false).unwrap();
    m.ok(move_replica(2, 1));
    assert_eq!(m.volume().groups[0].len(), 4);
    let epoch = m.volume().epoch.0;
    m.ok(close(1, epoch, false));
    m.ok(move_replica(2, 5));
    assert_eq!(m.volume().disks(), [3, 4, 5].map(disk_id));
    // Once its replicas are made they are copied.
    m.open(1, false).unwrap();
    for disk in 3..=5 {
        assert!(m.change(1, m.volume().epoch.0, disk, InSync));
    }
    let epoch = m.volume().epoch.0;
    m.ok(close(1, epoch, true));
    m.ok(move_replica(3, 1));
    assert_eq!(m.volume().groups[0].len(), 4);
    assert_eq!(m.state.neglected().count(), 1);
}

#[test]
fn a_removed_disk_that_comes_back_waits_until_somebody_wants_it() {
    let mut m = Machine::new(3);
    m.ok(maintenance::second_level());
    let (comes, service) = (disk(1), |m: &Machine| m.state.disk_service(disk_id(1)));
    m.ok(serve(DISK, Service::Draining { to: None }));
    m.ok(Operation::RemoveDisk(comes.id));
    assert_eq!(m.state.draining().count(), 0);
    let mut image = Vec::new();
    m.state.write_image(&mut image).unwrap();
    m.state = State::read_image(&mut image.as_slice()).unwrap();
    m.ok(Operation::RegisterDisk(comes.clone()));
    assert_eq!(service(&m), Service::Cordoned);
    m.ok(serve(DISK, Service::InUse));
    assert_eq!(service(&m), Service::InUse);

    // Or it is wanted before its daemon tells of it, as when it is added by hand.
    m.ok(Operation::RemoveDisk(comes.id));
    assert_eq!(
        m.refused(serve(DISK, Service::Cordoned)),
        RefusalCode::NotFound
    );
    m.ok(serve(DISK, Service::InUse));
    m.ok(Operation::RegisterDisk(comes));
    assert_eq!(service(&m), Service::InUse);
}

#[test]
fn only_so_many_removed_disks_are_remembered() {
    let mut m = Machine::new(3);
    m.ok(maintenance::second_level());
    let removed = |n: u128| Part::Disk(DiskId(n.to_be_bytes()));
    for n in 0..validate::REMOVED_DISKS_MAX as u128 {
        m.state.topology.set_service(removed(n), Service::Cordoned);
    }
    m.ok(serve(Part::Disk(disk_id(2)), Service::Cordoned));
    m.ok(Operation::RemoveDisk(disk_id(1)));
    assert_eq!(
        m.state.topology.services().len(),
        validate::REMOVED_DISKS_MAX + 1
    );
    assert_eq!(m.state.service(removed(0)), Service::InUse, "the oldest");
    assert_eq!(m.state.service(DISK), Service::Cordoned);
}
