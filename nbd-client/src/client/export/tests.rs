//! Tests of request admission in an export, on a manual clock.

use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use ashlar_platform::reactor::{Event, PeerSigns, ReactorConfig};
use ashlar_proto::rpc::metadata as pb;

use super::memory::REPLY_BYTES_MAX;
use super::*;
use crate::client::worker::handle::reactor_config;
use crate::engine::{ReadSegment, ReadSegments, SessionStats};

const START: Time = Time(5_000_000_000);
const READ: u16 = 0;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;
const FLUSH: u16 = 3;
const MIB: u32 = 1 << 20;
/// Requests that the engine accepts until it is told of a tick.
const ROOM: u64 = 2000;

/// Counts what it is given, and answers nothing but perhaps reads. What it was given since the last tick it calls bytes in flight.
#[derive(Default)]
struct Counting {
    stats: SessionStats,
    answers_reads: bool,
}

impl VolumeEngine for Counting {
    fn step(&mut self, _: Time, event: SessionEvent, out: &mut Vec<SessionCommand>) {
        match event {
            SessionEvent::Client(request) => {
                self.stats.in_flight_bytes += 1;
                match request.op {
                    ClientOp::Read { length, .. } => {
                        self.stats.reads += 1;
                        let data = ReadSegments::from_iter([ReadSegment::Zeroes(length)]);
                        let answer = SessionCommand::Reply {
                            tag: request.tag,
                            result: Ok(ClientReply::Data(data)),
                        };
                        out.extend(self.answers_reads.then_some(answer));
                    }
                    ClientOp::Flush => self.stats.flushes += 1,
                    _ => self.stats.writes += 1,
                }
            }
            SessionEvent::Tick => self.stats.in_flight_bytes = 0,
            _ => {}
        }
    }

    fn next_deadline(&self) -> Option<Time> {
        None
    }

    fn accepting(&self) -> bool {
        self.stats.in_flight_bytes < ROOM
    }

    fn stats(&self) -> SessionStats {
        self.stats
    }
}

struct Fixture {
    reactor: Reactor,
    export: Export,
    conn: ConnId,
    client: UnixStream,
}

fn request(kind: u16, length: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.extend(0x2560_9513_u32.to_be_bytes());
    bytes.extend([0, 0]);
    bytes.extend(kind.to_be_bytes());
    bytes.extend([0; 16]);
    bytes.extend(length.to_be_bytes());
    if kind == WRITE {
        bytes.resize(bytes.len() + length as usize, 7);
    }
    bytes
}

/// An export whose only client has sent these requests, of 512 bytes each.
fn fixture(kinds: &[u16]) -> Fixture {
    let mut reactor = Reactor::new(ReactorConfig::default()).unwrap();
    let (ours, client) = UnixStream::pair().unwrap();
    let mut sent = Vec::new();
    for kind in kinds {
        let length = if matches!(*kind, READ | WRITE) {
            512
        } else {
            0
        };
        sent.extend(request(*kind, length));
    }
    let conn = reactor.adopt_with(ours.into(), &sent).unwrap();
    let setup = VolumeSetup {
        index: 0,
        volume: VolumeId::generate(),
        name: "v".into(),
        endpoint: Endpoint::Given,
        read_only: false,
        share: None,
        loss_note: None,
        engine: Box::new(Counting::default()),
    };
    let mut export = Export::new(setup, None);
    export.start_serving(START, 1 << 20, &mut reactor);
    export.adopt(conn, nbd::Negotiated::default());
    Fixture {
        reactor,
        export,
        conn,
        client,
    }
}

impl Fixture {
    /// Another client, which has sent this.
    fn connect(&mut self, sent: &[u8]) -> (ConnId, UnixStream) {
        let (ours, client) = UnixStream::pair().unwrap();
        let conn = self.reactor.adopt_with(ours.into(), sent).unwrap();
        self.export.adopt(conn, nbd::Negotiated::default());
        (conn, client)
    }

    /// Takes what a client has sent, and gives everybody what the engine has answered.
    fn serve(&mut self, conn: ConnId) {
        self.export.pump(START, conn, &mut self.reactor);
        while !self.export.commands.is_empty() || self.export.has_postponed() {
            for command in std::mem::take(&mut self.export.commands) {
                if let SessionCommand::Reply { tag, result } = command {
                    self.export.reply(START, tag, result);
                }
            }
            self.export.resume_postponed(START, &mut self.reactor);
            self.at(0);
            self.export.flush(&mut self.reactor);
            self.export.count_memory(&self.reactor);
        }
    }

