//! Persistent state of an RWX file system (a Service annotation), and the names of its objects.
//!
//! Invariants:
//! - Updates are conditional on the Service's resource version.
//! - Generations only increase while the Service exists.
//! - Only the controller that wrote a generation creates its pod, and does so immediately.

use std::collections::BTreeMap;

use ashlar_proto::ids::VolumeId;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::params::storage_class::{FsType, ShareServer};

/// The annotation.
const ANNOTATION: &str = "csi.ashlar.io/share";
/// How the names of all objects of shares begin.
const PREFIX: &str = "ashlar-share-";
/// For how long a node is avoided on which a server failed.
const AVOIDED_MS: u64 = 10 * 60 * 1000;
/// Most nodes that are avoided; the oldest is forgotten first. An annotation has room for more.
const AVOIDED_MAX: usize = 500;
/// A server that lasted so long did not fail in a row with the one before.
const STEADY_MS: u64 = 10 * 60 * 1000;

/// What a node may do with a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Use {
    /// Read and write.
    #[serde(rename = "rw")]
    ReadWrite,
    /// Read.
    #[serde(rename = "ro")]
    ReadOnly,
}

/// What is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// Of the server; 0: there was none yet.
    pub generation: u64,
    /// The server's node.
    #[serde(default)]
    pub node: String,
    /// When this generation was begun.
    #[serde(default)]
    pub begun_unix_ms: u64,
    /// Generations that were begun shortly after each other, this one included.
    #[serde(default)]
    pub attempts: u32,
    /// Nodes on which a server failed, and when.
    #[serde(default)]
    pub failed: BTreeMap<String, u64>,
    /// Of the file system.
    pub fs_type: String,
    /// auto, kernel or ganesha.
    pub server: String,
    /// The secret with the keys, if the volume is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// The nodes that use the share.
    pub users: BTreeMap<String, Use>,
}

impl Record {
    /// Of a share that has no server yet.
    pub fn new(fs_type: FsType, server: ShareServer, secret: Option<String>) -> Self {
        Self {
            generation: 0,
            node: String::new(),
            begun_unix_ms: 0,
            attempts: 0,
            failed: BTreeMap::new(),
            fs_type: fs_type.name().to_owned(),
            server: server.name().to_owned(),
            secret,
            users: BTreeMap::new(),
        }
    }

    /// Reads it from a share's Service.
    pub fn of(service: &Service) -> Result<Self> {
        let name = service.name_any();
        let text = service.annotations().get(ANNOTATION);
        let record = text.and_then(|t| serde_json::from_str(t).ok());
        record.ok_or_else(|| {
            Error::Precondition(format!(
                "the annotation {ANNOTATION} of the Service {name} is missing or malformed: \
                 delete the Service, and it is recreated"
            ))
        })
    }

    /// As a change of the Service's metadata.
    pub fn annotation(&self) -> Value {
        json!({ ANNOTATION: json!(self).to_string() })
    }

    /// Nodes on which the next server is to be only if there are no others, and when one failed there; that of the current one is among them.
    /// None is forgotten while servers fail in a row: with the pauses between them the first few would be tried in turn, and no other ever.
    pub fn avoided(&self, now_unix_ms: u64) -> BTreeMap<String, u64> {
        let mut avoided = self.failed.clone();
        if self.generation > 0 {
            avoided.insert(self.node.clone(), now_unix_ms);
        }
        if !self.is_in_a_row(now_unix_ms) {
            avoided.retain(|_, at| now_unix_ms.abs_diff(*at) < AVOIDED_MS);
        }
        while avoided.len() > AVOIDED_MAX {
            let oldest = avoided.iter().min_by_key(|(_, at)| **at);
            let Some(oldest) = oldest.map(|(node, _)| node.clone()) else {
                break;
            };
            avoided.remove(&oldest);
        }
        avoided
    }

    fn is_in_a_row(&self, now_unix_ms: u64) -> bool {
        now_unix_ms.abs_diff(self.begun_unix_ms) < STEADY_MS
    }

    /// With another server, on `node`.
    pub fn next(&self, node: &str, now_unix_ms: u64) -> Self {
        let mut next = self.clone();
        next.failed = self.avoided(now_unix_ms);
        next.attempts = match self.is_in_a_row(now_unix_ms) {
            true => self.attempts.saturating_add(1),
            false => 1,
        };
        next.generation += 1;
        next.node = node.to_owned();
        next.begun_unix_ms = now_unix_ms;
        next
    }
}

/// The name of a share's Service and EndpointSlice.
pub fn name(volume: VolumeId) -> String {
    format!("{PREFIX}{volume}")
}

/// The name of a server's pod.
pub fn pod_name(volume: VolumeId, generation: u64) -> String {
    format!("{PREFIX}{volume}-{generation}")
}

/// The share of a Service.
pub fn volume_of(name: &str) -> Option<VolumeId> {
    crate::params::volume_id::parse(name.strip_prefix(PREFIX)?)
}

/// The share and generation of a pod.
pub fn server_of(pod: &str) -> Option<(VolumeId, u64)> {
    let (name, generation) = pod.rsplit_once('-')?;
    Some((volume_of(name)?, generation.parse().ok()?))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn names_lead_back_to_the_volume() {
        let volume = VolumeId::generate();
        assert_eq!(volume_of(&name(volume)), Some(volume));
        assert_eq!(server_of(&pod_name(volume, 12)), Some((volume, 12)));
        assert!(pod_name(volume, u64::MAX).len() <= 253 && name(volume).len() <= 63);
        for other in ["ashlar-share-x", "ashlar-share-x-1", "web-1", ""] {
            assert!(volume_of(other).is_none() && server_of(other).is_none());
        }
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let secret = Some("keys".to_owned());
        let mut record = Record::new(FsType::Xfs, ShareServer::Auto, secret).next("a", 5);
        record.users.insert("b".into(), Use::ReadOnly);
        let mut service = Service::default();
        assert!(Record::of(&service).is_err());
        service.metadata.annotations = serde_json::from_value(record.annotation()).unwrap();
        assert_eq!(Record::of(&service).unwrap(), record);
    }

    #[test]
    fn failures_in_a_row_are_counted_and_their_nodes_avoided_for_a_while() {
        let first = Record::new(FsType::Ext4, ShareServer::Auto, None).next("a", 1_000);
        assert_eq!((first.generation, first.attempts), (1, 1));
        assert!(first.failed.is_empty());
        let second = first.next("b", 2_000);
        assert_eq!((second.generation, second.attempts), (2, 2));
        assert_eq!(second.failed.keys().collect::<Vec<_>>(), ["a"]);
        let third = second.next("a", 2_000 + STEADY_MS);
        assert_eq!((third.generation, third.attempts), (3, 1));
        assert_eq!(third.failed.keys().collect::<Vec<_>>(), ["b"]);
    }
}
