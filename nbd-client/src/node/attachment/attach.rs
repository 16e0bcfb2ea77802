//! The attach operation: opens the volume, records the attachment, and creates the device.
//!
//! Invariants:
//! - It returns once the device serves I/O.
//! - A failure leaves no device, record or open volume behind.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;

use super::blank_check::holds_data;
use super::open::{close_or_abandon, wait_served};
use super::record::{Kind, Record};
use super::reopen_check::is_next_grant;
use super::shared::{is_left_behind, is_published};
use super::table::{Attachment, Attachments, Claim, State, VolumeName, observe};
use crate::client::{HostedVolume, OpenSpec, PassedSocket, UblkEvent, VolumeStatus};
use crate::node::blocking::blocking;
use crate::node::device::{self, Spec, loopdev, static_dev, ublk};
use crate::node::error::NodeError;

/// Connections of a device unless told otherwise.
const CONNECTIONS_DEFAULT: u32 = 2;
/// Most connections of a device.
const CONNECTIONS_MAX: u32 = 16;
/// Time for a volume to open: fencing, a lease, reconciling, and replicas that come back.
const OPEN_TIMEOUT: Duration = Duration::from_secs(45);
/// Time for what this process does alone.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for each answer about what the volume holds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// What is asked of an attachment.
#[derive(Clone, Debug)]
pub struct AttachRequest {
    /// The volume.
    pub volume: VolumeName,
    /// Refuse writes.
    pub read_only: bool,
    /// The kind of device.
    pub kind: Kind,
    /// Connections; 0 for the default.
    pub connections: u32,
    /// Logical block size; 0 for the default.
    pub block_size: u32,
    /// Take the volume over from another holder.
    pub force: bool,
    /// Ask whether the volume holds data.
    pub probe_data: bool,
    /// Use the volume together with other clients that do the same.
    pub share: bool,
    /// See [`OpenSpec::trust_suspects`].
    pub trust_suspects: bool,
}

impl AttachRequest {
    fn validate(&mut self) -> Result<(), NodeError> {
        // With several the kernel would send requests again ([`Spec`]).
        let most = if self.share || self.kind == Kind::Ublk {
            1
        } else {
            CONNECTIONS_MAX
        };
        if self.connections == 0 {
            self.connections = CONNECTIONS_DEFAULT.min(most);
        }
        if self.connections > most {
            return Err(NodeError::Invalid {
                field: "connections",
                why: format!("must be at most {CONNECTIONS_MAX}, and 1 for multi-attach or ublk"),
            });
        }
        if self.block_size == 0 {
            self.block_size = 512;
        }
        if !matches!(self.block_size, 512 | 4096) {
            return Err(NodeError::Invalid {
                field: "block_size",
                why: "must be 512 or 4096".into(),
            });
        }
        if self.share && self.read_only {
            // Its turn to hold the volume would come, and a reader cannot.
            return Err(NodeError::Invalid {
                field: "share",
                why: "cannot be combined with read_only".into(),
            });
        }
        Ok(())
    }

    /// An attachment that is there answers this request, or says why not.
    fn fits(&self, present: &Attachment) -> Result<(), NodeError> {
        let record = &present.record;
        let name = &record.volume;
        match present.state {
            State::Attached => {}
            State::Attaching | State::Detaching => {
                return Err(NodeError::Precondition(format!(
                    "volume {name} is partially detached; detach it again"
                )));
            }
            State::Recovering => {
                return Err(NodeError::Unavailable(format!(
                    "the device of volume {name} is being recovered: {}",
                    present.detail
                )));
            }
            State::Broken => {
                return Err(NodeError::Precondition(format!(
                    "volume {name} has a broken attachment: {}",
                    present.detail
                )));
            }
            State::Fenced => {
                return Err(NodeError::Precondition(format!(
                    "volume {name} was taken from this node: {}; detach it before attaching \
                     it again",
                    present.detail
                )));
            }
        }
        let is_fallback =
            (self.kind, record.kind) == (Kind::Nbd, Kind::Loop) && static_dev::is_static();
        let same = record.read_only == self.read_only
            && (record.kind == self.kind || is_fallback)
            && record.shared == self.share
            && record.block_size == self.block_size;
        if same {
            return Ok(());
        }
        Err(NodeError::Precondition(format!(
            "volume {name} is attached with other options ({}, {}, block size {}); detach it first",
            format!("{:?}", record.kind).to_lowercase(),
            if record.read_only {
                "read-only"
            } else {
                "read-write"
            },
            record.block_size
        )))
    }
}