    /// Metadata tell other limits.
    fn limit(&mut self, revision: u64, write_iops: u64) {
        let limits = pb::Limits {
            write_iops,
            ..Default::default()
        };
        self.limits(revision, limits);
    }

    fn limits(&mut self, revision: u64, limits: pb::Limits) {
        let volume = pb::Volume {
            volume_id: self.export.volume.to_vec(),
            groups: vec![pb::Group::default()],
            revision,
            limits: Some(limits),
            ..Default::default()
        };
        let view = VolumeView::from_messages(&volume, &[]).unwrap();
        let event = SessionEvent::ConfigChanged(Box::new(view));
        self.export.step(START, event);
    }

    fn pump(&mut self) {
        self.export.pump(START, self.conn, &mut self.reactor);
    }

    fn at(&mut self, ms: u64) {
        let now = START.after(Duration::from_millis(ms));
        self.export.pump_stalled(now, &mut self.reactor);
    }

    /// Reads, writes and flushes that the engine has.
    fn given(&self) -> [u64; 3] {
        let stats = self.export.engine().stats();
        [stats.reads, stats.writes, stats.flushes]
    }
}

#[test]
fn a_turn_takes_a_bounded_number_of_requests_off_a_connection() {
    let mut f = fixture(&[READ; 150]);
    f.pump();
    assert_eq!(f.given()[0], u64::from(BATCH_MAX));
    // More has come in: it has to wait for its turn, too.
    f.pump();
    assert_eq!(f.given()[0], u64::from(BATCH_MAX));
    for all in [128, 150] {
        assert!(f.export.has_postponed());
        f.export.resume_postponed(START, &mut f.reactor);
        assert_eq!(f.given()[0], all);
    }
    assert!(!f.export.has_postponed());
}

/// It may have nothing else to say meanwhile.
#[test]
fn a_client_goes_on_when_it_has_taken_its_replies() {
    const LENGTH: usize = REPLY_BYTES_MAX as usize;
    let mut f = fixture(&[READ]);
    f.reactor.send(f.conn, vec![0_u8; LENGTH].into());
    f.pump();
    assert_eq!(f.given()[0], 0);
    let mut client = f.client.try_clone().unwrap();
    let reader = std::thread::spawn(move || client.read_exact(&mut vec![0; LENGTH]));
    let deadline = f.reactor.now().after(Duration::from_secs(20));
    let mut events = Vec::new();
    while !events.iter().any(|e| matches!(e, Event::Sent { .. })) {
        f.reactor.wait(Some(deadline), &mut events).unwrap();
        assert!(f.reactor.now() < deadline, "nobody was told");
    }
    reader.join().unwrap().unwrap();
    f.at(0);
    assert_eq!(f.given()[0], 1);
}

#[test]
fn clients_that_take_no_replies_hold_up_themselves_alone() {
    let mut f = fixture(&[]);
    f.export.engine = Box::new(Counting {
        answers_reads: true,
        ..Counting::default()
    });
    let reads = request(READ, MIB).repeat(20);
    let mut stuck = Vec::new();
    for _ in 0..20 {
        let client = f.connect(&reads);
        f.serve(client.0);
        stuck.push(client);
    }
    // Four of them have all that there is beside what each has of its own.
    assert_eq!(f.given()[0], 4 * 8 + 16);
    let (other, _client) = f.connect(&[request(READ, 512), request(FLUSH, 0)].concat());
    f.serve(other);
    assert_eq!(f.given(), [4 * 8 + 16 + 1, 0, 1]);
    // Who leaves makes room.
    for (conn, _) in stuck.drain(..4) {
        f.export.closed(conn);
    }
    f.export.count_memory(&f.reactor);
    let (other, _client) = f.connect(&reads);
    f.serve(other);
    assert!(f.given()[0] > 4 * 8 + 16 + 1 + 1);
}

#[test]
fn reads_that_a_limit_lets_go_wait_for_a_client_that_takes_no_replies() {
    let mut f = fixture(&[]);
    let one = pb::Limits {
        read_iops: 1,
        ..Default::default()
    };
    f.limits(1, one);
    let (conn, _client) = f.connect(&request(READ, MIB).repeat(20));
    f.export.pump(START, conn, &mut f.reactor);
    assert_eq!(f.given()[0], 2, "the burst, and one in advance");
    f.limit(2, 0);
    f.at(0);
    assert_eq!(f.given()[0], 8);
    assert_eq!(f.export.requests.len(), 20);
}

