//! Planner: a pure function from the observed state of an RWX file system to the next step.
//!
//! | Observed | Step |
//! |---|---|
//! | Users, but no working server | [`Step::Begin`] the next generation on another node |
//! | A responsive server that is not the endpoint | [`Step::Lead`] |
//! | Pods of older generations (after a failure, only exited ones) | [`Step::Remove`] |
//! | A server, but no users | [`Step::Remove`], which shuts it down cleanly |
//! | Neither users nor a server | [`Step::End`] |
//!
//! Invariants:
//! - Steps run one at a time, and planning resumes correctly after an interruption at any point.
//! - A missing pod is never recreated with the same generation, because it may still be running.
//! - An unreachable server is replaced only if this controller has reached it before, or if its
//!   node is unreachable too. A controller that reaches no pods changes nothing.
//! - Consecutive failures back off once they repeat on a node, unless nodes only lack capacity.

use std::net::IpAddr;
use std::time::Duration;

use super::record::Record;
use crate::mounter::filesystem::CHECK_TIMEOUT;

/// A server that was heard is lost after so much silence.
pub const SILENCE: Duration = Duration::from_secs(2);
/// Time for a kubelet to take a pod. It is a moment, unless the node is dead.
const TAKEN_LIMIT: Duration = Duration::from_secs(10);
/// Time for a pod that was taken to run: images are fetched.
const RUN_LIMIT: Duration = Duration::from_secs(180);
/// Time for a pod that runs to speak, or to be ready: where the controller reaches no pods, its kubelet tells when it serves.
const VOICE_LIMIT: Duration = Duration::from_secs(60);
/// Time for a server that speaks to serve. It may check a large file system first, and a successor would begin that anew. One whose device does not
/// answer ends by itself.
const START_LIMIT: Duration = Duration::from_secs(CHECK_TIMEOUT.as_secs() + 900);
/// Time that clients wait for a server that is being stopped to end cleanly.
const STOP_PATIENCE: Duration = Duration::from_secs(4);
/// A pod that takes longer to end is on a node that does not answer: longer than the pods' time to end, which the chart says.
const STOP_LIMIT: Duration = Duration::from_secs(70);
/// Pause after the second failure in a row; doubles.
const PAUSE_MS_MIN: u64 = 5_000;
/// Most doublings: 160 s.
const PAUSE_DOUBLINGS_MAX: u32 = 5;

/// What a server says, or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Voice {
    /// It serves clients, or lets them claim their locks again.
    Serving,
    /// It speaks, and does not serve yet.
    Starting,
    /// It says nothing, for so long, and did speak to this controller before.
    Lost(Duration),
    /// This controller never heard it.
    Unheard,
}

/// A server's pod, as it is seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// Its name.
    pub name: String,
    /// Of the server.
    pub generation: u64,
    /// Its address.
    pub address: Option<IpAddr>,
    /// Whether its processes have ended.
    pub ended: bool,
    /// Whether that was its kubelet's will: its node has no room, which says nothing of the share.
    pub rejected: bool,
    /// Whether its kubelet knows it.
    pub taken: bool,
    /// Whether its processes were started.
    pub running: bool,
    /// Whether its kubelet finds it ready.
    pub ready: bool,
    /// Whether metadata hears nothing of its node's disks. Its kubelet's word is old then.
    pub node_silent: bool,
    /// For how long it is being deleted.
    pub deleting: Option<Duration>,
    /// For how long this controller knows it.
    pub known: Duration,
    /// What it says.
    pub voice: Voice,
}

/// Why a new server is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// There was none yet.
    First,
    /// Its pod is gone.
    Gone,
    /// Its processes have ended.
    Ended,
    /// It is being deleted: its node is drained, for instance.
    Stopped,
    /// It does not speak any more.
    Silent,
    /// It did not come up in time.
    Late,
}

impl Reason {
    /// As in logs and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Gone => "gone",
            Self::Ended => "ended",
            Self::Stopped => "stopped",
            Self::Silent => "silent",
            Self::Late => "late",
        }
    }
}

/// What is to be done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    Rest,
    /// Nothing yet: something is under way.
    Wait,
    /// Begin the next generation.
    Begin(Reason),
    /// Lead the clients to this address.
    Lead(IpAddr),
    /// Delete a pod; `by_force`: without waiting for its kubelet.
    Remove {
        /// The pod.
        pod: String,
        /// For one whose node does not answer, and whose volume was taken from it.
        by_force: bool,
    },
    /// Take the volume from all servers, and remove all objects.
    End,
}

/// Whether a generation's server can stay.
enum Health {
    Good,
    /// It is ending, and may do so cleanly.
    Leaving,
    Bad(Reason),
}

