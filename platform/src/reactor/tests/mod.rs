//! The reactor against real sockets and files; the peers are plain blocking threads or the reactor itself.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::disk::{DiskCommand, DiskFile, DiskOpenError, IoToken, OpenOptions, Persistence};
use crate::reactor::{ConnId, DiskIndex, Event, Reactor, ReactorConfig};
use bytes::{Bytes, BytesMut};
use rustix::net::{AddressFamily, SocketType};
use smallvec::smallvec;

const LOCAL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
/// Only ends a test that hangs.
const PATIENCE: Duration = Duration::from_secs(120);

/// Repeats the named tests in a module, with a back end and a number of I/O threads.
macro_rules! repeat {
    ($module:ident, $epoll:expr, $threads:expr, $($test:ident),*) => {
        mod $module {
            $(#[test]
            fn $test() {
                crate::reactor::tests::ON_EPOLL.set($epoll);
                crate::reactor::tests::IO_THREADS.set($threads);
                super::$test();
            })*
        }
    };
}

/// Runs the named tests on epoll too.
macro_rules! also_on_epoll {
    ($($test:ident),* $(,)?) => {
        crate::reactor::tests::repeat!(on_epoll, true, 0, $($test),*);
    };
}

/// Runs the named tests on both back ends, with and without I/O threads.
macro_rules! also_offloaded {
    ($($test:ident),* $(,)?) => {
        repeat!(offloaded, false, 3, $($test),*);
        repeat!(on_epoll_inline, true, 0, $($test),*);
        repeat!(on_epoll_offloaded, true, 3, $($test),*);
    };
}

pub(super) use {also_on_epoll, repeat};

mod disks;
mod ends;
mod tls;
pub(super) mod tls_configs;

thread_local! {
/// The I/O threads that this test's reactors use for every operation.
pub(super) static IO_THREADS: Cell<usize> = const { Cell::new(0) };
/// Whether this test's reactors use epoll instead of the process's back end.
pub(super) static ON_EPOLL: Cell<bool> = const { Cell::new(false) };
}

fn reactor_with(config: ReactorConfig) -> Reactor {
    if ON_EPOLL.get() {
        return Reactor::on(super::Backend::Epoll, config).unwrap();
    }
    Reactor::new(config).unwrap()
}

pub(super) fn reactor() -> Reactor {
    let config = ReactorConfig {
        // This timeout also ends a connection whose peer stalls with a full receive buffer.
        tcp_user_timeout: PATIENCE,
        ..ReactorConfig::default()
    };
    let mut reactor = reactor_with(config);
    reactor.ring.force_offload(IO_THREADS.get());
    reactor
}

/// Keeps the running linger and handshake timeouts from expiring while a thread stalls.
fn postpone_timeouts(reactor: &mut Reactor) {
    let later = reactor.now().after(2 * PATIENCE);
    for (deadline, _) in reactor.lingering.iter_mut().chain(&mut reactor.securing) {
        *deadline = later;
    }
}

/// Binds a port without listening, so that the kernel assigns it to no other test.
fn reserve_port() -> (OwnedFd, SocketAddr) {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    rustix::net::sockopt::set_socket_reuseaddr(&socket, true).unwrap();
    rustix::net::bind(&socket, &LOCAL).unwrap();
    let address = rustix::net::getsockname(&socket).unwrap();
    (socket, address.try_into().unwrap())
}

/// Waits until `wanted` picks an event; other events are dropped.
fn until<T>(reactor: &mut Reactor, mut wanted: impl FnMut(&mut Reactor, Event) -> Option<T>) -> T {
    let deadline = reactor.now().after(PATIENCE);
    let mut events = Vec::new();
    loop {
        reactor.wait(Some(deadline), &mut events).unwrap();
        assert!(reactor.now() < deadline, "nothing happened in time");
        let mut found = None;
        for event in events.drain(..) {
            let picked = wanted(reactor, event);
            found = found.or(picked);
        }
        if let Some(found) = found {
            return found;
        }
    }
}

fn closed(reactor: &mut Reactor, conn: ConnId) -> Option<std::io::Error> {
    until(reactor, |_, event| match event {
        Event::Closed { conn: c, error } if c == conn => Some(error),
        _ => None,
    })
}

