//! The attachment: a session's grant, role and phase, and the volume view that it has adopted.
//!
//! Invariants:
//! - Epochs only grow. A view older than the adopted one changes nothing (R0).
//! - A primary continues only under its own grant. If its client holds the volume under another
//!   grant, other clients may have used the volume in between (R11).
//! - A reader continues only while it is listed and the volume has no writer (R10). It follows the
//!   epochs of a maintenance attachment, and reads only replicas that are in sync in its newest
//!   view (docs/internals/attachments.md, "Read-only attachments").
//! - A reader never creates, configures, repairs or excludes a replica, and never fences one above
//!   its own epoch.
//!
//! A snapshot reader (S9) needs no listing and no lease. Its data is immutable, every in-sync
//! replica has all of it while the snapshot is live, and a store rejects reads once the snapshot's
//! layers may have been merged.

use ashlar_platform::clock::Time;
use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{ClientId, Epoch, Version};
use ashlar_proto::volume::VolumeView;

use crate::engine::api::{MetadataRequest, SessionConfig, SnapshotSource};

/// How often a reader retries after its exclusive open was refused.
const PREPARATION_RETRIES_MAX: u32 = 5;

/// The life cycle of a session. Every phase can also lead to `Stopped`.
///
/// | from | to |
/// |---|---|
/// | Idle | Requesting (start) |
/// | Requesting | Opening (granted), Serving (a reader joined) |
/// | Opening | Serving, Draining (prepared for readers), Closing (close requested) |
/// | Serving | Draining (close requested) |
/// | Draining | Closing |
///
/// [`Role::Preparing`] ends with a return to `Requesting`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    Idle,
    Requesting,
    Opening,
    Serving,
    Draining,
    Closing,
    Stopped,
}

impl Phase {
    /// Whether the open is complete, and the close has not been sent.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Serving | Self::Draining)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Holds the volume exclusively.
    Primary,
    /// One of any number of read-only attachments (R10).
    Reader,
    /// A reader that found the volume unreadable. It opens exclusively, reconciles and closes
    /// cleanly (R1, R2), so that all in-sync replicas agree. It then joins as a reader again, also
    /// if it was refused or superseded.
    Preparing,
}

/// What a view from metadata means for the attachment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ViewCheck {
    /// The view is outdated, empty or for another volume.
    Irrelevant,
    /// The client was evicted (R11).
    Evicted,
    /// The grant, the listing as a reader, or the snapshot is gone.
    Revoked,
    Valid,
}

/// How an adopted view differs from its predecessor.
#[derive(Clone, Copy, Debug)]
pub struct ViewChange {
    pub new_epoch: bool,
    pub grown: bool,
    /// The size or the parent changed. Replicas store both in their descriptors.
    pub descriptor_changed: bool,
    pub min_replicas_lowered: bool,
}

#[derive(Debug)]
pub struct Attachment {
    client: ClientId,
    snapshot: Option<SnapshotSource>,
    phase: Phase,
    role: Role,
    view: VolumeView,
    /// The epoch that requests carry.
    epoch: Epoch,
    grant_epoch: Epoch,
    granted_at: Time,
    clean: bool,
    first_open: bool,
    preparation_retries: u32,
    close_requested: bool,
    closes_clean: bool,
}

