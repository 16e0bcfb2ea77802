//! Flows, the parties that share a disk, and the work that they ask for.

use std::collections::VecDeque;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::wire::cost;

/// A flow counts as active, deep, heavy or committing for this long after it last was.
pub(super) const MEMORY: Duration = Duration::from_millis(250);
/// A request that has waited this long starts regardless, well before its client times out.
pub(super) const OVERDUE: Duration = Duration::from_secs(1);

/// Background work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Class {
    WriteBack,
    Rebuild,
    /// The rebuild of a group that has a single in-sync replica.
    LastCopy,
    Scrub,
    Coalesce,
    Flatten,
    /// Backups, mirroring and exports.
    SnapshotReads,
}

impl Class {
    pub(super) const ALL: [Self; 7] = [
        Self::WriteBack,
        Self::Rebuild,
        Self::LastCopy,
        Self::Scrub,
        Self::Coalesce,
        Self::Flatten,
        Self::SnapshotReads,
    ];

    /// Its weight in percent of the volumes', unless it is urgent.
    pub(super) fn percent(self) -> u64 {
        match self {
            Self::SnapshotReads => 40,
            Self::Rebuild | Self::LastCopy => 25,
            Self::WriteBack | Self::Scrub | Self::Coalesce | Self::Flatten => 10,
        }
    }
}

/// Whom work is charged to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Owner {
    Volume(VolumeId),
    Class(Class),
}

/// Kinds of work whose latencies differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Kind {
    Read,
    /// A read whose data the store then logs.
    Copy,
    /// A write or trim through the WAL.
    Logged,
    /// A write of whole pages.
    Paged,
    /// A write in place.
    Direct,
    /// A write or trim that is acknowledged when it is durable.
    Durable,
    Flush,
}

impl Kind {
    pub(super) const COUNT: usize = 7;
}

/// One piece of work.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct Demand {
    pub kind: Kind,
    pub bytes: u32,
}

impl Demand {
    pub(super) fn cost(self) -> u64 {
        cost(self.bytes).into()
    }

    /// What it adds to the next sync, in bytes. A small write in place counts as 16 KiB.
    pub(super) fn unsynced(self) -> u64 {
        match self.kind {
            Kind::Read | Kind::Durable | Kind::Flush => 0,
            Kind::Copy | Kind::Logged | Kind::Paged => self.bytes.into(),
            Kind::Direct => self.bytes.max(16 << 10).into(),
        }
    }

    /// Reads queue apart from writes, which more limits can hold back.
    pub(super) fn lane(self) -> usize {
        usize::from(self.kind != Kind::Read)
    }
}

pub(super) struct Queued<T> {
    pub since: Time,
    pub demand: Demand,
    pub item: T,
}

/// The work of one owner.
pub(super) struct Flow<T> {
    pub owner: Owner,
    pub weight: u64,
    /// The virtual time at which its next work starts.
    pub tag: u64,
    pub lanes: [VecDeque<Queued<T>>; 2],
    /// The cost in flight, by lane.
    pub in_flight: [u64; 2],
    /// The cost of its writes since its last flush.
    pub unflushed: u64,
    pub last_start: Time,
    pub active_until: Time,
    /// It had more than a few small requests outstanding.
    pub deep_until: Time,
    /// Its work was subject to the disk's limits.
    pub heavy_until: Time,
    /// It is remembered, though it may be inactive.
    pub kept_until: Time,
    /// Its writes waited for WAL quota.
    pub outruns_until: Time,
    /// It waited for a sync.
    pub commits_until: Time,
    /// Whether the last survey counted it, and as light.
    pub surveyed: Option<bool>,
}

impl<T> Flow<T> {
    pub fn new(owner: Owner, weight: u64) -> Self {
        Self {
            owner,
            weight,
            tag: 0,
            lanes: Default::default(),
            in_flight: [0; 2],
            unflushed: 0,
            last_start: Time(0),
            active_until: Time(0),
            deep_until: Time(0),
            heavy_until: Time(0),
            kept_until: Time(0),
            outruns_until: Time(0),
            commits_until: Time(0),
            surveyed: None,
        }
    }

    pub fn is_volume(&self) -> bool {
        matches!(self.owner, Owner::Volume(_))
    }

    pub fn has_queued(&self) -> bool {
        !(self.lanes[0].is_empty() && self.lanes[1].is_empty())
    }

    pub fn is_active(&self, now: Time) -> bool {
        now < self.active_until || self.in_flight != [0; 2] || self.has_queued()
    }

    /// Whether it is a volume that has recently needed none of the disk's limits.
    pub fn is_light(&self, now: Time) -> bool {
        self.is_volume() && now >= self.heavy_until && !self.has_queued()
    }

    /// Whether a lane may have more in flight. These bounds are for memory, so they also apply to a
    /// class that has the disk to itself.
    pub fn has_room(&self, lane: usize) -> bool {
        let max = match self.owner {
            Owner::Class(Class::Scrub) => 1,
            Owner::Class(Class::Rebuild | Class::LastCopy) => [8 << 20, 16 << 20][lane],
            _ => return true,
        };
        self.in_flight[lane] < max
    }

    /// When queued work starts regardless of its share. Work that no client waits for is overdue only
    /// if its class has started nothing for as long.
    pub fn overdue_at(&self, queued: &Queued<T>) -> Time {
        match self.owner {
            Owner::Volume(_) | Owner::Class(Class::SnapshotReads) => queued.since,
            Owner::Class(_) => queued.since.max(self.last_start),
        }
        .after(OVERDUE)
    }
}
