//! Changes of QoS limits and replica counts.

use ashlar_proto::limits::Limits;
use ashlar_proto::placement::Placement;

use super::*;
use super::{clones, snapshots};
use crate::model::tests::attachments::{publications, readers};

const NOTHING: ModifyVolume = ModifyVolume {
    volume: VOLUME,
    limits: LimitsChange {
        read_iops: None,
        write_iops: None,
        read_bytes_per_second: None,
        write_bytes_per_second: None,
        burst_seconds: None,
    },
    groups: None,
    min_replicas: None,
    held: None,
};

fn limits(limits: LimitsChange) -> Operation {
    Operation::ModifyVolume(ModifyVolume { limits, ..NOTHING })
}

fn min_replicas(min_replicas: u8) -> Operation {
    Operation::ModifyVolume(ModifyVolume {
        min_replicas: Some(min_replicas),
        ..NOTHING
    })
}

fn regroup(disks: &[u8], min_replicas: Option<u8>) -> Operation {
    Operation::ModifyVolume(ModifyVolume {
        groups: Some(vec![disks.iter().copied().map(disk_id).collect()]),
        min_replicas,
        ..NOTHING
    })
}

fn place(placement: Placement) -> Operation {
    Operation::ModifyPlaced(NOTHING, placement)
}

/// While the first client holds its writes, under its epoch.
pub(in crate::model::tests) fn regroup_held(disks: &[u8], epoch: u64) -> Operation {
    Operation::ModifyVolume(ModifyVolume {
        groups: Some(vec![disks.iter().copied().map(disk_id).collect()]),
        held: Some((client(1), Epoch(epoch))),
        ..NOTHING
    })
}

#[test]
fn limits_change_one_by_one_and_leave_the_configuration_alone() {
    let mut m = Machine::with_volume(3, 3);
    m.open(1, false).unwrap();
    let before = m.volume().clone();
    m.ok(limits(LimitsChange {
        read_iops: Some(100),
        write_bytes_per_second: Some(1 << 20),
        ..LimitsChange::default()
    }));
    m.ok(limits(LimitsChange {
        read_iops: Some(200),
        ..LimitsChange::default()
    }));
    let known = m.state.limits(VOLUME);
    let expected = Limits {
        read_iops: 200,
        write_bytes_per_second: 1 << 20,
        burst_seconds: 1,
        ..Limits::default()
    };
    assert_eq!(known, expected);
    let after = m.volume();
    assert_eq!(
        (after.epoch, &after.holder),
        (before.epoch, &before.holder),
        "I/O goes on as it was"
    );
    assert_eq!(
        after.revision,
        before.revision + 2,
        "who watches hears of it"
    );
    // The same again changes nothing.
    m.ok(limits(LimitsChange {
        read_iops: Some(200),
        ..LimitsChange::default()
    }));
    assert_eq!(m.volume().revision, before.revision + 2);
    let too_long = LimitsChange {
        burst_seconds: Some(3601),
        ..LimitsChange::default()
    };
    assert_eq!(m.refused(limits(too_long)), RefusalCode::InvalidArgument);
    m.ok(limits(LimitsChange {
        read_iops: Some(0),
        write_bytes_per_second: Some(0),
        ..LimitsChange::default()
    }));
    assert!(m.state.limits(VOLUME).is_none() && m.state.records.iter().count() == 0);
}

#[test]
fn everything_that_is_asked_for_changes_or_nothing() {
    let mut m = Machine::with_volume(3, 3);
    let both = ModifyVolume {
        limits: LimitsChange {
            read_iops: Some(5),
            ..LimitsChange::default()
        },
        min_replicas: Some(4),
        ..NOTHING
    };
    let refused = m.refused(Operation::ModifyPlaced(both.clone(), Placement::Local));
    assert_eq!(refused, RefusalCode::InvalidArgument);
    assert!(m.state.limits(VOLUME).is_none() && !m.volume().wants_local());
    let good = ModifyVolume {
        min_replicas: Some(3),
        ..both
    };
    m.ok(Operation::ModifyPlaced(good, Placement::Local));
    assert_eq!(
        (m.state.limits(VOLUME).read_iops, m.volume().min_replicas),
        (5, 3)
    );
    assert!(m.volume().wants_local());
}

#[test]
fn a_weight_changes_with_the_rest_or_not_at_all() {
    let mut m = Machine::with_volume(3, 3);
    let before = m.volume().clone();
    let weighted = |min_replicas, weight| {
        let modify = ModifyVolume {
            min_replicas,
            ..NOTHING
        };
        Operation::ModifyWeighted(modify, Some(Placement::Local), weight)
    };
    for (min_replicas, weight) in [(4, 400), (3, 0), (3, 1001)] {
        let refused = m.refused(weighted(Some(min_replicas), weight));
        assert_eq!(refused, RefusalCode::InvalidArgument);
        assert_eq!(*m.volume(), before);
    }
    m.ok(weighted(None, 400));
    assert_eq!(m.volume().labels["ashlar.io/weight"], "400");
    assert!(m.volume().wants_local());
    assert_eq!(m.volume().epoch, before.epoch);
}

