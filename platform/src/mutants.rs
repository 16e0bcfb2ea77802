//! Mutants: bugs injected into the engines to prove that the simulator's oracles detect them.
//!
//! Invariants:
//! - Each mutant breaks one protocol rule of `docs/internals/replication.md`.
//! - At most one is active, and only on the thread that enabled it. A simulated cluster runs on one
//!   thread. Only tests and the simulator enable mutants.
//! - Without the feature `planted-bugs`, [`planted`] is constant `false` and the hooks compile out.
//!   Workspace builds get the feature through the `tests` crate, so releases are built by package
//!   name.

macro_rules! planted_bugs {
    ($($bug:ident, $rule:literal, $says:literal;)*) => {
        /// A mistake.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum PlantedBug { $(#[doc = $says] $bug,)* }

        impl PlantedBug {
            /// All of them.
            pub const ALL: &[PlantedBug] = &[$(PlantedBug::$bug,)*];

            /// The rule that it breaks.
            pub fn rule(self) -> &'static str {
                match self { $(PlantedBug::$bug => $rule,)* }
            }

            /// What is done instead.
            pub fn says(self) -> &'static str {
                match self { $(PlantedBug::$bug => $says,)* }
            }
        }
    };
}

planted_bugs! {
    // The volume client.
    AckBeforeExclusion, "R4", "A write is acknowledged without a failed replica before the exclusion is committed.";
    AckAfterOne, "R3", "A write is acknowledged when one replica in sync has applied it.";
    OldAnswersCount, "R3", "An answer counts also for a membership in which it was not asked.";
    SkipExclusionFlush, "R4", "A replica is excluded without a flush of a remaining one, and without fresh answers.";
    SkipReconcile, "R2", "A client serves after an unclean close without reconciling the replicas.";
    ReconcileOlder, "R2", "Of the versions of a block the lowest is taken for the newest.";
    ReconcileIntoHead, "R2", "Reconciliation writes what it copies under the newest snapshot number.";
    OpenWithoutWait, "R1", "After an unclean close the opener does not wait for the lease of its predecessor.";
    IgnoreSuccessor, "R0", "A client that sees that another one holds the volume takes over its epoch and goes on.";
    CloseWithoutFlush, "R2", "A close is called clean although writes were not flushed.";
    FlushAnsweredByOne, "R5", "A flush is answered when one replica in sync has flushed.";
    FlushWithoutAsking, "R5", "A flush is answered without asking any replica.";
    WatermarkTooEarly, "R5", "A flush carries the watermark that it is about to establish.";
    WatermarkToTargets, "R5", "The watermark travels to rebuild targets, too.";
    ForgetUnflushed, "R5", "What no flush has covered is not retained.";
    TrustAnyLife, "R5", "A replica whose incarnation changed counts as the one that it was.";
    LossForgotten, "R5", "What a client knows of a loss of power ends with its process.";
    ReadWithoutLease, "R6", "Reads are answered without a lease.";
    ReadInFlight, "R6", "Reads return writes that are not acknowledged.";
    ReadWithoutConfirmation, "R10", "A reader answers although metadata did not confirm its place in time.";
    PullBeforeDrain, "R7", "The pull begins while older writes are under way.";
    PromoteWithoutTargetAcks, "R7", "A target is promoted although it has not answered every write that it was sent.";
    TargetsMissWrites, "R7", "New writes do not go to rebuild targets.";
    PartialWritesOverlap, "R3", "Two writes of parts of one block read it at the same time.";
    SwitchWithoutDrain, "S2", "The holder takes a snapshot's number while writes are under way.";
    SwitchWithoutFlush, "S2", "The holder takes a snapshot's number without a flush.";
    BelievesBadData, "R8", "Neither the daemon nor the client compares what is read with its checksum.";
    ComePastUnconfirmed, "W3", "A request begins although it touches a write whose sender may not have the answer.";
    CareEndsSuspicion, "R11", "A daemon flushes what all replicas may have lost of a client that is away.";
    TrustRolledBack, "R12", "A replica whose watermark is below the floor is used like any other.";
    FlushesForgotten, "R12", "A rebooted replica is accepted without writes that it flushed for this client.";
    ReconcileFromHighest, "R12", "Reconciliation starts at the highest watermark of the replicas.";
    ServeUnsettled, "W6", "A new holder serves before the unanswered writes of other sharers are settled.";
    // The daemon's engine.
    FenceAnsweredAtOnce, "R1", "A fence is answered while requests of lower epochs are under way.";
    LowerEpochsAdmitted, "R1", "A replica takes requests of epochs below its fence.";
    PullByVersion, "R7", "A target keeps versions that its source does not have, also from before the rebuild.";
    PullSkipsTrims, "R7", "A pull leaves at the target what its source trimmed.";
    PullKeepsExtra, "R7", "A pull leaves at the target what its source does not have.";
    PullUndoesNewer, "R7", "The source is the truth also for what is newer than the rebuild.";
    PullCopiesCorruption, "R7", "A target stores its source's corrupt blocks without trying other sources.";
    PullOverwritesIntact, "R7", "A target gives up its intact block where the source has lost the version.";
    PullKeepsUnproved, "R7", "A target keeps any intact block where the source has lost the version.";
    PullNeverFreesFirst, "R7", "A pull that lacks space fails before it has applied its removals.";
    PullTakesReserve, "space", "A pull that cannot fit takes the last free pages of its disk.";
    // The store.
    LastArrivalWins, "R3", "A block is applied also over a higher version.";
    AnswerBeforeLog, "R5", "A write is answered before it is in the log.";
    FlushWithoutSync, "R5", "A flush is answered without a sync of the disk.";
    TrimsIgnored, "R9", "A trim is answered, and nothing is done.";
    TombstonesForgotten, "R9", "Tombstones are forgotten whatever the watermark.";
    TableKeepsRemoved, "R7", "A tombstone that a rebuild removed stays in the tombstone table.";
    TailBeforeHomes, "R5", "The log is reused before what it held is durable at home.";
    MergeKeepsOlder, "S7", "Where two layers become one, the lower version of a block wins.";
    UnreadableIsCorrupt, "R8", "A location that fails three reads is overwritten as corrupt, whatever the error.";
    PagesLeak, "space", "A page that is left is not given back.";
    SectorsBeforeIntent, "checkpoint", "Write-back changes sectors before its intent is durable.";
    PackSlotFreedEarly, "space", "A pack slot is freed although a later record counts on it.";
    FingerprintKept, "R7", "Write-back leaves the fingerprint of a chunk as it was.";
    ShedsInheritedChunks, "G4", "A disk erases a chunk that a clone still inherits.";
    // Metadata.
    AnyoneChangesReplicas, "R0", "A change of the replicas is made whoever asks, in whatever epoch.";
    OpenKeepsRebuilds, "R1", "An open leaves rebuilds as they are.";
    GrantKeepsCleanness, "R1", "A volume that was closed cleanly stays clean while it is held.";
    CareEndsReaders, "R10", "A daemon that cares for a volume beside its readers takes them off the list, and nobody waits for them.";
    CareExcludesLiving, "R4", "A daemon that cares for a volume has living replicas excluded that nobody but it fails to reach.";
    RebuildKeepsEpoch, "R7", "A rebuild begins without a new epoch.";
    SnapshotOfFormerHolder, "S5", "A snapshot is committed on the word of a holder of an earlier epoch.";
    UnpublishedAtOnce, "W12", "A node counts as one that has lost a shared volume while its holder may still serve it.";
    RemainsForgotten, "space", "Disks are not told to drop the replicas of deleted volumes.";
    LostDisksKept, "liveness", "Replicas stay on a disk that is lost.";
    NoOfflineRebuild, "liveness", "No daemon is ordered to rebuild a volume without a writer.";
    NoEviction, "liveness", "A client that is gone for ever keeps its volume from being rebuilt.";
    OfflineReplicasCount, "H1", "A replica on an offline disk counts towards its volume's health.";
    CorruptReplicasUnreported, "H1", "A disk reports the watermark of a corrupt replica as if it were intact.";
    SilentNodesUnreported, "status", "No condition names a node without heartbeats.";
    BlockedPathsUnreported, "status", "No condition names a disk that other nodes cannot reach.";
    HealthyDisksReported, "status", "Every disk is reported as nearly full.";
    RetriesRunAgain, "R0", "A command that is sent again is carried out again.";
    ReturnAfterOthers, "R11", "A client that was set aside gets its volume back although others had it.";
}