#[test]
fn long_replies_in_one_piece_are_gathered_for_one_client_at_a_time() {
    let mut f = fixture(&[]);
    f.export.info.size_bytes = 64 << 20;
    let read = request(READ, 32 * MIB);
    let (first, second) = (f.connect(&read), f.connect(&read));
    for (conn, _) in [&first, &second] {
        f.export.pump(START, *conn, &mut f.reactor);
    }
    assert_eq!(f.given()[0], 32, "parts of the first");
    f.export.closed(first.0);
    f.at(0);
    assert_eq!(f.given()[0], 64);
}

#[test]
fn who_does_not_finish_its_handshake_makes_room_for_others() {
    let mut f = fixture(&[]);
    let mut silent = Vec::new();
    for _ in 0..=PEERS_MAX {
        let (ours, client) = UnixStream::pair().unwrap();
        let conn = f.reactor.adopt(ours.into()).unwrap();
        assert!(f.export.accept(START, conn, &mut f.reactor));
        silent.push((conn, client));
    }
    assert_eq!(f.export.gone, [silent[0].0, silent[1].0]);
    assert!(f.export.peers.contains_key(&f.conn), "it has finished it");
}

/// What lies in its connection may have been sent again on the other one, and overwritten since.
#[test]
fn who_was_cut_off_is_ended_once_another_client_is_used_unless_nothing_old_can_come() {
    let signs = |seconds, confirmed| PeerSigns {
        silent: Duration::from_secs(seconds),
        sent: 100,
        confirmed,
    };
    for (confirmed, seconds, stalled, stays) in [
        // It had that before, perhaps.
        (100, 2, false, false),
        (101, 2, false, true),
        (100, 180, false, true),
        (100, 180, true, false),
    ] {
        let mut f = fixture(&[WRITE]);
        let partitions = &mut f.export.partitions;
        partitions.judge(START, f.conn, signs(60, 50), false);
        f.pump();
        assert_eq!(f.given()[1], 1, "nobody else was there");
        let later = START.after(Duration::from_secs(seconds));
        let partitions = &mut f.export.partitions;
        partitions.judge(later, f.conn, signs(0, confirmed), stalled);
        let (other, _client) = f.connect(&request(READ, 512));
        f.export.pump(START, other, &mut f.reactor);
        assert_eq!(f.export.peers.contains_key(&f.conn), stays);
    }
}

#[test]
fn connections_that_were_cut_off_together_both_continue_unless_they_may_be_the_kernels() {
    let signs = |seconds| ashlar_platform::reactor::PeerSigns {
        silent: Duration::from_secs(seconds),
        sent: 100,
        confirmed: 50,
    };
    for (other_silent, is_structured, stays) in
        [(7, true, true), (0, true, false), (7, false, false)]
    {
        let mut f = fixture(&[]);
        let (other, _client) = f.connect(&request(READ, 512));
        let all = [
            (f.conn, signs(12), false, is_structured),
            (other, signs(other_silent), false, is_structured),
        ];
        f.export.partitions.judge_all(START, &all);
        f.export.pump(START, other, &mut f.reactor);
        assert_eq!(f.export.peers.contains_key(&f.conn), stays);
    }
}

/// What is kept of a write keeps the buffer that it came in.
#[test]
fn two_writes_of_128_kib_share_a_receive_buffer() {
    const LENGTH: u32 = 128 * 1024;
    let mut reactor = Reactor::new(reactor_config()).unwrap();
    let (ours, mut client) = UnixStream::pair().unwrap();
    let conn = reactor.adopt(ours.into()).unwrap();
    let sender = std::thread::spawn(move || {
        let two = [request(WRITE, LENGTH), request(WRITE, LENGTH)].concat();
        client.write_all(&two).unwrap();
        client
    });
    let info = nbd::Export {
        name: "v".into(),
        description: String::new(),
        size_bytes: 1 << 20,
        read_only: false,
    };
    let mut protocol = nbd::Connection::transmission(nbd::Negotiated::default());
    let (mut kept, mut events) = (Vec::new(), Vec::new());
    while kept.len() < 2 {
        reactor.wait(None, &mut events).unwrap();
        events.clear();
        let input = reactor.input(conn);
        while let Some(Incoming::Request(request)) = protocol.receive(input, &info).unwrap() {
            if let Command::Write { data, .. } = request.command {
                kept.push(data);
            }
        }
        if protocol.wanted() > RESERVE_ABOVE {
            reactor.reserve(conn, protocol.wanted());
        }
    }
    sender.join().unwrap();
    let start = |at: usize| kept[at].as_ptr() as usize;
    assert_eq!(start(1).wrapping_sub(start(0)), 28 + LENGTH as usize);
}