/// Waits until the kernel has taken all that was queued.
fn wait_sent(reactor: &mut Reactor, conn: ConnId) {
    if !reactor.is_sent(conn) {
        until(reactor, |_, event| {
            matches!(event, Event::Sent { conn: c } if c == conn).then_some(())
        });
    }
}

/// Deterministic bytes of a stream at a position.
fn pattern(seed: u64, position: usize) -> u8 {
    let mixed = (seed ^ position as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed >> 32) as u8
}

fn stream(seed: u64, length: usize) -> Bytes {
    (0..length)
        .map(|position| pattern(seed, position))
        .collect()
}

/// Sizes that look random, from 1 to `max`.
fn size(state: &mut u64, max: usize) -> usize {
    *state = state
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1_442_695_040_888_963_407);
    (*state >> 33) as usize % max + 1
}

/// Echoes everything until `connections` were closed by their peers.
fn echo(reactor: &mut Reactor, connections: usize) {
    let mut over = 0;
    until(reactor, |reactor, event| {
        match event {
            Event::Received { conn } => {
                let bytes = reactor.input(conn).split().freeze();
                reactor.send(conn, bytes);
            }
            Event::Closed { error, .. } => {
                assert!(error.is_none(), "{error:?}");
                over += 1;
            }
            _ => {}
        }
        (over == connections).then_some(())
    });
}

/// Sends a stream in random pieces, reads its echo, compares.
fn check_echo(
    mut socket: impl Read + Write,
    mut half: impl Write + Send + 'static,
    seed: u64,
    length: usize,
) {
    let sent = stream(seed, length);
    let expected = sent.clone();
    let writer = thread::spawn(move || {
        let (mut state, mut at) = (seed, 0);
        while at < sent.len() {
            let count = size(&mut state, 300_000).min(sent.len() - at);
            half.write_all(&sent[at..at + count]).unwrap();
            at += count;
        }
    });
    let mut received = vec![0; length];
    socket.read_exact(&mut received).unwrap();
    writer.join().unwrap();
    assert!(received == expected, "the echo of stream {seed} differs");
}

#[test]
fn echoes_many_tcp_connections() {
    const CONNECTIONS: usize = 40;
    let mut reactor = reactor();
    let (_, address) = reactor.listen_tcp(LOCAL).unwrap();
    let clients: Vec<_> = (0..CONNECTIONS)
        .map(|seed| {
            thread::spawn(move || {
                let socket = TcpStream::connect(address).unwrap();
                let half = socket.try_clone().unwrap();
                check_echo(socket, half, seed as u64, 40_000 * (seed + 1));
            })
        })
        .collect();
    echo(&mut reactor, CONNECTIONS);
    clients
        .into_iter()
        .for_each(|client| client.join().unwrap());
}

#[test]
fn echoes_unix_connections_and_replaces_a_stale_socket_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    drop(UnixListener::bind(&path).unwrap());
    let mut reactor = reactor();
    reactor.listen_unix(&path).unwrap();
    let again = reactor.listen_unix(&path);
    assert_eq!(again.unwrap_err().kind(), std::io::ErrorKind::AddrInUse);
    let clients: Vec<_> = (0..8)
        .map(|seed| {
            let path = path.clone();
            thread::spawn(move || {
                let socket = UnixStream::connect(path).unwrap();
                let half = socket.try_clone().unwrap();
                check_echo(socket, half, seed, 5_000_000);
            })
        })
        .collect();
    // The probe of the second listener was accepted and closed as well.
    echo(&mut reactor, 9);
    clients
        .into_iter()
        .for_each(|client| client.join().unwrap());
}

