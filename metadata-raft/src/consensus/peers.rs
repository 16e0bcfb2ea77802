//! Cached gRPC connections to the metadata service of other members.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use ashlar_platform::identity::Tls;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use tonic::Status;
use tonic::transport::Channel;

use crate::raft::network::channel;

/// Message size limit. It fits a page of heavily labelled volumes or snapshots, and the heartbeat
/// of a node with many replicas.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Size of the connection cache.
const CHANNELS_MAX: usize = 16;

/// This member's TLS identity and its connections.
pub struct Peers {
    tls: Option<Arc<Tls>>,
    channels: Mutex<BTreeMap<String, Channel>>,
}

impl Peers {
    pub fn new(tls: Option<Arc<Tls>>) -> Self {
        Self {
            tls,
            channels: Mutex::default(),
        }
    }

    /// `None` if the cluster runs without TLS.
    pub fn tls(&self) -> Option<&Arc<Tls>> {
        self.tls.as_ref()
    }

    /// A channel that connects on first use.
    pub fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let new = channel(address, self.tls())
            .map_err(|e| Status::internal(format!("invalid member address {address}: {e}")))?;
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        channels.insert(address.to_owned(), new.clone());
        Ok(new)
    }

    /// Makes the next use of an address resolve its name again.
    pub(crate) fn forget(&self, address: &str) {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        channels.remove(address);
    }

    /// A client that accepts the largest response that a member may send.
    pub fn client(&self, address: &str) -> Result<MetadataClient<Channel>, Status> {
        let client = MetadataClient::new(self.channel(address)?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX))
    }
}