#[test]
fn only_what_is_limited_waits() {
    let mut f = fixture(&[WRITE, WRITE, WRITE, WRITE, FLUSH, READ]);
    f.limit(1, 1);
    f.pump();
    assert_eq!(
        f.given(),
        [1, 2, 1],
        "the burst, one in advance, the others"
    );
    assert_eq!(f.export.requests.len(), 6);
    let due = START.after(Duration::from_secs(1));
    assert_eq!(f.export.next_deadline(), Some(due));
    f.at(999);
    assert_eq!(f.given()[1], 2);
    f.at(1000);
    assert_eq!(f.given()[1], 3);
    f.at(2000);
    assert_eq!(f.given()[1], 4);
    assert_eq!(f.export.next_deadline(), None);
}

#[test]
fn writes_that_wait_for_a_limit_hold_up_only_what_follows_them_on_their_connection() {
    let mut f = fixture(&[]);
    f.limit(1, 1);
    let writes = request(WRITE, MIB).repeat(2 + 9);
    let (writer, _writes) = f.connect(&[writes, request(FLUSH, 0)].concat());
    f.export.pump(START, writer, &mut f.reactor);
    assert_eq!(f.export.requests.len(), 2 + 8, "the last is not taken in");
    let (other, _others) = f.connect(&[request(READ, 512), request(FLUSH, 0)].concat());
    f.export.pump(START, other, &mut f.reactor);
    assert_eq!([f.given()[0], f.given()[2]], [1, 1]);
    f.at(1000);
    assert_eq!(f.given()[2], 2);
}

#[test]
fn other_limits_count_at_once_and_without_any_nothing_waits() {
    let mut f = fixture(&[WRITE; 20]);
    f.limit(1, 1);
    f.pump();
    f.limit(2, 10);
    f.at(500);
    assert_eq!(f.given()[1], 2 + 5);
    // An older view comes late.
    f.limit(1, 1);
    f.at(600);
    assert_eq!(f.given()[1], 2 + 6);
    f.limit(3, 0);
    f.at(600);
    assert_eq!(f.given()[1], 20);
    assert!(f.export.limiter.is_none());
}

#[test]
fn clients_that_share_a_volume_have_its_limits_together() {
    let mut f = fixture(&[WRITE; 20]);
    f.limit(1, 10);
    assert!(!f.export.divide_limits(START, 5), "nobody asked yet");
    f.pump();
    assert_eq!(f.given()[1], 2 + 1, "the burst, and one in advance");
    f.at(1000);
    assert_eq!(f.given()[1], 2 + 1 + 2);
    // The others rest.
    let later = START.after(Duration::from_secs(1));
    assert!(f.export.divide_limits(later, 1));
    f.at(2000);
    assert_eq!(f.given()[1], 2 + 1 + 2 + 10);
}

#[test]
fn nobody_waits_for_a_connection_that_is_gone() {
    let mut f = fixture(&[WRITE; 5]);
    f.limit(1, 1);
    f.pump();
    assert_eq!(f.export.requests.len(), 5);
    f.export.closed(f.conn);
    assert_eq!(f.export.requests.len(), 2, "those that the engine has");
    f.at(10_000);
    assert_eq!(f.given()[1], 2);
}

/// `blkdiscard -z` asks for 4 GiB of zeroes that stay allocated.
#[test]
fn what_a_limit_held_back_goes_on_in_parts_as_the_engine_accepts_them() {
    for gone in [false, true] {
        let mut f = fixture(&[WRITE, WRITE]);
        f.limit(1, 1);
        f.pump();
        let zeroes = nbd::Request {
            cookie: 1,
            style: nbd::ReplyStyle::Simple,
            command: Command::WriteZeroes {
                offset: 0,
                length: 3000 << 20,
                fua: false,
                no_hole: true,
            },
        };
        f.export.begin(START, f.conn, zeroes);
        assert_eq!(f.given()[1], 2);
        f.at(1000);
        assert_eq!(f.given()[1], ROOM);
        if gone {
            f.export.closed(f.conn);
        }
        let rest = if gone { ROOM } else { 2 + 3000 };
        for _ in 0..2 {
            f.export.step(START, SessionEvent::Tick);
            f.at(1000);
        }
        assert_eq!(f.given()[1], rest);
    }
}