impl Attachments {
    /// Makes a device of a volume; whether it holds data, if that was asked for.
    ///
    /// # Errors
    /// See `node.proto`.
    pub async fn attach(
        &self,
        mut request: AttachRequest,
    ) -> Result<(Attachment, Option<bool>), NodeError> {
        request.validate()?;
        let known = match &request.volume {
            VolumeName::Name(name) => self.find(name),
            VolumeName::Id(id) => Some(*id),
        };
        // Kept while metadata are asked: a detachment that comes meanwhile must not find nothing to do.
        let mut kept = None;
        if let Some(id) = known {
            // What is there needs no metadata.
            let claim = self.claim(id)?;
            self.remove_defunct(&claim).await?;
            if let Some(present) = claim.get() {
                request.fits(&present)?;
                let hosted = present.hosted.clone();
                let data = match hosted.filter(|_| request.probe_data) {
                    Some(hosted) => Some(holds_data(&hosted, PROBE_TIMEOUT).await?),
                    None => None,
                };
                return Ok((present, data));
            }
            kept = Some(claim);
        }
        let volume = self.look_up(&request.volume).await?;
        let id = VolumeId::from_slice(&volume.volume_id)
            .ok_or_else(|| NodeError::Bug("metadata sent a volume without an id".into()))?;
        let claim = match kept {
            Some(claim) if claim.volume == id => claim,
            _ => self.claim(id)?,
        };
        if claim.get().is_some() {
            return Err(NodeError::Pending(id));
        }
        let needs_fallback = || Ok::<_, NodeError>(device::needs_loop_fallback());
        if request.kind == Kind::Nbd && blocking(needs_fallback).await? {
            tracing::warn!(
                volume = volume.name,
                "this container has no kernel NBD; using a loop device"
            );
            request.kind = Kind::Loop;
        }
        let started = std::time::Instant::now();
        let outcome = self.attach_new(&claim, &request, &volume).await;
        observe("attach", started, &outcome);
        match &outcome {
            Ok((made, _)) => tracing::info!(
                volume = volume.name,
                device = ?made.device(),
                milliseconds = started.elapsed().as_millis() as u64,
                "attached"
            ),
            Err(error) => {
                tracing::warn!(volume = volume.name, %error, "cannot attach");
                self.undo(&claim).await;
            }
        }
        outcome
    }

    async fn attach_new(
        &self,
        claim: &Claim,
        request: &AttachRequest,
        volume: &pb::Volume,
    ) -> Result<(Attachment, Option<bool>), NodeError> {
        // udev may have started since this process did.
        device::guest::install_udev_rules();
        match request.kind {
            Kind::Nbd => blocking(device::require_nbd).await?,
            Kind::Ublk => blocking(ublk::require).await?,
            Kind::Loop => self
                .loop_paths(claim.volume)
                .make()
                .map_err(NodeError::Record)?,
        }
        let share = match (request.share, self.shared.share) {
            (false, _) => None,
            (true, Some(ip)) => Some(SocketAddr::new(ip, 0)),
            (true, None) => {
                return Err(NodeError::Precondition(
                    "multi-attach is not enabled on this node; start nbd-client with --share-ip"
                        .into(),
                ));
            }
        };
        let node = self.node().await?;
        let record = Record {
            volume_id: claim.volume,
            volume: volume.name.clone(),
            kind: request.kind,
            boot_id: self.shared.boot_id.clone(),
            index: None,
            read_only: request.read_only,
            block_size: request.block_size,
            connections: request.connections,
            attached_unix_ms: unix_ms(),
            fenced: None,
            closed_epoch: None,
            shared: request.share,
            published: is_published(volume, &self.shared.node_name),
        };
        let spec = OpenSpec {
            share,
            node,
            ..self.spec(request, volume, &record)
        };
        let hosted = self.shared.host.open(spec).await;
        claim.set(Attachment {
            record: record.clone(),
            state: State::Attaching,
            detail: "the volume is being opened".into(),
            hosted: Some(hosted.clone()),
            supervisor: None,
        });
        let status = wait_served(&hosted, OPEN_TIMEOUT).await?;
        let data = match request.probe_data {
            false => None,
            true if is_untouched(volume, &status, request) => Some(false),
            true => Some(holds_data(&hosted, PROBE_TIMEOUT).await?),
        };
        self.shared
            .records
            .save(&record)
            .map_err(NodeError::Record)?;
        let index = match request.kind {
            Kind::Nbd => connect(&record, &hosted, &status).await?,
            Kind::Ublk => start_ublk(claim, &record, &hosted, status.size_bytes).await?,
            Kind::Loop => {
                let loop_paths = self.loop_paths(claim.volume);
                let (read_only, block_size) = (record.read_only, record.block_size);
                let shared = record.shared;
                blocking(move || loopdev::attach(&loop_paths, read_only, block_size, shared))
                    .await?
            }
        };
        claim.change(|a| {
            a.record.index = Some(index);
            a.detail.clear();
        });
        let made = claim
            .get()
            .ok_or_else(|| NodeError::Bug("a claimed attachment disappeared".into()))?;
        self.shared
            .records
            .save(&made.record)
            .map_err(NodeError::Record)?;
        claim.change(|a| a.state = State::Attached);
        self.supervise(claim.volume);
        let made = claim.get().unwrap_or(made);
        Ok((made, data))
    }

