//! Client requests that queue in the scheduler.

use std::time::Duration;

use ashlar_proto::wire::Window;

use super::*;
use crate::engine::tests::verify::verify;

/// Starts a scrub that never ends, and sends more writes than its neighbor may have in flight.
fn contended() -> Rig {
    let mut rig = Rig::serving();
    (rig.store().hold, rig.store().hold_reads) = (true, true);
    rig.ask(2, 5, verify(1));
    for sequence in 1..=100 {
        rig.ask(1, 5, write(0, 5, sequence));
    }
    rig.tick();
    assert!(rig.engine.store.held.len() < 100);
    rig
}

#[test]
fn a_fence_starts_the_queued_writes_of_its_volume_and_waits_for_them() {
    let mut rig = contended();
    let fence = rig.ask(1, 6, fence());
    assert_eq!(rig.engine.store.held.len(), 101);
    rig.release(101);
    rig.release(1);
    let answers = rig.answers();
    assert!(answers.iter().all(|(_, result)| result.is_ok()));
    assert_eq!((answers.len(), answers[101].0), (102, fence.0));
}

#[test]
fn a_queued_write_starts_after_a_second_whatever_is_in_flight() {
    let mut rig = contended();
    let deadline = rig.engine.next_deadline().unwrap();
    assert_eq!(deadline.since(rig.now), Duration::from_secs(1));
    rig.now = deadline;
    rig.tick();
    assert_eq!(rig.engine.store.held.len(), 101);
}

#[test]
fn a_disk_that_stops_carries_out_its_queued_writes() {
    let mut rig = contended();
    let request = AdminRequest::Stop;
    rig.event(EngineEvent::Admin { tag: 1, request });
    rig.release(101);
    assert_eq!(rig.answers().len(), 101);
}

#[test]
fn only_a_peer_of_protocol_version_3_is_advised_a_window() {
    for version_max in [2, 3] {
        let mut rig = contended();
        let hello = Hello {
            version_max,
            ..rig.hello()
        };
        rig.ask(3, 0, RequestBody::Hello(hello));
        rig.ask(3, 5, write(1, 5, 101));
        rig.now = rig.engine.next_deadline().unwrap();
        rig.tick();
        rig.store().release(102);
        let mut out = Vec::new();
        rig.engine.step(rig.now, EngineEvent::Tick, &mut out);
        let is_advised = out.iter().find_map(|command| match command {
            EngineCommand::Reply { conn, window, .. } if conn.0 == 3 => {
                Some(*window != Window::UNLIMITED)
            }
            _ => None,
        });
        assert_eq!(is_advised, Some(version_max == 3));
    }
}
