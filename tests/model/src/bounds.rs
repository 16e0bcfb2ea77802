//! How far a search goes: what may happen how often, and how large the world is.
//!
//! Invariant: whatever could happen for ever has a number here that only goes down, so every search ends.

use crate::state::PLACES;

macro_rules! budget {
    ($($name:ident: $says:literal,)*) => {
        /// How often each thing may (still) happen.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
        pub struct Budget { $(#[doc = $says] pub $name: u8,)* }

        impl Budget {
            pub const NAMES: &[(&str, &str)] = &[$((stringify!($name), $says),)*];

            pub fn set(&mut self, name: &str, times: u8) -> bool {
                match name {
                    $(stringify!($name) => self.$name = times,)*
                    _ => return false,
                }
                true
            }

            /// What is not zero, for people.
            pub fn describe(&self) -> String {
                let all = [$((stringify!($name), self.$name),)*];
                let some = all.iter().filter(|(_, times)| *times > 0);
                some.map(|(name, times)| format!("{name} {times}")).collect::<Vec<_>>().join(", ")
            }
        }
    };
}

budget! {
    writes: "writes that clients begin, trims among them",
    trims: "those of them that are trims",
    flushes: "flushes that clients begin",
    opens: "opens, each by the next client",
    closes: "clean closes",
    unpublishes: "clients whose right to the volume ends without their doing",
    exclusions: "replicas that are made Stale",
    abandons: "replicas that an opener makes Stale beside only suspects, after its wait",
    rebuilds: "Stale replicas that are made Rebuilding",
    crashes: "clients that die",
    restarts: "processes of replicas that start again on the same boot",
    power_losses: "replicas that lose power",
    recoveries: "recoveries of a holder all of whose replicas in sync lost power",
    duplicates: "messages that arrive and stay on their way as well",
    rot: "blocks that go bad on one replica",
    repairs: "repairs of bad blocks",
    snapshots: "snapshots (at most one)",
    forwards: "writes of a node that forwards (at most one)",
    readers: "clients that read while nobody holds the volume (at most one)",
    cares: "daemons that have the volume beside such a client",
    absences: "holders that are set aside",
    rollbacks: "replicas that are restored from an earlier image (without rebuilds and snapshots)",
    drifts: "ticks in which one clock stands still",
}

/// What the two places of a replica are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Geometry {
    #[default]
    OneBlock,
    TwoBlocks,
    /// One block; layer 0 is what the snapshot shows.
    TwoLayers,
}

impl Geometry {
    pub fn places(self) -> usize {
        match self {
            Geometry::OneBlock => 1,
            Geometry::TwoBlocks | Geometry::TwoLayers => PLACES,
        }
    }

    pub fn blocks(self) -> usize {
        match self {
            Geometry::OneBlock | Geometry::TwoLayers => 1,
            Geometry::TwoBlocks => PLACES,
        }
    }

    pub fn place(self, block: usize, layer: u8) -> usize {
        match self {
            Geometry::OneBlock | Geometry::TwoBlocks => block,
            Geometry::TwoLayers => layer as usize,
        }
    }

    pub fn block(self, place: usize) -> usize {
        match self {
            Geometry::OneBlock | Geometry::TwoBlocks => place,
            Geometry::TwoLayers => 0,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    pub budget: Budget,
    pub geometry: Geometry,
    /// 2 or 3.
    pub replicas: usize,
    /// So many of them are in sync at the start; the others are stale.
    pub in_sync: usize,
    /// Reads take two steps: a replica answers, the answer arrives.
    pub slow_reads: bool,
    /// What renews a lease takes two steps, too.
    pub slow_renewals: bool,
    /// States after which the search gives up.
    pub states_max: usize,
}

impl Bounds {
    pub const STATES_MAX: usize = 20_000_000;

    pub fn new(replicas: usize, budget: Budget) -> Self {
        Bounds {
            budget,
            geometry: Geometry::OneBlock,
            replicas,
            in_sync: replicas,
            slow_reads: false,
            slow_renewals: false,
            states_max: Self::STATES_MAX,
        }
    }
}
