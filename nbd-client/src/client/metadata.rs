//! Metadata retry policies of volume clients and storage daemons.
//!
//! Invariants:
//! - All attempts of a request carry the same request id, so it is applied once.
//! - Heartbeats and requests for attached volumes are hedged: they never wait out one unreachable
//!   member.
//! - Load on the cluster is bounded, however many volumes a process has. Requests without a time
//!   limit take turns in a fixed number of slots, and wait longer for a cluster that is slow.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

pub use ashlar_platform::grpc::BadAddress;
use ashlar_platform::grpc::{
    self, CallError, ConnectOptions, FailoverClient, RetryLimit, RetryPolicy,
};
use ashlar_platform::identity::Tls;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use tokio::sync::Semaphore;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

/// Time limit for one member's response.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before an urgent request also goes to the next member. A storage node is declared down
/// after 2 s without a heartbeat, of which the interval takes up to 0.9 s and a busy disk 0.5 s.
const HEDGE_AFTER: Duration = Duration::from_millis(500);

/// The time limit doubles up to this while attempts time out. Otherwise an overloaded cluster would
/// work only on requests that their senders have already given up.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// Requests of each policy that one process has in flight.
const IN_FLIGHT_MAX: usize = 16;
/// Failed rounds after which a request logs one warning.
const WARN_AFTER_ROUNDS: u32 = 10;

const CONNECT: ConnectOptions = ConnectOptions {
    connect_timeout: Duration::from_millis(500),
    // Detects a dead connection in 4 s. TCP alone takes 15 minutes.
    keepalive: Some(Duration::from_secs(2)),
    response_bytes_max: 4 << 20,
};

/// Policy of one round of [`Members::ask`].
const BACKGROUND: RetryPolicy = RetryPolicy {
    limit: RetryLimit::OneRound,
    attempt_timeout: ATTEMPT_TIMEOUT,
    attempt_timeout_min: None,
    hedge_after: Some(ATTEMPT_TIMEOUT),
    backoff_min: Duration::from_millis(50),
    backoff_max: Duration::from_secs(1),
    is_retryable: is_about_the_member,
};
/// Policy of one round of [`Members::insist`].
const ATTACHED: RetryPolicy = RetryPolicy {
    hedge_after: Some(HEDGE_AFTER),
    is_retryable: |status| {
        is_about_the_member(status)
            || matches!(
                status.code(),
                Code::Unauthenticated | Code::PermissionDenied
            )
    },
    ..BACKGROUND
};
/// Policy of [`Members::call`].
const ONE_ROUND: RetryPolicy = RetryPolicy {
    hedge_after: Some(HEDGE_AFTER),
    ..BACKGROUND
};

/// A [`FailoverClient`] with the policies of this module.
#[derive(Clone)]
pub struct Members {
    client: FailoverClient,
    /// Separate slots, so that opens never delay the failover of an attached volume.
    background_slots: Arc<Semaphore>,
    attached_slots: Arc<Semaphore>,
}

impl Members {
    /// Creates a client that connects on first use. `addresses` holds at least one `host:port`.
    ///
    /// # Errors
    /// If an address is malformed.
    pub fn new(addresses: &[String], tls: Option<Arc<Tls>>) -> Result<Self, BadAddress> {
        FailoverClient::new(addresses, tls, CONNECT).map(Self::of)
    }

    /// See [`FailoverClient::over`].
    #[doc(hidden)]
    pub fn over(open: impl FnOnce(&Endpoint) -> Channel) -> Self {
        Self::of(FailoverClient::over(CONNECT, open))
    }

    fn of(client: FailoverClient) -> Self {
        Self {
            client,
            background_slots: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            attached_slots: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
        }
    }

    /// The TLS identity of this process, if any.
    pub(crate) fn tls(&self) -> Option<&Arc<Tls>> {
        self.client.tls()
    }

    /// See [`FailoverClient::preferred`].
    pub(crate) fn client(&self) -> (usize, MetadataClient<Channel>) {
        self.client.preferred()
    }

    /// See [`FailoverClient::fail_over`].
    pub(crate) fn pass_over(&self, member: usize) {
        self.client.fail_over(member);
    }

