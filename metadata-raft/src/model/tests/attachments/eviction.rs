//! Eviction, maintenance during an eviction, and reattachment (R11).

use AttachMode::Exclusive;
use RefusalCode::FailedPrecondition;

use super::maintenance::{care, second_level};
use super::publications::{detach, publish, unpublish, worker};
use super::readers::{join, open_at};
use super::*;
use crate::model::tests::replicas::force_promote::promote_as;

/// An open by a client that can come back, on the node of that number.
pub(in crate::model::tests) fn last(by: u8, node: u8, since: u64) -> Operation {
    Operation::OpenToLast(open_at(by, node, false), Epoch(since))
}

pub(in crate::model::tests) fn set_aside(by: u8, epoch: u64) -> Operation {
    Operation::SetAside {
        volume: VOLUME,
        client: client(by),
        epoch: Epoch(epoch),
    }
}

/// Client 1 on the first node made the replicas, excluded the one on disk 3, and was set aside. Its grant was the first.
fn away() -> Machine {
    let mut m = Machine::with_volume(4, 3);
    m.ok(second_level());
    m.ok(last(1, 1, 0));
    for disk in 1..=3 {
        assert!(m.change(1, m.volume().epoch.0, disk, InSync));
    }
    assert!(m.change(1, m.volume().epoch.0, 3, Stale));
    let epoch = m.volume().epoch.0;
    m.ok(set_aside(1, epoch));
    m
}

fn absent(m: &Machine) -> Option<(ClientId, Epoch)> {
    let client = m.state.absent(VOLUME)?;
    Some((client.client, client.epoch))
}

