//! Status and names of single nodes, disks and volumes.

use std::fmt::{self, Display};

use ashlar_proto::ids::{DiskId, NodeId};

use crate::cron::Times;
use crate::leader::liveness::View;
use crate::model::{Node, Schedule, State, Volume, attacher_id};
use crate::planner::DiskView as _;

/// Whether no storage daemon has registered this node: it attaches volumes and sends no heartbeats.
pub(crate) fn only_attaches(node: &Node) -> bool {
    node.id == attacher_id(&node.name)
}

/// Whether a storage node is unreachable. A node without disks has most likely been retired.
pub(crate) fn is_missed(state: &State, view: &View<'_>, node: &Node) -> bool {
    let silent = !view.liveness.node_alive(view.now, node.id);
    silent && !only_attaches(node) && state.has_disks(node.id)
}

pub(crate) fn node_name<'a>(view: &View<'a>, node: NodeId) -> &'a str {
    view.state.node(node).map_or("?", |node| &node.name)
}

/// `PATH of NODE`.
pub(crate) fn disk_name(view: &View<'_>, disk: DiskId) -> String {
    match view.state.disk(disk) {
        Some(disk) => format!("{} of {}", disk.path, node_name(view, disk.node)),
        None => format!("disk {disk}"),
    }
}

/// The object of a condition. Its notes may change while the condition lasts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Subject {
    pub object: String,
    /// Each is in parentheses, after a space.
    pub notes: String,
}

impl Subject {
    pub fn note(mut self, note: impl Display) -> Self {
        self.notes += &format!(" ({note})");
        self
    }
}

impl From<String> for Subject {
    fn from(object: String) -> Self {
        let notes = String::new();
        Self { object, notes }
    }
}

impl Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.object, self.notes)
    }
}

/// A hidden volume may share its name with another, so it is marked.
pub(crate) fn volume_subject(state: &State, volume: &Volume) -> Subject {
    let subject = Subject::from(volume.name.clone());
    match (volume.hidden, state.trash_entry(volume.id)) {
        (false, _) => match volume.claim() {
            Some(claim) => subject.note(format_args!("claim {claim}")),
            None => subject,
        },
        (true, Some(_)) => subject.note("in the trash"),
        (true, None) => subject.note("deleted"),
    }
}

/// [`volume_subject`] as text.
pub(crate) fn volume_name(state: &State, volume: &Volume) -> String {
    volume_subject(state, volume).to_string()
}

/// Why a disk is not alive, as the predicate of a sentence.
pub(crate) fn offline_reason(view: &View<'_>, disk: DiskId) -> &'static str {
    let (liveness, record) = (view.liveness, view.state.disk(disk));
    if liveness.disk(disk).failed {
        "has failed"
    } else if record.is_none_or(|disk| !liveness.node_alive(view.now, disk.node)) {
        "is offline (its node sends no heartbeats)"
    } else if liveness.is_hung(disk) {
        "is hung"
    } else if view.is_gone(disk) || !view.is_served(disk) {
        "is not reported by its daemon"
    } else {
        "is unreachable on the data path"
    }
}

/// Whether a volume's primary was evicted, or it or its node is unreachable.
pub(crate) fn is_attachment_stuck(view: &View<'_>, volume: &Volume) -> bool {
    let state = view.state;
    state.writer(volume).is_some_and(|primary| {
        let is_evicted = state.absent(volume.id).is_some();
        let node = state.node(primary.node);
        let is_node_silent = node.is_some_and(|node| is_missed(state, view, node));
        is_evicted || is_node_silent || !view.holder_lives(primary)
    })
}

/// Whether a due run is missing. Only a success ends that, and not the start of the next run.
pub(crate) fn is_behind(schedule: &Schedule) -> bool {
    let has_missed_one = || {
        let since = schedule.succeeded_unix_ms.max(schedule.created_unix_ms);
        let first = Times::parse(&schedule.cron).ok()?.next(since)?;
        Some(first < schedule.last.as_ref()?.due_unix_ms)
    };
    let is_busy = !schedule.paused && (schedule.is_running() || schedule.is_waiting());
    schedule.is_failing() || (is_busy && has_missed_one() == Some(true))
}
