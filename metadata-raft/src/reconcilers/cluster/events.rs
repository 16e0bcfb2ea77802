//! The leader's loop that turns health conditions into events, and commits the outbox
//! (docs/internals/events.md).
//!
//! Invariant: a round proposes nothing unless something has happened (E4).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::outage;
use crate::clock::unix_ms;
use crate::consensus::Consensus;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::health::{awaits_reports, faults, rules};
use crate::model::events::{About, Kind, Observation, Topic};
use crate::model::{Action, Feature, Proposal};
use crate::reconcilers::pacing::Reconciler;

const PERIOD: Duration = Duration::from_secs(1);

/// The shortest pause between two evaluations. A large cluster pauses for [`PAUSE_FACTOR`] times as
/// long as the last one took.
const EVALUATION_PERIOD: Duration = Duration::from_secs(2);
const PAUSE_FACTOR: u32 = 100;

/// A new leader needs this long to find every fault that its predecessor knew (E5).
const INHERITED_FOR: Duration = Duration::from_secs(30);

/// Batches per round.
const BATCHES_MAX: usize = 4;

/// The faults that the log has as ongoing, or will have once the outbox is committed.
struct Term {
    number: u64,
    ongoing: BTreeSet<Topic>,
    /// Those that this leader has not seen itself.
    inherited: BTreeSet<Topic>,
    evaluate_at: Instant,
    /// Whether the log had events when the term began.
    has_history: bool,
    /// Whether the time before the election has been recorded (E6).
    has_inquired: bool,
}

/// Runs for the life of the member.
pub async fn run(cx: Arc<Context>) {
    let mut reconciler = Reconciler::periodic(&cx.consensus);
    let mut term: Option<Term> = None;
    while reconciler.next_round().await {
        let number = cx.consensus.role().leading_term;
        term.take_if(|term| Some(term.number) != number);
        if let (None, Some(number)) = (&term, number) {
            term = Term::begin(&cx.consensus, number).await;
        }
        if let Some(term) = &mut term {
            term.inquire(&cx).await;
            term.evaluate(&cx).await;
            commit(&cx.consensus).await;
        }
        reconciler.pause(PERIOD, None).await;
    }
}

/// Commits the outbox, as far as the cluster accepts it now.
pub(crate) async fn commit(consensus: &Consensus) {
    if !consensus.is_leader() || !consensus.state().supports(Feature::Events) {
        return;
    }
    for _ in 0..BATCHES_MAX {
        let Some((request, batch)) = consensus.outbox().batch() else {
            return;
        };
        let proposal = Proposal::new(request, Action::RecordEvents(batch));
        match consensus.propose(proposal).await {
            Ok(_) => {}
            Err(Fault::Status(status)) if status.code() == tonic::Code::InvalidArgument => {
                tracing::warn!(%status, "dropped events that the log does not accept");
            }
            Err(_) => return,
        }
        consensus.outbox().on_committed(request);
    }
}

impl Term {
    /// `None` until the state has all events of the earlier leaders.
    async fn begin(consensus: &Consensus, number: u64) -> Option<Self> {
        consensus.linearize().await.ok()?;
        let state = consensus.state();
        let ongoing = state.events().iter().filter(|event| event.is_ongoing());
        let ongoing: BTreeSet<_> = ongoing.map(|event| event.last.topic.clone()).collect();
        let (object, about) = (format!("member {}", consensus.id()), About::default());
        let mut outbox = consensus.outbox();
        outbox.forget_faults();
        let sentence = format!("{object} became the leader");
        let elected = Observation::new(Kind::Action, "LeaderElected", object, about, unix_ms());
        outbox.add(
            elected
                .detailed(&format!("term {number}"))
                .saying(&sentence),
        );
        Some(Self {
            number,
            inherited: ongoing.clone(),
            ongoing,
            evaluate_at: Instant::now(),
            has_history: state.events().revision() > 0,
            has_inquired: false,
        })
    }

    async fn inquire(&mut self, cx: &Context) {
        if self.has_inquired {
            return;
        }
        // Boxed, so that the RPCs are not part of the loop's future.
        let found = Box::pin(outage::inquire(cx, self.number, self.has_history)).await;
        self.has_inquired = found.is_some();
        for seen in found.into_iter().flatten() {
            self.ongoing.remove(&seen.topic);
            self.inherited.remove(&seen.topic);
            cx.consensus.outbox().add(seen);
        }
    }

    async fn evaluate(&mut self, cx: &Context) {
        let began = Instant::now();
        if began < self.evaluate_at || awaits_reports(cx) {
            return;
        }
        let mut found = faults(cx);
        self.evaluate_at = began + EVALUATION_PERIOD.max(began.elapsed() * PAUSE_FACTOR);
        // A leader without a quorum gets no reports, so it knows nothing new of nodes and volumes.
        // It misses them before it misses its quorum, so a new fault needs a fresh one (H10).
        let needs_reports = |topic: &Topic| topic.about != About::default();
        let has_news = found
            .iter()
            .any(|seen| needs_reports(&seen.topic) && !self.ongoing.contains(&seen.topic));
        let is_alone =
            !cx.consensus.role().in_touch || (has_news && cx.consensus.linearize().await.is_err());
        let is_unknown = |topic: &Topic| is_alone && needs_reports(topic);
        found.retain(|seen| !is_unknown(&seen.topic));
        let mut ongoing: BTreeSet<_> = found.iter().map(|seen| seen.topic.clone()).collect();
        let is_new = cx.leader.liveness().led_for(began) < INHERITED_FOR;
        self.inherited
            .retain(|topic| is_new && !ongoing.contains(topic));
        ongoing.extend(self.inherited.iter().cloned());
        ongoing.extend(self.ongoing.iter().filter(|t| is_unknown(t)).cloned());
        let contact = cx.consensus.contacts().periods(began).pop();
        let alone_ms = contact.map_or(0, |period| period.ended_ms_ago);
        let mut outbox = cx.consensus.outbox();
        for topic in self.ongoing.difference(&ongoing) {
            outbox.add(Observation::end(topic.clone(), unix_ms()));
        }
        for mut seen in found {
            // The leader knows when it last had a quorum, which is before the condition holds.
            if seen.topic.name == rules::NO_QUORUM.name {
                seen.unix_ms = seen.unix_ms.saturating_sub(alone_ms);
            }
            if !self.ongoing.contains(&seen.topic) {
                outbox.add(seen);
            }
        }
        self.ongoing = ongoing;
    }
}