/// Frames of a length prefix and data, both ways between two connections of one reactor; each frame is
/// kept until the end, so that an overwritten buffer shows.
#[test]
fn frames_of_all_sizes_arrive_in_one_piece_and_stay_unchanged() {
    const FRAMES: usize = 400;
    let mut reactor = reactor();
    let (_, address) = reactor.listen_tcp(LOCAL).unwrap();
    let client = reactor.connect_tcp(address);
    let mut state = 1;
    let sizes: Vec<usize> = (0..FRAMES)
        .map(|i| size(&mut state, if i % 10 == 0 { 3_000_000 } else { 40_000 }))
        .collect();
    for (i, &size) in sizes.iter().enumerate() {
        let header = (size as u32).to_le_bytes();
        reactor.send_frame(client, &header, &[stream(i as u64, size)]);
    }
    let mut frames = Vec::new();
    until(&mut reactor, |reactor, event| {
        let Event::Received { conn } = event else {
            return None;
        };
        loop {
            let input = reactor.input(conn);
            let Some(header) = input.first_chunk::<4>() else {
                break;
            };
            let total = u32::from_le_bytes(*header) as usize + 4;
            if input.len() < total {
                reactor.reserve(conn, total);
                break;
            }
            frames.push(input.split_to(total).freeze());
        }
        (frames.len() == FRAMES).then_some(())
    });
    for (i, frame) in frames.iter().enumerate() {
        assert_eq!(frame.len(), sizes[i] + 4);
        assert!(
            frame[4..] == stream(i as u64, sizes[i]),
            "frame {i} differs"
        );
    }
    // One I/O thread may report the last receive before another reports the send.
    wait_sent(&mut reactor, client);
    assert_eq!(reactor.send_queued_bytes(client), 0);
}

#[test]
fn a_consumer_may_do_anything_to_its_input() {
    let mut reactor = reactor();
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let conn = reactor.adopt(OwnedFd::from(ours)).unwrap();
    let sent = stream(3, 3_000_000);
    let expected = sent.clone();
    let writer = thread::spawn(move || {
        sent.chunks(7777)
            .for_each(|chunk| theirs.write_all(chunk).unwrap());
        theirs
    });
    let (mut all, mut turn) = (Vec::new(), 0);
    until(&mut reactor, |reactor, event| {
        let Event::Received { conn } = event else {
            return None;
        };
        let input = reactor.input(conn);
        turn += 1;
        match turn % 5 {
            0 => input.reserve(500_000),
            1 => {
                let tail = input.split_off(input.len() / 2);
                all.extend_from_slice(input);
                *input = tail;
            }
            2 => {
                let taken = std::mem::replace(input, BytesMut::with_capacity(10));
                all.extend_from_slice(&taken);
            }
            3 => {
                all.extend_from_slice(input);
                input.clear();
                input.extend_from_slice(&[1; 100]);
                input.truncate(0);
            }
            _ => {}
        }
        (all.len() + reactor.input(conn).len() == expected.len()).then_some(())
    });
    all.extend_from_slice(reactor.input(conn));
    assert!(all == expected);
    drop(writer.join().unwrap());
    assert!(closed(&mut reactor, conn).is_none());
}

#[test]
fn partial_sends_continue_and_the_queue_is_counted() {
    let mut reactor = reactor();
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let conn = reactor.adopt(OwnedFd::from(ours)).unwrap();
    let data = stream(9, 8_000_000);
    // More buffers than one send carries, of all sizes; the peer reads nothing yet.
    let (mut at, mut state) = (0, 5);
    while at < data.len() {
        let count = size(&mut state, 20_000).min(data.len() - at);
        reactor.send(conn, data.slice(at..at + count));
        at += count;
    }
    assert_eq!(reactor.send_queued_bytes(conn), data.len());
    let deadline = reactor.now().after(Duration::from_millis(50));
    let mut events = Vec::new();
    reactor.wait(Some(deadline), &mut events).unwrap();
    assert!(events.is_empty(), "{events:?}");
    let reader = thread::spawn(move || {
        let mut received = vec![0; 8_000_000];
        theirs.read_exact(&mut received).unwrap();
        (received, theirs)
    });
    wait_sent(&mut reactor, conn);
    assert_eq!(reactor.send_queued_bytes(conn), 0);
    assert!(reader.join().unwrap().0 == data);
}

#[test]
fn a_send_ends_no_wait_but_that_of_who_asked() {
    let mut reactor = reactor();
    let (ours, _theirs) = UnixStream::pair().unwrap();
    let conn = reactor.adopt(OwnedFd::from(ours)).unwrap();
    for asks in [true, false] {
        reactor.send(conn, Bytes::from_static(b"hello"));
        if asks {
            assert!(!reactor.is_sent(conn));
        }
        let (mut events, deadline) = (Vec::new(), reactor.now().after(Duration::from_millis(20)));
        reactor.wait(Some(deadline), &mut events).unwrap();
        assert_eq!(events.len(), usize::from(asks), "{events:?}");
        assert!(reactor.is_sent(conn));
    }
}

