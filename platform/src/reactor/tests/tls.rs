//! Connections under TLS: two reactors that talk to each other, and peers that do not play along.

use crate::reactor::{TlsEnd, TlsError};
use rustls::pki_types::ServerName;

use super::tls_configs::configs;
use super::*;

fn server_end() -> TlsEnd {
    TlsEnd::Server(configs().0)
}

fn client_end() -> TlsEnd {
    TlsEnd::Client(configs().1, ServerName::try_from("peer").unwrap())
}

/// Starts a handshake that does not time out.
fn secure(reactor: &mut Reactor, conn: ConnId, end: TlsEnd) {
    reactor.secure(conn, end).unwrap();
    postpone_timeouts(reactor);
}

/// Connects, and waits until the connection is secured.
fn connect(reactor: &mut Reactor, address: SocketAddr) -> ConnId {
    let conn = reactor.connect_tcp(address);
    until(reactor, |reactor, event| match event {
        Event::Connected { conn } => {
            secure(reactor, conn, client_end());
            None
        }
        Event::Secured { conn } => {
            assert_eq!(reactor.peer_certificates(conn).len(), 1);
            Some(())
        }
        Event::Closed { error, .. } => panic!("{error:?}"),
        _ => None,
    });
    conn
}

/// Echoes on secured connections until one was closed; its error.
fn echo_secured(reactor: &mut Reactor) -> Option<std::io::Error> {
    until(reactor, |reactor, event| match event {
        Event::Accepted { conn, .. } => {
            secure(reactor, conn, server_end());
            None
        }
        Event::Received { conn } => {
            let bytes = reactor.input(conn).split().freeze();
            reactor.send(conn, bytes);
            None
        }
        Event::Closed { error, .. } => Some(error),
        _ => None,
    })
}

#[test]
fn a_stream_comes_back_whole_also_to_a_peer_that_is_slow_to_read() {
    const LENGTH: usize = 20 << 20;
    let sent = stream(7, LENGTH);
    let mut server = reactor();
    let (_, address) = server.listen_tcp(LOCAL).unwrap();
    let client = thread::spawn(move || {
        let mut reactor = reactor();
        let conn = connect(&mut reactor, address);
        let (mut state, mut at) = (7, 0);
        while at < LENGTH {
            let count = size(&mut state, 300_000).min(LENGTH - at);
            reactor.send(conn, sent.slice(at..at + count));
            at += count;
        }
        // Everything is sent before anything is read: the echo piles up at the server.
        reactor.pause_receive(conn);
        wait_sent(&mut reactor, conn);
        reactor.resume_receive(conn);
        let mut received = BytesMut::new();
        until(&mut reactor, |reactor, event| {
            assert!(!matches!(event, Event::Closed { .. }), "{event:?}");
            received.extend_from_slice(&reactor.input(conn).split());
            (received.len() == LENGTH).then_some(())
        });
        assert!(received == sent);
        reactor.close_after_send(conn);
        // Says farewell first, and waits for the other end.
        let deadline = reactor.now().after(Duration::from_secs(1));
        reactor.wait(Some(deadline), &mut Vec::new()).unwrap();
    });
    let error = echo_secured(&mut server);
    assert!(error.is_none(), "{error:?}");
    client.join().unwrap();
}

#[test]
fn a_large_frame_arrives_in_one_piece_and_aligned() {
    const LENGTH: usize = 100 + (1 << 20);
    let sent = stream(3, LENGTH);
    let mut server = reactor();
    let (_, address) = server.listen_tcp(LOCAL).unwrap();
    let client = thread::spawn(move || {
        let mut reactor = reactor();
        let conn = connect(&mut reactor, address);
        for _ in 0..5 {
            reactor.send(conn, sent.clone());
        }
        until(&mut reactor, |_, event| {
            matches!(event, Event::Closed { .. }).then_some(())
        });
    });
    let mut aligned = 0;
    let mut frames = 0;
    let conn = until(&mut server, |reactor, event| {
        match event {
            Event::Accepted { conn, .. } => secure(reactor, conn, server_end()),
            Event::Received { conn } => {
                while reactor.input(conn).len() >= LENGTH {
                    let frame = reactor.input(conn).split_to(LENGTH);
                    assert!(frame == stream(3, LENGTH));
                    aligned += u32::from((frame.as_ptr() as usize + 100).is_multiple_of(4096));
                    frames += 1;
                    if frames == 5 {
                        return Some(conn);
                    }
                }
                reactor.reserve_aligned(conn, LENGTH, 100);
            }
            _ => {}
        }
        None
    });
    assert!(aligned >= 1, "no frame was aligned");
    server.close(conn);
    server.wait(Some(server.now()), &mut Vec::new()).unwrap();
    client.join().unwrap();
}

