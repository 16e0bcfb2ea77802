//! What the model knows: replicas, clients, Raft's configuration, messages on their way, and what the oracle saw.
//!
//! Invariants:
//! - Everything about a replica, also what Raft and the clients think of it and what is on its way to it, is in its
//!   [`Replica`]. Nothing else names a replica. So replicas are interchangeable, and a fingerprint that combines theirs
//!   without order makes one state of all permutations.
//! - A version names one write of one client. `truth` is for the oracle only: no rule decides by it.
//! - Lists are bounded; one that overflows panics, so that a bound never hides a behaviour.

use std::fmt;
use std::hash::{Hash, Hasher};

use crate::bounds::Budget;

pub const REPLICAS: usize = 3;
pub const CLIENTS: usize = 3;
/// Two blocks, or two layers of one block ([`crate::bounds::Geometry`]).
pub const PLACES: usize = 2;
/// Writes that a client has in flight at once.
const WRITES: usize = 6;
const MESSAGES: usize = 8;
/// Values of one place that a power loss may bring back.
const OLDER: usize = 6;

/// A small list in place. It hashes what it holds, not what it has room for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct List<T, const N: usize> {
    length: u8,
    items: [T; N],
}

impl<T: Copy + Default, const N: usize> Default for List<T, N> {
    fn default() -> Self {
        List {
            length: 0,
            items: [T::default(); N],
        }
    }
}

impl<T: Hash, const N: usize> Hash for List<T, N> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.length.hash(state);
        for item in &self.items[..self.length as usize] {
            item.hash(state);
        }
    }
}

impl<T: Copy + Default + Ord, const N: usize> List<T, N> {
    pub fn as_slice(&self) -> &[T] {
        &self.items[..self.length as usize]
    }

    pub fn as_mut_slice(&mut self) -> &mut [T] {
        &mut self.items[..self.length as usize]
    }