    /// How a volume is opened for an attachment.
    fn spec(&self, request: &AttachRequest, volume: &pb::Volume, record: &Record) -> OpenSpec {
        let (node, client) = (&self.shared.node_name, self.shared.client);
        OpenSpec {
            read_only: request.read_only,
            force: request.force || is_left_behind(volume, node, client),
            trust_suspects: request.trust_suspects,
            first_open: !volume.opened_once,
            ..self.device_spec(volume, client, record)
        }
    }

    /// Takes back what a failed attach has done.
    async fn undo(&self, claim: &Claim) {
        let Some(failed) = claim.get() else { return };
        if failed.record.kind == Kind::Nbd && failed.record.index.is_none() {
            // The kernel may have made it before something else failed.
            let backend = failed.record.backend();
            match device::find(&backend) {
                Ok(index) => claim.change(|a| a.record.index = index),
                Err(error) => {
                    tracing::error!(%error, "a failed attach may have left a device behind; check `nbd-client list`");
                }
            }
        }
        let failed = claim.get().unwrap_or(failed);
        let taken_down = self.take_down(&failed).await;
        if let Err(error) = taken_down {
            tracing::warn!(%error, "cannot remove the device of a failed attach");
        }
        if let Some(hosted) = &failed.hosted {
            close_or_abandon(hosted).await;
        }
        if let Err(error) = self.shared.records.remove(claim.volume) {
            tracing::error!(%error, "cannot remove the record of a failed attach");
        }
        claim.clear();
    }
}

/// Whether nobody can have written to a volume that is served now, by how metadata had it `before`: nobody had been served, and nobody
/// came since. A clone has what it inherits, or what its disks copied of that.
fn is_untouched(before: &pb::Volume, status: &VolumeStatus, request: &AttachRequest) -> bool {
    let is_clone = !before.source_snapshot_id.is_empty() || !before.source_volume_id.is_empty();
    let unused = !before.opened_once && !is_clone;
    unused && !request.share && is_next_grant(before, status.epoch, request.read_only)
}

/// Hands the kernel sockets that are served.
async fn connect(
    record: &Record,
    hosted: &HostedVolume,
    status: &VolumeStatus,
) -> Result<u32, NodeError> {
    let mut ours = Vec::new();
    let mut kernels = Vec::new();
    for _ in 0..record.connections {
        let (our, kernel) = device::socket_pair()?;
        ours.push(PassedSocket {
            socket: our,
            received: Default::default(),
            negotiated: Default::default(),
        });
        kernels.push(kernel);
    }
    let count = ours.len();
    hosted.adopt(ours).await;
    wait_adopted(hosted, count).await?;
    let spec = Spec {
        backend: record.backend(),
        size_bytes: status.size_bytes,
        block_size: record.block_size,
        flags: crate::nbd::kernel_flags(record.read_only),
        shared: record.shared,
    };
    blocking(move || device::connect(&spec, &kernels)).await
}

/// Creates a ublk device, and has the worker serve its queue.
async fn start_ublk(
    claim: &Claim,
    record: &Record,
    hosted: &HostedVolume,
    size_bytes: u64,
) -> Result<u32, NodeError> {
    let (volume, block_size, read_only) = (record.volume_id, record.block_size, record.read_only);
    let index = blocking(move || ublk::add(volume)).await?;
    // If a later step fails, `undo` removes the device.
    claim.change(|a| a.record.index = Some(index));
    let notify = hosted.ublk_notifier();
    let start = move || ublk::start(index, size_bytes, block_size, read_only, notify);
    let queue = blocking(start).await?;
    hosted.ublk(UblkEvent::Adopt(queue)).await;
    wait_adopted(hosted, 1).await?;
    // If the volume ends now, only the removal of the device ends the wait for its requests.
    tokio::select! {
        tuned = blocking(move || ublk::tune(index)) => tuned.map(|()| index),
        ended = hosted.ended() => Err(NodeError::Unavailable(format!("cannot serve the volume: {ended}"))),
    }
}

