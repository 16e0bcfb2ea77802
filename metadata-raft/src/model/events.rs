//! The event log (docs/internals/events.md): requests, faults, and the cluster's own actions.
//!
//! Invariants:
//! - It holds at most [`KEPT`] events of each kind, so that no kind evicts another (E2).
//! - Every change gives its event the next revision, which readers use as their cursor.
//! - Events are stored as JSON, and grow like `VolumeRecord` (docs/internals/metadata.md,
//!   "Extensions").
//! - Fingerprints and sentences share the stored strings `object` and `detail`, so that members of
//!   every release since level 8 accept them and fold them alike. Only this file knows that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_proto::ids::{DiskId, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use super::State;

/// Events that are kept of each kind.
pub(crate) const KEPT: usize = 2000;

/// A repetition within this time is counted in the earlier event (E3).
const FOLD_MS: u64 = 15 * 60 * 1000;

/// The source of an event.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    /// A request to change the cluster.
    Request,
    /// A routine request of a daemon or a volume client.
    Client,
    /// A health condition of one object.
    Fault,
    /// A step that the cluster took.
    Action,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Client => "client",
            Self::Fault => "fault",
            Self::Action => "action",
        }
    }
}

/// What happened. Observations with equal topics are repetitions of one event.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Topic {
    pub kind: Kind,
    /// The RPC, condition or action.
    pub name: String,
    /// [`Self::object`], and perhaps [`SEPARATOR`] and a fingerprint.
    object: String,
    /// The role and name in the certificate of a request's caller. [`ACTS_FOR`] and a person may
    /// follow the name.
    pub caller: Option<(String, String)>,
    /// The status code of a request.
    pub outcome: String,
    pub about: About,
}

const ACTS_FOR: &str = " for ";

/// ASCII's unit separator. It is removed from the parts that it separates.
const SEPARATOR: char = '\u{1f}';

/// Characters that are kept of a detail, and of a sentence.
const DETAIL_CHARS_MAX: usize = 1024;
const SENTENCE_CHARS_MAX: usize = 500;

fn parts(stored: &str) -> (&str, &str) {
    stored.split_once(SEPARATOR).unwrap_or((stored, ""))
}

fn storable(text: &str, chars_max: usize) -> String {
    let chars = text.chars().filter(|c| *c != SEPARATOR);
    chars.take(chars_max).collect()
}

/// A sentence within its length limit.
pub(crate) fn abridged(sentence: &str) -> String {
    match sentence.chars().nth(SENTENCE_CHARS_MAX) {
        Some(_) => storable(sentence, SENTENCE_CHARS_MAX - 3) + "...",
        None => storable(sentence, SENTENCE_CHARS_MAX),
    }
}

impl Topic {
    /// What it happened to.
    pub fn object(&self) -> &str {
        parts(&self.object).0
    }

    /// Keeps observations with different values apart (E3).
    pub fn set_fingerprint(&mut self, fingerprint: u32) {
        self.object = format!("{}{SEPARATOR}{fingerprint:08x}", self.object());
    }

    pub fn set_caller(&mut self, role: &str, name: &str, user: Option<&str>) {
        let name = user.map_or_else(|| name.to_owned(), |user| [name, ACTS_FOR, user].concat());
        self.caller = Some((role.to_owned(), name));
    }

    /// The arguments of [`Self::set_caller`].
    pub fn caller(&self) -> Option<(&str, &str, Option<&str>)> {
        let (role, name) = self.caller.as_ref()?;
        Some(match name.split_once(ACTS_FOR) {
            Some((name, user)) => (role, name, Some(user)),
            None => (role, name, None),
        })
    }
}

/// The volumes and nodes by which an event is found. Names are copied, because they outlive both.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct About {
    pub volumes: Vec<(VolumeId, String)>,
    pub nodes: Vec<String>,
}

/// One occurrence of a topic, or the end of a fault.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Observation {
    pub topic: Topic,
    pub unix_ms: u64,
    /// [`Self::detail`], [`SEPARATOR`] and [`Self::sentence`].
    detail: String,
    /// The network address of a request's caller.
    pub address: String,
    pub ends: bool,
}

/// An entry of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Event {
    /// The revision that created it.
    pub id: u64,
    pub revision: u64,
    pub first_unix_ms: u64,
    pub count: u64,
    /// The last occurrence.
    pub last: Observation,
    /// When a fault last ended; `None` while it lasts.
    pub ended_unix_ms: Option<u64>,
}