#[test]
fn a_connection_is_reported_before_what_was_sent_on_it() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let _listener = UnixListener::bind(&path).unwrap();
    let mut reactor = reactor();
    let conn = reactor.connect_unix(&path);
    reactor.send_frame(conn, b"hello", &[]);
    assert!(!reactor.is_sent(conn));
    let (mut events, deadline) = (Vec::new(), reactor.now().after(PATIENCE));
    reactor.wait(Some(deadline), &mut events).unwrap();
    assert!(
        matches!(events[..], [Event::Connected { .. }, Event::Sent { .. }]),
        "{events:?}"
    );
}

#[test]
fn a_released_socket_carries_on_elsewhere_without_a_byte_lost() {
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let mut socket = OwnedFd::from(ours);
    let mut received = Bytes::new();
    let sent = stream(21, 5_000_000);
    let expected = sent.clone();
    let writer = thread::spawn(move || {
        for chunk in sent.chunks(9_001) {
            theirs.write_all(chunk).unwrap();
        }
        let mut replies = vec![0; 30 * 4];
        theirs.read_exact(&mut replies).unwrap();
        // The socket stays open: an EOF could overtake the last release.
        (replies, theirs)
    });
    let mut all = Vec::new();
    for turn in 0..30_u32 {
        let mut reactor = reactor();
        let conn = reactor.adopt_with(socket, &received).unwrap();
        let goal = expected.len() * (turn as usize + 1) / 30;
        until(&mut reactor, |reactor, event| {
            let Event::Received { conn } = event else {
                return None;
            };
            let input = reactor.input(conn);
            // Something is left behind each time, for the next owner.
            let used = input.len().min(expected.len() - all.len()).min(50_000);
            all.extend_from_slice(&input.split_to(used));
            let more = !input.is_empty();
            if more && all.len() < goal {
                reactor.pause_receive(conn);
                reactor.resume_receive(conn);
            }
            (all.len() >= goal).then_some(())
        });
        reactor.send(conn, Bytes::copy_from_slice(&turn.to_le_bytes()));
        reactor.release(conn);
        (socket, received) = until(&mut reactor, |_, event| match event {
            Event::Released {
                socket, received, ..
            } => Some((socket, received)),
            other => {
                assert!(!matches!(other, Event::Closed { .. }), "{other:?}");
                None
            }
        });
    }
    assert!(all == expected && received.is_empty());
    let replies: Vec<u8> = (0..30_u32).flat_map(u32::to_le_bytes).collect();
    assert_eq!(writer.join().unwrap().0, replies);
}

#[test]
fn wait_ends_at_its_deadline_and_not_before() {
    let mut reactor = reactor();
    let mut events = Vec::new();
    for milliseconds in [0, 1, 30] {
        let deadline = reactor.now().after(Duration::from_millis(milliseconds));
        reactor.wait(Some(deadline), &mut events).unwrap();
        assert!(reactor.now() >= deadline && events.is_empty());
    }
}

#[test]
fn wakes_from_other_threads_are_never_lost() {
    const MESSAGES: usize = 20_000;
    let mut reactor = reactor();
    let (sender, receiver) = mpsc::channel();
    for _ in 0..2 {
        let (sender, waker) = (sender.clone(), reactor.waker());
        thread::spawn(move || {
            for i in 0..MESSAGES {
                sender.send(i).unwrap();
                waker.wake();
                if i % 1000 == 0 {
                    thread::yield_now();
                }
            }
        });
    }
    let mut count = 0;
    until(&mut reactor, |_, event| {
        assert!(matches!(event, Event::Woken));
        count += receiver.try_iter().count();
        (count == 2 * MESSAGES).then_some(())
    });
}

