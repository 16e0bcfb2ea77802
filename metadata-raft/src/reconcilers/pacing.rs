//! Reconciler pacing: when a loop of the leader runs its next round.
//!
//! A reconciler derives its work from the replicated state and from heartbeats, never from the
//! event that woke it.
//!
//! Invariants:
//! - Every pause is bounded, so that a missing wake-up delays work and cannot lose it.
//! - A loop that follows the state runs again after every log entry that was applied since its last
//!   round began. No request handler has to remember to wake it.
//! - A hint only makes the next round start sooner. One that comes during a round is kept.

use std::future::pending;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::consensus::Consensus;
use crate::consensus::role::{Role, leads};

/// The pause of a loop that sees no work.
pub(crate) const RESYNC_PERIOD: Duration = Duration::from_secs(10);

/// Applied entries start at most one round in this time.
const BATCH_PERIOD: Duration = Duration::from_millis(250);

/// The pacing of one loop.
pub(crate) struct Reconciler {
    role: watch::Receiver<Role>,
    applied: Option<watch::Receiver<()>>,
    began: Instant,
}

impl Reconciler {
    /// For a loop whose rounds cost too much to run after every change of the state.
    pub fn periodic(consensus: &Consensus) -> Self {
        Self {
            role: consensus.watch_role(),
            applied: None,
            began: Instant::now(),
        }
    }

    /// For a loop that also runs after every change of the state.
    pub fn following_state(consensus: &Consensus) -> Self {
        Self {
            applied: Some(consensus.shared().watch_applied()),
            ..Self::periodic(consensus)
        }
    }

    /// Waits until this member leads, and begins a round. Returns false when the member stops.
    pub async fn next_round(&mut self) -> bool {
        let leads = leads(&mut self.role).await;
        if let Some(applied) = &mut self.applied {
            applied.mark_unchanged();
        }
        self.began = Instant::now();
        leads
    }

    /// Waits for at most `period`, or until there is a reason for another round.
    pub async fn pause(&mut self, period: Duration, hint: Option<&Notify>) {
        let applied = async {
            let Some(applied) = &mut self.applied else {
                return pending().await;
            };
            // The sender is part of the member, which the loop holds.
            let _ = applied.changed().await;
            sleep_until(self.began + BATCH_PERIOD).await;
        };
        let hinted = async {
            match hint {
                Some(hint) => hint.notified().await,
                None => pending().await,
            }
        };
        tokio::select! {
            // A fixed order lets the simulator replay a seed.
            biased;
            () = sleep(period) => {}
            () = applied => {}
            () = hinted => {}
            _ = self.role.changed() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const FOREVER: Duration = Duration::from_secs(24 * 3600);

    #[tokio::test]
    async fn a_change_or_hint_during_a_round_starts_another_and_nothing_else_is_needed() {
        let (_role, role) = watch::channel(Role {
            leading_term: Some(1),
            ..Role::default()
        });
        let (apply, applied) = watch::channel(());
        let mut reconciler = Reconciler {
            role,
            applied: Some(applied),
            began: Instant::now(),
        };
        let hint = Notify::new();
        let wakes = async |reconciler: &mut Reconciler, period| {
            let pause = reconciler.pause(period, Some(&hint));
            let paused = tokio::time::timeout(Duration::from_secs(30), pause).await;
            paused.is_ok() && reconciler.next_round().await
        };
        assert!(reconciler.next_round().await);
        apply.send_replace(());
        assert!(wakes(&mut reconciler, FOREVER).await);
        hint.notify_one();
        assert!(wakes(&mut reconciler, FOREVER).await);
        assert!(wakes(&mut reconciler, Duration::from_millis(1)).await);
        let idle = reconciler.pause(FOREVER, Some(&hint)).now_or_never();
        assert_eq!(idle, None);
    }
}