#[test]
fn a_volume_in_use_is_placed_as_if_it_had_been_made_so() {
    let mut m = Machine::with_volume(4, 3);
    let user = NodeId(id16(4));
    m.ok(publications::open_on(1, user, false));
    let before = m.volume().clone();
    assert_eq!(m.state.drawn().count(), 0);
    // The second time changes nothing.
    for _ in 0..2 {
        m.ok(place(Placement::Local));
        assert!(m.state.drawn().eq([(VOLUME, user)]), "the planner sees it");
    }
    let made_so = Labels::from([("csi.ashlar.io/placement".to_owned(), "local".to_owned())]);
    let after = m.volume();
    assert_eq!(after.labels, made_so);
    assert_eq!(
        (after.epoch, after.revision),
        (before.epoch, before.revision + 1),
        "I/O goes on as it was"
    );
    m.ok(limits(LimitsChange::default()));
    assert!(m.volume().wants_local(), "what is not named stays");
    m.ok(place(Placement::Spread));
    assert_eq!((m.state.drawn().count(), m.volume().labels.len()), (0, 0));
}

#[test]
fn a_change_of_the_placement_is_logged_in_a_form_that_stays() {
    let bytes = crate::raft::codec::encode(&place(Placement::Local)).unwrap();
    // After version and checksum: the command's number, the volume, eight times "as it is", the placement.
    let expected = [&[59_u8][..], &VOLUME.0, &[0; 8], &[1]].concat();
    assert_eq!(bytes[5..], expected);
}

#[test]
fn another_min_replicas_is_a_new_configuration() {
    let mut m = Machine::with_volume(3, 3);
    m.open(1, false).unwrap();
    m.ok(min_replicas(1));
    assert_eq!((m.volume().min_replicas, m.volume().epoch), (1, Epoch(2)));
    assert!(!m.change(1, 1, 1, Stale), "the holder has to hear of it");
    assert!(m.change(1, 2, 1, Stale));
}

#[test]
fn one_replica_more_is_rebuilt_like_any() {
    let mut m = Machine::with_volume(4, 2);
    m.open(1, false).unwrap();
    m.ok(regroup(&[1, 2, 3], None));
    let volume = m.volume();
    assert_eq!((volume.replicas, volume.min_replicas), (3, 2));
    assert_eq!(m.states(), [InSync, InSync, Stale]);
    assert!(m.state.has_repairable());
    // Where nothing was ever written there is nothing to rebuild.
    let mut m = Machine::with_volume(4, 2);
    m.ok(regroup(&[1, 2, 4], Some(1)));
    assert_eq!(m.volume().min_replicas, 1);
    assert_eq!(m.states(), [InSync, InSync, InSync]);
}

#[test]
fn a_new_replica_lies_in_another_failure_domain_with_room() {
    let mut m = Machine::with_volume(4, 2);
    assert_eq!(m.refused(regroup(&[1, 2, 9], None)), RefusalCode::NotFound);
    assert_eq!(m.refused(regroup(&[1, 3, 4], None)), RefusalCode::Aborted);
    assert_eq!(m.refused(regroup(&[1, 2, 2], None)), RefusalCode::Internal);
    // Of 2 GiB that may be provisioned on the disk of node 3.
    let other = VolumeId([8; 16]);
    m.ok(Operation::CreateVolume(CreateVolume {
        size_bytes: 2 << 30,
        groups: vec![vec![disk_id(3)]],
        ..create("two", other, 1)
    }));
    let refused = m.refused(regroup(&[1, 2, 3], None));
    assert_eq!(refused, RefusalCode::ResourceExhausted);
    assert_eq!(m.volume().replicas, 2);
}

#[test]
fn a_good_copy_goes_only_if_all_that_stay_are_good() {
    let mut m = Machine::with_volume(4, 3);
    m.open(1, false).unwrap();
    assert!(m.change(1, 1, 3, Stale));
    let refused = m.refused(regroup_held(&[2, 3], 2));
    assert_eq!(refused, RefusalCode::FailedPrecondition);
    m.ok(regroup(&[1, 2], None));
    assert_eq!(m.states(), [InSync, InSync]);
    assert_eq!(m.volume().min_replicas, 1, "the default of two");
    let garbage: Vec<_> = m.state.garbage_on(disk_id(3)).collect();
    assert_eq!(garbage.len(), 1, "its disk is to drop it");
    m.ok(regroup_held(&[2], 3));
    assert_eq!((m.states(), m.volume().replicas), (vec![InSync], 1));
}

