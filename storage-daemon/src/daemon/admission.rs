//! Whether a disk may be opened here: the metadata cluster knows which node has it, and how new it was last.
//!
//! Invariants:
//! - A disk that was never opened here is not written to before the cluster has answered: several nodes may see one device, and somebody may have a copy
//!   of it (`dd`).
//! - A disk that was opened here before is opened *unverified* if the cluster does not answer, so that
//!   clients can continue. It is verified before it is registered, and reopened if it was outdated.
//! - No disk is opened while another daemon has this node's identity (`identity`).
//! - A cluster below the second feature level does not know, and is not asked.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_platform::random::request_id;
use ashlar_proto::disk_secret::DiskSecret;
use ashlar_proto::identity_conflict::IdentityConflict;
use ashlar_proto::ids::{ClusterId, DiskId, NodeId};
use ashlar_proto::rpc::metadata::{Disk, GetClusterRequest, RegisterDiskRequest};
use nbd_client::client::is_about_the_member;
use tonic::{Code, Status};

use super::paths::identity;
use super::{Daemon, DiskReport, Slot, missing};
use crate::error::DiskError;
use crate::format::Superblock;

/// The feature level from which on the cluster remembers how new disks are.
const REMEMBERS: u32 = 2;
/// Time for the cluster's answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Between two questions.
const PAUSE: Duration = Duration::from_millis(200);
/// For so long a disk that is added by hand is waited for: it may have been taken out of another machine just now. The cluster gives it to this one ten
/// seconds after that one was heard last.
const MOVED_DISK_TIMEOUT: Duration = Duration::from_secs(15);

/// What follows from the cluster's answer.
#[derive(PartialEq, Eq, Debug)]
enum Admission {
    /// The disk may be opened. The cluster recorded this generation for it.
    Given(u64),
    /// The cluster did not answer. The disk had this generation when this node last opened it.
    Unverified(u64),
    /// It was opened since, on another node.
    OldCopy,
    /// It may not, for this reason.
    Refused(String),
    /// Nobody knows yet.
    Awaited(String),
}

impl Admission {
    /// `own`: the generation that it was opened with here.
    fn of(answer: Result<Disk, Status>, node: NodeId, own: Option<u64>) -> Self {
        let status = match answer {
            Ok(known) if is_elsewhere(&known, node) => {
                return Self::Refused(format!(
                    "node {} owns it, or did moments ago; a disk belongs to one node even if \
                     several can access it",
                    known.node_name
                ));
            }
            Ok(known) => return Self::Given(known.generation),
            Err(status) => status,
        };
        if IdentityConflict::of(&status).is_some() {
            return Self::Awaited(status.message().to_owned());
        }
        match (status.code(), own) {
            (Code::AlreadyExists, _) => Self::OldCopy,
            (_, Some(generation)) => Self::Unverified(generation),
            (Code::PermissionDenied, None) => Self::Refused(status.message().to_owned()),
            (_, None) => Self::Awaited(status.to_string()),
        }
    }
}

/// Whether another node has a disk that the cluster knows.
fn is_elsewhere(known: &Disk, node: NodeId) -> bool {
    !known.node_id.is_empty() && known.node_id != node.to_vec()
}

