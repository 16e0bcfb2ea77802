//! Registration of the node and its disks.
//!
//! Invariants:
//! - The node claims its identity before it registers.
//! - The node and its disks register before they are reported. They register again if an address,
//!   incarnation or label changes, or the cluster no longer knows the node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_platform::level;
use ashlar_platform::random::request_id;
use ashlar_proto::identity_conflict::IdentityConflict;
use ashlar_proto::ids::DiskId;
use ashlar_proto::rpc::metadata::{HeartbeatRequest, RegisterNodeRequest};
use nbd_client::client::is_about_the_member;
use tonic::Status;

use crate::daemon::{Daemon, DiskReport};

/// Backoff after a rejection that needs an operator.
pub(super) const REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// The attributes with which a disk was registered.
#[derive(PartialEq, Eq)]
struct RegisteredDisk {
    address: String,
    incarnation: u64,
    generation: u64,
    capacity_bytes: u64,
    labels: BTreeMap<String, String>,
}

/// The registration state of this node and its disks.
#[derive(Default)]
pub(super) struct Registration {
    /// Whether the node is registered.
    node: bool,
    disks: BTreeMap<DiskId, RegisteredDisk>,
    /// The time and description of the last rejection of a disk.
    refusal: Option<(Instant, String)>,
    /// The cluster's feature level; 0 until the first response.
    level: u32,
}

impl Registration {
    /// Registers the node if necessary, and every disk that is new or has changed.
    pub async fn update(
        &mut self,
        daemon: &Arc<Daemon>,
        reports: &[DiskReport],
    ) -> Result<(), Status> {
        if !self.node {
            claim_identity(daemon).await?;
            register_node(daemon).await?;
            *self = Self {
                node: true,
                ..Self::default()
            };
        }
        let foreign = daemon.foreign_disks().await;
        let own = reports.iter().filter(|r| !foreign.contains(&r.disk));
        self.register_disks(Vec::from_iter(own), |report| {
            Arc::clone(daemon).register_disk(daemon.disk_request(report))
        })
        .await
    }

    /// Makes the next update register the node and all disks again.
    pub fn invalidate(&mut self) {
        self.node = false;
    }

    /// Whether the disk is registered.
    pub fn has_disk(&self, disk: DiskId) -> bool {
        self.disks.contains_key(&disk)
    }

    /// Fails with the reason if the node is unregistered or a disk was rejected.
    pub fn check(&self) -> Result<(), String> {
        if !self.node {
            return Err("registering again".to_owned());
        }
        match &self.refusal {
            Some((_, why)) => Err(format!("the metadata cluster rejected {why}")),
            None => Ok(()),
        }
    }

    /// Records the cluster's feature level. After an increase the disks register again, because the
    /// cluster then stores more of their attributes.
    pub fn set_feature_level(&mut self, level: u32) {
        if (1..level).contains(&self.level) {
            self.disks.clear();
        }
        self.level = level;
    }

    /// Registers new and changed disks. Backs off after a rejection, because each attempt adds a
    /// Raft log entry.
    async fn register_disks<F>(
        &mut self,
        reports: impl IntoIterator<Item = &DiskReport>,
        register: impl Fn(&DiskReport) -> F,
    ) -> Result<(), Status>
    where
        F: Future<Output = Result<(), Status>>,
    {
        let refused = self.refusal.as_ref();
        if refused.is_some_and(|(at, _)| at.elapsed() < REFUSED_PAUSE) {
            return Ok(());
        }
        self.refusal = None;
        for report in reports {
            let wanted = RegisteredDisk {
                address: report.address.clone(),
                incarnation: report.incarnation,
                generation: report.generation,
                capacity_bytes: report.status.store.capacity_bytes,
                labels: report.labels.clone(),
            };
            if report.failure.is_some() || self.disks.get(&report.disk) == Some(&wanted) {
                continue;
            }
            match register(report).await {
                Ok(()) => {
                    tracing::info!(disk = %report.disk, address = report.address, "registered a disk");
                    self.disks.insert(report.disk, wanted);
                }
                Err(status) if is_about_the_member(&status) => return Err(status),
                Err(status) if IdentityConflict::of(&status).is_some() => return Err(status),
                Err(status) => {
                    let path = report.path.display();
                    tracing::error!(disk = %report.disk, %path, %status,
                        "the metadata cluster rejected this disk and will place no replicas \
                         on it; see the status for the cause");
                    let why = format!("disk {path}: {}", status.message());
                    self.refusal = Some((Instant::now(), why));
                }
            }
        }
        Ok(())
    }
}

