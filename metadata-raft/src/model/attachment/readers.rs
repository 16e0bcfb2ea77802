//! Commands for read-only attachments (R10).
//!
//! Invariants:
//! - They require no writer, a clean close and existing replicas, and get no epoch of their own. A
//!   maintenance attachment does not remove them.
//! - A client that joins again while listed keeps its first epoch, which shows that nothing was
//!   written.
//! - A client that detaches serves no more reads. A revoked one may for one lease, so
//!   `reader_revoked` makes the next open wait.
//! - A node with a read-only publication opens the volume exclusively only to make it readable.

use ashlar_proto::ids::NodeId;

use super::primary::check_client;
use super::table::Event;
use crate::model::command::{Answer, OpenVolume, Response};
use crate::model::refusal::Refusal;
use crate::model::volume::{AttachMode, Attachment, Volume};
use crate::model::{Feature, State, validate};

impl State {
    /// Whether a node that may attach a volume may open it exclusively.
    pub(in crate::model) fn check_may_write(
        &self,
        volume: &Volume,
        node: NodeId,
    ) -> Result<(), Refusal> {
        let mut rights = volume.publications.iter();
        let Some((name, AttachMode::ReadOnly)) = rights.find(|(name, _)| self.is_on(node, name))
        else {
            return Ok(());
        };
        if !volume.clean || !volume.opened_once {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "volume {} is published read-only to node {name}; attach it read-only, or publish it \
             exclusively",
            volume.name
        )))
    }

    pub(in crate::model) fn join_volume(&mut self, open: &OpenVolume) -> Response {
        check_client(open)?;
        let volume = self.require_volume(open.volume)?;
        self.check_published(volume, open.node)?;
        self.check_not_standby(volume)?;
        self.check_reverting(volume, false)?;
        self.admit(volume, Event::Join, open)?;
        if let Some(daemon) = volume.holder.as_ref().filter(|_| !volume.is_readable()) {
            return Err(Refusal::precondition(format!(
                "volume {} is attached by {} ({}) for writing, during maintenance; try again",
                volume.name, daemon.client_name, daemon.client
            )));
        }
        if !volume.is_readable() {
            return Err(Refusal::precondition(format!(
                "volume {} was never opened or not closed cleanly; open it exclusively once \
                 before attaching it read-only",
                volume.name
            )));
        }
        let mut next = self.begin(Event::Join, Volume::clone(volume));
        let readers = &mut next.volume.readers;
        let listed = readers.iter().position(|r| r.client == open.client);
        let since = listed.map(|at| readers.remove(at).epoch);
        if readers.len() >= validate::READERS_MAX {
            return Err(Refusal::exhausted(format!(
                "volume {} has {} read-only attachments, the maximum; detach one first",
                volume.name,
                validate::READERS_MAX
            )));
        }
        readers.push(Attachment {
            client: open.client,
            node: open.node,
            client_name: open.client_name.clone(),
            mode: AttachMode::ReadOnly,
            epoch: since
                .filter(|_| self.supports(Feature::MaintenanceBesideReaders))
                .unwrap_or(volume.epoch),
        });
        Ok(Answer::Opened {
            volume: self.commit(next)?,
            previous_clean: true,
        })
    }
}
