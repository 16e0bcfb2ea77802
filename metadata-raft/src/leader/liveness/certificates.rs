//! The certificates of volume clients that are due for renewal.
//!
//! Invariant: only an attached client has an entry, which counts for as long as it does as alive.

use std::collections::BTreeMap;
use std::time::Instant;

use ashlar_proto::ids::{ClientId, NodeId};
use ashlar_proto::rpc::metadata::CertificateValidity;

use super::{CLIENT_GONE_AFTER, View};
use crate::model::Attachment;

/// Remaining validity below which a certificate is due.
const REMAINING_SECONDS_MIN: u64 = 14 * 24 * 3600;

/// Whether a certificate should have been renewed. A short-lived one is due in its second half.
pub(crate) fn is_due(validity: CertificateValidity) -> bool {
    validity.remaining_seconds < REMAINING_SECONDS_MIN.min(validity.lifetime_seconds.div_ceil(2))
}

#[derive(Debug)]
struct Due {
    heard: Instant,
    node: NodeId,
    name: String,
    validity: CertificateValidity,
}

impl Due {
    fn is_fresh(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.heard) < CLIENT_GONE_AFTER
    }
}

/// See the module.
#[derive(Default, Debug)]
pub(crate) struct ClientCertificates(BTreeMap<ClientId, Due>);

impl ClientCertificates {
    /// Replaces a client's entry. `attachment` is any of its attachments.
    pub fn hear(
        &mut self,
        now: Instant,
        client: ClientId,
        attachment: Option<&Attachment>,
        validity: Option<CertificateValidity>,
    ) {
        self.0.retain(|id, due| *id != client && due.is_fresh(now));
        if let Some((attachment, validity)) = attachment.zip(validity.filter(|v| is_due(*v))) {
            let due = Due {
                heard: now,
                node: attachment.node,
                name: attachment.client_name.clone(),
                validity,
            };
            self.0.insert(client, due);
        }
    }
}

impl View<'_> {
    /// The node, name and validity of each client whose certificate is due.
    pub(crate) fn client_certificates(
        &self,
    ) -> impl Iterator<Item = (NodeId, &str, CertificateValidity)> {
        let all = self.liveness.client_certificates.0.values();
        let fresh = all.filter(|due| due.is_fresh(self.now));
        fresh.map(|due| (due.node, due.name.as_str(), due.validity))
    }
}