/// Asks the leader whether this daemon may act for its node.
async fn claim_identity(daemon: &Daemon) -> Result<(), Status> {
    let request = HeartbeatRequest {
        node_id: daemon.node().to_vec(),
        speaks_level: level::spoken(),
        release: level::RELEASE.to_owned(),
        instance: Some(daemon.instance()),
        claim_only: true,
        ..HeartbeatRequest::default()
    };
    let claimed = daemon.metadata().call(|mut client| {
        let request = request.clone();
        async move { client.heartbeat(request).await }
    });
    match claimed.await {
        Err(status) if IdentityConflict::of(&status).is_some() || is_about_the_member(&status) => {
            Err(status)
        }
        // The registration explains any other refusal. A new node is not known yet, for example.
        _ => Ok(()),
    }
}

async fn register_node(daemon: &Daemon) -> Result<(), Status> {
    let config = daemon.config();
    let request = RegisterNodeRequest {
        speaks_level: level::spoken(),
        release: level::RELEASE.to_owned(),
        request_id: request_id(),
        node_id: daemon.node().to_vec(),
        name: config.node_name.clone(),
        labels: config.labels.clone().into_iter().collect(),
        admin_address: config.advertised(daemon.admin_address()).to_string(),
    };
    daemon
        .metadata()
        .call(|mut client| {
            let request = request.clone();
            async move { client.register_node(request).await }
        })
        .await?;
    tracing::info!(node = %daemon.node(), name = config.node_name, "registered this node");
    Ok(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::engine::EngineStatus;

    fn served(n: u8) -> DiskReport {
        DiskReport {
            disk: DiskId([n; 16]),
            secret: None,
            generation: 1,
            path: format!("/dev/{n}").into(),
            address: "127.0.0.1:1".into(),
            incarnation: 1,
            labels: BTreeMap::new(),
            failure: None,
            status: EngineStatus::default(),
        }
    }

    #[tokio::test]
    async fn a_disk_that_is_refused_holds_up_neither_the_others_nor_heartbeats() {
        let (reports, asked) = ([served(1), served(2)], Cell::new(0));
        let mut registration = Registration::default();
        for _ in 0..2 {
            let outcome = registration.register_disks(&reports, |report| {
                asked.set(asked.get() + 1);
                let is_refused = report.disk == reports[0].disk;
                async move {
                    match is_refused {
                        true => Err(Status::invalid_argument("path: too long")),
                        false => Ok(()),
                    }
                }
            });
            outcome.await.unwrap();
            let registered: Vec<_> = registration.disks.keys().collect();
            assert_eq!(registered, [&reports[1].disk]);
            let (_, why) = registration.refusal.as_ref().unwrap();
            assert_eq!(why, "disk /dev/1: path: too long");
        }
        assert_eq!(asked.get(), 2, "it is asked for again at once");
    }

    #[tokio::test]
    async fn disks_are_registered_again_when_the_cluster_remembers_more_of_them() {
        let (reports, asked) = ([served(1)], Cell::new(0));
        let mut registration = Registration::default();
        for (level, times) in [(1, 1), (1, 1), (2, 2), (2, 2)] {
            registration.set_feature_level(level);
            let outcome = registration.register_disks(&reports, |_| {
                asked.set(asked.get() + 1);
                async { Ok(()) }
            });
            outcome.await.unwrap();
            assert_eq!(asked.get(), times);
        }
    }
}
