//! The context that a session lends to its components: configuration, time, attachment and output.
//!
//! Invariants:
//! - Time never goes backwards.
//! - The owner receives commands in the order in which they were emitted.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{ChunkIndex, Epoch, SnapshotNumber, VolumeId};
use ashlar_proto::volume::VolumeView;

use super::attachment::{Attachment, Phase, Role};
use crate::engine::api::{
    ClientError, ClientReply, MetadataRequest, SessionCommand, SessionConfig, SessionStats,
};

#[derive(Debug)]
pub struct Context {
    pub attachment: Attachment,
    pub stats: SessionStats,
    config: SessionConfig,
    now: Time,
    commands: Vec<SessionCommand>,
    woken: bool,
}

impl Context {
    pub fn new(config: SessionConfig, now: Time) -> Self {
        Self {
            attachment: Attachment::new(&config, now),
            stats: SessionStats::default(),
            config,
            now,
            commands: Vec::new(),
            woken: false,
        }
    }

    /// Advances the time and takes the owner's command buffer until [`Self::end_step`].
    pub fn begin_step(&mut self, now: Time, out: &mut Vec<SessionCommand>) {
        self.now = now.max(self.now);
        std::mem::swap(&mut self.commands, out);
    }

    pub fn end_step(&mut self, out: &mut Vec<SessionCommand>) {
        std::mem::swap(&mut self.commands, out);
    }

    #[inline]
    pub fn emit(&mut self, command: SessionCommand) {
        self.commands.push(command);
    }

    pub fn request_metadata(&mut self, request: MetadataRequest) {
        self.emit(SessionCommand::Metadata(request));
    }

    #[inline]
    pub fn reply(&mut self, tag: u64, result: Result<ClientReply, ClientError>) {
        self.emit(SessionCommand::Reply { tag, result });
    }

    /// Has every component polled before this step ends.
    pub fn wake(&mut self) {
        self.woken = true;
    }

    pub fn wake_if(&mut self, condition: bool) {
        self.woken |= condition;
    }

    pub fn take_wake(&mut self) -> bool {
        std::mem::take(&mut self.woken)
    }

    pub fn config(&self) -> &SessionConfig {
        &self.config
    }

    pub fn volume(&self) -> VolumeId {
        self.config.volume
    }

    pub fn now(&self) -> Time {
        self.now
    }

    /// The time `delay` from now.
    pub fn after(&self, delay: Duration) -> Time {
        self.now.after(delay)
    }

    pub fn phase(&self) -> Phase {
        self.attachment.phase()
    }

    pub fn role(&self) -> Role {
        self.attachment.role()
    }

    pub fn epoch(&self) -> Epoch {
        self.attachment.epoch()
    }

    pub fn view(&self) -> &VolumeView {
        self.attachment.view()
    }

    pub fn min_replicas(&self) -> usize {
        usize::from(self.view().min_replicas)
    }

    pub fn group_of(&self, chunk: ChunkIndex) -> usize {
        self.view().group_of(chunk).0 as usize
    }

    /// Extends per-group state to the view's group count. Each new group gets a copy from the group
    /// that it was split from (G2).
    pub fn split_group_state<T: Clone>(&self, state: &[T]) -> Vec<T> {
        let groups = self.view().groups.len();
        state.iter().cycle().take(groups).cloned().collect()
    }

    /// The newest layer that reads see.
    pub fn read_layer(&self) -> SnapshotNumber {
        match self.config.snapshot {
            Some(source) => SnapshotNumber(source.number.0.saturating_sub(1)),
            None => SnapshotNumber::HEAD,
        }
    }

    /// When the lease expires that is based on a request sent at `sent` (R6, R10).
    pub fn lease_expiry(&self, sent: Time) -> Time {
        sent.after(
            self.config
                .lease
                .saturating_sub(self.config.lease_drift_margin),
        )
    }
}