/// A mutant that a component's own tests must catch. Unlike [`PlantedBug`], this list can grow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Mutant {
    /// SW1: a sweep takes batches that are not durable.
    SweepsVolatile,
    /// SW2: it copies into a page that a redirect replaces.
    SweepsRedirected,
    /// SW3: it marks a block that was overwritten during the step.
    MarksSuccessor,
    /// SW4: a step moves the tail.
    SettleMovesTail,
    /// SW5: a pass skips blocks that are only copied.
    SkipsCopied,
    /// SW6: a newer record keeps the marks.
    OverwriteKeepsMarks,
    /// SW7: a block that was not copied is marked.
    MarksUnverified,
    /// SW7: a run overwrites a sector block that could not be read.
    WritesUnreadGap,
    /// Q9: a write-out counts as a sync.
    WriteOutSyncs,
    /// Q10: the batch after a durable one is acknowledged as durable with it.
    SuccessorIsDurable,
}

impl Mutant {
    /// Whether it is active on this thread.
    #[inline]
    pub fn is_active(self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return active::MUTANT.get() == Some(self);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    /// Whether a test fails while it is active.
    #[cfg(feature = "planted-bugs")]
    pub fn is_caught_by(self, test: fn()) -> bool {
        active::MUTANT.set(Some(self));
        let result = std::panic::catch_unwind(test);
        active::MUTANT.set(None);
        result.is_err()
    }
}

#[cfg(feature = "planted-bugs")]
mod active {
    use std::cell::Cell;

