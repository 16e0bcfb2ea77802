//! The sentence that describes a request in the event log and the audit log.
//!
//! Invariants:
//! - Requests with different values have different fingerprints, so that they do not fold (E3).
//! - A sentence has names and settings, but no keys, tickets or credentials, and no id but a backup's.
//! - Earlier values are those at the request's arrival.

mod cluster;
mod protection;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::time::Duration;

use ashlar_platform::input::size;
use ashlar_proto::ids::{DiskId, NodeId, SnapshotId, VolumeId};
use tonic::Code;

use super::request_scope::shown;
use crate::health::status::volume_name;
use crate::model::{State, Volume, validate};

/// Characters that are shown of a label's value.
const VALUE_CHARS_MAX: usize = 64;

/// Implemented by every request that changes something.
pub(crate) trait Worded: Debug + Sync {
    fn phrase(&self, names: Names<'_>) -> Phrase;
}

/// A verb's infinitive and past tense.
type Verb = (&'static str, &'static str);

const CHANGE: Verb = ("change", "changed");
const CREATE: Verb = ("create", "created");
const DELETE: Verb = ("delete", "deleted");
const MOVE: Verb = ("move", "moved");
const REMOVE: Verb = ("remove", "removed");
const REQUEST: Verb = ("request", "requested");
const SET: Verb = ("set", "set");
const START: Verb = ("start", "started");
const TAKE: Verb = ("take", "took");

/// What a request asks for, before its outcome is known.
#[derive(Clone, Debug)]
pub(crate) struct Phrase {
    verb: Verb,
    rest: String,
    /// A checksum of the values that the sentence omits.
    omitted: u32,
}

impl Phrase {
    pub fn new(verb: Verb, rest: impl Into<String>) -> Self {
        Self {
            verb,
            rest: rest.into(),
            omitted: 0,
        }
    }

    /// Appends `text` if `holds`.
    fn and_if(mut self, holds: bool, text: impl Display) -> Self {
        if holds {
            self.rest += &text.to_string();
        }
        self
    }

    /// Appends a list after `lead`, unless it is empty.
    fn listing(self, lead: &str, items: impl IntoIterator<Item = String>) -> Self {
        let text = list(items);
        self.and_if(!text.is_empty(), format_args!("{lead}{text}"))
    }

    /// Adds values to the fingerprint only.
    fn omitting(mut self, values: impl Debug) -> Self {
        self.omitted = crc32c::crc32c_append(self.omitted, format!("{values:?}").as_bytes());
        self
    }

    pub fn sentence(&self, outcome: Code) -> String {
        let ((infinitive, past), rest) = (self.verb, &self.rest);
        match outcome {
            Code::Ok => format!("{past} {rest}"),
            // The request may have been executed.
            Code::Cancelled | Code::Unavailable | Code::DeadlineExceeded => {
                format!("tried to {infinitive} {rest}")
            }
            _ => format!("could not {infinitive} {rest}"),
        }
    }

    /// Whether a second success must be about another object, although its name is the same.
    pub fn succeeds_once(&self) -> bool {
        [CREATE, DELETE, TAKE].contains(&self.verb)
    }

    pub fn fingerprint(&self) -> u32 {
        crc32c::crc32c_append(self.omitted, self.sentence(Code::Ok).as_bytes())
    }
}

/// Looks up the names of unvalidated ids.
#[derive(Clone, Copy)]
pub(crate) struct Names<'a>(pub &'a State);

impl<'a> Names<'a> {
    fn find_volume(self, id: &[u8]) -> Option<&'a Volume> {
        Some(&**self.0.volume(VolumeId::from_slice(id)?)?)
    }

    fn volume(self, id: &[u8]) -> String {
        match self.find_volume(id) {
            Some(volume) if volume.hidden => volume.name.clone(),
            Some(volume) => volume_name(self.0, volume),
            None => "an unknown volume".to_owned(),
        }
    }

    fn volumes(self, ids: &[Vec<u8>]) -> String {
        list(ids.iter().map(|id| self.volume(id)))
    }

    fn node(self, id: &[u8]) -> String {
        match NodeId::from_slice(id).and_then(|id| self.0.node(id)) {
            Some(node) => format!("node {}", node.name),
            None => "an unknown node".to_owned(),
        }
    }

    fn disk(self, id: &[u8]) -> String {
        let disk = DiskId::from_slice(id).and_then(|id| self.0.disk(id));
        match disk.and_then(|disk| Some((disk, self.0.node(disk.node)?))) {
            Some((disk, node)) => format!("disk {} of {}", disk.path, node.name),
            None => "an unknown disk".to_owned(),
        }
    }

    fn snapshot(self, id: &[u8]) -> String {
        match SnapshotId::from_slice(id).and_then(|id| self.0.snapshots().get(id)) {
            Some(snapshot) => format!("snapshot {}", snapshot.name),
            None => "an unknown snapshot".to_owned(),
        }
    }

    /// `snapshot NAME of VOLUME`, if it exists.
    fn snapshot_of_volume(self, id: &[u8]) -> Option<String> {
        let snapshot = self.0.snapshots().get(SnapshotId::from_slice(id)?)?;
        let volume = self.volume(&snapshot.volume.0);
        Some(format!("snapshot {} of {volume}", snapshot.name))
    }

    /// A client that is attached to a volume.
    fn client(self, volume: &[u8], client: &[u8]) -> String {
        let attached = self.find_volume(volume).into_iter();
        let mut attached = attached.flat_map(|volume| self.0.attachments(volume));
        match attached.find(|attachment| attachment.client.0 == client) {
            Some(attachment) => format!("client {}", attachment.client_name),
            None => "a client".to_owned(),
        }
    }
}