fn previous_clean(answer: Answer) -> bool {
    match answer {
        Answer::Opened { previous_clean, .. } => previous_clean,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_who_can_come_back_is_set_aside_and_only_as_the_holder() {
    let mut m = Machine::with_volume(4, 3);
    m.open(1, false).unwrap();
    assert_eq!(m.refused(set_aside(1, 1)), FailedPrecondition);
    m.ok(last(1, 1, 1));
    for (by, epoch) in [(1, 1), (2, 2)] {
        assert_eq!(m.refused(set_aside(by, epoch)), FailedPrecondition);
    }
    m.ok(set_aside(1, 2));
    assert_eq!(absent(&m), Some((client(1), Epoch(2))));
    let v = m.volume();
    assert!(v.holder.is_none() && !v.clean && v.epoch == Epoch(3));
    assert_eq!(m.refused(set_aside(1, 3)), FailedPrecondition, "again");
}

#[test]
fn daemons_rebuild_the_volume_of_a_client_that_is_away() {
    let mut m = away();
    m.ok(publish("node-1", Exclusive));
    assert_eq!(m.state.neglected().collect::<Vec<_>>(), [VOLUME]);
    // Wherever they are, and one after the other.
    assert!(!previous_clean(m.ok(care(9))));
    assert!(!previous_clean(m.ok(care(8))));
    let shown = view::volume(&m.state, m.volume());
    assert!(shown.holder_absent);
    let (holder, carer) = (shown.holder.unwrap(), shown.carer.unwrap());
    assert_eq!((holder.client_id, holder.epoch), (client(1).to_vec(), 1));
    assert_eq!(carer.client_id, client(8).to_vec());
    let epoch = m.volume().epoch.0;
    m.ok(begin(epoch, 3));
    assert!(m.change(8, epoch + 1, 3, InSync));
    assert_eq!(m.state.neglected().count(), 0);
    let epoch = m.volume().epoch.0;
    m.ok(close(8, epoch, true));
    assert_eq!(m.refused(care(9)), FailedPrecondition, "complete");
    assert!(previous_clean(m.ok(last(1, 1, 1))), "nothing to reconcile");
    assert_eq!(absent(&m), None);
    let holder = m.volume().holder.as_ref().unwrap();
    assert_eq!((holder.client, holder.epoch), (client(1), m.volume().epoch));
}

#[test]
fn it_takes_the_volume_back_from_a_daemon() {
    let mut m = away();
    m.ok(care(9));
    let epoch = m.volume().epoch.0;
    m.ok(begin(epoch, 3));
    assert!(!previous_clean(m.ok(last(1, 1, 1))));
    assert_eq!(m.states(), [InSync, InSync, Stale]);
    assert!(!m.change(9, epoch + 1, 3, InSync), "the daemon is refused");
    assert_eq!(m.refused(care(9)), FailedPrecondition, "it is held");
}

#[test]
fn for_everybody_else_the_client_still_has_the_volume() {
    let mut m = away();
    assert_eq!(m.state.newly_idle().count(), 0);
    for operation in [
        open(2, false),
        last(2, 2, 0),
        join(2, 2),
        publish("node-2", Exclusive),
        Operation::DeleteVolume(VOLUME),
    ] {
        assert_eq!(m.refused(operation), FailedPrecondition);
    }
    // Nor does it change anything that a daemon closed the volume cleanly.
    m.ok(care(9));
    let epoch = m.volume().epoch.0;
    m.ok(close(9, epoch, true));
    assert_eq!(m.refused(join(2, 2)), FailedPrecondition);
    assert_eq!(m.refused(open(2, false)), FailedPrecondition);
    m.ok(open(1, false));
    assert_eq!(absent(&m), None, "its own");
}

#[test]
pub(in crate::model::tests) fn who_comes_back_finds_that_others_had_the_volume() {
    let mut m = away();
    m.ok(open(2, true));
    assert_eq!(absent(&m), None);
    assert_eq!(m.refused(last(1, 1, 1)), FailedPrecondition);
    let epoch = m.volume().epoch.0;
    m.ok(close(2, epoch, true));
    assert_eq!(m.refused(last(1, 1, 1)), FailedPrecondition);
    // An open that is late counts for nothing, also if the client has the volume again.
    m.ok(last(1, 1, 0));
    for late in [0, 1] {
        assert_eq!(m.refused(last(1, 1, late)), FailedPrecondition);
    }
    let since = m.volume().epoch.0;
    m.ok(last(1, 1, since));
}

#[test]
fn an_absence_ends_with_the_right_to_the_volume() {
    let mut m = away();
    m.ok(publish("node-1", Exclusive));
    m.ok(care(9));
    m.ok(unpublish("node-1"));
    assert!(m.volume().is_in_care(), "it had no right that could end");
    assert_eq!(absent(&m), None);
    assert_eq!(m.refused(last(1, 1, 1)), FailedPrecondition);

    let mut m = away();
    assert_eq!(m.refused(close(1, 0, true)), FailedPrecondition, "too old");
    assert_eq!(m.refused(close(2, 1, true)), FailedPrecondition);
    m.ok(close(1, 1, true));
    assert!(absent(&m).is_none() && !m.volume().clean);
    m.ok(Operation::DeleteVolume(VOLUME));

    let mut m = away();
    m.ok(detach(1));
    assert_eq!(absent(&m), None);
    m.ok(Operation::DeleteVolume(VOLUME));

    let mut m = away();
    let refused = promote_as(&m, VOLUME, 3, false);
    assert_eq!(m.refused(refused), FailedPrecondition);
    m.ok(promote_as(&m, VOLUME, 3, true));
    assert_eq!(absent(&m), None);
}

#[test]
fn an_image_and_a_node_that_was_installed_anew_keep_who_is_away() {
    let mut m = Machine::with_volume(4, 3);
    m.ok(worker(20));
    m.ok(last(1, 20, 0));
    m.ok(set_aside(1, 1));
    m.ok(worker(21));
    let node = NodeId(id16(21));
    assert_eq!(m.state.absent(VOLUME).unwrap().node, node);
    assert_eq!(m.refused(Operation::RemoveNode(node)), FailedPrecondition);
    let mut image = Vec::new();
    m.state.write_image(&mut image).unwrap();
    let read = State::read_image(&mut image.as_slice()).unwrap();
    assert_eq!(read.records, m.state.records);
}
