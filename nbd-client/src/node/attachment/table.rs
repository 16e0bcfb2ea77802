//! The attachment table, and the per-volume claims that serialize operations.
//!
//! | State | Transitions |
//! |---|---|
//! | Attaching | Attached; removed if the attach fails |
//! | Recovering (after a restart or eviction) | Attached; Fenced; removed if the device is gone |
//! | Attached | Fenced if another client takes over; Recovering; Detaching |
//! | Fenced | Detaching; Broken if the device is gone after a restart |
//! | Broken (see `cleanup`) | removed once unused; Detaching |
//! | Detaching | removed; unchanged if the close fails, until the detach is retried |
//!
//! Invariants:
//! - An operation holds the volume's [`Claim`]. Concurrent operations are rejected, not queued.
//! - Operations run as separate tasks, and finish even if the caller disconnects.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ashlar_proto::ids::{ClientId, Epoch, NodeId, VolumeId};
use tokio::sync::Notify;

use super::record::{Kind, Record, Records};
use crate::client::{Host, HostedVolume};
use crate::metrics::OPERATION_SECONDS;
use crate::node::device;
use crate::node::error::NodeError;

/// Where an attachment is; see the module.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// Being made.
    Attaching,
    /// Served.
    Attached,
    /// The device exists and waits.
    Recovering,
    /// Another client took the volume over.
    Fenced,
    /// Being taken down.
    Detaching,
    /// Its server ended with the last process, and requests fail for good; or it has no device any more, and its volume is being given back.
    Broken,
}

impl State {
    /// All of them.
    pub const ALL: [Self; 6] = [
        Self::Attaching,
        Self::Attached,
        Self::Recovering,
        Self::Fenced,
        Self::Detaching,
        Self::Broken,
    ];

    /// As metrics call it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Attaching => "attaching",
            Self::Attached => "attached",
            Self::Recovering => "recovering",
            Self::Fenced => "fenced",
            Self::Detaching => "detaching",
            Self::Broken => "broken",
        }
    }
}

/// An attachment.
#[derive(Clone)]
pub struct Attachment {
    /// What is remembered of it.
    pub record: Record,
    /// Where it is.
    pub state: State,
    /// For people: why it is not attached.
    pub detail: String,
    /// The volume, while it is open here.
    pub hosted: Option<HostedVolume>,
    /// Watches over the connections.
    pub supervisor: Option<tokio::task::AbortHandle>,
}

impl Attachment {
    /// The device node, if there is a device.
    pub fn device(&self) -> Option<PathBuf> {
        let index = self.record.index?;
        Some(match self.record.kind {
            // One that is taken down, because its volume is lost or by another program, goes when nobody has it open any more. Its number is the
            // next volume's then.
            Kind::Nbd if device::is_gone(index, &self.record.backend()) => return None,
            Kind::Nbd => device::path(index),
            Kind::Ublk if device::ublk::is_gone(index, self.record.volume_id) => return None,
            Kind::Ublk => device::ublk::path(index),
            Kind::Loop => match device::loopdev::serves(index, &self.record.backend()) {
                Ok(false) => return None,
                Ok(true) | Err(_) => device::loopdev::path(index),
            },
        })
    }

    /// Why a device cannot grow now. What passes is told from what does not: after FAILED_PRECONDITION kubelet does not ask again
    /// until the volume is mounted anew.
    pub(super) fn not_served(&self) -> NodeError {
        let why = format!(
            "volume {} is not served now: {}",
            self.record.volume, self.detail
        );
        match self.state {
            State::Recovering => NodeError::Unavailable(why),
            _ => NodeError::Precondition(why),
        }
    }

    /// The epoch in which the volume is open.
    pub fn epoch(&self) -> Epoch {
        let hosted = self.hosted.as_ref();
        hosted.map_or(Epoch(0), |h| h.status().epoch)
    }
}

#[derive(Default)]
struct Slot {
    claimed: bool,
    attachment: Option<Attachment>,
}

/// The attachments of this node. Clones share them.
#[derive(Clone)]
pub struct Attachments {
    pub(in crate::node) shared: Arc<Shared>,
}

/// What all operations share.
pub(in crate::node) struct Shared {
    pub host: Host,
    /// This process and those before and after it, as holders of volumes.
    pub client: ClientId,
    pub records: Records,
    pub boot_id: String,
    /// Where sockets of loop devices live.
    pub state_dir: PathBuf,
    pub node_name: String,
    /// Where clients of other nodes reach this one, for volumes that they share.
    pub share: Option<IpAddr>,
    /// Told when this process cannot go on and must be started again.
    pub broken: Notify,
    /// This process is ending: no operation begins here.
    refusing: AtomicBool,
    /// The id of this node, as it was registered last.
    node: Mutex<Option<NodeId>>,
    slots: Mutex<BTreeMap<VolumeId, Slot>>,
}

/// The right to work on a volume, until it is dropped.
pub(in crate::node) struct Claim {
    shared: Arc<Shared>,
    pub volume: VolumeId,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut slots = self.shared.slots();
        if let Some(slot) = slots.get_mut(&self.volume) {
            slot.claimed = false;
            if slot.attachment.is_none() {
                slots.remove(&self.volume);
            }
        }
    }
}