/// An unvalidated name.
fn name(text: &str) -> String {
    shown(text, validate::NAME_BYTES_MAX)
}

/// `a, b and c`.
fn list(items: impl IntoIterator<Item = String>) -> String {
    let items = Vec::from_iter(items);
    match items.split_last() {
        Some((last, others @ [_, ..])) => format!("{} and {last}", others.join(", ")),
        _ => items.concat(),
    }
}

/// `1 replica`, `2 replicas`.
fn count(number: impl Into<u64>, noun: &str) -> String {
    match number.into() {
        1 => format!("1 {noun}"),
        number => format!("{number} {noun}s"),
    }
}

/// A size without rounding, so that a small change shows.
fn bytes(bytes: u64) -> String {
    let short = size::format(bytes);
    let parsed = ashlar_proto::unstable::size::Size::binary(&short).map(|size| size.bytes);
    match (parsed == Ok(bytes), bytes.trailing_zeros()) {
        (true, _) => short,
        (false, 30..) => format!("{} GiB", bytes >> 30),
        (false, 20..) => format!("{} MiB", bytes >> 20),
        (false, 10..) => format!("{} KiB", bytes >> 10),
        (false, _) => format!("{bytes} B"),
    }
}

fn rate(bytes_per_second: u64) -> String {
    match bytes_per_second {
        0 => "unlimited".to_owned(),
        rate => format!("{}/s", bytes(rate)),
    }
}

fn period(seconds: u64) -> String {
    humantime::format_duration(Duration::from_secs(seconds)).to_string()
}

/// A protobuf enum's value in lower case, without the prefix that all its values have.
fn variant(value: impl Debug) -> String {
    format!("{value:?}").to_lowercase()
}

fn sorted<'a>(
    labels: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> BTreeMap<&'a String, &'a String> {
    labels.into_iter().collect()
}

/// `a=1,b=2`, as on a command line.
fn labels<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> String {
    let pairs = sorted(labels).into_iter().map(|(key, value)| {
        let cut = shown(value, VALUE_CHARS_MAX);
        let mark = if cut.len() < value.len() { "..." } else { "" };
        format!("{}={cut}{mark}", name(key))
    });
    Vec::from_iter(pairs).join(",")
}

/// The settings that a request changes.
#[derive(Default)]
struct Changes {
    changed: Vec<String>,
    /// Those that have the requested value already, or whose object is unknown.
    others: Vec<String>,
}

impl Changes {
    /// Adds a setting, if the request has a `new` value for it.
    fn add<T: Display + PartialEq>(&mut self, setting: &str, old: Option<T>, new: Option<T>) {
        match (old, new) {
            (_, None) => {}
            (Some(old), Some(new)) if old != new => {
                self.changed.push(format!("{setting} from {old} to {new}"));
            }
            (_, Some(new)) => self.others.push(format!("{setting} to {new}")),
        }
    }

    fn of(self, object: String) -> Phrase {
        match (self.changed.is_empty(), self.others.is_empty()) {
            (false, _) => Phrase::new(CHANGE, object).listing(": ", self.changed),
            (true, false) => Phrase::new(SET, object).listing(": ", self.others),
            (true, true) => Phrase::new(("update", "updated"), object),
        }
    }
}

/// Implements [`Worded`] for each row `Request: |request, names| phrase;`.
macro_rules! phrases {
    ($($type:ty: |$request:pat_param, $names:pat_param| $phrase:expr;)*) => {
        $(impl super::Worded for $type {
            fn phrase(&self, $names: super::Names<'_>) -> super::Phrase {
                let $request = self;
                $phrase
            }
        })*
    };
}
use phrases;