impl Event {
    pub fn is_ongoing(&self) -> bool {
        self.last.topic.kind == Kind::Fault && self.ended_unix_ms.is_none()
    }

    pub fn changed_unix_ms(&self) -> u64 {
        self.ended_unix_ms.unwrap_or(self.last.unix_ms)
    }
}

/// See the module.
#[derive(Clone, Default, Debug)]
pub(crate) struct EventLog {
    by_revision: BTreeMap<u64, Arc<Event>>,
    /// Derived: the revision of each topic's newest event.
    newest: BTreeMap<Arc<Topic>, u64>,
    /// Derived: by kind, the order of eviction. An ongoing fault goes last.
    order: BTreeMap<Kind, BTreeSet<(bool, u64)>>,
}

impl EventLog {
    /// The revision of the last change.
    pub fn revision(&self) -> u64 {
        self.by_revision.keys().next_back().copied().unwrap_or(0)
    }

    /// The events in the order of their last changes.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.by_revision.values().map(|event| &**event)
    }

    pub fn record(&mut self, seen: &Observation) {
        let revision = self.revision() + 1;
        let known = self.newest.get(&seen.topic);
        let known = known.and_then(|revision| self.by_revision.get(revision).cloned());
        let is_ongoing = known.as_ref().is_some_and(|event| event.is_ongoing());
        let is_recent =
            |event: &Event| seen.unix_ms.saturating_sub(event.changed_unix_ms()) <= FOLD_MS;
        let event = match known {
            _ if seen.ends != is_ongoing => return,
            Some(known) if seen.ends => {
                self.remove(known.revision);
                Event {
                    revision,
                    ended_unix_ms: Some(seen.unix_ms),
                    ..Arc::unwrap_or_clone(known)
                }
            }
            Some(known) if is_recent(&known) => {
                self.remove(known.revision);
                Event {
                    revision,
                    count: known.count + 1,
                    last: seen.clone(),
                    ended_unix_ms: None,
                    ..Arc::unwrap_or_clone(known)
                }
            }
            _ => Event {
                id: revision,
                revision,
                first_unix_ms: seen.unix_ms,
                count: 1,
                last: seen.clone(),
                ended_unix_ms: None,
            },
        };
        self.insert(event);
    }

    /// Adds an event whose revision is the highest.
    pub(super) fn insert(&mut self, event: Event) {
        let topic = &event.last.topic;
        let order = self.order.entry(topic.kind).or_default();
        if let Some((_, oldest)) = order.first().copied().filter(|_| order.len() >= KEPT) {
            self.remove(oldest);
        }
        let order = self.order.entry(topic.kind).or_default();
        order.insert((event.is_ongoing(), event.revision));
        self.newest.insert(Arc::new(topic.clone()), event.revision);
        self.by_revision.insert(event.revision, Arc::new(event));
    }

    fn remove(&mut self, revision: u64) {
        let Some(event) = self.by_revision.remove(&revision) else {
            return;
        };
        let topic = &event.last.topic;
        let order = self.order.entry(topic.kind).or_default();
        order.remove(&(event.is_ongoing(), revision));
        if self.newest.get(topic) == Some(&revision) {
            self.newest.remove(topic);
        }
    }
}

impl State {
    pub(crate) fn events(&self) -> &EventLog {
        &self.events
    }
}

impl About {
    /// Adds a volume, if it exists.
    pub fn volume(mut self, state: &State, id: VolumeId) -> Self {
        let volume = state.volume(id).map(|volume| (id, volume.name.clone()));
        self.volumes.extend(volume);
        self
    }

    /// Adds a node, if it exists.
    pub fn node(mut self, state: &State, id: NodeId) -> Self {
        self.nodes.extend(state.node(id).map(|n| n.name.clone()));
        self
    }

    /// Adds the node of a disk, if that exists.
    pub fn disk(self, state: &State, id: DiskId) -> Self {
        match state.disk(id) {
            Some(disk) => self.node(state, disk.node),
            None => self,
        }
    }
}

impl Observation {
    /// An occurrence that has no caller.
    pub fn new(kind: Kind, name: &str, object: String, about: About, unix_ms: u64) -> Self {
        Self {
            topic: Topic {
                kind,
                name: name.to_owned(),
                object: object.replace(SEPARATOR, ""),
                caller: None,
                outcome: String::new(),
                about,
            },
            unix_ms,
            detail: String::new(),
            address: String::new(),
            ends: false,
        }
    }

