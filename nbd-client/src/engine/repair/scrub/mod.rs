//! The scrubber (R8): runs the scrub that metadata requests, and routes responses to it.
//!
//! Invariants:
//! - Client requests never wait for a scrub. A replica that rejects or delays a scrub request is
//!   not excluded for it: a daemon defers verification, and returns `Busy` rather than queue it.
//! - Tombstones above the scrub's watermark are pinned from the read of a block until its restore
//!   completes. If the outcome of a restore is unknown, they stay pinned for the session.

mod compare;
mod progress;
mod queue;
mod run;

use ashlar_platform::clock::Time;
use ashlar_proto::wire::{ReadReply, ReplyBody, WriteOutcome};

use self::run::Run;
use super::rebuild::Rebuilder;
use crate::engine::common::{Context, PeerId, Phase, Role, VersionWindow};
use crate::engine::io::{FlushTracker, TombstonePins};
use crate::engine::replicas::{Purpose, ReplicaSet};

/// The components that a scrub uses.
pub struct ScrubDeps<'a> {
    pub cx: &'a mut Context,
    pub replicas: &'a mut ReplicaSet,
    pub flushes: &'a mut FlushTracker,
    pub versions: &'a VersionWindow,
    pub rebuilder: &'a mut Rebuilder,
}

#[derive(Debug, Default)]
pub struct Scrubber {
    run: Option<Box<Run>>,
}

impl Scrubber {
    /// Starts, resumes, advances or drops the scrub, as the view requires.
    pub fn poll(&mut self, deps: &mut ScrubDeps<'_>) {
        let (number, now) = (deps.cx.view().scrub, deps.cx.now());
        self.run.take_if(|run| run.number() != number);
        if number == 0 || deps.cx.phase() != Phase::Serving || deps.cx.role() != Role::Primary {
            if let Some(mut run) = self.run.take()
                && deps.cx.phase() == Phase::Draining
            {
                run.suspend(deps.cx);
            }
            return;
        }
        let resume = || {
            let checkpoint = deps.cx.view().scrub_checkpoint.unwrap_or_default();
            Box::new(Run::new(number, checkpoint, now))
        };
        self.run.get_or_insert_with(resume).poll(deps);
    }

    pub fn deadline(&self, now: Time) -> Option<Time> {
        self.run.as_ref().map(|run| run.deadline(now))
    }

    /// The group whose replicas still lack blocks that the scrub found missing.
    pub fn group_under_repair(&self) -> Option<usize> {
        self.run.as_ref()?.group_under_repair()
    }

    /// The run, if it is still in the round that sent a request.
    fn in_round(&mut self, round: u32) -> Option<&mut Run> {
        self.run.as_deref_mut().filter(|run| run.round() == round)
    }

    /// Whether a response is of a kind that scrub queries produce.
    pub fn is_query_response(body: &ReplyBody) -> bool {
        matches!(
            body,
            ReplyBody::ChunkDigests(_)
                | ReplyBody::Layers(_)
                | ReplyBody::Entries(_)
                | ReplyBody::Verified(_)
        )
    }

    pub fn on_query_response(
        &mut self,
        cx: &mut Context,
        peer: PeerId,
        round: u32,
        body: ReplyBody,
    ) {
        if let Some(run) = self.in_round(round) {
            run.on_query_response(cx, peer, body);
        }
    }

    pub fn on_busy(&mut self, now: Time, peer: PeerId, round: u32) {
        if let Some(run) = self.in_round(round) {
            run.on_busy(now, peer);
        }
    }

    pub fn on_read(
        &mut self,
        deps: &mut ScrubDeps<'_>,
        peer: PeerId,
        round: u32,
        reply: &ReadReply,
    ) {
        deps.flushes.tombstone_pins().unpin();
        if let Some(run) = self.in_round(round) {
            run.on_read(deps, peer, reply);
        }
    }

    pub fn on_repaired(
        &mut self,
        cx: &mut Context,
        peer: PeerId,
        round: u32,
        outcome: WriteOutcome,
    ) {
        let blocks = u64::from(outcome == WriteOutcome::Applied);
        cx.stats.bad_blocks_repaired += blocks;
        if let Some(run) = self.in_round(round) {
            run.on_repaired(peer, blocks);
            cx.wake();
        }
    }

    pub fn on_restored(
        &mut self,
        cx: &mut Context,
        pins: &mut TombstonePins,
        peer: PeerId,
        round: u32,
        outcome: WriteOutcome,
    ) {
        pins.unpin();
        let blocks = u64::from(outcome == WriteOutcome::Applied);
        cx.stats.blocks_restored += blocks;
        if let Some(run) = self.in_round(round) {
            run.on_restored(peer, blocks);
            cx.wake();
        }
    }

    /// A scrub request was rejected, or will get no response.
    pub fn on_aborted(
        &mut self,
        cx: &mut Context,
        pins: &mut TombstonePins,
        peer: PeerId,
        purpose: Purpose,
    ) {
        // An aborted restore may still be applied, so its pin is never released.
        if matches!(purpose, Purpose::ScrubRead { .. }) {
            pins.unpin();
        }
        let Some(run) = &mut self.run else { return };
        cx.wake();
        match purpose {
            Purpose::ScrubQuery { round } if round == run.round() => run.on_query_aborted(cx),
            Purpose::ScrubRead { round } if round == run.round() => run.on_read_aborted(),
            Purpose::ScrubRepair { round } | Purpose::ScrubRestore { round }
                if round == run.round() =>
            {
                run.on_write_aborted(peer)
            }
            _ => {}
        }
    }
}