    pub fn iter(&self) -> std::slice::Iter<'_, T> {
        self.as_slice().iter()
    }

    pub fn push(&mut self, item: T) {
        let at = self.length as usize;
        assert!(at < N, "a list of {N} overflows: make it longer");
        self.items[at] = item;
        self.length += 1;
    }

    /// For lists whose order means nothing: adds what is not there yet, and keeps them sorted.
    pub fn insert(&mut self, item: T) {
        if !self.as_slice().contains(&item) {
            self.push(item);
            self.as_mut_slice().sort_unstable();
        }
    }

    pub fn remove(&mut self, at: usize) -> T {
        let removed = self.items[at];
        self.items.copy_within(at + 1..self.length as usize, at);
        self.length -= 1;
        // Equality compares all items.
        self.items[self.length as usize] = T::default();
        removed
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        for at in (0..self.length as usize).rev() {
            if !keep(&self.items[at]) {
                self.remove(at);
            }
        }
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch(pub u8);

impl Epoch {
    pub fn next(self) -> Self {
        assert!(self.0 < 31, "a version has five bits for its epoch");
        Epoch(self.0 + 1)
    }
}

/// `(epoch, sequence)` in five and three bits. Zero: never written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Version(u8);

impl Version {
    pub const NONE: Version = Version(0);

    pub fn new(epoch: Epoch, sequence: u8) -> Self {
        assert!(sequence < 8, "a version has three bits for its sequence");
        Version(epoch.0 << 3 | sequence)
    }

    pub fn epoch(self) -> Epoch {
        Epoch(self.0 >> 3)
    }

    /// The version below this one.
    pub fn below(self) -> Self {
        Version(self.0 - 1)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => f.write_str("nothing"),
            v => write!(f, "{}.{}", v >> 3, v & 7),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Content {
    #[default]
    Nothing,
    Data,
    /// Data that a forwarder wrote through a holder.
    Forwarded,
    Trimmed,
}

/// One (layer, block) of one replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Cell {
    /// What the replica compares; none once a tombstone is forgotten.
    pub version: Version,
    /// The write whose effect this is, whatever the replica still knows of it.
    pub truth: Version,
    pub content: Content,
    /// The data do not match their checksum.
    pub bad: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Store {
    /// Requests of lower epochs are refused.
    pub fence: Epoch,
    pub cells: [Cell; PLACES],
    /// Per place: what a power loss may leave there instead.
    pub older: [List<Cell, OLDER>; PLACES],
    pub incarnation: u8,
    pub suspect: bool,
    /// The rebuild that `pulled` is about.
    pub rebuild: Epoch,
    /// A bit per place that was compared and copied.
    pub pulled: u8,
    /// Up to here everything is durable on all replicas in sync.
    pub watermark: Version,
}

impl Store {
    pub fn put(&mut self, place: usize, cell: Cell) {
        let before = self.cells[place];
        if before != cell {
            self.older[place].insert(before);
            self.cells[place] = cell;
        }
    }

    /// What is there now survives power losses.
    pub fn flush(&mut self) {
        self.older = Default::default();
    }
}

/// A store as a hypervisor saved it (R12).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Image {
    pub fence: Epoch,
    pub cells: [Cell; PLACES],
    pub watermark: Version,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum ReplicaState {
    Stale,
    Rebuilding,
    #[default]
    InSync,
}

/// What one client knows of one replica.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct View {
    pub state: ReplicaState,
    pub rebuild: Epoch,
    pub incarnation: u8,
    /// By this opener.
    pub fenced: bool,
    /// It was not suspect when it was fenced.
    pub trusted: bool,
    /// The target of a rebuild: fenced, and gets new writes.
    pub confirmed: bool,
    /// The target of a rebuild: acknowledgements wait for it.
    pub counted: bool,
    /// The target of a rebuild: flushed after it was complete.
    pub target_flushed: bool,
    /// Flushed before an exclusion is proposed.
    pub survivor_flushed: bool,
    /// By the flush in flight.
    pub flushed: bool,
    /// The highest watermark that it has stored for this client (R12).
    pub sealed: Version,
    /// Bits of the client's writes in flight: sent to it, and answered by it.
    pub sent: u8,
    pub applied: u8,
    /// The client's time since it sent what the replica answered last, at most [`crate::clocks::LEASE`].
    pub age: u8,
    /// The same of an answer that is still on its way to the client.
    pub late_answer: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Request {
    #[default]
    Write,
    Pull,
    Repair,
}

/// For whom a client opens the volume.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Opener {
    #[default]
    User,
    /// For nobody: to care for it (R10, R11).
    Daemon,
    /// For the users that it had before it was set aside (R11).
    Returning,
}

/// A request on its way to a replica; it may stay there for ever, which is how messages get lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Message {
    pub request: Request,
    pub client: u8,
    /// Of the request, not of the block. For a pull: the epoch of its rebuild.
    pub epoch: Epoch,
    pub version: Version,
    pub place: u8,
    pub cell: Cell,
    /// To be durable before it is answered.
    pub durable: bool,
    /// A connection does not outlive the machine.
    pub incarnation: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Replica {
    pub store: Store,
    /// In Raft.
    pub state: ReplicaState,
    /// In Raft: the epoch in which its rebuild began.
    pub rebuild: Epoch,
    /// It has been in sync, and no target since: what it has counts as a copy, also while it is stale. For the oracle.
    pub was_in_sync: bool,
    /// The reader found it in sync when Raft last confirmed it.
    pub read_by_reader: bool,
    /// What it will be restored to.
    pub image: Option<Image>,
    /// It has been restored. For the bounds of the promise: no rule decides by it.
    pub went_back: bool,
    pub views: [View; CLIENTS],
    pub messages: List<Message, MESSAGES>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Phase {
    #[default]
    Idle,
    Opening,
    Reconciling,
    Serving,
    /// It serves, and all its replicas lost power (R5).
    Recovering,
    /// It crashed or closed the volume.
    Gone,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Write {
    pub version: Version,
    pub place: u8,
    pub cell: Cell,
    /// Answers to requests of lower epochs do not count.
    pub since: Epoch,
    pub acknowledged: bool,
    /// Of a reconciliation: nobody waits for it.
    pub reconciles: bool,
    pub durable: bool,
    /// It was invoked when something newer had been seen already, so it must never be acknowledged.
    pub doomed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Flush {
    /// Per block: the newest write acknowledged before it.
    pub covers: [Version; PLACES],
    pub watermark: Version,
}

/// A read whose answer is on its way.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Read {
    pub block: u8,
    pub cell: Cell,
    /// What it must not fall behind.
    pub floor: Version,
    pub lease_held: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Client {
    pub phase: Phase,
    pub opener: Opener,
    pub epoch: Epoch,
    pub sequence: u8,
    pub writes: List<Write, WRITES>,
    /// It opened after an unclean close.
    pub unclean: bool,
    /// It must wait a lease before it serves.
    pub waits: bool,
    /// By its own clock, since every replica in sync was fenced.
    pub waited: u8,
    /// It acknowledges nothing until it has learned the new configuration.
    pub holding: bool,
    pub flush: Option<Flush>,
    /// Of its last complete flush; the next one carries it.
    pub watermark: Version,
    /// Per block: its newest acknowledged write.
    pub acknowledged: [Version; PLACES],
    /// Acknowledged, and not flushed yet (R5).
    pub retained: List<Write, WRITES>,
    /// Something may not be durable on all replicas in sync.
    pub dirty: bool,
    /// The snapshot number that its new writes carry.
    pub layer: u8,
    pub read: Option<Read>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Snapshot {
    #[default]
    None,
    Pending,
    /// The holder drained, flushed and switched, in this epoch.
    Held(Epoch),
    Committed,
    Cancelled,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Raft {
    pub epoch: Epoch,
    pub holder: Option<u8>,
    pub clean: bool,
    /// A reader was taken off the list, and nobody has waited for it yet.
    pub reader_revoked: bool,
    pub snapshot: Snapshot,
    /// A client that was set aside, and may come back (R11).
    pub absent: Option<u8>,
    /// A watermark that every replica in sync has stored (R12).
    pub floor: Version,
}

/// The one write of a node that forwards to the holder.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Forwarded {
    #[default]
    NotYet,
    /// With the version that the last holder which carried it out drew for it.
    Unanswered(Version),
    /// This holder's acknowledgement is on its way back, for this version.
    Answering(u8, Version),
    Answered,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Forwarder {
    pub write: Forwarded,
    /// The holder that it forwards to.
    pub follows: u8,
}

/// A client that reads while nobody holds the volume who may write (R10).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Reader {
    pub joined: bool,
    /// In Raft.
    pub listed: bool,
    pub epoch: Epoch,
    /// By its clock, since it asked Raft what was confirmed last.
    pub age: u8,
}

/// What applications have seen, and what must therefore stay.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Oracle {
    /// Per block: the newest write that was acknowledged or read, and that no allowed loss took away.
    pub floor: [Version; PLACES],
    /// Per block: older ones above what was flushed. One of them is the floor if the newest is lost.
    pub seen: [List<Version, 6>; PLACES],
    /// Per block: the newest write that a flush covered. It never goes back.
    pub flushed: [Version; PLACES],
    pub power_was_lost: bool,
    /// An opener has given up a replica beside only suspects.
    pub was_abandoned: bool,
    /// What the committed snapshot shows.
    pub snapshot: Version,
    /// The forwarder's write was seen, and then seen overwritten.
    pub forwarded_seen: bool,
    pub forwarded_overwritten: bool,
    pub violation: Option<&'static str>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct State {
    pub replicas: [Replica; REPLICAS],
    pub clients: [Client; CLIENTS],
    pub raft: Raft,
    pub forwarder: Forwarder,
    pub reader: Reader,
    pub oracle: Oracle,
    /// What is left of the bounds.
    pub left: Budget,
}

pub fn replica_name(replica: usize) -> char {
    (b'1' + replica as u8) as char
}

pub fn client_name(client: usize) -> char {
    (b'A' + client as u8) as char
}

pub fn watermark_name(watermark: Version) -> String {
    match watermark {
        Version::NONE => "no watermark".to_owned(),
        some => format!("watermark {some}"),
    }
}

impl State {
    /// The replicas that a client believes to be in this state.
    pub fn viewed(
        &self,
        client: usize,
        state: ReplicaState,
    ) -> impl Iterator<Item = usize> + Clone + '_ {
        (0..REPLICAS).filter(move |&r| self.replicas[r].views[client].state == state)
    }

    pub fn in_raft(&self, state: ReplicaState) -> impl Iterator<Item = usize> + Clone + '_ {
        (0..REPLICAS).filter(move |&r| self.replicas[r].state == state)
    }

    pub fn is_holder(&self, client: usize) -> bool {
        self.raft.holder == Some(client as u8)
    }

    pub fn all_fenced(&self, client: usize) -> bool {
        self.viewed(client, ReplicaState::InSync)
            .all(|r| self.replicas[r].views[client].fenced)
    }

    /// A client forgets a write in flight: the bits of later ones move down.
    pub fn forget_write(&mut self, client: usize, at: usize) {
        self.clients[client].writes.remove(at);
        let low = (1u8 << at) - 1;
        for replica in &mut self.replicas {
            let view = &mut replica.views[client];
            view.sent = view.sent & low | (view.sent >> 1) & !low;
            view.applied = view.applied & low | (view.applied >> 1) & !low;
        }
    }

    pub fn forget_writes(&mut self, client: usize) {
        self.clients[client].writes.clear();
        for replica in &mut self.replicas {
            replica.views[client].sent = 0;
            replica.views[client].applied = 0;
        }
    }

    /// A client is no more. What it sent may still arrive.
    pub fn end_client(&mut self, client: usize) {
        self.clients[client] = Client {
            phase: Phase::Gone,
            ..Client::default()
        };
        for replica in &mut self.replicas {
            replica.views[client] = View::default();
        }
    }

    /// The order of replicas means nothing, so it does not enter.
    pub fn fingerprint(&self) -> u64 {
        let replicas = self.replicas.iter().map(fingerprint_of);
        let replicas = replicas.fold(0u64, u64::wrapping_add);
        fingerprint_of(&(
            replicas,
            &self.clients,
            &self.raft,
            &self.forwarder,
            &self.reader,
            &self.oracle,
            &self.left,
        ))
    }
}

fn fingerprint_of(value: &impl Hash) -> u64 {
    let mut hasher = Mixer::default();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Multiplies and folds eight bytes at a time. In 64 bits, two of ten million states collide with probability 3e-6.
#[derive(Default)]
struct Mixer {
    mixed: u64,
    pending: u64,
    bytes: u32,
}

impl Mixer {
    fn mix(&mut self, word: u64) {
        let product = u128::from(self.mixed ^ word ^ 0x2d35_8dcc_aa6c_78a5)
            * u128::from(0x8bb8_4b93_962e_acc9 ^ word.rotate_left(32));
        self.mixed = self.mixed.rotate_left(23) ^ (product as u64) ^ ((product >> 64) as u64);
    }
}

impl Hasher for Mixer {
    fn finish(&self) -> u64 {
        let mut last = Mixer { ..*self };
        last.mix(self.pending);
        last.mix(u64::from(self.bytes));
        last.mixed
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u8(byte);
        }
    }

    fn write_u8(&mut self, byte: u8) {
        self.pending = self.pending << 8 | u64::from(byte);
        self.bytes += 1;
        if self.bytes.is_multiple_of(8) {
            self.mix(self.pending);
            self.pending = 0;
        }
    }

    fn write_u64(&mut self, word: u64) {
        self.mix(word);
    }

    // A discriminant of an enum; the lists' lengths are one byte.
    fn write_isize(&mut self, value: isize) {
        self.write_u8(value as u8);
    }

    fn write_usize(&mut self, value: usize) {
        self.write_u8(value as u8);
    }
}