async fn wait_adopted(hosted: &HostedVolume, count: usize) -> Result<(), NodeError> {
    let adopted = hosted.wait(|s| s.connections == count);
    match tokio::time::timeout(LOCAL_TIMEOUT, adopted).await {
        Ok(status) if status.connections == count => Ok(()),
        _ => Err(NodeError::Bug(
            "the worker did not adopt the connections".into(),
        )),
    }
}

fn unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |t| t.as_millis() as u64)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {

    use ashlar_platform::clock::Time;
    use ashlar_proto::ids::Epoch;

    use super::*;
    use crate::client::Phase;
    use crate::node::test_host;

    fn request(read_only: bool, share: bool) -> AttachRequest {
        AttachRequest {
            volume: VolumeName::Name("v".into()),
            read_only,
            kind: Kind::Nbd,
            connections: 0,
            block_size: 0,
            force: false,
            probe_data: true,
            share,
            trust_suspects: false,
        }
    }

    #[test]
    fn a_reader_is_no_sharer() {
        let valid = |read_only, share| request(read_only, share).validate().is_ok();
        assert!(valid(true, false) && valid(false, true) && !valid(true, true));
    }

    #[test]
    fn the_device_of_a_shared_volume_has_one_connection() {
        let connections = |asked, share| {
            let mut request = AttachRequest {
                connections: asked,
                ..request(false, share)
            };
            let valid = request.validate();
            valid.is_ok().then_some(request.connections)
        };
        assert_eq!(connections(0, false), Some(CONNECTIONS_DEFAULT));
        assert_eq!(
            [0, 1, 2].map(|n| connections(n, true)),
            [Some(1), Some(1), None]
        );
    }

    #[tokio::test]
    async fn a_detachment_does_not_overlook_a_volume_that_is_only_looked_up_yet() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, _, _threads) = test_host::attached(dir.path());
        let volume = VolumeName::Id(VolumeId([8; 16]));
        let attaching = attachments.attach(AttachRequest {
            volume: volume.clone(),
            ..request(false, false)
        });
        // Metadata do not answer.
        let detaching = attachments.detach(&volume, false);
        tokio::select! {
            biased;
            _ = attaching => panic!("attached, without metadata"),
            outcome = detaching => assert!(matches!(outcome, Err(NodeError::Pending(_)))),
        }
    }

    #[tokio::test]
    async fn a_disk_that_does_not_come_back_is_given_up_only_if_an_operator_says_so() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, record, _threads) = test_host::attached(dir.path());
        for trust_suspects in [false, true] {
            let request = AttachRequest {
                trust_suspects,
                ..request(false, false)
            };
            let spec = attachments.spec(&request, &pb::Volume::default(), &record);
            assert_eq!(spec.trust_suspects, trust_suspects);
        }
    }

    /// Another client that shares the volume may have been told since.
    #[tokio::test]
    async fn a_loss_is_noted_only_for_users_whom_nobody_else_tells() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, attached, _threads) = test_host::attached(dir.path());
        for shared in [false, true] {
            let record = Record {
                shared,
                ..attached.clone()
            };
            let request = request(false, shared);
            let spec = attachments.spec(&request, &pb::Volume::default(), &record);
            assert_eq!(spec.loss_note.is_none(), shared);
        }
    }

    #[test]
    fn a_volume_that_others_may_have_written_since_it_was_looked_up_is_not_called_empty() {
        let new = pb::Volume::default();
        let used = pb::Volume {
            opened_once: true,
            ..new.clone()
        };
        let clone = pb::Volume {
            source_volume_id: vec![1; 16],
            ..new.clone()
        };
        let untouched = |before, epoch, share| {
            let status = VolumeStatus {
                phase: Phase::Serving,
                size_bytes: 4096,
                epoch: Epoch(epoch),
                granted_at: Time(0),
                connections: 0,
            };
            is_untouched(before, &status, &request(false, share))
        };
        assert!(untouched(&new, 1, false));
        assert!(!untouched(&used, 1, false));
        assert!(!untouched(&clone, 1, false), "it inherits");
        assert!(!untouched(&new, 3, false), "somebody came in between");
        assert!(!untouched(&new, 1, true), "others may come at any time");
    }
}
