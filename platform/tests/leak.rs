//! Descriptors and memory are given back: in a process of their own, since they are counted, and one test after the other.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::VecDeque;
use std::io::Write;
use std::net::{Ipv4Addr, TcpStream};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use ashlar_platform::buffer::BufferPool;
use ashlar_platform::reactor::{Event, Reactor, ReactorConfig};

static ALONE: Mutex<()> = Mutex::new(());

fn descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

#[test]
fn no_descriptor_leaks_with_connections_or_reactors() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let round = |with_close: bool| {
        let mut reactor = Reactor::new(ReactorConfig::default()).unwrap();
        let (_, address) = reactor.listen_tcp((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let inside = descriptors();
        let mut events = Vec::new();
        for i in 0..200 {
            let mut peer = TcpStream::connect(address).unwrap();
            peer.write_all(b"hello").unwrap();
            let mut over = false;
            while !over {
                reactor.wait(None, &mut events).unwrap();
                for event in events.drain(..) {
                    match event {
                        Event::Received { conn } if i % 2 == 0 => {
                            reactor.close(conn);
                            over = true;
                        }
                        Event::Received { .. } => drop(std::mem::replace(
                            &mut peer,
                            TcpStream::connect(address).unwrap(),
                        )),
                        Event::Closed { .. } => over = true,
                        _ => {}
                    }
                }
            }
        }
        if with_close {
            // The stragglers: peers that were dropped at the end of their round.
            let deadline = reactor.now().after(Duration::from_secs(120));
            while descriptors() > inside + 2 {
                let step = reactor.now().after(Duration::from_millis(5));
                reactor.wait(Some(step), &mut events).unwrap();
                events.clear();
                assert!(
                    reactor.now() < deadline,
                    "{} descriptors, then {}",
                    inside,
                    descriptors()
                );
            }
        }
    };
    round(true);
    let before = descriptors();
    for _ in 0..5 {
        round(false);
    }
    assert_eq!(descriptors(), before);
}

/// Bytes of memory that the process has now.
fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|l| l.starts_with("VmRSS:")).unwrap();
    let kib: usize = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kib * 1024
}

#[test]
fn large_buffers_leave_no_holes_in_the_heap() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let pool = BufferPool::new(0);
    let mut records: VecDeque<Vec<u8>> = VecDeque::new();
    let before = resident_bytes();
    for round in 0..200 {
        // As write-back does: it holds parts of the log while others write records, which stay until they are home.
        let mut parts = Vec::new();
        for part in 0..24 {
            let mut buffer = pool.take((128 * 1024) << ((part + round) % 4));
            buffer.fill(1);
            parts.push(buffer);
            records.extend((0..200).map(|_| vec![1; 100]));
            let surplus = records.len().saturating_sub(100_000);
            records.drain(..surplus);
        }
    }
    let kept = records.len() * 150;
    let more = resident_bytes().saturating_sub(before + kept);
    assert!(more < 10 << 20, "{} MiB more than is kept", more >> 20);
}
