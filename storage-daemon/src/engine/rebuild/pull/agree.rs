//! Layer list exchange, which ensures that both sides list under one layer list
//! (docs/internals/snapshots.md, S6).
//!
//! An exchange sends the local list to the source, which keeps and returns the newer of the two.
//! The target stores the result if it is newer. Revisions never decrease, so if two exchanges find
//! both sides at the same revision, all work between them used that list. Chunks finished in
//! between stay equal under later lists, which only merge layers. If the revision has changed,
//! those chunks are compared again.
//!
//! Invariants:
//! - No listing starts before the first exchange, or while a merge of an earlier range is in
//!   flight.
//! - Chunks below `verified` were compared between two matching exchanges. The pull completes only
//!   with an exchange that began after the last chunk finished.

use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_proto::ids::ChunkIndex;
use ashlar_proto::layers::LayerList;
use ashlar_proto::wire::{PullState, RequestBody};

use super::listing::Listing;
use super::{Local, Pull, PullCommand, PullFailure, Remote, TargetInfo};
use crate::store::{StoreReply, StoreRequest};

/// Chunks compared between two exchanges: what a new list costs is at most that many comparisons.
const STRETCH_CHUNKS: u32 = 1024;

/// Whom an exchange waits for.
enum Waiting {
    /// The own store, for its list.
    Own,
    /// The source, which was sent this revision.
    Source(u64),
    /// The own store, which was given a newer list.
    Adopting,
}

/// An exchange under way.
struct Exchange {
    waiting: Waiting,
    /// Chunks below were done when it began.
    done_below: ChunkIndex,
    /// All of them were.
    complete: bool,
}

/// See the module.
#[derive(Default)]
pub(super) struct Agreement {
    exchange: Option<Exchange>,
    /// What both sides had at the last exchange.
    revision: Option<u64>,
    verified: ChunkIndex,
    /// An exchange is needed before anything is listed: at the start, and after a connection was lost.
    stands: bool,
    /// Value of `chunks_done` at the last exchange.
    counted: u32,
}

impl Pull {
    /// Starts an exchange where one is due; whether chunks may be compared.
    pub(super) fn agree(&mut self, out: &mut Vec<PullCommand>) -> bool {
        let due = self.chunks_done.wrapping_sub(self.agreement.counted) >= STRETCH_CHUNKS;
        let settled = self.agreement.stands || self.applies == 0;
        if self.agreement.exchange.is_none() && settled && (due || !self.agreement.stands) {
            self.begin_exchange(false, out);
        }
        self.agreement.stands
    }

    /// Everything is compared and applied: complete, once an exchange confirms it.
    pub(super) fn confirm(&mut self, out: &mut Vec<PullCommand>) {
        if self.agreement.exchange.is_none() {
            self.begin_exchange(true, out);
        }
    }

    fn begin_exchange(&mut self, complete: bool, out: &mut Vec<PullCommand>) {
        self.agreement.counted = self.chunks_done;
        self.agreement.exchange = Some(Exchange {
            waiting: Waiting::Own,
            done_below: self.done_below(),
            complete,
        });
        let volume = self.order.volume;
        self.ask_store(Local::Layers, StoreRequest::GetReplica { volume }, out);
    }

    /// Every chunk below is done.
    pub(super) fn done_below(&self) -> ChunkIndex {
        self.tasks.keys().next().copied().unwrap_or(self.position)
    }

    /// The connection is gone: another exchange comes before anything else.
    pub(super) fn disagree(&mut self) {
        self.agreement.exchange = None;
        self.agreement.stands = false;
    }

    /// The exchange is put off: somebody was busy.
    pub(super) fn exchange_again(&mut self) {
        self.agreement.exchange = None;
    }

    /// The own store answered in an exchange.
    pub(super) fn own_layers(
        &mut self,
        reply: StoreReply,
        now: Time,
        out: &mut Vec<PullCommand>,
    ) -> Result<(), PullFailure> {
        let Some(exchange) = self.agreement.exchange.as_mut() else {
            return Ok(());
        };
        match (&exchange.waiting, reply) {
            (Waiting::Own, StoreReply::Replica(info)) => {
                exchange.waiting = Waiting::Source(info.layers.revision);
                self.target_info = TargetInfo::new(&info, self.order.start.group);
                self.send(Remote::Layers, RequestBody::Layers(info.layers), now, out);
                Ok(())
            }
            (Waiting::Adopting, StoreReply::Done) => {
                self.agreement.exchange = None;
                Ok(())
            }
            _ => Err(PullFailure::Protocol(
                "unexpected reply type from the local store",
            )),
        }
    }

    /// The source answered with its list.
    pub(super) fn source_layers(
        &mut self,
        layers: LayerList,
        now: Time,
        out: &mut Vec<PullCommand>,
    ) -> Result<(), PullFailure> {
        let Some(exchange) = self.agreement.exchange.as_mut() else {
            return Ok(());
        };
        let Waiting::Source(own) = exchange.waiting else {
            return Err(PullFailure::Protocol("unsolicited layer list"));
        };
        if layers.revision < own {
            return Err(PullFailure::Protocol(
                "the source did not accept a newer layer list",
            ));
        }
        let (below, complete) = (exchange.done_below, exchange.complete);
        if layers.revision > own {
            if self.agreement.stands {
                self.compare_again(now, out);
                return Ok(());
            }
            exchange.waiting = Waiting::Adopting;
            let volume = self.order.volume;
            let request = StoreRequest::PutLayers { volume, layers };
            self.ask_store(Local::Layers, request, out);
            return Ok(());
        }
        let before = self.agreement.revision.replace(own);
        let bracketed = before == Some(own);
        if bracketed {
            self.agreement.verified = below;
        } else if self.agreement.stands {
            self.compare_again(now, out);
            return Ok(());
        } else {
            let from = self.agreement.verified;
            self.position = from;
            self.source = Listing::from(from);
            self.target = Listing::from(from);
        }
        invariant!(
            self.agreement.stands || self.is_drained(),
            "a pull lists nothing while an earlier merge is in flight"
        );
        self.agreement.exchange = None;
        self.agreement.stands = true;
        if complete
            && invariant!(
                bracketed && self.is_done() && self.reads == 0 && !self.space.is_freeing(),
                "a complete pull has applied every difference under one layer list"
            )
        {
            self.corrupt.check_complete()?;
            self.end(PullState::Complete, out);
        }
        Ok(())
    }

    /// A list changed under a stretch: back to its beginning, on another connection, so that nothing of it is still
    /// under way.
    fn compare_again(&mut self, now: Time, out: &mut Vec<PullCommand>) {
        self.agreement.revision = None;
        out.push(PullCommand::Disconnect);
        self.lost(now, out);
    }
}
