//! Verifications run one at a time; restores are merged by version.

use std::time::Duration;

use super::*;

pub(super) fn verify(blocks: u32) -> RequestBody {
    RequestBody::Verify(Read {
        range: BlockRange::new(ChunkIndex(0), 0, blocks).unwrap(),
        snapshot: SnapshotNumber(0),
        exact_layer: true,
    })
}

fn restore(epoch: u64, sequence: u64) -> RequestBody {
    let data = Bytes::from(vec![sequence as u8; BLOCK_SIZE]);
    RequestBody::Restore(Restore {
        at: Cursor::default(),
        version: Version::new(epoch, sequence),
        data: Some((crc32c::crc32c(&data), data)),
    })
}

/// Moves on to the engine's next deadline.
fn pass(rig: &mut Rig) -> Duration {
    let before = rig.now;
    rig.now = rig.engine.next_deadline().unwrap().max(rig.now);
    rig.tick();
    rig.now.since(before)
}

#[test]
fn a_verification_says_what_a_read_says_without_the_data() {
    let mut rig = Rig::serving();
    rig.ask(1, 5, write(0, 5, 1));
    rig.answer().unwrap();
    rig.ask(1, 5, verify(2));
    let Ok(ReplyBody::Verified(verified)) = rig.answer() else {
        panic!("another answer");
    };
    let states: Vec<_> = verified.blocks.iter().map(|b| b.state).collect();
    assert_eq!(states, [BlockState::Data, BlockState::Absent]);
    assert_eq!(verified.blocks[0].version, Version::new(5, 1));
}

#[test]
fn one_is_under_way_at_a_time_and_a_fence_does_not_wait_for_the_others() {
    let mut rig = Rig::serving();
    rig.store().hold_reads = true;
    let first = rig.ask(1, 5, verify(1));
    let second = rig.ask(2, 5, verify(1));
    assert_eq!(rig.engine.store.held.len(), 1);
    let higher = rig.ask(2, 6, fence());
    rig.release(1);
    rig.tick();
    assert_eq!(
        rig.answers(),
        [
            (first.0, Ok(())),
            (higher.0, Ok(())),
            (second.0, Err(Status::Fenced))
        ]
    );
}

#[test]
fn who_waits_too_long_is_told_that_the_disk_is_busy() {
    let mut rig = Rig::serving();
    rig.store().hold_reads = true;
    rig.ask(1, 5, verify(1));
    let second = rig.ask(1, 5, verify(1));
    assert_eq!(pass(&mut rig), Duration::from_secs(2));
    assert_eq!(rig.answers(), [(second.0, Err(Status::Busy))]);
    // And when the disk stops, nobody is left without an answer.
    let third = rig.ask(1, 5, verify(1));
    rig.event(EngineEvent::Admin {
        tag: 1,
        request: AdminRequest::Stop,
    });
    assert_eq!(rig.answers(), [(third.0, Err(Status::Busy))]);
}

#[test]
fn a_restored_block_is_merged_by_version() {
    let mut rig = Rig::serving();
    rig.ask(1, 5, write(0, 5, 7));
    rig.answer().unwrap();
    rig.ask(1, 5, restore(5, 6));
    assert_eq!(
        rig.answer(),
        Ok(ReplyBody::Written(WriteOutcome::Superseded))
    );
    rig.ask(1, 5, restore(5, 8));
    assert_eq!(rig.answer(), Ok(ReplyBody::Written(WriteOutcome::Applied)));
    rig.ask(1, 4, restore(5, 9));
    assert_eq!(rig.answer(), Err(Status::Fenced));
    let trimmed = Restore {
        at: Cursor::default(),
        version: Version::new(5, 9),
        data: None,
    };
    rig.ask(1, 5, RequestBody::Restore(trimmed));
    assert_eq!(rig.answer(), Ok(ReplyBody::Written(WriteOutcome::Applied)));
}