#[test]
fn connections_are_given_back_when_nothing_is_under_way_of_one_that_is_gone_either() {
    let mut f = fixture(&[WRITE]);
    f.pump();
    f.export.closed(f.conn);
    let (reply, mut given_back) = tokio::sync::oneshot::channel();
    f.export.release(reply, &mut f.reactor);
    assert!(given_back.try_recv().is_err(), "the engine has a write");
    f.export.reply(START, 0, Ok(ClientReply::Done));
    assert!(given_back.try_recv().is_ok());
}

/// The kernel ends a connection on which an answer is late, and sends everything again on another one.
#[test]
fn what_lies_in_a_connection_that_was_given_up_is_not_begun() {
    let mut f = fixture(&[WRITE; 150]);
    f.pump();
    f.client.shutdown(Shutdown::Both).unwrap();
    let late = START.after(Duration::from_secs(6));
    f.export.resume_postponed(late, &mut f.reactor);
    assert_eq!(f.given()[1], u64::from(BATCH_MAX), "what was begun before");
    assert_eq!(f.export.gone, [f.conn]);
}

#[test]
fn what_a_limit_holds_back_goes_with_a_connection_that_was_given_up() {
    let mut f = fixture(&[WRITE; REQUESTS_MAX as usize + 50]);
    f.limit(1, 1);
    f.pump();
    while f.export.has_postponed() {
        f.export.resume_postponed(START, &mut f.reactor);
    }
    assert_eq!(f.export.requests.len(), REQUESTS_MAX as usize);
    // Nothing is received from it now: only a look tells.
    f.client.shutdown(Shutdown::Both).unwrap();
    f.at(6000);
    assert_eq!(f.given()[1], 2, "nothing passes that nobody waits for");
    assert_eq!(f.export.requests.len(), 2, "those that the engine has");
}

#[test]
fn what_a_limit_holds_back_of_a_client_that_leaves_passes_only_while_it_listens() {
    let mut f = fixture(&[WRITE, WRITE, WRITE, WRITE, DISCONNECT]);
    f.limit(1, 1);
    f.client.shutdown(Shutdown::Write).unwrap();
    f.pump();
    f.at(1000);
    assert_eq!(f.given()[1], 3);
    f.client.shutdown(Shutdown::Both).unwrap();
    f.at(2000);
    assert_eq!(f.given()[1], 3);
    assert_eq!(f.export.gone, [f.conn]);
}

#[test]
fn a_stall_is_told_although_a_large_write_waits_for_a_limit() {
    let mut f = fixture(&[WRITE, WRITE]);
    f.limit(1, 1);
    f.pump();
    let write = nbd::Request {
        cookie: 1,
        style: nbd::ReplyStyle::Simple,
        command: Command::Write {
            offset: 0,
            data: vec![7_u8; 1 << 20].into(),
            fua: false,
            first: true,
            last: true,
        },
    };
    f.export.begin(START, f.conn, write);
    assert!(!f.export.only_limits_delay(), "the engine has two");
    for tag in [0, 1] {
        f.export.reply(START, tag, Ok(ClientReply::Done));
    }
    assert!(f.export.only_limits_delay());
}

#[test]
fn a_write_that_waits_shows_although_others_are_answered() {
    let mut f = fixture(&[WRITE, FLUSH]);
    f.pump();
    let at = |seconds| START.after(Duration::from_secs(seconds));
    f.export.reply(at(3), 1, Ok(ClientReply::Done));
    let requests = &f.export.requests;
    assert_eq!(requests.current_stall(at(4)), Duration::from_secs(1));
    assert_eq!(requests.oldest(at(4)), Duration::from_secs(4));
    f.export.reply(at(4), 0, Ok(ClientReply::Done));
    assert_eq!(f.export.requests.oldest(at(9)), Duration::ZERO);
}

#[test]
fn a_volume_that_closes_answers_what_waits() {
    let mut f = fixture(&[WRITE; 5]);
    f.limit(1, 1);
    f.pump();
    let until = START.after(Duration::from_secs(5));
    f.export.drain(until, &mut f.reactor);
    f.at(0);
    assert_eq!(f.given()[1], 5);
    assert!(!f.export.wants_close(), "they are not answered yet");
}
