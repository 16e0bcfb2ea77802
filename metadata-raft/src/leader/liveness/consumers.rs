//! Consumers that wait for a volume: nodes whose publish is refused, and the users of an RWX file
//! system without a server (docs/internals/health.md, H11).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_proto::ids::VolumeId;

use crate::model::{AttachMode, Volume};

/// A refusal counts for at least this long.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(15);
/// external-attacher pauses for at most 5 minutes between attempts.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(330);
/// A caller that has retried for this long is blocked. A mistyped command is not.
const BLOCKED_AFTER: Duration = Duration::from_secs(10);
/// The CSI controller repeats its report every 5 s.
const REPORT_LIFETIME: Duration = Duration::from_secs(20);
const ENTRIES_MAX: usize = 4096;
const REASON_CHARS_MAX: usize = 512;

/// A node's repeated request to publish a volume.
#[derive(Debug)]
pub(crate) struct RefusedPublish {
    pub node: String,
    pub reason: String,
    first: Instant,
    last: Instant,
    /// The time between the last two requests.
    pause: Duration,
    /// The volume's publications at the last request.
    publications: BTreeMap<String, AttachMode>,
}

impl RefusedPublish {
    pub fn is_blocked(&self) -> bool {
        self.last - self.first >= BLOCKED_AFTER
    }

    pub fn lasted(&self, now: Instant) -> Duration {
        now - self.first
    }

    /// Whether another request is to be expected from a caller that doubles its pauses.
    fn is_current(&self, now: Instant) -> bool {
        now - self.last < REFUSAL_LIFETIME + (2 * self.pause).min(RETRY_PAUSE_MAX)
    }
}

#[derive(Default, Debug)]
pub(crate) struct Consumers {
    refused: BTreeMap<(VolumeId, String), RefusedPublish>,
    shares: Option<(Instant, BTreeMap<VolumeId, String>)>,
}

fn bounded(reason: &str) -> String {
    reason.chars().take(REASON_CHARS_MAX).collect()
}

impl Consumers {
    pub fn refuse(&mut self, now: Instant, volume: &Volume, node: &str, reason: &str) {
        self.refused
            .retain(|_, refused| now - refused.last < RETRY_PAUSE_MAX);
        let key = (volume.id, bounded(node));
        let before = self.refused.remove(&key);
        let refused = RefusedPublish {
            node: key.1.clone(),
            reason: bounded(reason),
            first: before.as_ref().map_or(now, |before| before.first),
            last: now,
            pause: before.map_or(Duration::ZERO, |before| now - before.last),
            publications: volume.publications.clone(),
        };
        if self.refused.len() < ENTRIES_MAX {
            self.refused.insert(key, refused);
        }
    }

    /// The node has got the volume, or no longer wants it.
    pub fn settle(&mut self, volume: VolumeId, node: &str) {
        self.refused.remove(&(volume, node.to_owned()));
    }

    /// The node that has waited longest, unless the publications have changed since its refusal.
    pub fn refused(&self, now: Instant, volume: &Volume) -> Option<&RefusedPublish> {
        let all = self.refused.range((volume.id, String::new())..);
        all.take_while(|((id, _), _)| *id == volume.id)
            .map(|(_, refused)| refused)
            .filter(|r| r.is_current(now) && r.publications == volume.publications)
            .min_by_key(|refused| refused.first)
    }

    pub fn hear_shares(&mut self, now: Instant, shares: Vec<(VolumeId, &str)>) {
        let shares = shares.into_iter().take(ENTRIES_MAX);
        self.shares = Some((now, shares.map(|(id, why)| (id, bounded(why))).collect()));
    }

    /// Why a volume that is in use as an RWX file system has no server.
    pub fn unserved_share(&self, now: Instant, volume: VolumeId) -> Option<&str> {
        let (at, shares) = self.shares.as_ref()?;
        let reason = shares.get(&volume).filter(|_| now - *at < REPORT_LIFETIME);
        reason.map(String::as_str)
    }
}