    /// Retries a request without a time limit, one member at a time.
    ///
    /// # Errors
    /// The first error that is not [retryable](is_about_the_member).
    pub async fn ask<T, F>(
        &self,
        operation: &'static str,
        request: impl FnMut(MetadataClient<Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.retry(BACKGROUND, &self.background_slots, operation, request)
            .await
    }

    /// Like [`Self::ask`], but hedged, for an attached volume whose I/O may be waiting. A rejected
    /// certificate is retried too, so I/O resumes when an operator renews it.
    pub(crate) async fn insist<T, F>(
        &self,
        operation: &'static str,
        request: impl FnMut(MetadataClient<Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.retry(ATTACHED, &self.attached_slots, operation, request)
            .await
    }

    /// Repeats rounds of `policy`. Each takes a slot anew, so a failing request blocks no other.
    async fn retry<T, F>(
        &self,
        mut policy: RetryPolicy,
        slots: &Semaphore,
        operation: &'static str,
        mut request: impl FnMut(MetadataClient<Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (mut pause, mut rounds) = (policy.backoff_min, 0_u32);
        loop {
            let slot = slots.acquire().await;
            let status = match self.client.call(&policy, operation, &mut request).await {
                Err(CallError::Exhausted { last, .. }) => last,
                result => return Ok(result?),
            };
            drop(slot);
            policy.attempt_timeout = match status.code() {
                Code::DeadlineExceeded => ATTEMPT_TIMEOUT_MAX.min(policy.attempt_timeout * 2),
                _ => ATTEMPT_TIMEOUT,
            };
            rounds = rounds.saturating_add(1);
            if rounds == WARN_AFTER_ROUNDS {
                tracing::warn!(operation, %status,
                    "all metadata members are unavailable or reject this client; still retrying");
            }
            tokio::time::sleep(pause).await;
            pause = policy.backoff_max.min(pause * 2);
        }
    }

    /// Sends a hedged request, with at most one attempt per member.
    ///
    /// # Errors
    /// The first error that is not [retryable](is_about_the_member), or else the last error.
    pub async fn call<T, F>(
        &self,
        request: impl FnMut(MetadataClient<Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        Ok(self.client.call(&ONE_ROUND, "request", request).await?)
    }
}

/// Whether an error is retryable: another member, or the same one later, may succeed.
pub fn is_about_the_member(status: &Status) -> bool {
    match status.code() {
        Code::Aborted => true,
        // A stopping member closed the connection mid-request. A status sent by a member has no
        // source.
        Code::Internal => status.source().is_some(),
        _ => grpc::is_transient(status),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::future::pending;
    use std::pin::Pin;
    use std::time::Instant;

    use super::*;

    type Answer = Pin<Box<dyn Future<Output = Result<Response<u32>, Status>>>>;

    fn unconnected(members: u16) -> Members {
        let addresses: Vec<String> = (1..=members).map(|m| format!("127.0.0.1:{m}")).collect();
        let members = Members::new(&addresses, None).unwrap();
        let binding = ashlar_platform::unstable::ClusterBinding::of(&addresses);
        binding.confirm(ashlar_proto::ids::ClusterId([1; 16]));
        members
    }

    /// The first attempt hangs, and later ones return their number.
    fn first_hangs() -> impl FnMut(MetadataClient<Channel>) -> Answer {
        let mut asked = 0;
        move |_| {
            asked += 1;
            let number = asked;
            Box::pin(async move {
                if number == 1 {
                    pending::<()>().await;
                }
                Ok::<_, Status>(Response::new(number))
            })
        }
    }

    #[test]
    fn an_internal_error_is_retried_only_if_the_transport_caused_it() {
        let mut status = Status::internal("h2 protocol error: http2 error");
        assert!(!is_about_the_member(&status), "sent by the member");
        status.set_source(Arc::new(std::io::Error::other("it was closed")));
        assert!(is_about_the_member(&status));
    }

    #[tokio::test]
    async fn requests_for_an_attached_volume_are_hedged() {
        assert!(ATTACHED.hedge_after.unwrap() < ATTACHED.attempt_timeout);
        // A single member is retried only after its attempt has timed out.
        for (members, earliest) in [(3, HEDGE_AFTER), (1, ATTEMPT_TIMEOUT)] {
            let (members, began) = (unconnected(members), Instant::now());
            assert_eq!(members.insist("test", first_hangs()).await.unwrap(), 2);
            assert!(began.elapsed() >= earliest);
        }
    }

    #[tokio::test]
    async fn many_volumes_have_few_requests_in_flight_and_do_not_delay_a_failover() {
        let members = unconnected(1);
        let (started, gate) = (std::cell::Cell::new(0), Semaphore::new(0));
        let open = |_| async {
            started.set(started.get() + 1);
            drop(gate.acquire().await);
            Ok(Response::new(()))
        };
        let opens = futures::future::join_all((0..330).map(|_| members.ask("test", open)));
        let failover = async {
            while started.get() < IN_FLIGHT_MAX {
                tokio::task::yield_now().await;
            }
            let done = members.insist("test", |_| async { Ok(Response::new(())) });
            done.await.unwrap();
            assert_eq!(started.get(), IN_FLIGHT_MAX);
            gate.add_permits(1);
        };
        let (results, ()) = tokio::join!(opens, failover);
        assert!(results.iter().all(Result::is_ok));
    }

    #[tokio::test]
    async fn a_response_that_takes_longer_than_the_first_time_limit_is_received() {
        let slow = |_| async {
            tokio::time::sleep(ATTEMPT_TIMEOUT + HEDGE_AFTER).await;
            Ok(Response::new(()))
        };
        unconnected(1).ask("test", slow).await.unwrap();
    }

    #[tokio::test]
    async fn an_unreachable_member_delays_only_one_heartbeat() {
        assert!(ONE_ROUND.hedge_after.unwrap() < ONE_ROUND.attempt_timeout);
        let members = unconnected(2);
        assert_eq!(members.call(first_hangs()).await.unwrap(), 2);
        assert_eq!(members.client().0, 1);
    }
}
