//! Ticket issuance and key rotation (docs/internals/security-model.md, T2, T8 and T9).

use ashlar_proto::ids::{Epoch, SnapshotNumber};
use ashlar_proto::ticket::{Access, PublicKey, Signer, Ticket};

use super::*;
use crate::server::tests::volumes::snapshots::{create_snapshots, item, make_replicas, take};

type Client = MetadataClient<Channel>;

fn key(n: u8) -> Vec<u8> {
    Signer::from_seed(&[n; 32]).public().0.to_vec()
}

/// What daemon `n` says that knows these keys.
fn beat(n: u8, keys: &[Vec<u8>], without: u32) -> pb::HeartbeatRequest {
    pb::HeartbeatRequest {
        ticket_keys: keys.to_vec(),
        connections_without_ticket: without,
        ..heartbeat(n, Vec::new())
    }
}

/// All daemons learn what there is to learn, until `done`.
async fn beat_until(
    client: &Client,
    what: &str,
    done: impl Fn(&pb::Tickets) -> bool,
) -> pb::Tickets {
    eventually(what, || async {
        let mut client = client.clone();
        let mut keys = Vec::new();
        for n in 1..=3 {
            let told = client
                .heartbeat(beat(n, &keys, 0))
                .await
                .unwrap()
                .into_inner();
            keys = told.tickets.unwrap_or_default().keys;
            client.heartbeat(beat(n, &keys, 0)).await.unwrap();
        }
        let tickets = client
            .get_ticket_policy(pb::GetTicketPolicyRequest {})
            .await;
        Some(tickets.unwrap().into_inner()).filter(&done)
    })
    .await
}