impl Claim {
    /// The attachment as it is now.
    pub fn get(&self) -> Option<Attachment> {
        self.shared.get(self.volume)
    }

    /// Installs or replaces the attachment.
    pub fn set(&self, attachment: Attachment) {
        let mut slots = self.shared.slots();
        slots.entry(self.volume).or_default().attachment = Some(attachment);
    }

    /// Changes the attachment, if there is one.
    pub fn change(&self, change: impl FnOnce(&mut Attachment)) {
        self.shared.change(self.volume, change);
    }

    /// Removes the attachment.
    pub fn clear(&self) {
        let mut slots = self.shared.slots();
        if let Some(slot) = slots.get_mut(&self.volume) {
            slot.attachment = None;
        }
    }
}

impl Shared {
    fn slots(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Slot>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn known_node(&self) -> MutexGuard<'_, Option<NodeId>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn get(&self, volume: VolumeId) -> Option<Attachment> {
        self.slots().get(&volume)?.attachment.clone()
    }

    pub fn change(&self, volume: VolumeId, change: impl FnOnce(&mut Attachment)) {
        let mut slots = self.slots();
        if let Some(attachment) = slots.get_mut(&volume).and_then(|s| s.attachment.as_mut()) {
            change(attachment);
        }
    }

    /// All attachments, by name.
    pub fn all(&self) -> Vec<Attachment> {
        let slots = self.slots();
        let mut all: Vec<_> = slots
            .values()
            .filter_map(|s| s.attachment.clone())
            .collect();
        all.sort_by(|a, b| a.record.volume.cmp(&b.record.volume));
        all
    }
}

/// A volume as a request names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeName {
    /// By identity.
    Id(VolumeId),
    /// By name.
    Name(String),
}

impl VolumeName {
    /// From the two fields of a request, of which one is set.
    pub fn parse(name: &str, id: &[u8]) -> Result<Self, NodeError> {
        let invalid = |field, why: &str| {
            Err(NodeError::Invalid {
                field,
                why: why.to_owned(),
            })
        };
        match (name, id) {
            ("", []) => invalid("volume_id", "required unless `volume` is set"),
            ("", id) => match VolumeId::from_slice(id) {
                Some(id) if !id.is_nil() => Ok(Self::Id(id)),
                _ => invalid("volume_id", "must have 16 bytes, not all zero"),
            },
            (name, []) => Ok(Self::Name(name.to_owned())),
            _ => invalid("volume", "cannot be combined with `volume_id`"),
        }
    }
}

impl Attachments {
    /// Creates an empty table. `restart` adds the attachments of the previous process.
    pub(in crate::node) fn new(
        host: Host,
        client: ClientId,
        records: Records,
        boot_id: String,
        state_dir: PathBuf,
        node_name: String,
        share: Option<IpAddr>,
    ) -> Self {
        Self {
            shared: Arc::new(Shared {
                host,
                client,
                records,
                boot_id,
                state_dir,
                node_name,
                share,
                broken: Notify::new(),
                refusing: AtomicBool::new(false),
                node: Mutex::default(),
                slots: Mutex::default(),
            }),
        }
    }

    /// Claims a volume.
    pub(in crate::node) fn claim(&self, volume: VolumeId) -> Result<Claim, NodeError> {
        if self.shared.refusing.load(Ordering::Relaxed) {
            return Err(NodeError::Unavailable(
                "nbd-client is shutting down; retry when its successor is running".into(),
            ));
        }
        let mut slots = self.shared.slots();
        let slot = slots.entry(volume).or_default();
        if std::mem::replace(&mut slot.claimed, true) {
            return Err(NodeError::Pending(volume));
        }
        Ok(Claim {
            shared: self.shared.clone(),
            volume,
        })
    }

    /// No operation begins from now on.
    pub(in crate::node) fn refuse_operations(&self) {
        self.shared.refusing.store(true, Ordering::Relaxed);
    }

    /// Operations under way.
    pub(in crate::node) fn operations(&self) -> usize {
        self.shared.slots().values().filter(|s| s.claimed).count()
    }

    /// Whether a device is being taken back, or replays the requests from before a crash (W14).
    pub(in crate::node) fn is_recovering(&self) -> bool {
        let all = self.shared.all();
        let replays = |a: &Attachment| a.hosted.as_ref().is_some_and(|h| h.replay.is_running());
        all.iter()
            .any(|a| a.state == State::Recovering || replays(a))
    }

    /// All attachments, or one.
    pub fn list(&self, only: Option<VolumeId>) -> Vec<Attachment> {
        let mut all = self.shared.all();
        all.retain(|a| only.is_none_or(|id| a.record.volume_id == id));
        all
    }

    /// The volume of this name among the attachments.
    pub(in crate::node) fn find(&self, name: &str) -> Option<VolumeId> {
        let all = self.shared.all();
        all.iter()
            .find(|a| a.record.volume == name)
            .map(|a| a.record.volume_id)
    }
}

/// Counts an operation.
pub(in crate::node) fn observe<T>(
    operation: &str,
    started: std::time::Instant,
    outcome: &Result<T, NodeError>,
) {
    let outcome = if outcome.is_ok() { "ok" } else { "error" };
    OPERATION_SECONDS
        .histogram_of(&[operation, outcome])
        .record(started.elapsed());
}