impl Daemon {
    /// Waits until a disk may be opened here. Returns what is on it, and the generation that its superblock had last.
    ///
    /// # Errors
    /// It cannot be read, another node has it, or it is an old copy.
    pub(super) async fn admit(
        &self,
        path: &Path,
        disk: DiskId,
    ) -> Result<(Superblock, u64), DiskError> {
        let own = self.file.lock().await.generation(disk);
        let mut is_told = false;
        loop {
            // Somebody else may have written to it meanwhile.
            let (superblock, secret) = identity(&self.source(path).await).await?;
            let owned = path.to_owned();
            if superblock.disk != disk {
                return Err(DiskError::Replaced { path: owned, disk });
            }
            let leave = if self.is_duplicate() {
                Admission::Awaited("another daemon has this node's identity".to_owned())
            } else {
                let asked = self.ask(path, &superblock, secret.as_ref());
                let answer = tokio::time::timeout(ANSWER_TIMEOUT, asked).await;
                let silent = |_| Err(Status::deadline_exceeded("timed out"));
                Admission::of(answer.unwrap_or_else(silent), self.node, own)
            };
            match leave {
                Admission::Given(generation) => {
                    let mut file = self.file.lock().await;
                    let minimum = file.verify_closed(disk, superblock.generation, generation);
                    return Ok((superblock, minimum));
                }
                Admission::Unverified(generation) => {
                    let found = superblock.generation.max(generation);
                    if let Err(error) = self.file.lock().await.begin_unverified(disk, found) {
                        tracing::warn!(%disk, %error, "cannot record that a disk is unverified");
                    }
                    return Ok((superblock, generation));
                }
                Admission::OldCopy => return Err(DiskError::OldCopy { path: owned, disk }),
                Admission::Refused(why) => return Err(DiskError::NotGiven { path: owned, why }),
                Admission::Awaited(why) if !is_told => {
                    is_told = true;
                    tracing::info!(%disk, path = %path.display(), why,
                        "waiting for the metadata cluster to admit a disk");
                }
                Admission::Awaited(_) => {}
            }
            tokio::time::sleep(PAUSE).await;
            if !self.disks.lock().await.contains_key(path) {
                return Err(DiskError::Thread {
                    path: owned,
                    message: "was removed before it was opened".to_owned(),
                });
            }
        }
    }

    /// Verifies an open disk before `request` registers it, which replaces the cluster's record.
    /// Reopens the disk if it was outdated.
    async fn verify_open(self: &Arc<Self>, request: &RegisterDiskRequest) -> Result<(), Status> {
        let disk = DiskId::from_slice(&request.disk_id).unwrap_or(DiskId::NIL);
        let Some(found) = self.file.lock().await.unverified(disk) else {
            return Ok(());
        };
        let ask = RegisterDiskRequest {
            request_id: request_id(),
            generation: found,
            opens: true,
            ..request.clone()
        };
        let is_outdated = match self.tell(&ask).await {
            Ok(known) => found < known.generation,
            Err(status) if status.code() == Code::AlreadyExists => true,
            Err(status) => return Err(status),
        };
        if is_outdated {
            self.reopen_outdated(disk, 0);
            return Err(Status::unavailable("the disk is being reopened"));
        }
        let saved = self.file.lock().await.end_unverified(disk);
        saved.map_err(|error| Status::failed_precondition(error.to_string()))
    }

    /// What the metadata cluster knows of a disk. This node has it from then on, unless the answer names another one.
    async fn ask(
        &self,
        path: &Path,
        found: &Superblock,
        secret: Option<&DiskSecret>,
    ) -> Result<Disk, Status> {
        let cluster = self
            .metadata
            .call(|mut client| async move { client.get_cluster(GetClusterRequest {}).await })
            .await?;
        let ours = ClusterId::from_slice(&cluster.cluster_id).unwrap_or(ClusterId::NIL);
        if !ours.is_nil() {
            // Unless it is known already.
            let _ = self.cluster.set(ours);
        }
        let is_foreign = !ours.is_nil() && !found.cluster.is_nil() && found.cluster != ours;
        if is_foreign || cluster.feature_level < REMEMBERS {
            return Ok(Disk::default());
        }
        let request = RegisterDiskRequest {
            request_id: request_id(),
            disk_id: found.disk.to_vec(),
            node_id: self.node.to_vec(),
            path: path.display().to_string(),
            secret: secret.iter().flat_map(|s| s.0).collect(),
            generation: found.generation,
            opens: true,
            instance: Some(self.instance()),
            ..RegisterDiskRequest::default()
        };
        self.tell(&request).await
    }

    async fn tell(&self, request: &RegisterDiskRequest) -> Result<Disk, Status> {
        self.metadata
            .call(|mut client| {
                let request = request.clone();
                async move { client.register_disk(request).await }
            })
            .await
    }

    /// Serves a disk that is added by hand; waits a while for one that another node has.
    pub(super) async fn serve_added(&self, path: &Path) -> Result<DiskId, DiskError> {
        let began = Instant::now();
        loop {
            match self.serve_disk(path).await {
                Err(DiskError::NotGiven { .. }) if began.elapsed() < MOVED_DISK_TIMEOUT => {
                    tokio::time::sleep(PAUSE).await;
                }
                served => return served,
            }
        }
    }

