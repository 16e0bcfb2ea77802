//! Starting, completing and stopping scrubs.

use RefusalCode::{FailedPrecondition, NotFound};
use ashlar_proto::ids::ChunkIndex;
use ashlar_proto::scrub::ScrubCheckpoint;

use super::*;

fn begin(now_unix_ms: u64) -> Operation {
    Operation::BeginScrubs {
        volumes: vec![VOLUME],
        now_unix_ms,
    }
}

fn end(by: u8, epoch: u64, number: u64, bad_blocks: u64) -> Operation {
    Operation::EndScrub(EndScrub {
        volume: VOLUME,
        client: client(by),
        epoch: Epoch(epoch),
        number,
        now_unix_ms: 9000,
        counts: ScrubCounts {
            bad_blocks,
            ..ScrubCounts::default()
        },
    })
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

#[test]
fn only_the_holder_ends_the_one_that_is_wanted() {
    let mut m = held();
    let epoch = m.volume().epoch.0;
    let revision = m.volume().revision;
    m.ok(begin(1000));
    assert!(m.volume().revision > revision, "watchers hear of it");
    assert_eq!(view::volume(&m.state, m.volume()).scrub_number, 1);
    m.ok(begin(2000));
    assert_eq!(m.state.scrub(VOLUME).running, Some(1000), "it goes on");
    assert_eq!(m.refused(end(2, epoch, 1, 0)), FailedPrecondition);
    assert_eq!(m.refused(end(1, epoch - 1, 1, 0)), FailedPrecondition);
    assert_eq!(m.refused(end(1, epoch, 2, 0)), FailedPrecondition);
    m.ok(end(1, epoch, 1, 7));
    let scrub = m.state.scrub(VOLUME);
    assert_eq!((scrub.running, scrub.ended_unix_ms), (None, 9000));
    assert_eq!(scrub.counts.bad_blocks, 7);
    assert_eq!(view::volume(&m.state, m.volume()).scrub_number, 0);
    // Told again, it changes nothing.
    m.ok(end(1, epoch, 1, 8));
    assert_eq!(m.state.scrub(VOLUME).counts.bad_blocks, 7);
    m.ok(begin(3000));
    assert_eq!(
        m.state.running_scrub(VOLUME),
        2,
        "numbers are not used twice"
    );
    assert_eq!(m.refused(end(1, epoch, 1, 0)), FailedPrecondition);
}

#[test]
fn a_stopped_one_is_not_ended_and_a_deleted_volume_has_none() {
    let mut m = held();
    let epoch = m.volume().epoch.0;
    m.ok(begin(1000));
    let stop = Operation::StopScrubs {
        volumes: vec![VOLUME],
        now_unix_ms: 1500,
    };
    m.ok(stop.clone());
    m.ok(end(1, epoch, 1, 7));
    let scrub = m.state.scrub(VOLUME);
    assert_eq!((scrub.running, scrub.ended_unix_ms), (None, 0));
    assert_eq!(scrub.stopped_unix_ms, 1500);
    m.ok(begin(2000));
    m.ok(close(1, epoch, true));
    m.ok(Operation::DeleteVolume(VOLUME));
    assert_eq!(m.state.scrubbing().count(), 0);
    m.ok(begin(3000));
    m.ok(stop);
    assert_eq!(
        m.state.scrubbing().count(),
        0,
        "what is gone is passed over"
    );
    assert_eq!(m.refused(end(1, epoch, 2, 0)), NotFound);
}

#[test]
fn a_daemon_may_hold_a_complete_volume_while_one_is_wanted() {
    let mut m = held();
    let epoch = m.volume().epoch.0;
    m.ok(close(1, epoch, true));
    let care = match open(9, false) {
        Operation::OpenVolume(open) => Operation::OpenToCare(open),
        other => panic!("{other:?}"),
    };
    assert_eq!(m.refused(care.clone()), FailedPrecondition);
    m.ok(begin(1000));
    m.ok(care);
    assert!(m.volume().is_in_care());
    let epoch = m.volume().epoch.0;
    m.ok(end(9, epoch, 1, 0));
    assert!(!m.state.is_to_be_cared_for(m.volume()));
}

#[test]
fn they_survive_a_snapshot_of_the_state() {
    let mut m = held();
    m.ok(begin(1000));
    let mut image = Vec::new();
    m.state.for_image().write_image(&mut image).unwrap();
    let read = State::read_image(&mut image.as_slice()).unwrap();
    assert_eq!(read.scrub(VOLUME), m.state.scrub(VOLUME));
    assert_eq!(read.scrubbing().collect::<Vec<_>>(), [VOLUME]);
}

fn checkpoint(sequence: u64) -> ScrubCheckpoint {
    let mut checkpoint = ScrubCheckpoint {
        sequence,
        next_chunk: ChunkIndex(sequence as u32),
        ..ScrubCheckpoint::default()
    };
    checkpoint.totals.bad_blocks = 2 * sequence;
    checkpoint.pending.repaired_blocks = 3 * sequence;
    checkpoint
}

fn save(by: u8, epoch: u64, number: u64, sequence: u64) -> Operation {
    Operation::SaveScrub(SaveScrub {
        volume: VOLUME,
        client: client(by),
        epoch: Epoch(epoch),
        number,
        checkpoint: checkpoint(sequence),
    })
}

/// The checkpoint as a primary receives it.
fn published(m: &Machine) -> Option<ScrubCheckpoint> {
    view::volume(&m.state, m.volume())
        .scrub_checkpoint
        .map(Into::into)
}

/// Scrub 1 at checkpoint 5, and the current epoch.
fn checkpointed() -> (Machine, u64) {
    let mut m = held();
    m.ok(begin(1000));
    assert_eq!(published(&m), None, "the feature level is too low");
    m.ok(Operation::RaiseLevel {
        level: 4,
        release: "test".into(),
    });
    let (epoch, revision) = (m.volume().epoch.0, m.volume().revision);
    m.ok(save(1, epoch, 1, 5));
    assert!(m.volume().revision > revision);
    (m, epoch)
}

#[test]
fn only_a_later_checkpoint_of_the_current_primary_is_stored() {
    let (mut m, epoch) = checkpointed();
    m.ok(save(1, epoch, 1, 4));
    m.ok(begin(2000));
    assert_eq!(m.refused(save(2, epoch, 1, 6)), FailedPrecondition);
    assert_eq!(m.refused(save(1, epoch, 2, 6)), FailedPrecondition);
    m.open(2, true).unwrap();
    assert_eq!(m.refused(save(1, epoch, 1, 6)), FailedPrecondition);
    assert_eq!(published(&m), Some(checkpoint(5)));
    m.ok(save(2, m.volume().epoch.0, 1, 6));

    let mut image = Vec::new();
    m.state.for_image().write_image(&mut image).unwrap();
    let read = State::read_image(&mut image.as_slice()).unwrap();
    assert_eq!(read.scrub_checkpoint(VOLUME), Some(checkpoint(6)));
}

#[test]
fn a_checkpoint_ends_with_its_scrub_or_volume() {
    let (mut m, epoch) = checkpointed();
    let stop = Operation::StopScrubs {
        volumes: vec![VOLUME],
        now_unix_ms: 1500,
    };
    for (number, ending) in [(1, stop), (2, end(1, epoch, 2, 0))] {
        m.ok(ending);
        assert_eq!(m.refused(save(1, epoch, number, 6)), FailedPrecondition);
        m.ok(begin(2000));
        assert_eq!(published(&m), Some(checkpoint(0)));
        m.ok(save(1, epoch, number + 1, 1));
    }
    m.ok(close(1, epoch, true));
    m.ok(Operation::DeleteVolume(VOLUME));
    assert!(m.state.records.of(VOLUME).scrub_checkpoint.is_none());
}

#[test]
fn a_forced_promotion_restarts_the_scrub() {
    let (mut m, epoch) = checkpointed();
    assert!(m.change(1, epoch, 3, Stale));
    let disk = disk_id(3);
    let parts = m
        .state
        .promotion_parts(VOLUME, disk, &[GroupIndex(0)])
        .unwrap();
    m.ok(Operation::PromoteReplica(PromoteReplica {
        disk,
        parts,
        end_holders: true,
        by: "test".into(),
        now_unix_ms: 2000,
    }));
    assert_eq!(published(&m), Some(checkpoint(0)));
}
