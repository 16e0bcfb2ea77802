//! The table of outstanding replica requests, and the purpose by which each response is routed.
//!
//! A request id consists of the session number (16 bits), a generation (24) and a slot (24).

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{Epoch, RequestId, Version};
use ashlar_proto::wire::Cursor;

use crate::engine::common::{Key, PeerId, Slab};

/// Identifies one attempt to send a write to one member.
#[derive(Clone, Copy, Debug)]
pub struct WriteTag {
    pub slot: Key,
    pub attempt: u16,
    pub membership: u32,
}

/// Identifies one block copy of one reconciliation run.
#[derive(Clone, Copy, Debug)]
pub struct CopyTag {
    pub group: u32,
    pub run: u64,
    pub slot: u32,
}

/// Identifies one rebuild of one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TargetTag {
    pub group: u32,
    pub membership: u32,
}

#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    Probe,
    Ping,
    Configure {
        epoch: Epoch,
    },
    Write(WriteTag),
    Read {
        slot: Key,
    },
    ReadRepair,
    Flush {
        number: u64,
    },
    Digest {
        op: Key,
        chunk: u32,
    },
    /// A read that proves that a snapshot still existed when its blocks were listed.
    SnapshotCheck {
        op: Key,
        chunk: u32,
        next: Option<Cursor>,
    },
    Seal {
        watermark: Version,
    },
    ExclusionFlush {
        number: u64,
    },
    Collect {
        group: u32,
        run: u64,
    },
    ReconcileRead(CopyTag),
    ReconcileWrite(CopyTag),
    Salvage {
        tag: u64,
    },
    TargetFence(TargetTag),
    PullStart(TargetTag),
    PullStatus(TargetTag),
    TargetFlush(TargetTag),
    ScrubQuery {
        round: u32,
    },
    ScrubRead {
        round: u32,
    },
    ScrubRepair {
        round: u32,
    },
    ScrubRestore {
        round: u32,
    },
}

impl Purpose {
    pub fn is_scrub(self) -> bool {
        matches!(
            self,
            Self::ScrubQuery { .. }
                | Self::ScrubRead { .. }
                | Self::ScrubRepair { .. }
                | Self::ScrubRestore { .. }
        )
    }

    pub fn is_reconcile(self) -> bool {
        matches!(
            self,
            Self::Collect { .. } | Self::ReconcileRead(_) | Self::ReconcileWrite(_)
        )
    }

    /// Whether a timeout retries the request instead of failing a responsive peer. A slow disk
    /// reads a lot to list a chunk with many layers, and the retry finds more of it cached.
    pub(super) fn may_be_slow(self) -> bool {
        matches!(
            self,
            Self::ScrubQuery { .. } | Self::Digest { .. } | Self::Salvage { .. }
        )
    }
}

#[derive(Debug)]
pub(super) struct Outstanding {
    pub peer: PeerId,
    pub sent: Time,
    /// Its share of the send window.
    pub bytes: u32,
    /// Whether it is a small durable write.
    pub is_commit: bool,
    /// The newest data that the peer had acknowledged when it was sent.
    pub applied: Version,
    pub purpose: Purpose,
}

#[derive(Debug)]
pub(super) struct RequestTable {
    session_number: u64,
    slots: Slab<Outstanding>,
}

impl RequestTable {
    pub fn new(session_number: u16) -> Self {
        Self {
            session_number: u64::from(session_number),
            slots: Slab::default(),
        }
    }

    #[inline]
    pub fn insert(&mut self, request: Outstanding) -> (Key, RequestId) {
        let key = self.slots.insert(request);
        let generation = u64::from(key.generation & 0xff_ffff);
        let id = self.session_number << 48 | generation << 24 | u64::from(key.index);
        (key, RequestId(id))
    }

    /// Removes the request with this id, if it is outstanding and was sent to this peer.
    #[inline]
    pub fn complete(&mut self, peer: PeerId, id: RequestId) -> Option<Outstanding> {
        let key = Key {
            index: (id.0 & 0xff_ffff) as u32,
            generation: (id.0 >> 24 & 0xff_ffff) as u32,
        };
        if id.0 >> 48 != self.session_number || self.slots.get(key)?.peer != peer {
            return None;
        }
        self.slots.remove(key)
    }

    pub fn abort(&mut self, key: Key) -> Option<Purpose> {
        self.slots.remove(key).map(|request| request.purpose)
    }

    pub fn get(&self, key: Key) -> Option<&Outstanding> {
        self.slots.get(key)
    }
}
