//! What mirrors refuse. The simulator covers transfers and role changes.

use RefusalCode::{AlreadyExists, FailedPrecondition, InvalidArgument, NotFound};
use ashlar_proto::ids::{MirrorId, PointId};
use ashlar_proto::limits::Limits;

use super::clones::clone_as;
use super::recovery_of_unfinished::recover;
use super::reverts::{begin_revert, open_to_revert};
use super::snapshots::{commit, delete, reserve, snapshot_id};
use super::trash::{retain, trash};
use super::*;
use crate::model::mirror::{MirrorChange, MirrorSettings, NewMirror};

const MIRROR: MirrorId = MirrorId([3; 16]);

fn new(name: &str, volumes: &[VolumeId], interval_seconds: u64) -> NewMirror {
    NewMirror {
        name: name.into(),
        volumes: volumes.into(),
        settings: MirrorSettings {
            interval_seconds,
            bytes_per_second: 0,
        },
        now_unix_ms: 1,
    }
}

fn mirror(change: MirrorChange) -> Operation {
    Operation::ChangeMirror(MIRROR, change)
}

fn disable(delete_volumes: bool) -> Operation {
    mirror(MirrorChange::Disable { delete_volumes })
}

fn take_point(m: &mut Machine, n: u8) {
    let reservation = reserve(n, &format!("p{n}")).reservation().unwrap().clone();
    m.ok(Operation::ReservePoint(
        MIRROR,
        PointId(id16(n)),
        reservation,
    ));
    m.ok(commit(&[(n, None)]));
}

/// A primary with one point.
fn primary() -> Machine {
    let mut m = Machine::with_volume(3, 3);
    m.open(1, false).unwrap();
    m.ok(close(1, 1, true));
    m.ok(mirror(MirrorChange::Enable(new("m", &[VOLUME], 60))));
    take_point(&mut m, 1);
    m
}

#[test]
fn a_new_mirror_is_validated() {
    let mut m = Machine::with_volume(3, 3);
    for (bad, code) in [
        (new("No Name", &[VOLUME], 60), InvalidArgument),
        (new("m", &[], 60), InvalidArgument),
        (new("m", &[VOLUME, VOLUME], 60), InvalidArgument),
        (new("m", &[VOLUME], 0), InvalidArgument),
        (new("m", &[VOLUME], u64::MAX), InvalidArgument),
        (new("m", &[VolumeId([8; 16])], 60), NotFound),
    ] {
        assert_eq!(m.refused(mirror(MirrorChange::Enable(bad))), code);
    }
    let second = MirrorChange::Enable(new("other", &[VOLUME], 60));
    assert_eq!(
        primary().refused(Operation::ChangeMirror(MirrorId([4; 16]), second)),
        AlreadyExists
    );
}

#[test]
fn a_peer_cannot_claim_an_existing_volume() {
    let mut m = Machine::with_volume(3, 3);
    let adopt = |volume| mirror(MirrorChange::Adopt(new("m", &[volume], 60)));
    assert_eq!(m.refused(adopt(VOLUME)), AlreadyExists);
    let other = VolumeId([8; 16]);
    m.ok(adopt(other));
    let add = |name, volume| {
        mirror(MirrorChange::AddVolume(
            create(name, volume, 3),
            Limits::default(),
        ))
    };
    assert_eq!(m.refused(add("one", other)), AlreadyExists);
    assert_eq!(m.refused(add("two", VolumeId([9; 16]))), InvalidArgument);
    m.ok(add("two", other));
    assert_eq!(
        m.refused(mirror(MirrorChange::Promote { force: true })),
        FailedPrecondition
    );
    assert_eq!(m.refused(disable(false)), FailedPrecondition);
    m.ok(disable(true));
    assert_eq!(m.state.volume_count(), 1);
}

#[test]
fn mirrored_volumes_and_points_are_kept_until_the_mirror_is_disabled() {
    let mut m = primary();
    m.ok(retain(10));
    for operation in [
        Operation::DeleteVolume(VOLUME),
        trash(VOLUME, 1),
        delete(&[1]),
        begin_revert(1),
        disable(true),
    ] {
        assert_eq!(m.refused(operation), FailedPrecondition);
    }
    m.ok(disable(false));
    assert!(m.volume().layers.live.is_empty());
    m.ok(Operation::DeleteVolume(VOLUME));
}

#[test]
fn a_standby_can_only_be_cloned() {
    let mut m = primary();
    m.ok(reserve(9, "own"));
    m.ok(commit(&[(9, None)]));
    m.ok(mirror(MirrorChange::Demote));
    take_point(&mut m, 2);
    let publish = Operation::PublishVolume {
        volume: VOLUME,
        node: "node-1".into(),
        mode: AttachMode::ReadOnly,
    };
    for operation in [
        open(1, true),
        open_to_revert(1),
        publish,
        reserve(3, "s"),
        begin_revert(9),
    ] {
        let refusal = m.run(operation).unwrap_err();
        assert!(refusal.to_string().contains("is a standby"), "{refusal}");
    }
    m.ok(Operation::CloneVolume(clone_as(1, snapshot_id(2))));
}

#[test]
fn a_metadata_recovery_drops_the_mirror_and_says_so() {
    let plan = recover(&primary().state, 1);
    assert_eq!(plan.state.mirrors().iter().count(), 0);
    let warning = plan.outcomes[0].unfinished.as_deref().unwrap();
    assert!(warning.contains("belonged to mirror m"), "{warning}");
}

#[test]
fn a_standby_starts_above_the_epochs_of_a_deleted_volume_with_its_id() {
    let mut m = primary();
    m.ok(Operation::RaiseLevel {
        level: 4,
        release: "test".into(),
    });
    m.ok(disable(false));
    m.ok(Operation::DeleteVolume(VOLUME));
    let mut image = Vec::new();
    m.state.write_image(&mut image).unwrap();
    m.state = State::read_image(&mut image.as_slice()).unwrap();
    m.ok(mirror(MirrorChange::Adopt(new("m", &[VOLUME], 60))));
    let add = mirror(MirrorChange::AddVolume(
        create("one", VOLUME, 3),
        Limits::default(),
    ));
    assert_eq!(m.refused(add.clone()), RefusalCode::Aborted);
    m.ok(Operation::ForgetGarbage(
        [1, 2, 3].map(|n| (disk_id(n), VOLUME)).into(),
    ));
    m.ok(add);
    assert_eq!(m.volume().epoch, Epoch(1));
}