#[test]
fn a_reactor_can_be_dropped_with_everything_in_flight() {
    let directory = tempfile::tempdir().unwrap();
    for _ in 0..5 {
        let mut reactor = reactor();
        let (_, address) = reactor.listen_tcp(LOCAL).unwrap();
        let conn = reactor.connect_tcp(address);
        // The first attempt fills the backlog, so the second stays in flight.
        let (full, full_address) = reserve_port();
        rustix::net::listen(&full, 0).unwrap();
        reactor.connect_tcp(full_address);
        reactor.connect_tcp(full_address);
        let (ours, theirs) = UnixStream::pair().unwrap();
        let stuck = reactor.adopt(OwnedFd::from(ours)).unwrap();
        reactor.send(stuck, stream(1, 5_000_000));
        let path = directory.path().join("disk");
        let file = DiskFile::create(
            &path,
            8 << 20,
            OpenOptions {
                direct: false,
                ..OpenOptions::default()
            },
        );
        let disk = reactor.add_disk(file.unwrap());
        let (mut events, deadline) = (Vec::new(), reactor.now().after(Duration::from_millis(5)));
        reactor.wait(Some(deadline), &mut events).unwrap();
        for i in 0..64 {
            let data = smallvec![Bytes::from(vec![1; 65536])];
            reactor.disk(
                disk,
                DiskCommand::Write {
                    until: Persistence::Device,
                    token: IoToken(i),
                    offset: i * 65536,
                    data,
                },
            );
            reactor.disk(
                disk,
                DiskCommand::Read {
                    token: IoToken(i),
                    offset: i * 65536,
                    length: 65536,
                },
            );
        }
        reactor.send(conn, stream(2, 3_000_000));
        let now = reactor.now();
        reactor.wait(Some(now), &mut events).unwrap();
        drop(reactor);
        drop(theirs);
        std::fs::remove_file(path).unwrap();
    }
}

#[test]
fn connections_beyond_the_limit_wait_to_be_accepted() {
    let config = ReactorConfig {
        connections_max: 2,
        ..ReactorConfig::default()
    };
    let mut reactor = reactor_with(config);
    let (_, address) = reactor.listen_tcp(LOCAL).unwrap();
    let clients: Vec<_> = (0..3)
        .map(|_| TcpStream::connect(address).unwrap())
        .collect();
    let mut accepted = Vec::new();
    until(&mut reactor, |_, event| {
        if let Event::Accepted { conn, .. } = event {
            accepted.push(conn);
        }
        (accepted.len() == 2).then_some(())
    });
    let (mut events, deadline) = (Vec::new(), reactor.now().after(Duration::from_millis(20)));
    reactor.wait(Some(deadline), &mut events).unwrap();
    assert!(events.is_empty(), "{events:?}");
    let refused = reactor.connect_tcp(address);
    assert!(closed(&mut reactor, refused).is_some());
    reactor.close(accepted[0]);
    until(&mut reactor, |_, event| {
        matches!(event, Event::Accepted { .. }).then_some(())
    });
    drop(clients);
}

#[test]
fn a_closed_listener_accepts_nothing() {
    let mut reactor = reactor();
    let (_port, address) = reserve_port();
    let (listener, _) = reactor.listen_tcp(address).unwrap();
    let (mut events, deadline) = (Vec::new(), reactor.now().after(Duration::from_millis(1)));
    reactor.wait(Some(deadline), &mut events).unwrap();
    reactor.close_listener(listener);
    reactor.close_listener(listener);
    let patience = reactor.now().after(PATIENCE);
    loop {
        let deadline = reactor.now().after(Duration::from_millis(1));
        reactor.wait(Some(deadline), &mut events).unwrap();
        assert!(reactor.now() < patience && events.is_empty(), "{events:?}");
        if TcpStream::connect(address).is_err() {
            break;
        }
    }
}

also_offloaded!(
    echoes_many_tcp_connections,
    echoes_unix_connections_and_replaces_a_stale_socket_file,
    frames_of_all_sizes_arrive_in_one_piece_and_stay_unchanged,
    a_consumer_may_do_anything_to_its_input,
    partial_sends_continue_and_the_queue_is_counted,
    a_released_socket_carries_on_elsewhere_without_a_byte_lost,
    wakes_from_other_threads_are_never_lost,
    a_reactor_can_be_dropped_with_everything_in_flight,
);

also_on_epoll!(
    a_send_ends_no_wait_but_that_of_who_asked,
    a_connection_is_reported_before_what_was_sent_on_it,
    wait_ends_at_its_deadline_and_not_before,
    connections_beyond_the_limit_wait_to_be_accepted,
    a_closed_listener_accepts_nothing,
);
