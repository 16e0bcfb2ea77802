//! The control network: gRPC over pipes in memory, from any process to the current leader.
//!
//! Invariant: the leader's connections and handlers run on the `Executor`, in a fixed order.

use std::io;
use std::sync::Arc;

use ashlar_proto::rpc::metadata::metadata_server::MetadataServer;
use hyper::server::conn::http2;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use metadata_raft::server::simulated::Service;
use nbd_client::client::Members;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, watch};
use tonic::transport::Endpoint;

use crate::sim::executor::Spawner;

/// The bytes that a connection buffers in each direction.
const PIPE_BYTES: usize = 1 << 20;

/// The accept queue of the latest leader.
#[derive(Clone, Default)]
pub(super) struct Network(watch::Sender<Option<mpsc::UnboundedSender<DuplexStream>>>);

impl Network {
    /// Serves the leader until the spawner's tasks are cancelled, which breaks its connections.
    pub fn serve(&self, leader: Arc<Service>, spawner: &Spawner) {
        let (listener, mut accepted) = mpsc::unbounded_channel();
        self.0.send_replace(Some(listener));
        let service = TowerToHyperService::new(MetadataServer::from_arc(leader));
        let connections = spawner.clone();
        spawner.spawn(async move {
            let mut server = http2::Builder::new(connections.clone());
            server.auto_date_header(false);
            while let Some(pipe) = accepted.recv().await {
                let connection = server.serve_connection(TokioIo::new(pipe), service.clone());
                // It fails when its client dies.
                connections.spawn(async move { drop(connection.await) });
            }
        });
    }

    /// A production metadata client on the current runtime.
    pub fn members(&self) -> Members {
        let network = self.clone();
        let connector = tower::service_fn(move |_| std::future::ready(network.connect()));
        Members::over(|endpoint: &Endpoint| endpoint.connect_with_connector_lazy(connector))
    }

    fn connect(&self) -> io::Result<TokioIo<DuplexStream>> {
        let (client, server) = tokio::io::duplex(PIPE_BYTES);
        match self.0.borrow().as_ref().map(|leader| leader.send(server)) {
            Some(Ok(())) => Ok(TokioIo::new(client)),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }
}
