//! Congested links: the send window bounds the queue, and progress postpones timeouts.

use ashlar_proto::wire::Window;

use crate::engine::tests::harness::world::{MS, World};
use crate::engine::tests::scenarios::{ms, write_done};
use crate::engine::*;

const DONE: Result<ClientReply, ClientError> = Ok(ClientReply::Done);
const MIB_SECTORS: u64 = 2048;
/// 100 Mbit/s, in bytes per second.
const SLOW_LINK: u64 = 12_500_000;

/// Writes 1 MiB requests as fast as they are admitted, and waits for them. Returns the longest
/// queueing delay of the link in nanoseconds, and the most bytes in flight.
fn stream(w: &mut World, client: usize, requests: u64) -> (u64, u64) {
    let (mut delay, mut in_flight, mut tags) = (0, 0, Vec::new());
    for request in 0..requests {
        w.run_until("admission", |w| w.clients[client].session.accepting());
        tags.push(w.write(client, request % 16 * MIB_SECTORS, MIB_SECTORS, false));
        delay = delay.max(w.uplink_free_at.saturating_sub(w.now));
        in_flight = in_flight.max(w.clients[client].session.stats().in_flight_bytes);
    }
    for tag in tags {
        assert_eq!(w.answer(client, tag), DONE);
    }
    (delay, in_flight)
}

/// Runs for `seconds` while the links to all disks report progress.
fn run_with_progress(w: &mut World, client: usize, seconds: u64) {
    for _ in 0..seconds * 4 {
        w.run_for(ms(250));
        for disk in 0..w.disks.len() {
            let disk = w.disks[disk].id;
            w.feed(client, SessionEvent::ReplicaProgress { disk });
        }
    }
}

fn has_failed_replica(w: &World, client: usize) -> bool {
    let session = &w.clients[client].session;
    let peers = session.parts().replicas.peers();
    session.stats().exclusions > 0 || peers.iter().any(|peer| peer.is_failed())
}

#[test]
fn the_window_opens_on_a_fast_link_and_keeps_the_queue_of_a_slow_one_short() {
    let mut w = World::new(30, 3, 1, 2);
    let c = w.open(|config| config.retained_bytes_max = 1 << 30);
    w.uplink_rate = Some(100 * SLOW_LINK);
    let (_, in_flight) = stream(&mut w, c, 24);
    assert!(in_flight >= 8 << 20, "{in_flight} bytes");

    w.run_for(ms(1_000));
    w.uplink_rate = Some(SLOW_LINK);
    let began = w.now;
    let (delay, _) = stream(&mut w, c, 12);
    assert!(delay < 800 * MS, "{delay} ns");
    let transfer = 3 * (12 << 20) * 1000 * MS / SLOW_LINK;
    assert!(w.now - began < transfer * 11 / 10, "the link stays busy");
    assert!(!has_failed_replica(&w, c));
}

#[test]
fn requests_behind_a_moving_backlog_do_not_time_out() {
    let mut w = World::new(31, 3, 1, 2);
    let c = w.open(|_| {});
    // Other volumes have queued ten seconds of data.
    (w.uplink_rate, w.uplink_free_at) = (Some(SLOW_LINK), w.now + 10_000 * MS);
    let before = (w.connection, w.changes);
    let write = w.write(c, 0, 8, false);
    run_with_progress(&mut w, c, 10);
    assert_eq!(w.answer(c, write), DONE);
    assert_eq!(
        (w.connection, w.changes),
        before,
        "no reconnect or exclusion"
    );
}

#[test]
fn a_replica_fails_when_progress_stops_or_a_request_waits_for_half_a_minute() {
    for (progress_seconds, silence_ms) in [(3, 1_300), (29, 1_010)] {
        let mut w = World::new(32, 3, 1, 2);
        let c = w.open(|_| {});
        w.pause(1, 60_000);
        let write = w.write(c, 0, 8, false);
        run_with_progress(&mut w, c, progress_seconds);
        assert!(!has_failed_replica(&w, c));
        w.run_for(ms(silence_ms));
        assert!(has_failed_replica(&w, c));
        assert_eq!(w.answer(c, write), DONE);
    }
}

/// R6: a replica that does not respond may have been fenced by a newer primary.
#[test]
fn progress_does_not_renew_the_lease() {
    let mut w = World::new(33, 3, 1, 2);
    let c = w.open(|_| {});
    write_done(&mut w, c, 0, 8);
    w.run_for(LEASE);
    w.pause(1, 4_000);
    let read = w.read(c, 0, 8);
    run_with_progress(&mut w, c, 3);
    assert_eq!(w.clients[c].answers.get(&read), None);
    run_with_progress(&mut w, c, 2);
    assert!(w.answer(c, read).is_ok());
    assert!(!has_failed_replica(&w, c));
}

#[test]
fn writes_that_wait_for_an_exclusion_leave_the_window_open() {
    let mut w = World::new(34, 3, 1, 2);
    let c = w.open(|_| {});
    w.metadata_up = false;
    w.pause(1, 60_000);
    let write = w.write(c, 0, 2 * MIB_SECTORS, false);
    assert!(!w.clients[c].session.accepting());
    w.run_for(ms(2_000));
    assert_eq!(w.clients[c].answers.get(&write), None);
    assert!(w.clients[c].session.accepting());
}

fn advise(w: &mut World, client: usize, window: Window) {
    for disk in &w.disks {
        w.clients[client].session.advise(disk.id, window);
    }
}

#[test]
fn an_advised_window_splits_requests_and_keeps_their_order() {
    let mut w = World::new(35, 3, 1, 2);
    let c = w.open(|_| {});
    advise(&mut w, c, Window::at_most(128 << 10));
    let sent = w.clients[c].sent;
    let large = w.write(c, 1, MIB_SECTORS, false);
    assert!(w.clients[c].sent - sent <= 3 * 4, "only the first parts");
    assert!(!w.clients[c].session.accepting());
    w.run_until("admission", |w| w.clients[c].session.accepting());
    let small = w.write(c, MIB_SECTORS - 8, 16, false);
    assert_eq!((w.answer(c, large), w.answer(c, small)), (DONE, DONE));
    assert!(w.clients[c].sent - sent >= 3 * 17);
    let read = w.read(c, 0, MIB_SECTORS + 16);
    assert!(w.answer(c, read).is_ok());
    w.oracle.check_linearizable().unwrap();

    advise(&mut w, c, Window::UNLIMITED);
    let sent = w.clients[c].sent;
    w.write(c, 0, MIB_SECTORS, false);
    assert_eq!(w.clients[c].sent - sent, 3);
}

#[test]
fn the_parts_of_a_write_outlive_a_replica() {
    for seed in 0..8 {
        let mut w = World::new(seed, 3, 1, 2);
        let c = w.open(|_| {});
        advise(&mut w, c, Window::at_most(128 << 10));
        let write = w.write(c, 0, 2 * MIB_SECTORS, seed % 2 == 0);
        w.run_for(ms(seed / 2));
        w.crash_disk(1, 3_600_000);
        assert_eq!(w.answer(c, write), DONE);
        let read = w.read(c, 0, 2 * MIB_SECTORS);
        assert!(w.answer(c, read).is_ok());
        w.oracle.check_linearizable().unwrap();
    }
}
