//! Leader election on a Lease: one replica of a controller acts at a time.
//!
//! Invariants:
//! - The leader starts no action after its tenure has run out. A candidate takes the Lease only
//!   after it has seen it unchanged for longer than a tenure. Both measure on their own monotonic
//!   clock, so clock skew between nodes does not matter.
//! - Safety does not rest on the election: changes in Kubernetes name the version they were made
//!   for, and a volume's epoch admits one writer.
//! - The Lease is renewed concurrently with the work. On a slow API server one round of work can
//!   take longer than a tenure.

use std::time::{Duration, Instant};

use ashlar_kube::{ApiError, Client, Objects};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;
use tokio::sync::watch;
use tonic::Status;

use crate::error::{Error, Result};

/// A Lease that has not changed for this long is free.
const FREE_AFTER: Duration = Duration::from_secs(6);
/// The leader acts for this long after it began a successful renewal.
const TENURE: Duration = Duration::from_secs(4);
/// Interval between renewals.
const RENEW_EVERY: Duration = Duration::from_millis(1500);
/// Interval between reads of a Lease that another replica holds.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// The right to act, which comes and goes with the Lease.
#[derive(Clone, Debug)]
pub struct Tenure {
    end: watch::Receiver<Option<Instant>>,
}

impl Tenure {
    /// Fails unless this process leads. Call it before each change.
    pub fn check(&self) -> Result<()> {
        let end = *self.end.borrow();
        match end.is_some_and(|end| Instant::now() < end) {
            true => Ok(()),
            false => Err(Error::remote(
                "act as the leader",
                Status::aborted("this controller does not hold the Lease"),
            )),
        }
    }
}

/// A candidate for one Lease.
pub struct Leader {
    leases: Objects<Lease>,
    name: String,
    identity: String,
    /// The Lease's version, and when this process first saw it.
    seen: Option<(String, Instant)>,
    /// The end of this process's tenure.
    end: watch::Sender<Option<Instant>>,
}

fn holder(lease: &Lease) -> &str {
    let holder = lease
        .spec
        .as_ref()
        .and_then(|s| s.holder_identity.as_deref());
    holder.unwrap_or_default()
}

/// Whether a candidate may take the Lease, or keep it.
fn may_take(
    seen: &mut Option<(String, Instant)>,
    lease: Option<&Lease>,
    identity: &str,
    now: Instant,
) -> bool {
    let Some(lease) = lease else {
        return true;
    };
    if holder(lease).is_empty() || holder(lease) == identity {
        return true;
    }
    let version = lease.metadata.resource_version.clone().unwrap_or_default();
    match seen {
        Some((known, since)) if *known == version => now.duration_since(*since) >= FREE_AFTER,
        _ => {
            *seen = Some((version, now));
            false
        }
    }
}

impl Leader {
    /// A candidate for the Lease of this name in the client's namespace.
    pub fn new(client: &Client, name: String) -> Self {
        Self {
            leases: client.own(),
            name,
            identity: uuid::Uuid::new_v4().to_string(),
            seen: None,
            end: watch::Sender::new(None),
        }
    }

    /// A handle that says whether this candidate leads.
    pub fn tenure(&self) -> Tenure {
        Tenure {
            end: self.end.subscribe(),
        }
    }

    /// Takes the Lease when it is free and renews it. Never returns.
    pub async fn run(mut self) {
        loop {
            let began = Instant::now();
            match self.renew(began).await {
                Ok(leads) => {
                    let before = self.end.send_replace(leads.then_some(began + TENURE));
                    if before.is_some() != leads {
                        tracing::info!(lease = self.name, leads, "leadership changed");
                    }
                }
                Err(error) => tracing::warn!(%error, lease = self.name, "cannot renew the Lease"),
            }
            let leads = self.end.borrow().is_some();
            let pause = if leads { RENEW_EVERY } else { POLL_EVERY };
            tokio::time::sleep(pause.saturating_sub(began.elapsed())).await;
        }
    }

    async fn renew(&mut self, now: Instant) -> std::result::Result<bool, ApiError> {
        let lease = self.leases.get(&self.name).await?;
        if !may_take(&mut self.seen, lease.as_ref(), &self.identity, now) {
            return Ok(false);
        }
        let written = match lease {
            None => {
                let mut lease = Lease::default();
                lease.metadata.name = Some(self.name.clone());
                lease.spec = Some(self.spec(0, true));
                self.leases.create(&json!(lease)).await
            }
            Some(lease) => {
                let is_new = holder(&lease) != self.identity;
                let before = lease.spec.as_ref().and_then(|s| s.lease_transitions);
                let transitions = before.unwrap_or(0).saturating_add(i32::from(is_new));
                let change = json!({ "spec": self.spec(transitions, is_new) });
                self.leases.patch(&lease, change).await
            }
        };
        match written {
            Ok(_) => Ok(true),
            // Another candidate wrote first.
            Err(ApiError::Conflict | ApiError::Exists | ApiError::Missing) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn spec(&self, transitions: i32, is_new: bool) -> LeaseSpec {
        let now = MicroTime(Timestamp::now());
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(FREE_AFTER.as_secs()).ok(),
            lease_transitions: Some(transitions),
            acquire_time: is_new.then(|| now.clone()),
            renew_time: Some(now),
            ..LeaseSpec::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(holder: &str, version: &str) -> Lease {
        let mut lease = Lease::default();
        lease.spec.get_or_insert_default().holder_identity = Some(holder.to_owned());
        lease.metadata.resource_version = Some(version.to_owned());
        lease
    }

    #[test]
    fn a_lease_is_taken_once_it_was_seen_unchanged_for_long_enough() {
        let (mut seen, start) = (None, Instant::now());
        let mut take = |lease: Option<&Lease>, seconds| {
            let now = start + Duration::from_secs(seconds);
            may_take(&mut seen, lease, "me", now)
        };
        assert!(take(None, 0));
        assert!(take(Some(&lease("", "1")), 0) && take(Some(&lease("me", "1")), 0));
        assert!(!take(Some(&lease("you", "1")), 0));
        assert!(!take(Some(&lease("you", "1")), 5));
        assert!(!take(Some(&lease("you", "2")), 7));
        assert!(!take(Some(&lease("you", "2")), 12));
        assert!(take(Some(&lease("you", "2")), 13));
        assert!(FREE_AFTER > TENURE + RENEW_EVERY / 2);
    }
}
