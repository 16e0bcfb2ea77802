//! Maintenance attachments.

use RefusalCode::FailedPrecondition;

use super::publications::{publish, unpublish};
use super::readers::join;
use super::*;

pub(in crate::model::tests) fn care(by: u8) -> Operation {
    match open(by, false) {
        Operation::OpenVolume(open) => Operation::OpenToCare(open),
        other => panic!("{other:?}"),
    }
}

/// Held by client 1, who made its replicas.
fn held() -> Machine {
    let mut m = Machine::with_volume(4, 3);
    m.open(1, false).unwrap();
    for disk in 1..=3 {
        assert!(m.change(1, m.volume().epoch.0, disk, InSync));
    }
    m
}

/// Used and closed; disk 3 missed something.
fn behind() -> Machine {
    let mut m = held();
    assert!(m.change(1, m.volume().epoch.0, 3, Stale));
    let epoch = m.volume().epoch.0;
    m.ok(close(1, epoch, true));
    m
}

fn previous_clean(answer: Answer) -> bool {
    match answer {
        Answer::Opened { previous_clean, .. } => previous_clean,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_what_is_behind_and_unused_is_cared_for() {
    let mut m = Machine::with_volume(4, 3);
    assert_eq!(m.refused(care(9)), FailedPrecondition, "never opened");
    let mut m = held();
    assert_eq!(m.refused(care(9)), FailedPrecondition, "complete, and held");
    assert!(m.change(1, m.volume().epoch.0, 3, Stale));
    assert_eq!(m.state.neglected().count(), 0);
    assert_eq!(m.refused(care(9)), FailedPrecondition, "held");
    let epoch = m.volume().epoch.0;
    m.ok(close(1, epoch, true));
    assert_eq!(m.state.neglected().collect::<Vec<_>>(), [VOLUME]);
    m.ok(join(5, 0));
    assert_eq!(m.refused(care(9)), FailedPrecondition, "read");
    m.ok(Operation::CloseVolume {
        volume: VOLUME,
        client: client(5),
        epoch: Epoch(0),
        clean: true,
    });
    m.ok(publish("node-1", AttachMode::Exclusive));
    assert_eq!(m.refused(care(9)), FailedPrecondition, "published");
}

#[test]
fn it_is_rebuilt_and_left() {
    let mut m = behind();
    assert!(previous_clean(m.ok(care(9))));
    assert!(m.volume().is_in_care());
    assert_eq!(m.state.repairable_on(disk_id(3)).count(), 1);
    let epoch = m.volume().epoch.0;
    m.ok(begin(epoch, 3));
    assert_eq!(m.state.neglected().count(), 1, "until it is complete");
    assert!(m.change(9, epoch + 1, 3, InSync));
    assert_eq!(m.state.neglected().count(), 0);
    assert_eq!(m.refused(care(8)), FailedPrecondition, "complete");
    let epoch = m.volume().epoch.0;
    m.ok(close(9, epoch, true));
    assert!(m.volume().clean);
}

#[test]
fn it_stands_in_nobodys_way() {
    let mut m = behind();
    m.ok(care(9));
    // Another daemon, where the first is gone; then a client without force.
    assert!(!previous_clean(m.ok(care(8))));
    let epoch = m.volume().epoch.0;
    assert_eq!(m.refused(close(9, epoch, true)), FailedPrecondition);
    assert!(!previous_clean(m.open(1, false).unwrap()));
    assert!(!m.volume().is_in_care());
    assert_eq!(m.refused(close(8, epoch, true)), FailedPrecondition);
    assert_eq!(m.refused(care(8)), FailedPrecondition);
}

/// Members of the first would not let a daemon hold what is read.
pub(in crate::model::tests) fn second_level() -> Operation {
    Operation::RaiseLevel {
        level: 2,
        release: "0.2.0".into(),
    }
}

/// Behind, and read by client 5 on the only node that may.
fn read() -> Machine {
    let mut m = behind();
    m.ok(second_level());
    m.ok(publish("node-1", AttachMode::ReadOnly));
    m.ok(join(5, 1));
    m
}

#[test]
pub(in crate::model::tests) fn readers_stay_while_a_daemon_rebuilds_beside_them() {
    let mut m = read();
    let joined = m.volume().epoch;
    assert!(previous_clean(m.ok(care(9))));
    let epoch = m.volume().epoch.0;
    m.ok(begin(epoch, 3));
    // It died, and another one follows: readers have seen to it that nobody wrote.
    assert!(previous_clean(m.ok(care(8))));
    assert_eq!(m.states(), [InSync, InSync, Stale]);
    assert_eq!(m.refused(close(9, epoch, true)), FailedPrecondition);
    // Others come, and one that comes again was there all the time.
    m.ok(join(6, 1));
    m.ok(join(5, 1));
    let epoch = m.volume().epoch;
    let readers = m.volume().readers.iter();
    let readers: Vec<_> = readers.map(|r| (r.client, r.epoch)).collect();
    assert_eq!(readers, [(client(6), epoch), (client(5), joined)]);
    // They see nobody who may write.
    let shown = view::volume(&m.state, m.volume());
    assert!(shown.holder.is_none() && shown.clean);
    assert_eq!(shown.carer.unwrap().client_id, client(8).to_vec());
    m.ok(close(8, epoch.0, false));
    assert!(m.volume().clean && m.volume().is_readable());
    assert_eq!(m.volume().readers.len(), 2);
}

#[test]
fn who_may_write_waits_for_readers_although_a_daemon_came_between() {
    let mut m = read();
    m.ok(care(9));
    m.ok(unpublish("node-1"));
    assert!(m.volume().is_in_care(), "it had no right that could end");
    assert_eq!(m.refused(join(6, 0)), FailedPrecondition, "none vouches");
    let epoch = m.volume().epoch.0;
    m.ok(close(9, epoch, true));
    assert!(!previous_clean(m.open(1, false).unwrap()));
    let mut m = behind();
    m.ok(second_level());
    m.ok(join(5, 0));
    m.ok(care(9));
    assert_eq!(m.refused(open(1, false)), FailedPrecondition, "read");
    assert!(!previous_clean(m.open(1, true).unwrap()));
    assert!(m.volume().readers.is_empty() && !m.volume().is_in_care());
}

#[test]
fn who_wants_a_read_volume_for_itself_hears_of_its_reader_and_not_of_the_daemon() {
    let mut m = behind();
    m.ok(second_level());
    m.ok(join(5, 1));
    m.ok(care(9));
    let refusal = m.run(Operation::DeleteVolume(VOLUME)).unwrap_err();
    let says = refusal.message;
    assert!(says.contains("attached by client 5;"), "{says}");
}

#[test]
fn a_read_volume_is_published_past_a_daemon_that_cares_for_it() {
    let mut m = behind();
    m.ok(second_level());
    m.ok(join(5, 1));
    m.ok(care(9));
    m.ok(publish("node-1", AttachMode::ReadOnly));
    // Its reader left, the daemon did not yet: it is as for an unused volume.
    m.ok(close(5, 0, true));
    assert!(!m.volume().is_readable());
    assert!(!m.state.is_to_be_cared_for(m.volume()), "somebody comes");
}

pub(in crate::model::tests) fn fifth_level() -> Operation {
    Operation::RaiseLevel {
        level: 5,
        release: "0.5.0".into(),
    }
}

/// Has daemon 9 on node 2 rebuild the replica on disk 3 and close the volume.
fn rebuild_offline(m: &mut Machine) {
    assert_eq!(m.state.neglected().collect::<Vec<_>>(), [VOLUME]);
    let Operation::OpenVolume(open) = publications::open_on(9, NodeId(id16(2)), false) else {
        panic!("not an open");
    };
    m.ok(Operation::OpenToCare(open));
    m.ok(begin(m.volume().epoch.0, 3));
    assert!(m.change(9, m.volume().epoch.0, 3, InSync));
    m.ok(close(9, m.volume().epoch.0, true));
    assert_eq!(m.states(), [InSync; 3]);
}

#[test]
fn a_published_volume_without_a_client_is_rebuilt_from_the_fifth_level() {
    for (node, mode) in [
        ("node-1", AttachMode::Exclusive),
        ("node-2", AttachMode::ReadOnly),
        ("node-1", AttachMode::Shared),
    ] {
        let mut m = behind();
        m.ok(publish(node, mode));
        assert_eq!(m.state.neglected().count(), 0);
        m.ok(fifth_level());
        rebuild_offline(&mut m);
        assert_eq!(m.volume().publications.get(node), Some(&mode));
    }
}

#[test]
fn a_maintenance_attachment_blocks_neither_a_publication_nor_its_client() {
    let mut m = behind();
    m.ok(fifth_level());
    m.ok(care(9));
    m.ok(publish("node-1", AttachMode::Exclusive));
    assert_eq!(m.refused(open(2, false)), FailedPrecondition, "elsewhere");
    m.ok(publications::open_on(1, NodeId(id16(1)), false));
    assert_eq!(m.refused(care(9)), FailedPrecondition, "it has a writer");
}

#[test]
fn a_published_volume_is_reconciled_for_a_snapshot() {
    let mut m = held();
    m.ok(fifth_level());
    m.ok(publications::detach(1));
    m.ok(publish("node-1", AttachMode::Exclusive));
    assert!(m.state.check_may_reserve(m.volume()).is_err());
    assert!(!previous_clean(m.ok(care(9))));
    m.ok(close(9, m.volume().epoch.0, true));
    assert_eq!(m.state.check_may_reserve(m.volume()), Ok(()));
}

#[test]
fn multi_attach_clients_stay_listed_during_a_rebuild() {
    let mut m = behind();
    m.ok(fifth_level());
    m.ok(sharing::share(1, 0, None));
    m.ok(close(1, m.volume().epoch.0, true));
    rebuild_offline(&mut m);
    assert_eq!(m.state.sharing(VOLUME).unwrap().sharers.len(), 1);
}

#[test]
fn an_interrupted_revert_stays_unfinished_during_a_rebuild() {
    let mut m = behind();
    m.ok(fifth_level());
    m.ok(volumes::snapshots::reserve(1, "s"));
    m.ok(volumes::snapshots::commit(&[(1, None)]));
    m.ok(volumes::reverts::begin_revert(1));
    rebuild_offline(&mut m);
    assert_eq!(m.refused(open(1, false)), FailedPrecondition);
    m.ok(volumes::reverts::open_to_revert(1));
}
