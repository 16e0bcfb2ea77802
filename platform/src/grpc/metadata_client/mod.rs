//! Failover client of the metadata cluster.
//!
//! Any member accepts any request and forwards it to the leader, so the client only has to find a
//! member that responds. Calls start at the *preferred* member, which all clones share.
//!
//! Invariants:
//! - Attempts may repeat and overlap. Callers give all attempts of a mutation the same request id,
//!   so that the cluster applies it once.
//! - A rejected certificate ends a call only if a majority of the members rejects it. One member
//!   with a wrong clock or an outdated CA must not lock clients out.
//! - No call reaches another cluster, and no response of one is returned (`cluster_id`).
//! - Each reconnect resolves the member's name again, because a rescheduled member has a new IP
//!   address. Without DNS, it uses the last address.

mod call;
mod policy;
mod schedule;
#[cfg(test)]
mod tests;
mod vote;

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ashlar_proto::access::Role;
use ashlar_proto::ids::ClusterId;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use self::call::{Call, TypedAttempts};
pub use self::policy::{ConnectOptions, RetryLimit, RetryPolicy, is_transient};
use super::AuditUser;
use super::client::{connect_lazy, member_endpoint};
use super::cluster_id::{self, ClusterBinding};
use crate::identity::Tls;

/// The generated client of one member.
type Stub = MetadataClient<Channel>;

/// A client that retries requests across the metadata members. Clones share connections.
#[derive(Clone, Debug)]
pub struct FailoverClient(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    tls: Option<Arc<Tls>>,
    options: ConnectOptions,
    addresses: Vec<String>,
    /// In the order of `addresses`.
    members: Vec<Member>,
    preferred: AtomicUsize,
    outlasts_pauses: AtomicBool,
    binding: Arc<ClusterBinding>,
    /// Runs the connections that have keepalive.
    runtime: Option<Handle>,
    /// The simulator supplied the only channel.
    is_simulated: bool,
}

#[derive(Debug)]
struct Member {
    endpoint: Endpoint,
    /// With the cluster that its requests name.
    channel: Mutex<Option<(Option<ClusterId>, Channel)>>,
}

impl Member {
    fn channel(&self) -> MutexGuard<'_, Option<(Option<ClusterId>, Channel)>> {
        self.channel.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A malformed member address.
#[derive(Debug, thiserror::Error)]
#[error("metadata address {address:?} is not HOST:PORT: {source}")]
pub struct BadAddress {
    address: String,
    #[source]
    source: tonic::transport::Error,
}

/// A failed call.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// A member returned an error that the policy does not retry.
    #[error("{}", .0.message())]
    Rejected(Status),
    /// The retry limit was reached. The request may or may not have been applied.
    #[error("the metadata cluster is unavailable (last tried {member}): {}", .last.message())]
    Exhausted {
        /// Address of the member that failed last.
        member: String,
        /// That member's error.
        last: Status,
    },
}

impl From<CallError> for Status {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Rejected(status) | CallError::Exhausted { last: status, .. } => status,
        }
    }
}

impl FailoverClient {
    /// Creates a client that connects on first use. Addresses are `host:port` or full URIs.
    ///
    /// # Errors
    /// If an address is malformed.
    ///
    /// # Panics
    /// Outside a tokio runtime, if `options` enables keepalive. Those connections are long-lived,
    /// so they are bound to the current runtime and not to that of their first caller.
    pub fn new(
        addresses: &[String],
        tls: Option<Arc<Tls>>,
        options: ConnectOptions,
    ) -> Result<Self, BadAddress> {
        let mut members = Vec::new();
        for address in addresses.iter().cloned() {
            let endpoint = member_endpoint(&address, options.connect_timeout, options.keepalive)
                .map_err(|source| BadAddress { address, source })?;
            let channel = Mutex::default();
            members.push(Member { endpoint, channel });
        }
        Ok(Self(Arc::new(Shared {
            tls,
            options,
            addresses: addresses.to_vec(),
            members,
            preferred: AtomicUsize::new(0),
            outlasts_pauses: AtomicBool::new(false),
            binding: ClusterBinding::of(addresses),
            runtime: options.keepalive.map(|_| Handle::current()),
            is_simulated: false,
        })))
    }

    /// A client of one member, on the channel that `open` creates. For the simulator.
    ///
    /// # Panics
    /// If `options` has no keepalive, because a failed channel would then be replaced by TCP.
    #[doc(hidden)]
    pub fn over(options: ConnectOptions, open: impl FnOnce(&Endpoint) -> Channel) -> Self {
        const ADDRESS: &str = "http://member.invalid";
        assert!(options.keepalive.is_some());
        // Its pipes report every break, so they need no pings.
        let endpoint = Endpoint::from_static(ADDRESS);
        let channel = Mutex::new(Some((None, open(&endpoint))));
        Self(Arc::new(Shared {
            tls: None,
            options,
            addresses: vec![ADDRESS.to_owned()],
            members: vec![Member { endpoint, channel }],
            preferred: AtomicUsize::new(0),
            outlasts_pauses: AtomicBool::new(false),
            binding: ClusterBinding::of(&[]),
            runtime: None,
            is_simulated: true,
        }))
    }

