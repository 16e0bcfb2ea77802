//! The clauses of the rules: each closes a hole, and the search shows the hole when the clause is taken away.
//!
//! Invariants:
//! - Every clause names its rule and a scenario ([`crate::scenarios`]) in which its absence is a violation.
//! - A clause is consulted in the file of its rule. Where it is off, what happens instead is the obvious simpler thing.

macro_rules! clauses {
    ($($clause:ident, $rule:literal, $name:literal, $scenario:literal, $closes:literal;)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Clause { $(#[doc = $closes] $clause,)* }

        impl Clause {
            pub const ALL: &[Clause] = &[$(Clause::$clause,)*];

            /// As in `--without NAME`.
            pub fn name(self) -> &'static str {
                match self { $(Clause::$clause => $name,)* }
            }

            pub fn rule(self) -> &'static str {
                match self { $(Clause::$clause => $rule,)* }
            }

            /// The scenario that shows it.
            pub fn scenario(self) -> &'static str {
                match self { $(Clause::$clause => $scenario,)* }
            }

            /// What it says, and what it closes.
            pub fn closes(self) -> &'static str {
                match self { $(Clause::$clause => $closes,)* }
            }
        }
    };
}

clauses! {
    CommandNamesEpoch, "R0", "command-names-epoch", "clean-close",
        "A command names holder and epoch: else a client that was replaced changes the configuration of its successor.";
    RefusedStops, "R0", "refused-stops", "takeover",
        "A client that is not the holder any more stops: else it takes the new epoch for its own, and two clients write.";
    LastInSyncStays, "R0", "last-in-sync-stays", "exclusion",
        "The last replica in sync is never made stale: else writes are acknowledged that nobody has.";

    OpenFences, "R1", "open-fences", "takeover",
        "The opener fences every replica in sync: else its predecessor goes on writing.";
    FenceAtApply, "R1", "fence-at-apply", "takeover",
        "The fence is checked when a request is applied: else one that was admitted before it lands after reconciliation.";
    FenceIsDurable, "R1", "fence-is-durable", "restart",
        "The fence survives a restart: else a restarted replica takes writes of the predecessor again.";
    FenceFlushes, "R1", "fence-flushes", "open-twice-and-power-loss",
        "The fence's record, and with it the log before it, is durable when it is answered: else an opener excludes one replica and the only other copy is lost.";
    OpenWaits, "R1", "open-waits", "exclusion-at-open",
        "After an unclean close the opener waits one lease: else its predecessor still reads at a replica that the opener excluded.";
    WaitBeginsFenced, "R1", "wait-begins-fenced", "exclusion-at-open",
        "The wait begins when every replica in sync is fenced: else its predecessor renews its lease meanwhile.";
    SuspectsDoNotDecide, "R1", "suspects-do-not-decide", "exclusion-and-power-loss",
        "An opener excludes only beside a survivor that is not suspect: else one that lost its memory outlives one that did not.";
    OpenStopsRebuilds, "R1", "open-stops-rebuilds", "rebuild-and-open",
        "An open makes targets stale: else a pull goes on that compared with what is no longer true.";
    GrantEndsCleanness, "R1", "grant-ends-cleanness", "clean-close",
        "A grant ends the cleanness of the last close: else a crash after it is taken for a clean close.";

    Reconcile, "R2", "reconcile", "takeover",
        "After an unclean close the opener reconciles: else replicas that differ serve.";
    ReconcileIsDurable, "R2", "reconcile-is-durable", "open-twice-and-power-loss",
        "What an opener writes is durable when it is answered: else it excludes the replica that had it, and the copy is lost.";
    CloseFlushes, "R2", "close-flushes", "clean-close",
        "A close is clean only if everything is flushed: else a power loss after it leaves replicas that differ, unreconciled.";

    HigherVersionWins, "R3", "higher-version-wins", "writes",
        "A replica applies a block only if its version is higher: else overlapping writes end in different orders.";
    AllInSync, "R3", "all-in-sync", "writes",
        "A write is acknowledged when all replicas in sync have applied it: else a read at another one misses it.";
    AnswersOfMembership, "R3", "answers-of-membership", "rebuild",
        "An answer counts only for the membership in which its request was sent: else a target owes writes that it answered before.";
    BelowWatermarkIgnored, "R3", "below-watermark-ignored", "trim",
        "Writes at or below the watermark change nothing: else a late copy comes back where a tombstone was forgotten.";

    ExcludeThroughRaft, "R4", "exclude-through-raft", "exclusion-at-open",
        "A replica is excluded through Raft before a write that it missed is acknowledged: else the next holder trusts it.";
    SurvivorFlushed, "R4", "survivor-flushed", "exclusion-and-power-loss",
        "A survivor is flushed before an exclusion is proposed: else the only copy is excluded.";
    HoldAcks, "R4", "hold-acks", "exclusion-and-power-loss",
        "Nothing is acknowledged between that flush and the new configuration: else that has its only copy excluded.";
    FreshAnswers, "R4", "fresh-answers", "exclusion-and-power-loss",
        "Writes in flight across an exclusion collect fresh, durable answers: else old answers come from memory that was lost.";

    FlushReachesAll, "R5", "flush-reaches-all", "power-loss-at-open",
        "A flush is answered when all replicas in sync have flushed: else the one that did is excluded.";
    FlushReachesTargets, "R5", "flush-reaches-targets", "promotion-and-power-loss",
        "A flush waits for targets that acknowledgements wait for: else one is promoted without what the flush covered, below the watermark.";
    Incarnation, "R5", "incarnation", "power-loss",
        "A replica whose incarnation changed counts as failed: else what it forgot is read from it.";
    RetainedReplayed, "R5", "retained-replayed", "recovery",
        "A holder whose replicas all lost power writes again what no flush covered: else its next flush covers what is lost.";
    RetainedBeforeExclusion, "R5", "retained-before-exclusion", "recovery-without-one",
        "After a power loss of all, what no flush covered is written again before one that stays away is excluded: else the only copy goes with it.";
    WatermarkTravelsLater, "R5", "watermark-travels-later", "power-loss-at-open",
        "A watermark reaches a replica only when all are flushed up to it: else reconciliation skips what one of them lost.";

    WatermarkInSyncOnly, "R5", "watermark-in-sync-only", "rebuild-and-flush",
        "The watermark travels to replicas in sync only: else a target takes a write that it still lacks for one that changes nothing (R3).";

    ReadsNeedLease, "R6", "reads-need-lease", "exclusion-at-open",
        "Reads need a lease: else a holder that was replaced reads old data at a replica that was excluded.";
    ReadWaits, "R6", "read-waits", "writes",
        "A read waits for the write that it would return: else the next read, elsewhere, is older.";
    LeaseCountsTargets, "R6", "lease-counts-targets", "lease-of-targets",
        "A target that acknowledgements wait for counts for the lease: else its promotion lets others open behind the holder's back.";
    LeaseFromSending, "R6", "lease-from-sending", "slow-answers",
        "A lease is counted from when its request was sent: else a slow answer prolongs it beyond the opener's wait.";
    DriftMargin, "R6", "drift-margin", "drift",
        "The holder takes a margin off its lease: else it still reads when a faster clock says that the lease is over.";

    Drain, "R7", "drain", "rebuild",
        "The pull begins when every write that the target was not sent is applied: else it misses one that is acknowledged later.";
    TargetFenced, "R7", "target-fenced", "rebuild-and-open",
        "The target is fenced with the epoch of its rebuild: else a write from before reaches it after the pull.";
    TargetCounts, "R7", "target-counts", "rebuild",
        "Acknowledgements wait for the target before it is promoted, and it has applied all that it was sent: else it is promoted without them.";
    TargetFlushed, "R7", "target-flushed", "promotion-and-power-loss",
        "The target is flushed before it is promoted: else it is in sync, and loses flushed data.";
    SourceIncarnation, "R7", "source-incarnation", "rebuild-and-power-loss",
        "The source is of known incarnation: else what it forgot is the truth for the target.";
    TargetIncarnation, "R7", "target-incarnation", "target-loses-power",
        "A target whose incarnation changed begins again: else what it forgot of the pull stays missing.";
    SourceIsTruth, "R7", "source-is-truth", "rebuild-and-open",
        "Below the epoch of the rebuild the source is the truth: else a write that was never acknowledged survives at the target.";
    NewerThanRebuildWins, "R7", "newer-than-rebuild-wins", "rebuild",
        "From the epoch of the rebuild on the version decides: else the pull undoes a newer write at the target.";
    KeptIsProved, "R7", "kept-is-proved", "rot",
        "Where the source has lost a block's version, the target keeps its own only if the data are equal: else an outdated block is served.";

    ReadVerifies, "R8", "read-verifies", "rot",
        "A read verifies what it returns: else bad data reach the application.";
    CopyVerifies, "R8", "copy-verifies", "rot",
        "Pulls and reconciliation verify what they copy: else bad data spread.";
    RepairIsEqual, "R8", "repair-is-equal", "rot",
        "A repair is of equal version: else it brings an older block back.";

    TombstoneKept, "R9", "tombstone-kept", "trim",
        "A trim leaves a tombstone: else a late copy of an older write undoes it.";
    TombstoneBelowWatermark, "R9", "tombstone-below-watermark", "trim",
        "A tombstone is forgotten only at or below the watermark: else writes that it hid come back.";
    TombstoneHidesNothing, "R9", "tombstone-hides-nothing", "snapshot-and-trim",
        "A tombstone stays while it hides something in an older layer: else that shines through.";

    ReaderNeedsClean, "R10", "reader-needs-clean", "unpublishing",
        "A reader is listed only after a clean close: else it reads replicas that differ.";
    ReaderConfirmed, "R10", "reader-confirmed", "readers",
        "A reader returns data only within the lease after Raft confirmed it: else it reads on when there is a writer.";
    OpenAwaitsReaders, "R10", "open-awaits-readers", "readers",
        "An open that ends a reader waits one lease: else the reader reads what is older than the new holder's writes.";
    RevokedReadersAwaited, "R10", "revoked-readers-awaited", "unpublishing",
        "So does the next open after one was taken off the list: else that reader reads on, within its lease.";
    CareLeavesReaders, "R10", "care-leaves-readers", "care-beside-readers",
        "A daemon that cares for the volume leaves readers on the list: else the next holder does not wait for them.";

    ReturnNamesGrant, "R11", "return-names-grant", "absence",
        "Who comes back names the grant that it had, and is refused if others had the volume since: else its users go on from what is old.";
    ReturnDoubts, "R11", "return-doubts", "absence-and-power-loss",
        "Its next flush fails if all replicas are suspect after an unclean close: else it covers what only the session before retained, and is lost.";
    CareKeepsSuspicion, "R11", "care-keeps-suspicion", "absence-and-power-loss",
        "A daemon does not serve then: else its flush ends the suspicion by which who comes back knows of the loss.";

    OpenChecksFloor, "R12", "open-checks-floor", "rollback",
        "An opener rejects a replica below the floor: else it serves the old data after a clean close.";
    CloseRaisesFloor, "R12", "close-raises-floor", "rollback",
        "A clean close waits until the floor covers every write: else an image from before the last write passes.";
    ReconcileFromLowest, "R12", "reconcile-from-lowest", "rollback",
        "Reconciliation starts at the lowest watermark: else a replica that passed the check stays without later writes.";
    ReaderChecksFloor, "R12", "reader-checks-floor", "rollback-and-reader",
        "A reader skips a replica below the floor: else it returns the old data.";
    TombstoneBelowFloor, "R12", "tombstone-below-floor", "rollback-and-trim",
        "A tombstone is forgotten only at or below the floor: else a restored replica brings trimmed data back.";

    SwitchDrains, "S2", "switch-drains", "snapshot",
        "The holder drains before it takes the number: else a late write changes the snapshot.";
    SwitchFlushes, "S2", "switch-flushes", "snapshot-and-power-loss",
        "The holder flushes before it takes the number: else a power loss changes the snapshot.";
    OpenTakesNumber, "S1", "open-takes-number", "snapshot-and-open",
        "A later holder writes with the highest number: else it writes into the snapshot.";
    ReconcileByLayer, "R2", "reconcile-by-layer", "snapshot-and-open",
        "Reconciliation keeps the number of each block: else the layers of replicas differ.";
    RebuildByLayer, "R7", "rebuild-by-layer", "snapshot-and-rebuild",
        "A rebuild compares every layer: else the target has the head, and not the snapshot.";

    NobodyComesPast, "W3", "nobody-comes-past", "forwarding",
        "Requests wait until the sender of a forwarded write has the answer: else it is seen and overwritten, and shows again when the next holder carries it out.";
    SettleBeforeServing, "W6", "settle-before-serving", "forwarding",
        "A new holder carries unanswered forwarded writes out before it serves: else one shows again after it was seen and overwritten.";
}

/// Which clauses are on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Clauses(u128);

const _: () = assert!(Clause::ALL.len() <= u128::BITS as usize);

impl Clauses {
    pub const EVERY: Clauses = Clauses(u128::MAX);

    pub fn without(self, clause: Clause) -> Self {
        Clauses(self.0 & !(1 << clause as u32))
    }

    pub fn has(self, clause: Clause) -> bool {
        self.0 >> clause as u32 & 1 == 1
    }
}

impl Clause {
    pub fn named(name: &str) -> Option<Clause> {
        Clause::ALL
            .iter()
            .copied()
            .find(|clause| clause.name() == name)
    }
}
