//! Floors (R12), and the list of rebuilt replicas.

use RefusalCode::{FailedPrecondition, InvalidArgument};
use ashlar_proto::floor::Floor;
use ashlar_proto::ids::Version;

use super::*;

fn floor(watermark: Version, disks: &[u8]) -> Floor {
    let disks = disks.iter().map(|number| disk_id(*number)).collect();
    Floor { watermark, disks }
}

fn raise(by: u8, epoch: u64, floor: Floor) -> Operation {
    Operation::RaiseFloor {
        volume: VOLUME,
        client: client(by),
        epoch: Epoch(epoch),
        floor,
    }
}

/// Attached by client 1, at the feature level that has floors.
fn attached() -> Machine {
    let mut m = Machine::with_volume(4, 3);
    m.ok(Operation::RaiseLevel {
        level: 3,
        release: "test".into(),
    });
    m.open(1, false).unwrap();
    for disk in 1..=3 {
        assert!(m.change(1, m.volume().epoch.0, disk, InSync));
    }
    m
}

fn reopened(state: &State) -> State {
    let mut image = Vec::new();
    state.write_image(&mut image).unwrap();
    State::read_image(&mut image.as_slice()).unwrap()
}

#[test]
fn only_the_primary_raises_a_floor_and_it_never_falls() {
    let mut m = attached();
    let epoch = m.volume().epoch.0;
    let at = |sequence| floor(Version::new(epoch, sequence), &[1, 2, 3]);
    assert_eq!(m.refused(raise(2, epoch, at(5))), FailedPrecondition);
    assert_eq!(m.refused(raise(1, epoch - 1, at(5))), FailedPrecondition);
    let future = floor(Version::new(epoch + 1, 0), &[1]);
    assert_eq!(m.refused(raise(1, epoch, future)), InvalidArgument);
    let elsewhere = floor(Version::new(epoch, 5), &[4]);
    assert_eq!(m.refused(raise(1, epoch, elsewhere)), InvalidArgument);
    m.ok(raise(1, epoch, at(5)));
    m.ok(raise(1, epoch, at(4)));
    assert_eq!(reopened(&m.state).floors().of(VOLUME), Some(&at(5)));
}

#[test]
fn a_rebuilt_replica_has_no_floor_and_is_listed_until_a_complete_scrub() {
    let mut m = attached();
    let watermark = Version::new(m.volume().epoch.0, 5);
    m.ok(raise(1, m.volume().epoch.0, floor(watermark, &[1, 2, 3])));
    let rebuilt = |state: &State| Vec::from_iter(state.records.of(VOLUME).rebuilt.clone());
    assert_eq!(rebuilt(&m.state), []);
    for state in [Stale, Rebuilding, InSync] {
        assert!(m.change(1, m.volume().epoch.0, 3, state));
    }
    assert_eq!(
        m.state.floors().of(VOLUME),
        Some(&floor(watermark, &[1, 2]))
    );
    assert_eq!(rebuilt(&reopened(&m.state)), [disk_id(3)]);
    for (number, skipped_chunks, left) in [(1, 1, vec![disk_id(3)]), (2, 0, vec![])] {
        m.ok(Operation::BeginScrubs {
            volumes: vec![VOLUME],
            now_unix_ms: 1,
        });
        m.ok(Operation::EndScrub(EndScrub {
            volume: VOLUME,
            client: client(1),
            epoch: m.volume().epoch,
            number,
            now_unix_ms: 2,
            counts: ScrubCounts {
                skipped_chunks,
                ..ScrubCounts::default()
            },
        }));
        assert_eq!(rebuilt(&m.state), left);
    }
}
