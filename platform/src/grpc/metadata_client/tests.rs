//! Tests of failover, error classes and reconnection. `schedule` tests the timing.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_proto::rpc::metadata::GetClusterRequest;
use futures::StreamExt as _;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tonic::Code;

use super::*;
use crate::grpc::{Incoming, failure_text};
use crate::identity::tests::Authority;

const PATIENCE: Duration = Duration::from_secs(60);
const ONE_ROUND: RetryPolicy = RetryPolicy {
    limit: RetryLimit::OneRound,
    attempt_timeout: PATIENCE,
    ..RetryPolicy::with_deadline(PATIENCE)
};

/// A client without keepalive whose members all have the address of the returned listener.
async fn client(members: usize, tls: Option<Arc<Tls>>) -> (FailoverClient, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = vec![listener.local_addr().unwrap().to_string(); members];
    let options = ConnectOptions {
        connect_timeout: PATIENCE,
        keepalive: None,
        ..ConnectOptions::default()
    };
    let client = FailoverClient::new(&addresses, tls, options).unwrap();
    (client, listener)
}

/// Makes a call whose attempts end with exactly these codes.
async fn scripted(
    client: &FailoverClient,
    policy: RetryPolicy,
    codes: &[Code],
) -> Result<(), CallError> {
    let mut codes = codes.iter();
    let send = |_| {
        std::future::ready(match *codes.next().unwrap() {
            Code::Ok => Ok(Response::new(())),
            code => Err(Status::new(code, "scripted")),
        })
    };
    let result = client.call(&policy, "test", send).await;
    assert_eq!(codes.next(), None);
    result
}

#[tokio::test]
async fn only_retryable_errors_move_the_preference() {
    let (client, _listener) = client(3, None).await;
    let result = scripted(&client, ONE_ROUND, &[Code::Unavailable, Code::Ok]).await;
    assert!(result.is_ok());
    assert_eq!(client.preferred_index(), 1);
    let result = scripted(&client, ONE_ROUND, &[Code::Aborted]).await;
    assert!(matches!(result, Err(CallError::Rejected(_))));
    client.fail_over(2);
    assert_eq!(client.preferred_index(), 1);
}

#[tokio::test]
async fn only_a_majority_of_the_members_can_reject_a_certificate() {
    use Code::{Unauthenticated, Unavailable};
    let (client, _listener) = client(3, None).await;
    let patient = RetryPolicy::with_deadline(PATIENCE);
    let one_member = [
        Unauthenticated,
        Unavailable,
        Unavailable,
        Unauthenticated,
        Code::Ok,
    ];
    scripted(&client, patient, &one_member).await.unwrap();
    assert_eq!(client.preferred_index(), 1);
    let result = scripted(&client, patient, &[Unauthenticated; 2]).await;
    assert!(matches!(result, Err(CallError::Rejected(_))));
    let result = scripted(&client, ONE_ROUND, &one_member[..3]).await;
    let status = Status::from(result.unwrap_err());
    assert_eq!(status.code(), Unavailable);
    assert!(status.message().contains("rejects this client"));
}

#[tokio::test]
async fn a_failed_round_returns_its_last_error() {
    for (hedge_after, preferred) in [(None, 0), (Some(PATIENCE), 1)] {
        let (client, _listener) = client(2, None).await;
        let policy = RetryPolicy {
            hedge_after,
            ..ONE_ROUND
        };
        let result = scripted(&client, policy, &[Code::Unavailable, Code::Unknown]).await;
        assert!(matches!(result, Err(CallError::Exhausted { .. })));
        assert_eq!(Status::from(result.unwrap_err()).code(), Code::Unknown);
        assert_eq!(client.preferred_index(), preferred);
    }
}

#[tokio::test]
async fn a_slow_member_can_respond_after_the_hedge_has_failed() {
    let (client, _listener) = client(2, None).await;
    let policy = RetryPolicy {
        hedge_after: Some(Duration::from_millis(1)),
        ..ONE_ROUND
    };
    let (hedged, mut first) = (&Notify::new(), true);
    let send = |_| {
        let first = std::mem::take(&mut first);
        async move {
            if first {
                hedged.notified().await;
                return Ok(Response::new(()));
            }
            hedged.notify_one();
            Err(Status::unavailable("no leader"))
        }
    };
    client.call(&policy, "test", send).await.unwrap();
    assert_eq!(client.preferred_index(), 0);
}

async fn get_cluster(client: FailoverClient, policy: RetryPolicy) -> CallError {
    let request = GetClusterRequest {};
    let call = client.unary(&policy, "test", request, async |mut c, q| {
        c.get_cluster(q).await
    });
    call.await.unwrap_err()
}

#[tokio::test]
async fn a_timeout_replaces_a_connection_without_keepalive() {
    let (client, listener) = client(1, None).await;
    let policy = RetryPolicy {
        attempt_timeout: Duration::from_millis(100),
        ..RetryPolicy::with_deadline(PATIENCE)
    };
    let two = async {
        [
            listener.accept().await.unwrap(),
            listener.accept().await.unwrap(),
        ]
    };
    tokio::select! {
        _ = two => {}
        // Spawning also checks that the call is `Send`.
        error = tokio::spawn(get_cluster(client, policy)) => panic!("{error:?}"),
    }
}

#[tokio::test]
async fn a_handshake_failure_is_retryable_and_keeps_its_cause() {
    let ca = Authority::new();
    let (server, _server_files) = ca.tls(Role::Node, "a");
    let (tls, _client_files) = ca.tls(Role::Admin, "ann");
    let (client, listener) = client(1, Some(tls)).await;
    tokio::spawn(Incoming::new(listener, Some(server)).count());
    let CallError::Exhausted { last, .. } = get_cluster(client, ONE_ROUND).await else {
        panic!("the failure was not retryable");
    };
    assert!(failure_text(&last).contains("node/a"), "{last:?}");
}
