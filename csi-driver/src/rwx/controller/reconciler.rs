//! Control loop: polls the NFS servers and runs the planner's steps while this controller leads.
//!
//! Invariants:
//! - Watches only trigger work. Each action follows a fresh list.
//! - Each iteration takes bounded time, and one volume's failure does not block the others.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ashlar_proto::ids::VolumeId;
use k8s_openapi::api::core::v1::Pod;
use tokio::task::JoinSet;

use super::Shares;
use super::actions::{Ground, Refused, Share, is_passing, silent_nodes, unix_ms};
use super::planner::{self, Reason, Seen, Step, Voice};
use super::record::server_of;
use super::servers::Voices;
use super::unserved::Unserved;
use super::view::View;
use crate::error::Result;
use crate::kubernetes::Tenure;
use crate::kubernetes::objects::{
    address_like, cluster_ip, endpoint, has_ended, name_of, node_of, phase, pod_is_ready,
};
use crate::metrics::SHARES;

/// Between two turns while all is well: servers are asked how they are.
const REST_PAUSE: Duration = Duration::from_secs(1);
/// Between two turns while something is under way.
const BUSY_PAUSE: Duration = Duration::from_millis(400);
/// Between two turns of who does not lead: a look at whether it does now, which asks nobody.
const FOLLOW_PAUSE: Duration = Duration::from_millis(200);
/// After a turn that failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Shortest pause, so that a burst of changes does not become a burst of requests to all servers.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Steps that are carried out at the same time.
const STEPS_AT_ONCE: usize = 16;

/// See the module.
pub(super) struct Reconciler {
    shares: Shares,
    tenure: Tenure,
    voices: Voices,
    view: View,
    /// Nodes of whose disks metadata hears nothing; looked at while a server was never heard.
    silent_nodes: HashSet<String>,
    refused: Refused,
    unserved: Unserved,
}

impl Reconciler {
    pub(super) fn new(shares: Shares, tenure: Tenure) -> Self {
        Self {
            view: View::watch(&shares),
            unserved: Unserved::start(shares.inner.metadata.clone()),
            shares,
            tenure,
            voices: Voices::default(),
            silent_nodes: HashSet::new(),
            refused: Refused::new(),
        }
    }

    pub(super) async fn run(mut self) {
        self.view.ready().await;
        loop {
            let pause = self.turn().await;
            tokio::time::sleep(PAUSE_MIN).await;
            tokio::select! {
                () = tokio::time::sleep(pause.saturating_sub(PAUSE_MIN)) => {}
                () = self.view.changed() => {}
            }
        }
    }

    /// One turn; the pause after it.
    async fn turn(&mut self) -> Duration {
        if self.tenure.check().is_err() {
            // Whoever leads counts them.
            count(&[], |_| false);
            self.unserved.follow();
            return FOLLOW_PAUSE;
        }
        match self.care().await {
            Ok(pause) => pause,
            Err(error) => {
                tracing::warn!(%error, "cannot reconcile the RWX file systems; retrying");
                RETRY_PAUSE
            }
        }
    }

    async fn care(&mut self) -> Result<Duration> {
        let all = self.view.current().await?;
        let pods = all
            .iter()
            .flat_map(|s| s.pods.iter().map(|p| (family(s), p)));
        let pods: Vec<_> = pods.filter(|(_, p)| !has_ended(p)).collect();
        self.voices.listen(&self.shares.inner.servers, &pods).await;
        let mut voices = pods.iter().map(|(_, p)| self.voices.of(p).2);
        self.silent_nodes = match voices.any(|v| v == Voice::Unheard) {
            true => silent_nodes(&self.shares.inner.metadata.disks().await?),
            false => HashSet::new(),
        };
        let mut steps: Vec<Step> = all.iter().map(|s| self.plan(s)).collect();
        if steps.contains(&Step::Begin(Reason::Silent)) {
            let servers = &self.shares.inner.servers;
            self.voices.listen_again(servers, &pods).await;
            steps = all.iter().map(|s| self.plan(s)).collect();
        }
        let unserved = count(&all, |s| self.is_served(s));
        self.unserved.update(&unserved);
        if steps.iter().all(|s| *s == Step::Rest) {
            return Ok(REST_PAUSE);
        }
        if steps.iter().any(|s| !matches!(s, Step::Rest | Step::Wait)) {
            // The servers are not polled again: their clients are waiting.
            let all = self.view.fresh().await?;
            let steps = all.iter().map(|s| self.plan(s)).collect();
            self.carry_out(&all, steps).await?;
        }
        Ok(BUSY_PAUSE)
    }

