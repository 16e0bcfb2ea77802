//! Rules for elections that openraft's fixed timeouts do not cover.
//!
//! Invariants:
//! - A member starts no election while it recovers, or while the last election may still be
//!   waiting for slow disks.
//! - A leader without a quorum regularly pauses its messages. A follower that hears a leader grants
//!   no vote, and could keep a connected majority from electing another.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;

use super::types::Raft;
use super::vitals::Vitals;

/// A leader without a quorum alternates between sending and pausing for this long. It exceeds a
/// follower's lease and election timeout together.
const PHASE: Duration = Duration::from_secs(3);

/// Interval at which such a leader checks its quorum.
const QUORUM_PERIOD: Duration = Duration::from_millis(500);

/// With up to this many voters, a leader and one follower are a quorum.
const SMALL_CLUSTER: usize = 3;

/// Enables and disables this member's candidacy. Runs for the life of the member.
pub(crate) async fn pace_candidacy(raft: Raft, vitals: Arc<Vitals>) {
    let mut changes = vitals.voting.subscribe();
    loop {
        let voting = *changes.borrow_and_update();
        let until = voting.patient_until.filter(|until| *until > Instant::now());
        let is_held = voting.damage.is_some() || voting.saving_since.is_some() || until.is_some();
        raft.runtime_config().elect(!is_held);
        // The sender is part of `vitals`, so the channel stays open.
        match until {
            Some(until) => drop(tokio::time::timeout_at(until.into(), changes.changed()).await),
            None => drop(changes.changed().await),
        }
    }
}

/// Mutes this member while it leads without a quorum. Runs for the life of the member.
pub(crate) async fn release_followers(raft: Raft, vitals: Arc<Vitals>) {
    let mut roles = raft.server_metrics();
    let mut changed_at = Instant::now();
    loop {
        let applies = {
            let role = roles.borrow_and_update();
            role.state.is_leader() && role.membership_config.voter_ids().count() > SMALL_CLUSTER
        };
        let acked = raft.metrics().borrow_watched().last_quorum_acked;
        let silence = acked.map_or_else(|| changed_at.elapsed(), |at| at.into_inner().elapsed());
        vitals.mute(applies && (silence.as_millis() / PHASE.as_millis()) % 2 == 1);
        tokio::select! {
            changed = roles.changed() => match changed {
                Ok(()) => changed_at = Instant::now(),
                Err(_) => return,
            },
            () = tokio::time::sleep(QUORUM_PERIOD), if applies => {}
        }
    }
}
