//! The report of RWX file systems without a server, which becomes a condition of the cluster
//! (docs/internals/health.md, H11).
//!
//! Invariant: reports are sent in the background, so an unavailable metadata cluster delays no step.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_proto::ids::VolumeId;
use ashlar_proto::unstable::control::UnservedShare;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use super::actions::Share;
use super::record::pod_name;
use crate::clients::metadata::Metadata;
use crate::kubernetes::objects::{has_ended, name_of, node_of, phase};

/// Longer than the start or the failover of a server takes.
const REPORTED_AFTER: Duration = Duration::from_secs(15);
const REPORT_PAUSE: Duration = Duration::from_secs(5);

pub(super) struct Unserved {
    since: BTreeMap<VolumeId, Instant>,
    /// `None` while another controller leads.
    current: watch::Sender<Option<Vec<UnservedShare>>>,
}

impl Unserved {
    /// Starts the reporter, which ends when this is dropped.
    pub fn start(metadata: Metadata) -> Self {
        let (current, reported) = watch::channel(None);
        tokio::spawn(report(metadata, reported));
        let since = BTreeMap::new();
        Self { since, current }
    }

    pub fn follow(&mut self) {
        self.since.clear();
        self.current.send_replace(None);
    }

    /// Takes the file systems that have users and no server.
    pub fn update(&mut self, unserved: &[&Share]) {
        let (before, now) = (std::mem::take(&mut self.since), Instant::now());
        let mut shares = Vec::new();
        for share in unserved {
            let since = before.get(&share.volume).copied().unwrap_or(now);
            self.since.insert(share.volume, since);
            shares.extend((now - since >= REPORTED_AFTER).then(|| UnservedShare {
                volume_id: share.volume.to_vec(),
                reason: reason(share),
            }));
        }
        let shares = Some(shares);
        (self.current)
            .send_if_modified(|current| std::mem::replace(current, shares.clone()) != shares);
    }
}

async fn report(metadata: Metadata, mut current: watch::Receiver<Option<Vec<UnservedShare>>>) {
    let mut was_empty = true;
    loop {
        let shares = current.borrow_and_update().clone();
        if let Some(shares) = shares.filter(|shares| !shares.is_empty() || !was_empty) {
            was_empty = shares.is_empty();
            // A member of an older release lacks the RPC, and the leader forgets an old report.
            if let Err(error) = metadata.report_unserved_shares(shares).await {
                tracing::debug!(%error, "cannot report to the metadata cluster");
            }
        }
        if let Ok(Err(_)) = tokio::time::timeout(REPORT_PAUSE, current.changed()).await {
            return;
        }
    }
}

fn reason(share: &Share) -> String {
    let name = pod_name(share.volume, share.record.generation);
    let Some(pod) = share.pods.iter().find(|pod| name_of(*pod) == name) else {
        return "no server pod exists; it needs a Ready node whose StorageNode is Attachable, and \
                the CSI controller's log has any other cause"
            .to_owned();
    };
    let state = match phase(pod) {
        _ if has_ended(pod) => "has exited",
        "Running" => "does not serve",
        _ => "has not started",
    };
    let detail = detail(pod).map_or_else(String::new, |detail| format!(": {detail}"));
    format!("pod {name} on node {} {state}{detail}", node_of(pod))
}

/// The last line of what Kubernetes knows about a pod's trouble.
fn detail(pod: &Pod) -> Option<&str> {
    let status = pod.status.as_ref()?;
    let mut states = status
        .container_statuses
        .iter()
        .flatten()
        .flat_map(|s| &s.state);
    let of_container = states.find_map(|state| {
        let waiting = state.waiting.as_ref().and_then(|w| w.message.as_deref());
        let ended = state.terminated.as_ref();
        waiting.or(ended.and_then(|t| t.message.as_deref().or(t.reason.as_deref())))
    });
    of_container
        .or(status.message.as_deref())?
        .trim()
        .lines()
        .last()
}
