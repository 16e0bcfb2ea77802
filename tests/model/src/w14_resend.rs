//! W14: the kernel resends a write of a multi-attach client that has crashed.
//!
//! Client A has one write of its device, and may crash or restart. Client B may join, read, write and
//! leave. The replicas are one register here, because the main model proves that they act as one.
//!
//! Invariant: the write does not take effect again after B has read and overwritten it.

use std::collections::{BTreeSet, VecDeque};

/// A condition of the rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// The next process finds its client id listed.
    StillListed,
    /// No other primary has served between that read and its grant.
    UnusedSinceLookup,
    /// Another attempt does not trust a listing that an unchecked request has made.
    NotesListings,
    /// It refuses other clients while it is replaying.
    RefusesOthers,
    /// It gives up the device if it stops being the primary meanwhile.
    StaysPrimary,
    /// The replay ends only once the write has completed.
    AwaitsCompletion,
    /// It records no orderly end meanwhile.
    EndsAsByCrash,
}

impl Condition {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::StillListed,
        Self::UnusedSinceLookup,
        Self::NotesListings,
        Self::RefusesOthers,
        Self::StaysPrimary,
        Self::AwaitsCompletion,
        Self::EndsAsByCrash,
    ];
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Write {
    /// In the kernel, and unknown to the current process.
    #[default]
    Queued,
    Executed,
    Completed,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum A {
    #[default]
    Serving,
    Replaying,
    Crashed,
    /// The next process has read the list.
    LookedUp,
    /// Its request has listed it again.
    Listed,
    /// It ended in order, with every request that it knew answered.
    Ended,
    GaveUp,
}

/// What the block holds, and what B knows of it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Block {
    #[default]
    Other,
    Written,
    Read,
    ReadAndOverwritten,
    /// The violation.
    WrittenAgain,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct State {
    a: A,
    write: Write,
    block: Block,
    is_a_expelled: bool,
    is_b_listed: bool,
    is_b_primary: bool,
    /// B is the primary, or the primary has accepted its connection.
    is_b_served: bool,
    has_b_served_since_lookup: bool,
    /// A's listing is neither of the two that it noted.
    is_listing_unnoted: bool,
}

type Step = (&'static str, bool, fn(&mut State));

fn steps_of_a(s: State, has: impl Fn(Condition) -> bool) -> [Step; 10] {
    let is_up = matches!(s.a, A::Serving | A::Replaying);
    let is_opening = matches!(s.a, A::LookedUp | A::Listed);
    let is_noted = !s.is_listing_unnoted || !has(Condition::NotesListings);
    let is_alone = !s.is_b_listed && (!s.is_a_expelled || !has(Condition::StillListed));
    let is_unused = !s.has_b_served_since_lookup || !has(Condition::UnusedSinceLookup);
    let may_end = s.a == A::Serving || (is_up && !has(Condition::EndsAsByCrash));
    let is_complete = s.write == Write::Completed || !has(Condition::AwaitsCompletion);
    [
        (
            "A executes the write",
            is_up && s.write == Write::Queued,
            |s| {
                s.write = Write::Executed;
                s.block = match s.block {
                    Block::Other => Block::Written,
                    Block::ReadAndOverwritten => Block::WrittenAgain,
                    same => same,
                };
            },
        ),
        ("A responds", s.write == Write::Executed, |s| {
            s.write = Write::Completed
        }),
        ("A crashes, or tries again", is_up || is_opening, |s| {
            (s.a, s.is_b_served) = (A::Crashed, s.is_b_primary && s.write != Write::Executed);
            if s.write == Write::Executed {
                s.write = Write::Queued;
            }
        }),
        (
            "A finds that it is alone",
            s.a == A::Crashed && is_alone && is_noted,
            |s| {
                (s.a, s.has_b_served_since_lookup) = (A::LookedUp, false);
            },
        ),
        ("A is listed again", s.a == A::LookedUp, |s| {
            (s.a, s.is_a_expelled) = (A::Listed, false);
            s.is_listing_unnoted = s.has_b_served_since_lookup;
        }),
        (
            "A becomes the primary",
            s.a == A::Listed && is_unused && !s.is_b_primary,
            |s| (s.a, s.is_listing_unnoted, s.is_b_served) = (A::Replaying, false, false),
        ),
        (
            "A gives up the device",
            s.a == A::Crashed || is_opening,
            |s| s.a = A::GaveUp,
        ),
        (
            "A ends its replay",
            s.a == A::Replaying && is_complete,
            |s| s.a = A::Serving,
        ),
        (
            "A ends in order",
            may_end && s.write != Write::Executed,
            |s| s.a = A::Ended,
        ),
        ("A restarts", s.a == A::Ended, |s| {
            (s.a, s.is_a_expelled) = (A::Serving, false)
        }),
    ]
}

fn steps_of_b(s: State, has: impl Fn(Condition) -> bool) -> [Step; 8] {
    let accepts = s.a == A::Serving || (s.a == A::Replaying && !has(Condition::RefusesOthers));
    let is_a_down = !matches!(s.a, A::Serving | A::Replaying);
    let hands_over = !is_a_down && s.is_b_listed && !s.is_b_primary;
    let gives_up = s.a == A::Replaying && has(Condition::StaysPrimary);
    // W3: a request waits for an unfinished write.
    let may_pass = s.is_b_served && s.write != Write::Executed;
    [
        ("B joins", !s.is_b_listed, |s| s.is_b_listed = true),
        ("A accepts B", s.is_b_listed && accepts, |s| {
            s.is_b_served = true
        }),
        (
            "B takes over and expels A",
            s.is_b_listed && is_a_down,
            |s| {
                (s.is_b_primary, s.is_b_served, s.is_a_expelled) = (true, true, true);
                s.has_b_served_since_lookup = true;
            },
        ),
        ("A hands over to B", hands_over && !gives_up, |s| {
            (s.is_b_primary, s.is_b_served) = (true, true);
        }),
        (
            "A loses the volume and gives up",
            hands_over && gives_up,
            |s| s.a = A::GaveUp,
        ),
        (
            "B reads the write",
            may_pass && s.block == Block::Written,
            |s| s.block = Block::Read,
        ),
        ("B overwrites it", may_pass && s.block == Block::Read, |s| {
            s.block = Block::ReadAndOverwritten;
        }),
        ("B leaves", s.is_b_listed, |s| {
            (s.is_b_listed, s.is_b_primary, s.is_b_served) = (false, false, false);
        }),
    ]
}

/// A shortest history that breaks the invariant, with all conditions but `without`.
pub fn counter_example(without: Option<Condition>) -> Option<Vec<&'static str>> {
    let has = |condition| Some(condition) != without;
    let mut seen = BTreeSet::from([State::default()]);
    let mut queue = VecDeque::from([(State::default(), Vec::new())]);
    while let Some((state, history)) = queue.pop_front() {
        if state.block == Block::WrittenAgain {
            return Some(history);
        }
        let steps = steps_of_a(state, has)
            .into_iter()
            .chain(steps_of_b(state, has));
        for (sentence, _, change) in steps.filter(|(_, is_enabled, _)| *is_enabled) {
            let mut next = state;
            change(&mut next);
            if seen.insert(next) {
                queue.push_back((next, [history.as_slice(), &[sentence]].concat()));
            }
        }
    }
    None
}
