//! I/Os in flight, and their owners.

use ashlar_platform::disk::{DiskCommand, IoToken, Persistence};
use bytes::Bytes;
use rustc_hash::FxHashMap;
use smallvec::smallvec;

use crate::format::SECTOR;
use crate::store::api::StoreCommand;

/// Tracks the owner of every I/O in flight.
#[derive(Default)]
pub(crate) struct IoQueue {
    in_flight: FxHashMap<u64, IoOwner>,
    next_token: u64,
}

impl IoQueue {
    #[inline]
    pub(crate) fn read(
        &mut self,
        target: IoOwner,
        offset: u64,
        length: usize,
        out: &mut Vec<StoreCommand>,
    ) {
        let token = self.token(target);
        out.push(StoreCommand::Disk(DiskCommand::Read {
            token,
            offset,
            length,
        }));
    }

    pub(crate) fn owner(&self, token: IoToken) -> Option<IoOwner> {
        self.in_flight.get(&token.0).copied()
    }

    /// Retires a token and returns its owner.
    #[inline]
    pub(crate) fn complete(&mut self, token: IoToken) -> Option<IoOwner> {
        self.in_flight.remove(&token.0)
    }

    #[inline]
    pub(crate) fn token(&mut self, target: IoOwner) -> IoToken {
        self.next_token += 1;
        self.in_flight.insert(self.next_token, target);
        IoToken(self.next_token)
    }

    pub(crate) fn write_block(
        &mut self,
        target: IoOwner,
        offset: u64,
        data: Bytes,
        out: &mut Vec<StoreCommand>,
    ) {
        debug_assert!(data.len().is_multiple_of(SECTOR));
        let token = self.token(target);
        out.push(StoreCommand::Disk(DiskCommand::Write {
            until: Persistence::Device,
            token,
            offset,
            data: smallvec![data],
        }));
    }
}

/// The operation that an I/O belongs to.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IoOwner {
    /// A batch of this sequence; whether it is written durably.
    Batch(u64, bool),
    Staged(u64),
    Read {
        job: u64,
        segment: u32,
    },
    /// A run of sector blocks, with the bitmap of those that are to be cached.
    Sectors {
        first: u32,
        wanted: u64,
    },
    /// The verdict on a sector block that could not be read.
    SectorVerdict(u32),
    /// A repeat of a failed read, or its control read.
    Reread(u64),
    Superblock,
    Slots,
    Sync,
    WriteBackRead(u32),
    WriteBackWrite,
    HighWater,
    Recovery(u64),
    /// A repair write during recovery.
    Fix,
    Discard,
    CoalesceRead(u32),
    Checkpoint,
    FlattenRead(u32),
    ScrubRead,
    /// The repair of a copy of the secret.
    Secret,
}

impl IoOwner {
    #[inline]
    pub(crate) fn is_read(self) -> bool {
        matches!(
            self,
            Self::Read { .. }
                | Self::Sectors { .. }
                | Self::SectorVerdict(_)
                | Self::Reread(_)
                | Self::WriteBackRead(_)
                | Self::Recovery(_)
                | Self::CoalesceRead(_)
                | Self::FlattenRead(_)
                | Self::ScrubRead
        )
    }
}