impl Attachment {
    pub fn new(config: &SessionConfig, now: Time) -> Self {
        Self {
            client: config.client,
            snapshot: config.snapshot,
            phase: Phase::Idle,
            role: if config.read_only {
                Role::Reader
            } else {
                Role::Primary
            },
            view: empty_view(config),
            epoch: Epoch(0),
            grant_epoch: Epoch(0),
            granted_at: now,
            clean: false,
            first_open: false,
            preparation_retries: 0,
            close_requested: false,
            closes_clean: false,
        }
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn role(&self) -> Role {
        self.role
    }

    pub fn view(&self) -> &VolumeView {
        &self.view
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn grant_epoch(&self) -> Epoch {
        self.grant_epoch
    }

    pub fn granted_at(&self) -> Time {
        self.granted_at
    }

    /// Whether the open needs neither reconciliation nor a lease wait.
    pub fn is_clean(&self) -> bool {
        self.clean
    }

    /// Whether the open is still creating the volume's replicas.
    pub fn is_first_open(&self) -> bool {
        self.first_open
    }

    pub fn was_closed_clean(&self) -> bool {
        self.clean && !self.first_open
    }

    pub fn is_close_requested(&self) -> bool {
        self.close_requested
    }

    /// Whether the session continues as a reader when its grant ends.
    pub fn will_rejoin(&self) -> bool {
        self.role == Role::Preparing && !self.close_requested
    }

    /// The watermark of the recorded floor (R12); zero without one.
    pub fn floor(&self) -> Version {
        self.view
            .floor
            .as_ref()
            .map_or(Version::ZERO, |f| f.watermark)
    }

    /// The size of the volume, or of the snapshot being read.
    pub fn visible_size(&self, view: &VolumeView) -> u64 {
        self.snapshot.map_or(view.size_bytes, |s| s.size_bytes)
    }

    pub fn check(&self, view: &VolumeView) -> ViewCheck {
        let is_outdated = view.epoch < self.epoch || view.revision < self.view.revision;
        if view.volume != self.view.volume || view.groups.is_empty() || is_outdated {
            ViewCheck::Irrelevant
        } else if view.absent == Some((self.client, self.grant_epoch)) {
            ViewCheck::Evicted
        } else if self.is_valid_in(view) {
            ViewCheck::Valid
        } else {
            ViewCheck::Revoked
        }
    }

    /// Whether the view still contains this attachment.
    pub fn is_valid_in(&self, view: &VolumeView) -> bool {
        if let Some(source) = self.snapshot {
            return view.layers.live.contains(&source.number);
        }
        match self.role {
            Role::Primary | Role::Preparing => {
                // A multi-attach primary receives repeated grants within one session.
                let same_grant = view.granted == self.grant_epoch || view.sharing.is_some();
                (view.is_held_by(self.client) && same_grant)
                    || (view.holder.is_some() && planted(PlantedBug::IgnoreSuccessor))
            }
            Role::Reader => view.holder.is_none() && view.readers.contains(&self.client),
        }
    }

    /// Adopts a [valid](ViewCheck::Valid) view.
    pub fn adopt(&mut self, mut view: VolumeView) -> ViewChange {
        view.size_bytes = self.visible_size(&view);
        let old = &self.view;
        let change = ViewChange {
            new_epoch: view.epoch > self.epoch,
            grown: view.size_bytes > old.size_bytes,
            descriptor_changed: (view.size_bytes, view.parent) != (old.size_bytes, old.parent),
            min_replicas_lowered: view.min_replicas < old.min_replicas,
        };
        self.epoch = view.epoch;
        self.view = view;
        change
    }

    /// Takes only the epoch of a view, so that an evicted client can still close. Returns whether
    /// the epoch is new.
    pub fn follow_epoch(&mut self, epoch: Epoch) -> bool {
        let is_new = epoch > self.epoch;
        self.epoch = self.epoch.max(epoch);
        is_new
    }

    pub fn start(&mut self) {
        self.phase = Phase::Requesting;
    }

    pub fn begin_open(&mut self, now: Time, view: &VolumeView, was_clean: bool, first_open: bool) {
        self.phase = Phase::Opening;
        self.grant_epoch = view.granted;
        self.granted_at = now;
        // Another client may have opened the volume since the lookup. A missing replica is then
        // lost, not new.
        self.first_open = first_open && !view.opened_once;
        self.clean = was_clean || self.first_open;
    }

    /// A fenced replica contains writes. If the volume seemed new, it is treated as unclean.
    pub fn found_writes(&mut self) {
        self.clean &= !self.first_open;
    }

    /// The replicas exist and metadata has recorded them.
    pub fn finish_open(&mut self) {
        self.first_open = false;
    }

    pub fn serve(&mut self) {
        self.phase = Phase::Serving;
    }

    pub fn begin_preparation(&mut self) {
        self.role = Role::Preparing;
    }

    /// Counts a refused exclusive open. Returns whether to join again: another reader may be
    /// preparing the volume.
    pub fn retry_preparation(&mut self) -> bool {
        let retries =
            self.role == Role::Preparing && self.preparation_retries < PREPARATION_RETRIES_MAX;
        self.preparation_retries += u32::from(retries);
        retries
    }

    pub fn end_preparation(&mut self) {
        self.role = Role::Reader;
        self.phase = Phase::Requesting;
        self.closes_clean = false;
    }

    pub fn request_close(&mut self) {
        self.close_requested = true;
    }

    pub fn drain(&mut self) {
        self.phase = Phase::Draining;
    }

    pub fn begin_close(&mut self, clean: bool) {
        self.phase = Phase::Closing;
        self.closes_clean = clean;
    }

    pub fn close_request(&self) -> MetadataRequest {
        MetadataRequest::Close {
            epoch: self.epoch,
            clean: self.closes_clean,
        }
    }

    pub fn stop(&mut self) {
        self.phase = Phase::Stopped;
    }
}

/// The view before the first response from metadata.
pub fn empty_view(config: &SessionConfig) -> VolumeView {
    VolumeView {
        volume: config.volume,
        name: String::new(),
        size_bytes: 0,
        min_replicas: 1,
        groups: Vec::new(),
        epoch: Epoch(0),
        holder: None,
        readers: Vec::new(),
        carer: None,
        absent: None,
        granted: Epoch(0),
        opened_once: false,
        snapshot: Default::default(),
        snapshot_pending: false,
        layers: Default::default(),
        parent: None,
        scrub: 0,
        scrub_checkpoint: None,
        limits: Default::default(),
        sharing: None,
        floor: None,
        link_floor: None,
        rebuilt: Vec::new(),
        revision: 0,
        zone: String::new(),
        disks: Default::default(),
    }
}
