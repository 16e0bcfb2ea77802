//! What a volume name may show after each step of an operation.

use super::gate::Progress;

pub const SIZE: usize = 4 << 20;
const BLOCK: usize = 4096;

/// The contents of a volume, which a number stands for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Image(pub u8);

impl Image {
    pub const EMPTY: Self = Self(0);
    /// In the snapshot and the older backup.
    pub const FIRST: Self = Self(1);
    /// In the latest backup.
    pub const SECOND: Self = Self(2);
    /// In the volume at the start.
    pub const CURRENT: Self = Self(3);
    pub const FILE: Self = Self(4);
    pub const WRITTEN: Self = Self(5);

    /// Every image has its holes in other places. The first contents share some blocks with each
    /// backup, which a restore therefore skips.
    pub fn bytes(self) -> Vec<u8> {
        let mut bytes = vec![0; SIZE];
        for (index, block) in bytes.chunks_mut(BLOCK).enumerate() {
            let source = match (self, index / 64) {
                (Self::CURRENT, 6) => Self::FIRST,
                (Self::CURRENT, 9) => Self::SECOND,
                _ => self,
            };
            if source != Self::EMPTY && index / 64 % 6 != usize::from(source.0) {
                block.fill(source.0);
                block[..8].copy_from_slice(&index.to_le_bytes());
            }
        }
        bytes
    }

    pub fn of(bytes: &[u8]) -> Option<Self> {
        let mut all = (Self::EMPTY.0..=Self::WRITTEN.0).map(Self);
        all.find(|image| image.bytes() == bytes)
    }
}

/// What a name shows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    Absent,
    Locked,
    Holds(Image),
}

/// An operation under way.
pub struct Promise {
    /// What its success means. `None` if it only reads.
    pub result: Option<State>,
    /// The result was seen, so later operations may replace it before this one exits.
    pub is_kept: bool,
}

pub struct Model {
    pub now: State,
    /// The last state without a lock, to which a rollback returns.
    pub base: State,
    /// Every state so far.
    pub seen: Vec<State>,
}

impl Model {
    pub fn new(state: State) -> Self {
        Self {
            now: state,
            base: state,
            seen: vec![state],
        }
    }

    /// Checks the state after one operation has run alone for a while.
    pub fn step(&mut self, promise: &mut Promise, progress: Progress, found: State) -> bool {
        let is_result = Some(found) == promise.result;
        let is_unchanged = found == self.now || found == self.base;
        let is_allowed = match (progress, promise.result) {
            (_, None) => is_unchanged,
            (Progress::Succeeded, _) => is_result || (promise.is_kept && is_unchanged),
            (Progress::Failed, _) => is_unchanged || found == State::Locked,
            (Progress::Stopped | Progress::Killed, _) => {
                is_result || is_unchanged || found == State::Locked
            }
        };
        promise.is_kept |= is_result;
        self.adopt(found);
        is_allowed
    }

    pub fn adopt(&mut self, found: State) {
        self.now = found;
        self.seen.push(found);
        if found != State::Locked {
            self.base = found;
        }
    }
}