    /// The member addresses, as configured.
    pub fn addresses(&self) -> &[String] {
        &self.0.addresses
    }

    /// The client's TLS identity, if any.
    pub fn tls(&self) -> Option<&Arc<Tls>> {
        self.0.tls.as_ref()
    }

    /// Calls `send` once per attempt and returns the first response. `operation` labels log lines.
    ///
    /// # Errors
    /// On an error that `policy` does not retry, or at its retry limit.
    pub async fn call<T, F>(
        &self,
        policy: &RetryPolicy,
        operation: &str,
        mut send: impl FnMut(MetadataClient<Channel>) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        call_any_service(self, policy, operation, |channel| send(self.stub(channel))).await
    }

    /// Like [`Self::call`], passing a clone of `request` to each attempt.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn unary<Q: Clone, T>(
        &self,
        policy: &RetryPolicy,
        operation: &str,
        request: Q,
        send: impl AsyncFn(MetadataClient<Channel>, Q) -> Result<Response<T>, Status>,
    ) -> Result<T, CallError> {
        let (send, request) = (&send, &request);
        let attempt = move |stub| async move { send(stub, request.clone()).await };
        self.call(policy, operation, attempt).await
    }

    /// The preferred member's index and client, for streams and other calls without retries.
    ///
    /// # Panics
    /// If there are no members.
    pub fn preferred(&self) -> (usize, MetadataClient<Channel>) {
        let member = self.preferred_index();
        (member, self.stub(self.channel(member)))
    }

    /// Index of the member at which the next call starts.
    pub fn preferred_index(&self) -> usize {
        self.0.preferred.load(Ordering::Relaxed)
    }

    /// Reports a failure of `member`. If it is still preferred, the preference moves to the next
    /// member, so concurrent reports of one failure move it only once.
    pub fn fail_over(&self, member: usize) {
        self.drop_unmonitored_connection(member);
        let next = (member + 1) % self.0.members.len();
        let preferred = &self.0.preferred;
        let _ = preferred.compare_exchange(member, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    fn prefer(&self, member: usize) {
        self.0.preferred.store(member, Ordering::Relaxed);
    }

    /// Without keepalive, nothing else would detect that the connection is dead.
    fn drop_unmonitored_connection(&self, member: usize) {
        if self.0.options.keepalive.is_none() {
            *self.0.members[member].channel() = None;
        }
    }

    fn channel(&self, member: usize) -> Channel {
        let (member, cluster) = (&self.0.members[member], self.0.binding.id());
        let mut slot = member.channel();
        if let Some((named, channel)) = &*slot
            && (*named == cluster || self.0.is_simulated)
        {
            return channel.clone();
        }
        let tokens = AuditUser::own_product().into_iter();
        let agent = Vec::from_iter(tokens.chain(cluster.map(cluster_id::product))).join(" ");
        let named = cluster.and_then(|_| member.endpoint.clone().user_agent(agent).ok());
        let _runtime = self.0.runtime.as_ref().map(Handle::enter);
        let endpoint = named.as_ref().unwrap_or(&member.endpoint);
        let channel = connect_lazy(endpoint, self.tls(), Role::Metadata);
        slot.insert((cluster, channel)).1.clone()
    }

    fn stub(&self, channel: Channel) -> Stub {
        Stub::new(channel).max_decoding_message_size(self.0.options.response_bytes_max)
    }
}

/// Keeps a pause of this process out of the deadlines of a client's calls. This is for a user's
/// command. A controller's request may be outdated after a pause, and should fail.
pub fn outlast_pauses(client: &FailoverClient) {
    client.0.outlasts_pauses.store(true, Ordering::Relaxed);
}

/// Like [`FailoverClient::call`], for any service of the members: `send` gets a member's channel.
///
/// # Errors
/// See [`FailoverClient::call`].
pub async fn call_any_service<T, F>(
    client: &FailoverClient,
    policy: &RetryPolicy,
    operation: &str,
    send: impl FnMut(Channel) -> F,
) -> Result<T, CallError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    if client.0.binding.needs_vote() {
        vote::identify(client, policy, operation).await?;
    }
    call_bound(client, policy, operation, send).await
}

async fn call_bound<T, F>(
    client: &FailoverClient,
    policy: &RetryPolicy,
    operation: &str,
    send: impl FnMut(Channel) -> F,
) -> Result<T, CallError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let mut attempts = TypedAttempts::<_, F, T>::new(send);
    let mut call = Call::new(client, policy, operation);
    poll_fn(|context| call.poll(context, &mut attempts)).await?;
    Ok(attempts.into_response())
}