    /// The end of a fault.
    pub fn end(topic: Topic, unix_ms: u64) -> Self {
        Self {
            topic,
            unix_ms,
            detail: String::new(),
            address: String::new(),
            ends: true,
        }
    }

    /// A description, or the error of a request.
    pub fn detail(&self) -> &str {
        parts(&self.detail).0
    }

    /// What happened, for people. Empty if an earlier release observed it.
    pub fn sentence(&self) -> &str {
        parts(&self.detail).1
    }

    pub fn detailed(self, detail: &str) -> Self {
        let detail = storable(detail, DETAIL_CHARS_MAX);
        let detail = format!("{detail}{SEPARATOR}{}", self.sentence());
        Self { detail, ..self }
    }

    pub fn saying(self, sentence: &str) -> Self {
        let detail = format!("{}{SEPARATOR}{}", self.detail(), abridged(sentence));
        Self { detail, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Action, Command, RequestKey, apply};

    fn seen(kind: Kind, object: impl ToString, unix_ms: u64, ends: bool) -> Observation {
        let seen = Observation::new(kind, "Name", object.to_string(), About::default(), unix_ms);
        Observation { ends, ..seen }
    }

    #[test]
    fn a_flapping_fault_is_one_event_until_it_has_rested() {
        let mut log = EventLog::default();
        for flap in 0..100 {
            // A new leader may repeat either observation.
            for ends in [false, false, true, true] {
                log.record(&seen(Kind::Fault, "a", flap * FOLD_MS, ends));
            }
        }
        log.record(&seen(Kind::Fault, "a", 100 * FOLD_MS + 1, false));
        let found = log.iter().map(|e| (e.id, e.count, e.ended_unix_ms));
        let expected = [(1, 100, Some(99 * FOLD_MS)), (201, 1, None)];
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_flood_evicts_neither_another_kind_nor_an_ongoing_fault() {
        let mut log = EventLog::default();
        log.record(&seen(Kind::Request, "kept", 0, false));
        log.record(&seen(Kind::Fault, "ongoing", 0, false));
        for n in 0..2 * KEPT {
            log.record(&seen(Kind::Client, n, 1, false));
            log.record(&seen(Kind::Fault, n, 1, false));
            log.record(&seen(Kind::Fault, n, 2, true));
        }
        let oldest = log.iter().take(2).map(|e| e.last.topic.object.as_str());
        assert_eq!(oldest.collect::<Vec<_>>(), ["kept", "ongoing"]);
        let sizes = [log.iter().count(), log.newest.len()];
        assert_eq!(sizes, [2 * KEPT + 1; 2]);
    }

    #[test]
    fn a_member_that_starts_from_an_image_continues_alike() {
        let record = |state: &mut State, all: &[Observation]| {
            let operation = Action::RecordEvents(all.to_vec()).operation();
            let request = RequestKey::generate();
            apply(state, &Command { request, operation }).unwrap();
        };
        let some = [0, 2 * FOLD_MS].map(|at| seen(Kind::Request, "a", at, false));
        let mut state = State::new();
        record(&mut state, &some);
        let mut image = Vec::new();
        state.for_image().write_image(&mut image).unwrap();
        let mut copy = State::read_image(&mut image.as_slice()).unwrap();
        record(&mut state, &some[1..]);
        record(&mut copy, &some[1..]);
        assert!(copy.events.iter().eq(state.events.iter()));
        assert!(copy.events.iter().map(|e| e.count).eq([1, 2]));
    }

    #[test]
    fn input_can_neither_forge_a_sentence_nor_exceed_the_bounds() {
        let input = format!("a{SEPARATOR}{}", "b".repeat(9999));
        let mut seen = seen(Kind::Request, &input, 0, false).detailed(&input);
        assert_eq!(
            (seen.sentence(), seen.detail().len()),
            ("", DETAIL_CHARS_MAX)
        );
        seen.topic.set_fingerprint(7);
        assert_eq!(seen.topic.object(), input.replace(SEPARATOR, ""));
        assert_eq!(seen.saying(&input).sentence().len(), SENTENCE_CHARS_MAX);
    }

    #[test]
    fn the_json_of_an_event_stays_the_same() {
        for line in include_str!("../../testdata/pinned/events.jsonl").lines() {
            let event: Event = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::to_string(&event).unwrap(), line);
        }
    }
}