fn read(bytes: &[u8]) -> Ticket {
    let ticket = Ticket::read(bytes).unwrap();
    assert!(ticket.is_signed(bytes));
    ticket
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tickets_are_for_those_who_have_the_volume_and_for_their_keys() {
    let cluster = Cluster::start(3).await;
    cluster.populate().await;
    let mut client = cluster.client(cluster.follower().await);
    let volume = create(&mut client, "v").await.unwrap();
    let open = pb::OpenVolumeRequest {
        client_key: key(1),
        ..open(&volume, 1)
    };
    let opened = client.open_volume(open).await.unwrap().into_inner();
    let granted = read(&opened.ticket);
    let volume = opened.volume.unwrap();
    assert_eq!(
        (granted.access, granted.epoch),
        (Access::Hold, Epoch(volume.epoch))
    );
    assert_eq!(granted.client_key.0.to_vec(), key(1));
    assert_eq!(granted.volume.to_vec(), volume.volume_id);
    assert_eq!(
        granted.expires_unix_ms - granted.issued_unix_ms,
        24 * 3_600_000
    );

    let renew = |by: u8, ticket: &[u8]| pb::RenewTicketRequest {
        volume_id: volume.volume_id.clone(),
        client_id: id(by),
        ticket: ticket.to_vec(),
        client_key: key(9),
    };
    let renewed = client.renew_ticket(renew(1, &opened.ticket)).await.unwrap();
    let renewed = read(&renewed.into_inner().ticket);
    assert_eq!(
        renewed.client_key, granted.client_key,
        "whatever key is named"
    );
    let forged = granted.sign(&Signer::from_seed(&[8; 32]));
    for refused in [renew(2, &opened.ticket), renew(1, &[]), renew(1, &forged)] {
        let status = client.renew_ticket(refused).await.unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    }

    // The epoch of a change comes with its ticket, also for who is refused because the epoch is newer.
    let changed = make_replicas(&mut client, &volume).await;
    let change = pb::ChangeReplicasRequest {
        request_id: request(),
        volume_id: volume.volume_id.clone(),
        client_id: id(1),
        epoch: volume.epoch,
        changes: vec![pb::ReplicaChange {
            disk_id: id(101),
            ..Default::default()
        }],
        ticket: opened.ticket.clone(),
    };
    let answer = client.change_replicas(change).await.unwrap().into_inner();
    assert_eq!(read(&answer.ticket).epoch, Epoch(changed.epoch));

    let close = pb::CloseVolumeRequest {
        request_id: request(),
        volume_id: volume.volume_id.clone(),
        client_id: id(1),
        epoch: changed.epoch,
        clean: true,
        sharer_id: Vec::new(),
        returns: false,
    };
    client.close_volume(close).await.unwrap();
    client
        .renew_ticket(renew(1, &answer.ticket))
        .await
        .unwrap_err();
    let taken = take(vec![item(&volume, "s")], "");
    let snapshot = create_snapshots(&mut client, taken)
        .await
        .unwrap()
        .remove(0);
    let view = pb::ViewSnapshotRequest {
        snapshot_id: snapshot.snapshot_id,
        client_id: id(3),
        client_key: key(3),
        follows_splits: true,
    };
    let view = client.view_snapshot(view).await.unwrap().into_inner();
    let layer = SnapshotNumber(snapshot.number - 1);
    assert_eq!(read(&view.ticket).access, Access::Read(layer));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_signs_when_every_daemon_knows_it() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let first = beat_until(&client, "the first key", |t| t.waiting_for.is_empty()).await;
    assert_eq!(first.policy(), pb::TicketPolicy::Require);
    assert_eq!(first.keys.len(), 1);
    let rotate = pb::RotateTicketKeyRequest {
        request_id: request(),
    };
    let begun = client.rotate_ticket_key(rotate).await.unwrap().into_inner();
    assert_eq!(begun.keys[0].state(), pb::TicketKeyState::Next);
    assert_eq!(begun.waiting_for, ["node-1", "node-2", "node-3"]);
    let signing = |t: &pb::Tickets| t.keys[0].state() == pb::TicketKeyState::Signing;
    let done = beat_until(&client, "the new key", signing).await;
    assert_eq!(done.keys[0].public_key, begun.keys[0].public_key);
    assert_eq!(done.keys[1].public_key, first.keys[0].public_key);
    assert_eq!(done.keys[1].state(), pb::TicketKeyState::Former);
    let trust = client
        .heartbeat(beat(1, &[], 0))
        .await
        .unwrap()
        .into_inner();
    let trust = trust.tickets.unwrap();
    assert!(trust.required && trust.keys.len() == 2 && trust.unix_ms > 0);
    assert!(
        trust
            .keys
            .iter()
            .all(|k| PublicKey::from_slice(k).is_some())
    );
}

/// Volumes are in use with tickets of the lost one: daemons go on by what that said.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_waits_to_be_recovered_says_nothing_of_tickets() {
    let mut cluster = Cluster::new(1, Tuning::default());
    let options = Options {
        to_recover: true,
        ..cluster.options(1)
    };
    let running = Running::start(options).await.unwrap();
    cluster.members.insert(1, running);
    let mut client = cluster.client(cluster.leader().await);
    register(&mut client, 1).await;
    let told = client.heartbeat(beat(1, &[], 0)).await.unwrap();
    let told = told.into_inner();
    assert!(told.known && told.feature_level > 0);
    assert_eq!(told.tickets, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tickets_are_not_required_while_somebody_has_none() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let set = |policy: pb::TicketPolicy| pb::SetTicketPolicyRequest {
        request_id: request(),
        policy: policy.into(),
    };
    client
        .set_ticket_policy(set(pb::TicketPolicy::Issue))
        .await
        .unwrap();
    let all_known = |t: &pb::Tickets| t.waiting_for.is_empty();
    let tickets = beat_until(&client, "the key", all_known).await;
    let keys = [tickets.keys[0].public_key.clone()];
    client.heartbeat(beat(2, &keys, 1)).await.unwrap();
    let refused = client
        .set_ticket_policy(set(pb::TicketPolicy::Require))
        .await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("node-2"), "{refused}");
    client.heartbeat(beat(2, &keys, 0)).await.unwrap();
    client
        .set_ticket_policy(set(pb::TicketPolicy::Require))
        .await
        .unwrap();
}
