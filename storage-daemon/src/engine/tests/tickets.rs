//! Who is let in (docs/internals/security-model.md, "Tickets").

use std::time::Duration;

use ashlar_proto::descriptor::Parent;
use ashlar_proto::ticket::{
    Access, Challenge, Delegation, Greeting, PublicKey, Signer, Ticket, delegate,
};

use super::*;
use crate::engine::ticket_check::{GRANTS_MAX, REFUSALS_MAX};
use crate::engine::{TicketFault, TicketPolicy, Trust};

const HOUR: u64 = 3_600_000;
/// The metadata cluster's clock when a rig begins.
const NOW: u64 = 1_000 * HOUR;

/// The metadata cluster.
pub(super) fn authority() -> Signer {
    Signer::from_seed(&[1; 32])
}

/// The client that everything here is about.
pub(super) fn owner() -> Signer {
    Signer::from_seed(&[2; 32])
}

pub(super) fn guarded(store: FakeStore, policy: TicketPolicy) -> Rig {
    let trust = Trust {
        policy,
        keys: vec![authority().public()],
        unix_ms: NOW,
    };
    let secret = secret_of(store.identity.disk.0[0]);
    Rig::around(DiskEngine::guarded(store, secret, trust, START))
}

fn secret_of(disk: u8) -> [u8; 32] {
    [disk | 0x80; 32]
}

/// What a disk proves itself with to others.
pub(super) fn signer_of(disk: u8) -> Signer {
    Signer::from_seed(&secret_of(disk))
}

/// For the volume, at epoch 5, for an hour.
pub(super) fn ticket() -> Ticket {
    Ticket {
        access: Access::Hold,
        key: authority().public(),
        cluster: ClusterId([9; 16]),
        volume: VOLUME,
        epoch: Epoch(5),
        client: ClientId([1; 16]),
        client_key: owner().public(),
        parent: None,
        issued_unix_ms: NOW,
        expires_unix_ms: NOW + HOUR,
    }
}

/// A connection's end at the client.
struct Client {
    conn: u64,
    greeting: Greeting,
}

impl Client {
    fn connect(rig: &mut Rig, conn: u64) -> Self {
        let hello = rig.hello();
        let (disk, versions) = (hello.disk, (hello.version_min, hello.version_max));
        rig.ask(conn, 0, RequestBody::Hello(hello));
        let answer = rig.answer();
        let Ok(ReplyBody::Hello(HelloReply {
            version: PROTOCOL_VERSION_MAX,
            challenge: Some(Challenge { nonce, .. }),
            ..
        })) = answer
        else {
            panic!("{answer:?}");
        };
        let greeting = Greeting {
            nonce,
            disk,
            versions,
        };
        Self { conn, greeting }
    }

    fn present(&self, ticket: &[u8], signer: &Signer) -> RequestBody {
        RequestBody::Present(Box::new(Present {
            ticket: Bytes::copy_from_slice(ticket),
            delegation: None,
            proof: self.greeting.prove(signer, ticket),
        }))
    }

    fn show(&self, rig: &mut Rig, ticket: &[u8]) -> Result<ReplyBody, Status> {
        rig.ask(self.conn, 5, self.present(ticket, &owner()));
        rig.answer()
    }
}

/// A disk with a replica at epoch 5, which wants tickets.
fn serving() -> Rig {
    let mut rig = guarded(FakeStore::new(1), TicketPolicy::Required);
    let client = Client::connect(&mut rig, 1);
    client.show(&mut rig, &ticket().sign(&authority())).unwrap();
    let create = Fence {
        create: true,
        rebuild_epoch: Epoch(0),
        link: None,
    };
    rig.ask(1, 5, RequestBody::Fence(create));
    rig.answer().unwrap();
    rig
}

fn refused(rig: &Rig, fault: TicketFault) -> u64 {
    rig.engine.counters().tickets_refused[fault as usize]
}

/// What becomes of a ticket that differs from the good one, and of a request after it.
fn shown_with(change: impl FnOnce(&mut Ticket), fault: TicketFault) -> Status {
    let mut rig = serving();
    let client = Client::connect(&mut rig, 2);
    let mut ticket = ticket();
    change(&mut ticket);
    let status = client
        .show(&mut rig, &ticket.sign(&authority()))
        .unwrap_err();
    assert_eq!(refused(&rig, fault), 1, "{:?}", rig.engine.counters());
    rig.ask(2, 5, write(0, 5, 1));
    assert_eq!(rig.answer(), Err(Status::Unauthorized));
    assert!(rig.engine.store.applied.is_empty());
    status
}