fn health(pod: &Seen) -> Health {
    if pod.ended {
        return Health::Bad(Reason::Ended);
    }
    if let Some(since) = pod.deleting {
        return match since >= STOP_PATIENCE {
            true => Health::Bad(Reason::Stopped),
            false => Health::Leaving,
        };
    }
    let late = match pod.voice {
        Voice::Serving => false,
        Voice::Lost(since) if since >= SILENCE => return Health::Bad(Reason::Silent),
        Voice::Lost(_) => false,
        Voice::Starting => pod.known >= START_LIMIT,
        Voice::Unheard if pod.node_silent => return Health::Bad(Reason::Silent),
        Voice::Unheard if pod.ready => false,
        Voice::Unheard if pod.running => pod.known >= VOICE_LIMIT,
        Voice::Unheard if pod.taken => pod.known >= RUN_LIMIT,
        Voice::Unheard => pod.known >= TAKEN_LIMIT,
    };
    match late {
        true => Health::Bad(Reason::Late),
        false => Health::Good,
    }
}

/// Whether a server can be used. One that only its kubelet reaches is taken at its kubelet's word.
pub fn serves(pod: &Seen) -> bool {
    pod.voice == Voice::Serving || (pod.voice == Voice::Unheard && pod.ready)
}

/// Whether the next generation may be begun now; `rejected`: the last one was, by its kubelet.
fn may_begin(record: &Record, rejected: bool, now_unix_ms: u64) -> bool {
    let doublings_max = if rejected { 0 } else { PAUSE_DOUBLINGS_MAX };
    // A failure on a node that had none yet may be that node's fault.
    let other_nodes = record.failed.len().saturating_sub(1) as u32;
    let pause = match record.attempts {
        0 | 1 => 0,
        n => PAUSE_MS_MIN << (n - 2).saturating_sub(other_nodes).min(doublings_max),
    };
    // A clock that was set back does not make it wait.
    now_unix_ms.abs_diff(record.begun_unix_ms) >= pause
}

/// The next step. `endpoint` is where clients are led now.
pub fn plan(record: &Record, pods: &[Seen], endpoint: Option<IpAddr>, now_unix_ms: u64) -> Step {
    if record.users.is_empty() {
        return end(record, pods);
    }
    let current = pods.iter().find(|p| p.generation == record.generation);
    let rejected = current.is_some_and(|p| p.rejected);
    let generation = record.generation;
    let older = || pods.iter().filter(move |p| p.generation != generation);
    let begin = |reason| match may_begin(record, rejected, now_unix_ms) {
        true => Step::Begin(reason),
        // A pod that its kubelet rejects at once leaves no other moment, and where none has room they would pile up. The last one stays, to say why.
        false => older()
            .filter(|p| p.ended)
            .find_map(remove)
            .unwrap_or(Step::Wait),
    };
    if record.generation == 0 {
        return begin(Reason::First);
    }
    let Some(current) = current else {
        return begin(Reason::Gone);
    };
    match health(current) {
        Health::Bad(reason) => return begin(reason),
        Health::Leaving => return Step::Wait,
        Health::Good => {}
    }
    let serves = serves(current);
    if let Some(address) = current.address.filter(|a| serves && endpoint != Some(*a)) {
        return Step::Lead(address);
    }
    if let Some(step) = older().find_map(remove) {
        return step;
    }
    match serves && pods.len() == 1 {
        true => Step::Rest,
        false => Step::Wait,
    }
}

/// The way of a pod that is not needed any more, if something has to be done for it.
fn remove(pod: &Seen) -> Option<Step> {
    let by_force = match pod.deleting {
        None => false,
        Some(since) if since >= STOP_LIMIT => true,
        Some(_) => return None,
    };
    Some(Step::Remove {
        pod: pod.name.clone(),
        by_force,
    })
}

/// What is to be done where a server is needed and each node that could have it has one of the share already: two on one node could both
/// write through its client.
pub fn make_room(pods: &[Seen]) -> Step {
    let mut open = pods.iter().filter(|p| !p.ended);
    open.find_map(remove).unwrap_or(Step::Wait)
}

/// Nobody uses the share: its servers end, cleanly if they can.
fn end(record: &Record, pods: &[Seen]) -> Step {
    let mut open = pods.iter().filter(|p| !p.ended).peekable();
    let stuck = |p: &Seen| p.deleting.is_some_and(|d| d >= STOP_LIMIT);
    if record.generation == 0 || open.peek().is_none() || open.clone().all(stuck) {
        return Step::End;
    }
    open.filter(|p| !stuck(p))
        .find_map(remove)
        .unwrap_or(Step::Wait)
}

#[cfg(test)]
mod tests;