    use super::{Mutant, PlantedBug};

    thread_local! {
        pub(super) static MUTANT: Cell<Option<Mutant>> = const { Cell::new(None) };
        static PLANTED: Cell<Option<PlantedBug>> = const { Cell::new(None) };
    }

    /// Takes the mistake away when it is dropped.
    #[must_use = "the mistake is made as long as this lives"]
    #[derive(Debug)]
    pub struct Plant(());

    impl Drop for Plant {
        fn drop(&mut self) {
            PLANTED.set(None);
        }
    }

    /// Lets the engines on this thread make a mistake.
    pub fn plant(bug: PlantedBug) -> Plant {
        PLANTED.set(Some(bug));
        Plant(())
    }

    /// Whether a test sees a mistake: it fails while that is made.
    pub fn is_seen(bug: PlantedBug, test: fn()) -> bool {
        let _planted = plant(bug);
        std::panic::catch_unwind(test).is_err()
    }

    /// The mistake that is made on this thread.
    #[inline]
    pub fn current() -> Option<PlantedBug> {
        PLANTED.get()
    }
}

#[cfg(feature = "planted-bugs")]
pub use active::{Plant, current, is_seen, plant};

/// Whether a mistake is to be made now.
#[inline]
pub fn planted(bug: PlantedBug) -> bool {
    #[cfg(feature = "planted-bugs")]
    {
        current() == Some(bug)
    }
    #[cfg(not(feature = "planted-bugs"))]
    {
        let _ = bug;
        false
    }
}

/// Whether any mistake is made: assertions that it breaks on purpose say nothing then.
#[inline]
pub fn any_planted() -> bool {
    #[cfg(feature = "planted-bugs")]
    {
        current().is_some() || active::MUTANT.get().is_some()
    }
    #[cfg(not(feature = "planted-bugs"))]
    {
        false
    }
}