#[test]
fn a_good_copy_goes_only_when_everything_is_durable() {
    let mut m = readers::closed();
    m.open(1, false).unwrap();
    assert_eq!(m.refused(regroup(&[1], None)), RefusalCode::Aborted);
    let former = m.refused(regroup_held(&[1], 2));
    assert_eq!(former, RefusalCode::Aborted);
    m.ok(regroup_held(&[1, 2], 3));
    // Its client died.
    m.ok(close(1, 4, false));
    let refused = m.refused(regroup(&[1], None));
    assert_eq!(refused, RefusalCode::FailedPrecondition);
    m.open(1, false).unwrap();
    m.ok(close(1, 5, true));
    m.ok(regroup(&[1], None));
    assert_eq!(m.states(), [InSync]);
}

#[test]
fn while_a_replica_moves_their_number_stays() {
    let mut m = Machine::with_volume(4, 3);
    m.open(1, false).unwrap();
    m.ok(move_replica(1, 4));
    let refused = m.refused(regroup(&[2, 3], None));
    assert_eq!(refused, RefusalCode::FailedPrecondition);
    m.ok(limits(LimitsChange {
        read_iops: Some(1),
        ..LimitsChange::default()
    }));
}

#[test]
fn a_volume_may_have_limits_from_the_start_and_its_clones_do_not_take_them_over() {
    let mut m = Machine::new(3);
    let limits = Limits {
        write_iops: 7,
        burst_seconds: 2,
        ..Limits::default()
    };
    let wish = create("one", VOLUME, 3);
    m.ok(Operation::CreateLimited(wish.clone(), limits));
    m.ok(Operation::CreateLimited(wish.clone(), limits));
    let without = m.refused(Operation::CreateVolume(wish));
    assert_eq!(without, RefusalCode::AlreadyExists);
    assert_eq!(m.state.limits(VOLUME), limits);

    m.ok(snapshots::reserve(1, "s1"));
    m.ok(snapshots::commit(&[(1, None)]));
    let snapshot = snapshots::snapshot_id(1);
    m.ok(Operation::CloneVolume(clones::clone_as(1, snapshot)));
    let clone = m.state.volume_by_name("c1").unwrap().id;
    assert!(m.state.limits(clone).is_none());
    let limited = clones::clone_as(2, snapshot);
    m.ok(Operation::CloneLimited(limited, limits));
    let clone = m.state.volume_by_name("c2").unwrap().id;
    assert_eq!(m.state.limits(clone), limits);

    let mut image = Vec::new();
    m.state.write_image(&mut image).unwrap();
    let restored = State::read_image(&mut image.as_slice()).unwrap();
    assert_eq!(restored.records, m.state.records);
    m.ok(Operation::DeleteVolume(clone));
    assert_eq!(
        m.state.records.iter().count(),
        1,
        "limits go with their volume"
    );
}

#[test]
fn what_older_members_do_not_know_is_of_the_second_level() {
    let wish = create("one", VOLUME, 3);
    assert_eq!(Operation::CreateVolume(wish.clone()).level(), 1);
    let limited = Operation::CreateLimited(wish, Limits::default());
    assert_eq!(limited.level(), 2);
    assert_eq!(min_replicas(1).level(), 2);
    assert_eq!(place(Placement::Spread).level(), 2);
    let mut m = Machine::with_volume(3, 3);
    let restores = |m: &Machine| {
        let steps = recovery::steps(&State::new(), &m.state).unwrap();
        let levels = steps.into_iter().map(|s| Operation::Restore(s).level());
        levels.max().unwrap()
    };
    assert_eq!(restores(&m), 1);
    m.ok(limits(LimitsChange {
        read_iops: Some(1),
        ..LimitsChange::default()
    }));
    assert_eq!(restores(&m), 2);
}

/// Without a split.
#[test]
fn a_volume_grows_as_far_as_its_groups_fit_on_disks() {
    let mut m = Machine::new(6);
    let groups = [[1, 2, 3], [4, 5, 6]].map(|g| g.map(disk_id).to_vec());
    m.ok(Operation::CreateVolume(CreateVolume {
        groups: groups.to_vec(),
        ..create("one", VOLUME, 3)
    }));
    let growth = |size_bytes| m.state.check_growth(VOLUME, size_bytes);
    let refusal = growth((2 << 30) + 4096).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::ResourceExhausted);
    let says = "it can grow to 2147483648 bytes";
    assert!(refusal.message.contains(says), "{refusal}");
    growth(2 << 30).unwrap();
}

/// Members read their log again when they start, and what was granted before there was a rule is in it.
#[test]
fn a_volume_that_grew_stays_as_large_as_it_is() {
    let mut m = Machine::with_volume(3, 3);
    let size_bytes = 3 << 29;
    assert!(m.state.check_growth(VOLUME, size_bytes).is_err());
    m.ok(Operation::ResizeVolume {
        volume: VOLUME,
        size_bytes,
    });
    assert_eq!(m.volume().size_bytes, size_bytes);
    m.state.check_growth(VOLUME, size_bytes).unwrap();
}