#[test]
fn a_request_without_a_ticket_is_refused_and_with_one_it_is_served() {
    let mut rig = serving();
    let client = Client::connect(&mut rig, 2);
    rig.ask(2, 5, write(0, 5, 1));
    assert_eq!(rig.answer(), Err(Status::Unauthorized));
    assert_eq!(refused(&rig, TicketFault::Missing), 1);
    client.show(&mut rig, &ticket().sign(&authority())).unwrap();
    rig.ask(2, 5, write(0, 5, 1));
    rig.answer().unwrap();
}

#[test]
fn tickets_of_other_volumes_clients_and_clusters_are_refused() {
    let other = VolumeId([8; 16]);
    let target = TicketFault::Target;
    assert_eq!(
        shown_with(|t| t.volume = other, target),
        Status::Unauthorized
    );
    let client = ClientId([8; 16]);
    assert_eq!(
        shown_with(|t| t.client = client, target),
        Status::Unauthorized
    );
    let cluster = ClusterId([8; 16]);
    assert_eq!(
        shown_with(|t| t.cluster = cluster, target),
        Status::Unauthorized
    );
}

#[test]
fn a_ticket_is_for_one_volume_and_not_for_the_connection() {
    let mut rig = serving();
    let request = Request {
        id: RequestId(99),
        volume: VolumeId([8; 16]),
        epoch: Epoch(5),
        incarnation: Incarnation(100),
        body: fence(),
    };
    let conn = ConnectionId(1);
    rig.event(EngineEvent::Request { conn, request });
    assert_eq!(rig.answer(), Err(Status::Unauthorized));
}

#[test]
fn an_old_epoch_is_fenced_and_a_ticket_does_not_reach_above_its_own() {
    let old = shown_with(|t| t.epoch = Epoch(4), TicketFault::Epoch);
    assert_eq!(old, Status::Fenced);
    let mut rig = serving();
    rig.ask(1, 6, fence());
    assert_eq!(rig.answer(), Err(Status::Unauthorized));
    assert_eq!(refused(&rig, TicketFault::Rights), 1);
}

#[test]
fn an_expired_ticket_is_refused_after_a_margin_and_one_that_was_shown_lasts() {
    let expired = |t: &mut Ticket| t.expires_unix_ms = NOW - 300_001;
    let status = shown_with(expired, TicketFault::Expired);
    assert_eq!(status, Status::TicketExpired);
    let mut rig = serving();
    let bytes = ticket().sign(&authority());
    rig.now = rig.now.after(Duration::from_secs(3600 + 290));
    let client = Client::connect(&mut rig, 2);
    client.show(&mut rig, &bytes).unwrap();
    rig.now = rig.now.after(Duration::from_secs(20));
    let client = Client::connect(&mut rig, 3);
    assert_eq!(client.show(&mut rig, &bytes), Err(Status::TicketExpired));
    for conn in [1, 2] {
        rig.ask(conn, 5, write(0, 5, conn));
        rig.answer().unwrap();
    }
}

#[test]
fn unknown_keys_and_wrong_signatures_are_refused() {
    let mut rig = serving();
    let client = Client::connect(&mut rig, 2);
    let forged = ticket().sign(&owner());
    assert_eq!(client.show(&mut rig, &forged), Err(Status::TicketKey));
    let mut changed = ticket().sign(&authority()).to_vec();
    let last = changed.len() - 1;
    changed[last] ^= 1;
    assert_eq!(client.show(&mut rig, &changed), Err(Status::Unauthorized));
    assert_eq!(client.show(&mut rig, b"nothing"), Err(Status::Unauthorized));
    assert_eq!(refused(&rig, TicketFault::Key), 1);
    assert_eq!(refused(&rig, TicketFault::Signature), 2);
}

#[test]
fn a_stolen_ticket_and_a_recorded_connection_are_worth_nothing() {
    let mut rig = serving();
    let bytes = ticket().sign(&authority());
    let first = Client::connect(&mut rig, 2);
    let recorded = first.present(&bytes, &owner());
    rig.ask(2, 5, recorded.clone());
    rig.answer().unwrap();
    // The same frames again: the disk asks for something else to be signed.
    let thief = Client::connect(&mut rig, 3);
    assert_ne!(first.greeting.nonce, thief.greeting.nonce);
    rig.ask(3, 5, recorded);
    assert_eq!(rig.answer(), Err(Status::Unauthorized));
    rig.ask(3, 5, thief.present(&bytes, &Signer::from_seed(&[3; 32])));
    assert_eq!(rig.answer(), Err(Status::Unauthorized));
    assert_eq!(refused(&rig, TicketFault::Proof), 2);
}