    fn seen(&self, share: &Share) -> Vec<Seen> {
        let seen = |pod: &Pod| {
            let (_, generation) = server_of(name_of(pod))?;
            let status = pod.status.as_ref();
            let reason = status.and_then(|s| s.reason.as_deref());
            let (known, deleting, voice) = self.voices.of(pod);
            Some(Seen {
                name: name_of(pod).to_owned(),
                generation,
                address: address_like(pod, family(share)),
                ended: has_ended(pod),
                rejected: has_ended(pod) && reason.is_some_and(|r| !r.is_empty()),
                taken: status.is_some_and(|s| s.start_time.is_some()),
                running: phase(pod) == "Running",
                ready: pod_is_ready(pod),
                node_silent: self.silent_nodes.contains(node_of(pod)),
                deleting,
                known,
                voice,
            })
        };
        share.pods.iter().filter_map(seen).collect()
    }

    fn plan(&self, share: &Share) -> Step {
        let endpoint = share.slice.as_ref().and_then(endpoint);
        planner::plan(&share.record, &self.seen(share), endpoint, unix_ms())
    }

    /// Whether a share's users have a server.
    fn is_served(&self, share: &Share) -> bool {
        let endpoint = share.slice.as_ref().and_then(endpoint);
        let seen = self.seen(share);
        let mut serving = seen.iter().filter(|p| !p.ended && planner::serves(p));
        endpoint.is_some() && serving.any(|p| p.address == endpoint)
    }

    /// Carries out a step for each share, several at a time.
    async fn carry_out(&mut self, all: &[Share], steps: Vec<Step>) -> Result<()> {
        let begins = steps.iter().any(|s| matches!(s, Step::Begin(_)));
        let mut ground = match begins {
            true => {
                let refused = std::mem::take(&mut self.refused);
                Some(Ground::survey(&self.shares, all, refused).await?)
            }
            false => None,
        };
        let mut tasks = JoinSet::new();
        for (share, step) in all.iter().zip(steps) {
            if tasks.len() >= STEPS_AT_ONCE {
                tasks.join_next().await;
            }
            let (mut step, reason) = match step {
                Step::Rest | Step::Wait => continue,
                Step::Begin(reason) => (Step::Wait, Some(reason)),
                other => (other, None),
            };
            if let (Some(reason), Some(ground)) = (reason, &mut ground) {
                if ground.is_too_early {
                    continue;
                }
                match ground.prepare(&self.shares, share, reason).await {
                    Ok(Some(start)) => {
                        let (shares, tenure) = (self.shares.clone(), self.tenure.clone());
                        let volume = share.volume;
                        tasks.spawn(async move { log(volume, shares.start(&tenure, start).await) });
                        continue;
                    }
                    Ok(None) => step = planner::make_room(&self.seen(share)),
                    Err(error) => {
                        log(share.volume, Err(error));
                        continue;
                    }
                }
            }
            let (shares, share) = (self.shares.clone(), share.clone());
            let tenure = self.tenure.clone();
            tasks.spawn(async move {
                let volume = share.volume;
                log(volume, shares.do_step(&tenure, share, step).await);
            });
        }
        if let Some(ground) = ground {
            self.refused = ground.refused;
        }
        while tasks.join_next().await.is_some() {}
        Ok(())
    }
}

impl Shares {
    /// Any step but the beginning of a server.
    async fn do_step(&self, tenure: &Tenure, share: Share, step: Step) -> Result<()> {
        match step {
            Step::Rest | Step::Wait | Step::Begin(_) => Ok(()),
            Step::Lead(address) => self.lead(tenure, share, address).await,
            Step::End => self.end(tenure, share).await,
            Step::Remove { pod, by_force } => {
                match share.pods.iter().find(|p| name_of(*p) == pod) {
                    Some(pod) => self.remove(tenure, pod, by_force).await,
                    None => Ok(()),
                }
            }
        }
    }
}

fn log(volume: VolumeId, done: Result<()>) {
    match done {
        Ok(()) => {}
        Err(error) if is_passing(&error) => {
            tracing::info!(%volume, %error, "RWX reconciliation step failed; retrying");
        }
        Err(error) => {
            tracing::error!(%volume, %error, "RWX reconciliation is not making progress: see \
                 docs/runbooks/AshlarShareUnserved.md");
        }
    }
}

/// An address of the family in which a share's clients reach it.
fn family(share: &Share) -> IpAddr {
    cluster_ip(&share.service).unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
}

/// Exports how many shares with users have a server, and how many have none. Returns the latter.
fn count(all: &[Share], is_served: impl Fn(&Share) -> bool) -> Vec<&Share> {
    let used = all.iter().filter(|s| !s.record.users.is_empty());
    let (served, unserved): (Vec<_>, Vec<_>) = used.partition(|s| is_served(s));
    for (state, shares) in [("served", &served), ("unserved", &unserved)] {
        SHARES.gauge_of(&[state]).set(shares.len() as f64);
    }
    unserved
}