#[test]
fn a_peer_that_vanishes_leaves_an_error() {
    let mut server = reactor();
    let (_, address) = server.listen_tcp(LOCAL).unwrap();
    let client = thread::spawn(move || {
        let mut reactor = reactor();
        let conn = connect(&mut reactor, address);
        reactor.send_frame(conn, b"hello", &[]);
        until(&mut reactor, |_, event| {
            matches!(event, Event::Received { .. }).then_some(())
        });
        reactor.close(conn);
        reactor.wait(Some(reactor.now()), &mut Vec::new()).unwrap();
    });
    let error = echo_secured(&mut server).expect("an error");
    // Or a reset, which is one in any case.
    let said = TlsError::of(&error);
    assert!(
        said.is_none_or(|said| *said == TlsError::Truncated),
        "{error:?}"
    );
    client.join().unwrap();
}

#[test]
fn a_peer_without_tls_gets_an_alert_and_the_server_knows_why() {
    let mut server = reactor();
    let (_, address) = server.listen_tcp(LOCAL).unwrap();
    let mut peer = TcpStream::connect(address).unwrap();
    peer.write_all(b"IHAVEOPT and a lot more").unwrap();
    let error = echo_secured(&mut server).expect("an error");
    assert_eq!(TlsError::of(&error), Some(&TlsError::NoTls));
    let mut said = [0; 2];
    peer.read_exact(&mut said).unwrap();
    assert_eq!(said, [21, 3]);
}

#[test]
fn bytes_from_before_tls_are_never_taken_for_bytes_within() {
    let mut server = reactor();
    let (_, address) = server.listen_tcp(LOCAL).unwrap();
    let mut peer = TcpStream::connect(address).unwrap();
    peer.write_all(b"STARTTLS\nDELETE\n").unwrap();
    let conn = until(&mut server, |_, event| match event {
        Event::Received { conn } => Some(conn),
        _ => None,
    });
    let _ = server.input(conn).split_to(9);
    let error = server.secure(conn, server_end()).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    // Without them it may begin, but not twice.
    server.input(conn).clear();
    server.secure(conn, server_end()).unwrap();
    assert!(server.secure(conn, server_end()).is_err());
}

#[test]
fn a_handshake_that_never_ends_is_ended() {
    let mut server = reactor();
    let (_, address) = server.listen_tcp(LOCAL).unwrap();
    let _silent = TcpStream::connect(address).unwrap();
    let conn = until(&mut server, |_, event| match event {
        Event::Accepted { conn, .. } => Some(conn),
        _ => None,
    });
    server.secure(conn, server_end()).unwrap();
    let limit = server.now().after(Duration::from_secs(20));
    assert!(server.first_deadline(None).unwrap() < limit);
    let error = closed(&mut server, conn).expect("an error");
    assert_eq!(TlsError::of(&error), Some(&TlsError::HandshakeTimeout));
}

also_offloaded!(
    a_stream_comes_back_whole_also_to_a_peer_that_is_slow_to_read,
    a_large_frame_arrives_in_one_piece_and_aligned,
    a_peer_that_vanishes_leaves_an_error,
    a_peer_without_tls_gets_an_alert_and_the_server_knows_why,
    bytes_from_before_tls_are_never_taken_for_bytes_within,
);

also_on_epoll!(a_handshake_that_never_ends_is_ended,);