    /// What a disk that is open is registered with.
    pub fn disk_request(&self, report: &DiskReport) -> RegisterDiskRequest {
        RegisterDiskRequest {
            request_id: request_id(),
            disk_id: report.disk.to_vec(),
            node_id: self.node.to_vec(),
            path: report.path.display().to_string(),
            data_address: report.address.clone(),
            capacity_bytes: report.status.store.capacity_bytes,
            incarnation: report.incarnation,
            labels: report.labels.clone().into_iter().collect(),
            secret: report.secret.iter().flat_map(|s| s.0).collect(),
            generation: report.generation,
            opens: false,
            instance: Some(self.instance()),
        }
    }

    /// Registers a disk that is open.
    ///
    /// # Errors
    /// No member answers, or the cluster refuses it.
    pub async fn register_disk(
        self: Arc<Self>,
        request: RegisterDiskRequest,
    ) -> Result<(), Status> {
        self.verify_open(&request).await?;
        let registered = self.tell(&request).await;
        let is_conflict = |status: &Status| IdentityConflict::of(status).is_some();
        if (registered.as_ref()).is_err_and(|s| is_about_the_member(s) || is_conflict(s)) {
            return registered.map(drop);
        }
        let known = match &registered {
            Ok(known) => known.clone(),
            // Does another node have it?
            Err(_) => {
                let ask = RegisterDiskRequest {
                    opens: true,
                    ..request.clone()
                };
                self.tell(&ask).await.unwrap_or_default()
            }
        };
        let had = known.generation;
        let is_wrong = had > request.generation || (had > 0 && is_elsewhere(&known, self.node));
        if let Some(disk) = DiskId::from_slice(&request.disk_id).filter(|_| is_wrong) {
            self.reopen_outdated(disk, had);
        }
        registered.map(drop)
    }

    fn reopen_outdated(self: &Arc<Self>, disk: DiskId, generation: u64) {
        tracing::error!(%disk, node = %self.node,
            "a disk that was opened while the metadata cluster was unreachable is older \
             than it was when last registered, or belongs to another node; reopening it");
        tokio::spawn(Arc::clone(self).reopen(disk, generation));
    }

    /// Opens a disk once more, if it may be, knowing how new it was.
    pub(super) async fn reopen(self: Arc<Self>, disk: DiskId, generation: u64) {
        self.file.lock().await.opened(disk, generation);
        let slots = self.disks.lock().await.clone();
        let Some((path, _)) = slots.into_iter().find(|(_, slot)| slot.disk == disk) else {
            return;
        };
        let mut open = None;
        let close = |slot: &mut Slot| {
            open = slot.handle.take();
            if open.is_some() {
                slot.failure = Some("the disk is being reopened".to_owned());
            }
        };
        self.update_slot(&path, close).await;
        if open.is_some() {
            // Its thread ends as if the process had died: another node may be writing to the device.
            drop(open);
            self.serve_when_there(&path, missing::PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId([1; 16]);

    fn known(node: u8, generation: u64) -> Result<Disk, Status> {
        Ok(Disk {
            node_id: vec![node; 16],
            generation,
            ..Disk::default()
        })
    }

    #[test]
    fn a_disk_that_was_opened_here_waits_for_nobody_and_is_not_taken_from_another_node() {
        let silent = || Err(Status::unavailable("no leader"));
        assert_eq!(
            Admission::of(silent(), NODE, Some(7)),
            Admission::Unverified(7)
        );
        let unknown = Admission::of(silent(), NODE, None);
        assert!(matches!(unknown, Admission::Awaited(_)));
        for own in [None, Some(7)] {
            let elsewhere = Admission::of(known(2, 7), NODE, own);
            assert!(matches!(elsewhere, Admission::Refused(_)));
            let copy = Err(Status::already_exists("an old copy"));
            assert_eq!(Admission::of(copy, NODE, own), Admission::OldCopy);
        }
    }

    #[test]
    fn an_admitted_disk_comes_with_the_generation_that_the_cluster_recorded() {
        for own in [None, Some(7), Some(11)] {
            assert_eq!(Admission::of(known(1, 9), NODE, own), Admission::Given(9));
        }
        let new = Admission::of(Ok(Disk::default()), NODE, None);
        assert_eq!(new, Admission::Given(0));
    }
}
