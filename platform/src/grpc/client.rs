//! Channels to the cluster's servers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::access::Role;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use super::names::{self, PeerStream};
use super::{AuditUser, PROTOCOL};
use crate::identity::{PeerError, Tls};

/// Names do not count, but TLS wants one.
const ANY_NAME: &str = "ashlar.internal";

/// There is no connection. (Its text has the cause in it; it is no source, so that the text is shown as a whole.)
#[derive(Debug, thiserror::Error)]
pub enum ConnectFailure {
    /// Nobody listens there, or the network does not reach it.
    #[error("{0}")]
    Tcp(io::Error),
    /// The other end does not speak TLS, or hung up without a reply.
    #[error(
        "the peer does not speak TLS: it runs with --insecure, is not an Ashlar server, or is a proxy whose server is down"
    )]
    Plain,
    /// The other end is not who it should be.
    #[error("{0}")]
    Peer(PeerError),
    /// Anything else.
    #[error("TLS handshake: {0}")]
    Handshake(io::Error),
    /// The configuration.
    #[error("TLS: {0}")]
    Tls(rustls::Error),
}

impl ConnectFailure {
    fn of_handshake(error: io::Error) -> Self {
        let tls = error
            .get_ref()
            .and_then(|e| e.downcast_ref::<rustls::Error>());
        match tls {
            Some(rustls::Error::InvalidMessage(_)) => Self::Plain,
            Some(rustls::Error::InvalidCertificate(error)) => Self::Peer(error.clone().into()),
            // It read the greeting of TLS, took it for something broken, and hung up.
            None if error.kind() == io::ErrorKind::UnexpectedEof => Self::Plain,
            _ => Self::Handshake(error),
        }
    }
}

/// A channel that connects when it is needed, and again when the connection is lost.
///
/// The endpoint's time for connecting covers the handshake.
pub fn connect_lazy(endpoint: &Endpoint, tls: Option<&Arc<Tls>>, server: Role) -> Channel {
    match tls {
        None if names::is_named(endpoint.uri()) => {
            endpoint.connect_with_connector_lazy(tower::service_fn(plain))
        }
        None => endpoint.connect_lazy(),
        Some(tls) => endpoint.connect_with_connector_lazy(connector(tls.clone(), server)),
    }
}

/// [`connect_lazy`] to the metadata member at `host:port`. A connection on which nothing came for `silence` is probed, and given up after as
/// long again: the next one goes to where the member's name leads then.
///
/// # Errors
/// An address that is no URI authority.
pub fn member_channel(
    address: &str,
    tls: Option<&Arc<Tls>>,
    connect_timeout: Duration,
    silence: Duration,
) -> Result<Channel, tonic::transport::Error> {
    let endpoint = member_endpoint(address, connect_timeout, Some(silence))?;
    Ok(connect_lazy(&endpoint, tls, Role::Metadata))
}

/// Connection settings for the metadata member at `host:port` or a full URI. Its name is resolved
/// from now on.
pub(super) fn member_endpoint(
    address: &str,
    connect_timeout: Duration,
    keepalive: Option<Duration>,
) -> Result<Endpoint, tonic::transport::Error> {
    let scheme = if address.contains("://") {
        ""
    } else {
        "http://"
    };
    let endpoint = AuditUser::announce(Endpoint::from_shared(format!("{scheme}{address}"))?)?
        .connect_timeout(connect_timeout)
        .tcp_nodelay(true);
    names::track(endpoint.uri());
    Ok(match keepalive {
        None => endpoint,
        Some(interval) => endpoint
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(interval)
            // Calls time out before a ping does, so detection must continue between calls.
            .keep_alive_while_idle(true),
    })
}

/// A channel that is connected.
///
/// It is boxed here, so that HTTP/2 and TLS are compiled with this crate and not with each that connects.
///
/// # Errors
/// If nobody answers there, or not the right one.
pub fn connect<'a>(
    endpoint: &'a Endpoint,
    tls: Option<&Arc<Tls>>,
    server: Role,
) -> BoxFuture<'a, Result<Channel, tonic::transport::Error>> {
    match tls {
        None if names::is_named(endpoint.uri()) => {
            Box::pin(endpoint.connect_with_connector(tower::service_fn(plain)))
        }
        None => Box::pin(endpoint.connect()),
        Some(tls) => Box::pin(endpoint.connect_with_connector(connector(tls.clone(), server))),
    }
}

/// Why there is no connection: what the innermost cause says.
pub fn failure_text(error: &dyn std::error::Error) -> String {
    let mut current = error;
    while let Some(source) = current.source() {
        current = source;
    }
    current.to_string()
}

fn connector(
    tls: Arc<Tls>,
    server: Role,
) -> impl tonic::codegen::Service<
    Uri,
    Response = TokioIo<TlsStream<PeerStream>>,
    Error = ConnectFailure,
    Future: Send,
> + Send
+ 'static {
    tower::service_fn(move |uri: Uri| {
        let tls = tls.clone();
        async move { secured(&uri, &tls, server).await.map(TokioIo::new) }
    })
}

async fn plain(uri: Uri) -> io::Result<TokioIo<PeerStream>> {
    names::connect(&uri).await.map(TokioIo::new)
}

async fn secured(
    uri: &Uri,
    tls: &Tls,
    server: Role,
) -> Result<TlsStream<PeerStream>, ConnectFailure> {
    let stream = names::connect(uri).await.map_err(ConnectFailure::Tcp)?;
    let config = tls
        .credentials()
        .client(server, PROTOCOL)
        .map_err(ConnectFailure::Tls)?;
    let name = ServerName::try_from(ANY_NAME)
        .map_err(|e| ConnectFailure::Handshake(io::Error::other(e)))?;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
        .map_err(ConnectFailure::of_handshake)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use ashlar_proto::rpc::metadata::GetClusterRequest;
    use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_member_that_is_gone_is_noticed_while_nobody_asks_it() {
        // It takes connections and says nothing, as little as the former address of a member whose node died.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let (patience, silence) = (Duration::from_secs(30), Duration::from_millis(200));
        let channel = member_channel(&address, None, patience, silence).unwrap();
        let mut client = MetadataClient::new(channel);
        let connected = async {
            let (mut connection, _) = silent.accept().await.unwrap();
            // More than HTTP/2's first 24 bytes: for the client the connection is there.
            connection.read_exact(&mut [0; 25]).await.unwrap();
            connection
        };
        let mut connection = tokio::select! {
            connection = connected => connection,
            answer = client.get_cluster(GetClusterRequest {}) => panic!("it said {answer:?}"),
        };
        let given_up = async { connection.read_to_end(&mut Vec::new()).await };
        let given_up = tokio::time::timeout(patience, given_up).await;
        given_up.expect("the connection stays").unwrap();
    }
}