#[test]
fn a_ticket_to_read_reads_one_layer_and_writes_nothing() {
    let mut rig = serving();
    let layer = SnapshotNumber(3);
    let reader = Ticket {
        access: Access::Read(layer),
        ..ticket()
    };
    let client = Client::connect(&mut rig, 2);
    client.show(&mut rig, &reader.sign(&authority())).unwrap();
    let read = |snapshot, exact_layer| {
        RequestBody::Read(Read {
            range: BlockRange::new(ChunkIndex(0), 0, 1).unwrap(),
            snapshot,
            exact_layer,
        })
    };
    for allowed in [fence(), RequestBody::Ping, read(layer, false)] {
        rig.ask(2, 5, allowed);
        rig.answer().unwrap();
    }
    let rebuild = RequestBody::Fence(Fence {
        create: false,
        rebuild_epoch: Epoch(5),
        link: None,
    });
    let others = [
        write(0, 5, 1),
        flush(),
        configure(5),
        rebuild,
        read(layer, true),
        read(SnapshotNumber::HEAD, false),
        RequestBody::Layers(Default::default()),
    ];
    let count = others.len() as u64;
    for refused in others {
        rig.ask(2, 5, refused);
        assert_eq!(rig.answer(), Err(Status::Unauthorized));
    }
    assert_eq!(refused(&rig, TicketFault::Rights), count);
}

#[test]
fn nobody_makes_anothers_volume_its_parent() {
    let parent = |n| Parent {
        volume: VolumeId([n; 16]),
        number: SnapshotNumber(1),
    };
    let link = |n| {
        RequestBody::Fence(Fence {
            create: true,
            rebuild_epoch: Epoch(0),
            link: Some(FenceLink {
                parent: parent(n),
                required: false,
                whole: false,
                floor: Default::default(),
            }),
        })
    };
    let mut rig = serving();
    rig.ask(1, 5, link(4));
    assert_eq!(rig.answer(), Err(Status::Unauthorized));
    let clone = Ticket {
        parent: Some(parent(4)),
        ..ticket()
    };
    let client = Client::connect(&mut rig, 2);
    client.show(&mut rig, &clone.sign(&authority())).unwrap();
    rig.ask(2, 5, link(4));
    rig.answer().unwrap();
    rig.ask(2, 5, link(6));
    assert_eq!(rig.answer(), Err(Status::Unauthorized));
}

#[test]
fn a_version_without_tickets_is_refused_where_they_are_required() {
    let mut rig = serving();
    let hello = Hello {
        version_max: PROTOCOL_VERSION_TICKETS - 1,
        ..rig.hello()
    };
    rig.ask(2, 0, RequestBody::Hello(hello.clone()));
    assert_eq!(rig.answer(), Err(Status::Version));
    assert_eq!(refused(&rig, TicketFault::Version), 1);
    // One in the middle lowered what the client said: the proof names what it did say.
    let client = Client::connect(&mut rig, 3);
    let mut greeting = client.greeting;
    greeting.versions.1 += 1;
    let lowered = Client { conn: 3, greeting };
    let bytes = ticket().sign(&authority());
    assert_eq!(lowered.show(&mut rig, &bytes), Err(Status::Unauthorized));
    let mut optional = guarded(FakeStore::new(1), TicketPolicy::Optional);
    optional.ask(1, 0, RequestBody::Hello(hello));
    let answer = optional.answer();
    assert!(matches!(
        answer,
        Ok(ReplyBody::Hello(HelloReply {
            version: 1,
            challenge: None,
            ..
        }))
    ));
}

#[test]
fn whoever_keeps_guessing_loses_the_connection_and_honest_mistakes_do_not_count() {
    let mut rig = serving();
    let client = Client::connect(&mut rig, 2);
    let expired = Ticket {
        expires_unix_ms: 1,
        ..ticket()
    };
    let expired = expired.sign(&authority());
    for _ in 0..=REFUSALS_MAX {
        assert_eq!(client.show(&mut rig, &expired), Err(Status::TicketExpired));
    }
    for _ in 0..REFUSALS_MAX {
        assert!(rig.others.is_empty());
        assert_eq!(client.show(&mut rig, b""), Err(Status::Unauthorized));
    }
    let conn = ConnectionId(2);
    assert!(matches!(rig.others.pop(), Some(EngineCommand::Close { conn: c }) if c == conn));
}

