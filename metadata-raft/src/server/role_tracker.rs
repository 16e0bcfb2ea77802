//! Derives this member's [`Role`] from Raft's metrics, and initializes a new leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_proto::ids::ClusterId;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;

use crate::clock::unix_ms;
use crate::consensus::role::Role;
use crate::context::Context;
use crate::leader::liveness::LOOK_PERIOD;
use crate::model::{Command, Operation, RequestKey, Seed};
use crate::raft::timers::Contact;

/// A leader without a majority, or a follower without a leader, for this long is out of touch.
const OUT_OF_TOUCH: Duration = Duration::from_millis(2500);

/// Poll interval for that timeout.
const TOUCH_PERIOD: Duration = LOOK_PERIOD;

/// Publishes the role, and initializes liveness and the cluster when this member becomes leader.
pub(crate) async fn follow_role(
    cx: Arc<Context>,
    role: watch::Sender<Role>,
    contact: Arc<Contact>,
) {
    let mut metrics = cx.consensus.raft().server_metrics();
    let mut period = tokio::time::interval(TOUCH_PERIOD);
    period.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let now = current_role(&cx, &contact);
        let before = role.borrow().clone();
        {
            // Lock in every iteration: liveness detects a process stall by the gap between locks.
            let mut liveness = cx.leader.liveness();
            if now.leading_term.is_some() && now.leading_term != before.leading_term {
                liveness.begin(Instant::now());
                tracing::info!(term = now.leading_term, "this member is now the leader");
            } else if now.leading_term.is_some() && now.in_touch && !before.in_touch {
                liveness.resume(Instant::now());
            }
        }
        role.send_if_modified(|r| {
            let next = Role {
                stopping: r.stopping,
                ..now
            };
            let changed = *r != next;
            *r = next;
            changed
        });
        let unnamed = !cx.consensus.startup().to_recover && cx.consensus.state().cluster().is_nil();
        if role.borrow().leading_term.is_some() && unnamed {
            initialize_cluster(&cx).await;
        }
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() {
                // Raft has stopped. Clear the role, so that callers look for the new leader.
                role.send_modify(|r| {
                    *r = Role {
                        stopping: r.stopping,
                        ..Role::default()
                    };
                });
                return;
            },
            _ = period.tick() => {}
        }
    }
}

fn current_role(cx: &Context, contact: &Contact) -> Role {
    // The server metrics change first, and would pair a new leader with the old term.
    let metrics = cx.consensus.raft().metrics();
    let metrics = metrics.borrow_watched();
    // openraft's metrics stand still while it writes a vote, which on a hung disk is for ever.
    let vitals = cx.consensus.vitals();
    let saving_since = vitals.voting.borrow().saving_since;
    let leader = match saving_since.is_some_and(|since| since.elapsed() > OUT_OF_TOUCH) {
        true => vitals.heard_leader(),
        false => metrics.current_leader,
    };
    let leader = leader.and_then(|id| {
        let address = metrics.membership_config.get_node(&id)?.addr.clone();
        Some((id, address))
    });
    let leads = leader
        .as_ref()
        .is_some_and(|(id, _)| *id == cx.consensus.id());
    let mut voters = metrics.membership_config.membership().voter_ids();
    // A single voter gets no acknowledgements and needs none.
    let alone = leads && voters.next() == Some(cx.consensus.id()) && voters.next().is_none();
    drop(voters);
    let (term, acked) = (metrics.current_term, metrics.last_quorum_acked);
    drop(metrics);
    let now = Instant::now();
    let silence = if alone {
        Some(Duration::ZERO)
    } else if leads {
        acked.map(|at| at.into_inner().elapsed())
    } else {
        contact.silence(now)
    };
    // A follower that has just started gets the full timeout.
    let waited = silence.or_else(|| (!leads).then(|| contact.age(now)));
    let in_touch = leader.is_some() && waited.is_some_and(|waited| waited < OUT_OF_TOUCH);
    if let Some(at) = silence
        .filter(|_| in_touch)
        .and_then(|s| now.checked_sub(s))
    {
        cx.consensus.contacts().note(term, leads, at);
    }
    let leading_term = leads.then_some(term);
    Role {
        leader,
        leading_term,
        in_touch,
        stopping: false,
    }
}

/// Creates the ticket key before the cluster id, so that a cluster with an id always has a key.
async fn initialize_cluster(cx: &Context) {
    let key = Operation::InitializeTickets {
        seed: Seed(ashlar_platform::random::bytes()),
        now_unix_ms: unix_ms(),
    };
    for operation in [key, Operation::InitializeCluster(ClusterId::generate())] {
        let command = Command {
            request: RequestKey::generate(),
            operation,
        };
        // The next round retries after a failure.
        if cx.consensus.propose(command).await.is_err() {
            return;
        }
    }
}