#[test]
fn a_connection_with_too_many_volumes_is_made_again() {
    let mut rig = serving();
    let client = Client::connect(&mut rig, 2);
    let mut show = |n: usize| {
        let mut volume = [0; 16];
        volume[..8].copy_from_slice(&(n as u64 + 1).to_le_bytes());
        let volume = VolumeId(volume);
        let bytes = Ticket { volume, ..ticket() }.sign(&authority());
        let request = Request {
            id: RequestId(n as u64),
            volume,
            epoch: Epoch(5),
            incarnation: Incarnation(0),
            body: client.present(&bytes, &owner()),
        };
        let conn = ConnectionId(2);
        rig.event(EngineEvent::Request { conn, request });
        (rig.answer(), rig.others.pop())
    };
    for n in 0..GRANTS_MAX {
        assert!(matches!(show(n), (Ok(ReplyBody::Present), None)));
    }
    let last = show(GRANTS_MAX);
    assert!(matches!(
        last,
        (Err(Status::Busy), Some(EngineCommand::Close { .. }))
    ));
}

#[test]
fn what_metadata_say_counts_from_then_on() {
    let mut rig = guarded(FakeStore::new(1), TicketPolicy::Unheard);
    let hello = rig.hello();
    rig.ask(1, 0, RequestBody::Hello(hello));
    assert_eq!(rig.answer(), Err(Status::Busy));
    let say = |rig: &mut Rig, policy, keys: Vec<PublicKey>| {
        rig.others.clear();
        let trust = Trust {
            policy,
            keys,
            unix_ms: NOW,
        };
        let request = AdminRequest::Trust(trust);
        rig.event(EngineEvent::Admin { tag: 1, request });
    };
    say(&mut rig, TicketPolicy::Optional, Vec::new());
    let client = Client::connect(&mut rig, 2);
    let create = RequestBody::Fence(Fence {
        create: true,
        rebuild_epoch: Epoch(0),
        link: None,
    });
    rig.ask(2, 5, create);
    rig.answer().unwrap();
    let status = rig.engine.status();
    assert_eq!(status.connections_bare, 1);
    assert_eq!(status.clients, [ClientId([1; 16])].into());
    let bytes = ticket().sign(&authority());
    // It is told of, but who needs none may go on.
    client.show(&mut rig, &bytes).unwrap();
    assert_eq!(refused(&rig, TicketFault::Key), 1);
    assert_eq!(rig.engine.status().connections_bare, 1);
    say(&mut rig, TicketPolicy::Optional, vec![authority().public()]);
    client.show(&mut rig, &bytes).unwrap();
    assert_eq!(rig.engine.status().connections_bare, 0);
    say(&mut rig, TicketPolicy::Required, Vec::new());
    // Its key was retired, but it was shown before.
    rig.ask(2, 5, write(0, 5, 1));
    rig.answer().unwrap();
}

#[test]
fn a_delegation_reads_for_a_rebuild_and_nothing_else() {
    let mut rig = serving();
    let target = Signer::from_seed(&[7; 32]);
    let bytes = ticket().sign(&authority());
    let shown_by = |client: &Client, source: DiskId, signer: &Signer| {
        let to = target.public();
        RequestBody::Present(Box::new(Present {
            ticket: bytes.clone(),
            delegation: Some(Delegation {
                to,
                signature: delegate(&owner(), &bytes, source, to),
            }),
            proof: client.greeting.prove(signer, &bytes),
        }))
    };
    let disk = DiskId([1; 16]);
    let client = Client::connect(&mut rig, 2);
    for wrong in [
        shown_by(&client, DiskId([2; 16]), &target),
        shown_by(&client, disk, &owner()),
    ] {
        rig.ask(2, 5, wrong);
        assert_eq!(rig.answer(), Err(Status::Unauthorized));
    }
    rig.ask(2, 5, shown_by(&client, disk, &target));
    rig.answer().unwrap();
    rig.ask(2, 5, RequestBody::Layers(Default::default()));
    rig.answer().unwrap();
    for other in [write(0, 5, 1), fence(), flush(), configure(5)] {
        rig.ask(2, 5, other);
        assert_eq!(rig.answer(), Err(Status::Unauthorized));
    }
}

/// The path of every request: a signature there would cost a hundred times as much, and a busy machine costs a few times.
#[test]
fn a_request_costs_one_look_up() {
    const ROUNDS: u32 = 1_000_000;
    let mut rig = serving();
    let request = Request {
        id: RequestId(1),
        volume: VOLUME,
        epoch: Epoch(5),
        incarnation: Incarnation(100),
        body: write(0, 5, 1),
    };
    let engine = &mut rig.engine;
    let connection = engine.connections.get_mut(&ConnectionId(1)).unwrap();
    let began = std::time::Instant::now();
    for _ in 0..ROUNDS {
        let request = std::hint::black_box(&request);
        engine
            .ticket_check
            .admit(&mut connection.pass, request)
            .unwrap();
    }
    let each = began.elapsed() / ROUNDS;
    println!("{each:?} for each request");
    assert!(each < Duration::from_micros(10), "{each:?}");
}
