//! The comparison of one chunk's listings (R8): which blocks to repair or restore, and where.
//!
//! Invariants:
//! - Only versions at or below the watermark are compared. Every in-sync replica applied those, so
//!   a difference is a disk fault. Above the watermark, a difference is a write in flight.
//! - Only the highest version of a block is copied, and only from a replica that verified it.
//! - Replicas drop tombstones at different times (R9), so one may be absent where it hides nothing.
//!   If some replicas have data and others nothing, versions cannot decide, so the replicas vote.
//!   Data wins a tie. If it loses, an operator has to decide.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{SnapshotNumber, Version};
use ashlar_proto::wire::{BlockState, Cursor, Entry};

use crate::engine::common::{PeerId, PeerSet};

/// A block of a layer.
pub type At = (SnapshotNumber, u16);

/// One replica's entries for a chunk.
#[derive(Debug, Default)]
pub struct Listing {
    pub peer: PeerId,
    /// It was rebuilt since the last complete scrub, so it may only repeat its source.
    pub rebuilt: bool,
    pub entries: Vec<Entry>,
    /// Data entries that are unreadable or do not match their checksums.
    pub bad: BTreeSet<At>,
}

/// A block that is bad or missing on some replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fix {
    pub at: Cursor,
    pub version: Version,
    /// crc32c of its data; `None`: it is trimmed.
    pub data: Option<u32>,
    /// Replicas that have it intact.
    pub sources: PeerSet,
    /// Replicas on which it is bad, with this version or an unknown one.
    pub bad: PeerSet,
    /// Replicas that have an older version, or nothing.
    pub behind: PeerSet,
}

/// The result for one chunk.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Findings {
    /// Tombstones first, so that no restored data shows through. Otherwise in ascending order.
    pub fixes: Vec<Fix>,
    /// Bad blocks, counted per replica, repairable or not.
    pub bad: u64,
    /// Blocks in which replicas differ, repairable or not.
    pub differing: u64,
    /// Blocks without an intact or authoritative replica.
    pub unrecoverable: Vec<Cursor>,
}

/// The state of one block on one replica.
#[derive(Clone, Copy)]
struct Seen {
    state: BlockState,
    version: Version,
    checksum: u32,
}

/// What the lower layers of a block show after their repairs.
#[derive(Clone, Copy, Default)]
struct Shown {
    /// The replicas that would read data.
    peers: PeerSet,
    /// The highest version in those layers. Only a newer tombstone hides it (S9).
    version: Version,
}

/// The version of a tombstone that erases a block of unknown version, and hides nothing.
const OLDEST: Version = Version::new(0, 1);

/// Selects the replicas whose block satisfies a test.
type Chosen<'a> = &'a dyn Fn(&dyn Fn(&Seen) -> bool) -> PeerSet;

const NOTHING: Seen = Seen {
    state: BlockState::Absent,
    version: Version::ZERO,
    checksum: 0,
};

/// How many of these replicas are independent of each other.
fn witnesses(peers: PeerSet, listings: &[&Listing]) -> usize {
    let independent = listings
        .iter()
        .filter(|c| peers.contains(c.peer) && !c.rebuilt);
    independent.count().max(peers.len().min(1))
}

/// Compares the listings of one chunk.
pub fn compare(listings: &[&Listing], watermark: Version) -> Findings {
    let first = listings.first().map(|c| &c.entries);
    let equal = |c: &&Listing| Some(&c.entries) == first && c.bad.is_empty();
    let bad = |e: &Entry| e.state == BlockState::Bad;
    if listings.iter().all(equal) && !first.into_iter().flatten().any(bad) {
        // The common case. The full comparison is slow for volumes with many snapshots.
        return Findings::default();
    }
    let mut blocks: BTreeMap<Cursor, Vec<Seen>> = BTreeMap::new();
    for (index, listing) in listings.iter().enumerate() {
        for entry in &listing.entries {
            let seen = blocks
                .entry(entry.at)
                .or_insert_with(|| vec![NOTHING; listings.len()]);
            let bad = listing.bad.contains(&(entry.at.snapshot, entry.at.block));
            seen[index] = Seen {
                state: if bad { BlockState::Bad } else { entry.state },
                version: entry.version,
                checksum: entry.checksum,
            };
        }
    }
    let mut findings = Findings::default();
    let mut shown: BTreeMap<u16, Shown> = BTreeMap::new();
    for (at, seen) in blocks {
        let shown = shown.entry(at.block).or_default();
        judge(at, &seen, listings, (watermark, *shown), &mut findings);
        for (seen, listing) in seen.iter().zip(listings) {
            match seen.state {
                BlockState::Data | BlockState::Bad => shown.peers.insert(listing.peer),
                BlockState::Tombstone => shown.peers.remove(listing.peer),
                BlockState::Absent => continue,
            };
            shown.version = shown.version.max(seen.version);
        }
        if let Some(fix) = findings.fixes.last().filter(|fix| fix.at == at) {
            shown.peers = match fix.data {
                Some(_) => shown.peers.union(fix.behind),
                None => shown.peers.without(fix.behind),
            };
        }
    }
    findings.fixes.sort_by_key(|fix| fix.data.is_some());
    findings
}

fn judge(
    at: Cursor,
    seen: &[Seen],
    listings: &[&Listing],
    (watermark, below): (Version, Shown),
    findings: &mut Findings,
) {
    let peers = |test: &dyn Fn(&Seen) -> bool| -> PeerSet {
        let chosen = seen.iter().zip(listings).filter(|(s, _)| test(s));
        chosen.map(|(_, listing)| listing.peer).collect()
    };
    let bad = peers(&|s| s.state == BlockState::Bad);
    findings.bad += bad.len() as u64;
    if seen.iter().any(|s| s.version > watermark) {
        // A write is in flight or unflushed. Bad blocks of the same version can still be repaired.
        return repair_equal(at, seen, bad, &peers, findings);
    }
    let intact = seen.iter().filter(|s| s.state != BlockState::Bad);
    let Some(top) = intact.max_by_key(|s| (s.version, s.state == BlockState::Data)) else {
        return findings.unrecoverable.push(at);
    };
    let top = *top;
    let lost = |s: &Seen| s.state == BlockState::Bad && s.version > top.version;
    if seen.iter().any(lost) {
        // The newest version is bad on every replica that has it.
        return findings.unrecoverable.push(at);
    }
    let is_top = |s: &Seen| s.state == top.state && s.version == top.version;
    if top.state == BlockState::Data && seen.iter().any(|s| is_top(s) && s.checksum != top.checksum)
    {
        findings.differing += 1;
        return findings.unrecoverable.push(at);
    }
    let absent = peers(&|s| s.state == BlockState::Absent);
    let exposed = absent.intersection(below.peers);
    let older =
        |s: &Seen| s.state == BlockState::Bad && !s.version.is_zero() && s.version < top.version;
    let older = peers(&older);
    let behind = match top.state {
        BlockState::Data => older.union(peers(&|s| s.state != BlockState::Bad && !is_top(s))),
        BlockState::Tombstone => {
            let hidden = peers(&|s| matches!(s.state, BlockState::Data | BlockState::Bad));
            match top.version > below.version {
                true => hidden.union(exposed),
                false => hidden,
            }
        }
        // Nobody drops a tombstone that hides data, so the others have lost this block too.
        _ if !exposed.is_empty() => return findings.unrecoverable.push(at),
        _ => bad,
    };
    findings.differing += u64::from(!behind.is_empty());
    let sources = peers(&is_top);
    // A replica with an older tombstone missed the write, and cannot have seen a later trim.
    if top.state == BlockState::Data && witnesses(absent, listings) > witnesses(sources, listings) {
        return findings.unrecoverable.push(at);
    }
    let fix = Fix {
        at,
        version: top.version.max(OLDEST),
        data: (top.state == BlockState::Data).then_some(top.checksum),
        sources,
        bad: bad.without(behind),
        behind,
    };
    if !fix.bad.is_empty() || !fix.behind.is_empty() {
        findings.fixes.push(fix);
    }
}

/// Repairs bad blocks whose version another replica has intact.
fn repair_equal(
    at: Cursor,
    seen: &[Seen],
    bad: PeerSet,
    peers: Chosen<'_>,
    findings: &mut Findings,
) {
    if bad.is_empty() {
        return;
    }
    let intact = seen.iter().filter(|s| s.state == BlockState::Data);
    let Some(top) = intact.max_by_key(|s| s.version).copied() else {
        return;
    };
    let equal = |s: &Seen| s.state == BlockState::Bad && s.version == top.version;
    let equal = peers(&equal);
    if equal.is_empty() {
        return;
    }
    findings.fixes.push(Fix {
        at,
        version: top.version,
        data: Some(top.checksum),
        sources: peers(&|s| s.state == BlockState::Data && s.version == top.version),
        bad: equal,
        behind: PeerSet::EMPTY,
    });
}

#[cfg(test)]
mod tests {
    use ashlar_proto::ids::ChunkIndex;

    use super::*;

    const W: Version = Version::new(2, 100);

    fn at(block: u16) -> Cursor {
        Cursor {
            chunk: ChunkIndex(3),
            snapshot: SnapshotNumber(1),
            block,
        }
    }

    fn data(block: u16, sequence: u64) -> Entry {
        Entry {
            at: at(block),
            state: BlockState::Data,
            version: Version::new(2, sequence),
            checksum: sequence as u32,
        }
    }

    fn trimmed(block: u16, sequence: u64) -> Entry {
        Entry {
            state: BlockState::Tombstone,
            checksum: 0,
            ..data(block, sequence)
        }
    }

    fn listings(of: &[&[Entry]]) -> Vec<Listing> {
        let copy = |(peer, entries): (usize, &&[Entry])| Listing {
            peer: peer as PeerId,
            rebuilt: false,
            entries: entries.to_vec(),
            bad: BTreeSet::new(),
        };
        of.iter().enumerate().map(copy).collect()
    }

    fn found(listings: &[Listing]) -> Findings {
        compare(&listings.iter().collect::<Vec<_>>(), W)
    }

    fn peers(of: &[PeerId]) -> PeerSet {
        of.iter().copied().collect()
    }

    #[test]
    fn what_is_equal_or_forgotten_or_on_its_way_is_no_finding() {
        let equal = listings(&[&[data(1, 5), trimmed(2, 6)], &[data(1, 5)], &[data(1, 5)]]);
        assert_eq!(found(&equal), Findings::default());
        let under_way = listings(&[&[data(1, 101)], &[data(1, 5)], &[]]);
        assert_eq!(found(&under_way), Findings::default());
        let trims = listings(&[&[trimmed(1, 9)], &[trimmed(1, 8)], &[]]);
        assert_eq!(found(&trims), Findings::default());
    }

    #[test]
    fn the_highest_version_wins() {
        let result = found(&listings(&[&[data(1, 5)], &[data(1, 7)], &[data(1, 7)]]));
        let fix = Fix {
            at: at(1),
            version: Version::new(2, 7),
            data: Some(7),
            sources: peers(&[1, 2]),
            bad: PeerSet::EMPTY,
            behind: peers(&[0]),
        };
        assert_eq!((result.fixes, result.differing), (vec![fix], 1));
        let trim = found(&listings(&[&[data(1, 5)], &[trimmed(1, 7)], &[]]));
        let fix = Fix {
            data: None,
            sources: peers(&[1]),
            ..fix
        };
        assert_eq!(
            trim.fixes,
            vec![fix],
            "an absent block is a dropped tombstone"
        );
    }

    #[test]
    fn who_has_nothing_gets_it_back_unless_most_have_nothing() {
        let one = found(&listings(&[&[data(1, 7)], &[], &[data(1, 7)]]));
        assert_eq!(one.fixes[0].behind, peers(&[1]));
        let tie = found(&listings(&[&[data(1, 7)], &[]]));
        assert_eq!(tie.fixes[0].behind, peers(&[1]));
        let most = found(&listings(&[&[data(1, 7)], &[], &[]]));
        assert_eq!((most.fixes.len(), most.differing), (0, 1));
        assert_eq!(most.unrecoverable, vec![at(1)]);
    }

    #[test]
    fn a_hole_that_a_rebuild_copied_is_one_witness() {
        for rebuilt in [&[2][..], &[1, 2], &[0, 1, 2]] {
            let mut three = listings(&[&[data(1, 7)], &[], &[]]);
            rebuilt.iter().for_each(|&copy| three[copy].rebuilt = true);
            let result = found(&three);
            assert_eq!(result.unrecoverable, vec![]);
            assert_eq!(result.fixes[0].behind, peers(&[1, 2]));
        }
        // Two replicas that forgot a trim independently outvote old data that a rebuild copied.
        let mut four = listings(&[&[data(1, 7)], &[data(1, 7)], &[], &[]]);
        four[1].rebuilt = true;
        assert_eq!(found(&four).unrecoverable, vec![at(1)]);
    }

    #[test]
    fn older_tombstones_do_not_outvote_data() {
        let three = listings(&[&[data(1, 7)], &[trimmed(1, 5)], &[trimmed(1, 5)]]);
        assert_eq!(found(&three).fixes[0].behind, peers(&[1, 2]));
    }

    #[test]
    fn a_bad_copy_is_repaired_from_its_equal_and_an_older_one_put_back() {
        let mut three = listings(&[&[data(1, 7)], &[data(1, 7)], &[data(1, 5)]]);
        for copy in [0, 2] {
            three[copy].bad.insert((SnapshotNumber(1), 1));
        }
        let result = found(&three);
        assert_eq!((result.bad, result.differing), (2, 1));
        let fix = result.fixes[0];
        assert_eq!(
            (fix.sources, fix.bad, fix.behind),
            (peers(&[1]), peers(&[0]), peers(&[2]))
        );
    }

    #[test]
    fn a_bad_copy_of_unknown_version_is_repaired_with_what_others_have() {
        let rotten = Entry {
            state: BlockState::Bad,
            version: Version::ZERO,
            checksum: 0,
            ..data(1, 0)
        };
        let result = found(&listings(&[&[rotten], &[data(1, 7)]]));
        assert_eq!((result.bad, result.differing), (1, 0));
        assert_eq!(result.fixes[0].bad, peers(&[0]));
        for (other, version) in [(&[][..], OLDEST), (&[trimmed(1, 7)], Version::new(2, 7))] {
            let result = found(&listings(&[&[rotten], other]));
            let fix = result.fixes[0];
            assert_eq!((fix.data, fix.version), (None, version));
            assert_eq!((fix.behind, result.unrecoverable), (peers(&[0]), vec![]));
        }
        let lower = in_layer(0, data(1, 5));
        let lost_twice = found(&listings(&[&[lower, rotten], &[lower]]));
        assert_eq!(
            (lost_twice.fixes, lost_twice.unrecoverable),
            (vec![], vec![at(1)])
        );
    }

    fn in_layer(layer: u32, mut entry: Entry) -> Entry {
        entry.at.snapshot = SnapshotNumber(layer);
        entry
    }

    #[test]
    fn a_missing_tombstone_is_a_difference_where_it_would_hide_data() {
        let (old, trim) = (in_layer(0, data(1, 5)), trimmed(1, 7));
        let repairs = |of: &[&[Entry]]| -> Vec<_> {
            let fixes = found(&listings(of)).fixes.into_iter();
            fixes.map(|fix| (fix.at.snapshot.0, fix.behind)).collect()
        };
        assert_eq!(
            repairs(&[&[old, trim], &[old], &[old]]),
            [(1, peers(&[1, 2]))]
        );
        let both = [(1, peers(&[1])), (0, peers(&[1]))];
        assert_eq!(
            repairs(&[&[old, trim], &[]]),
            both,
            "the tombstone goes first"
        );
        let again = in_layer(2, trimmed(1, 9));
        assert_eq!(repairs(&[&[old, trim, again], &[old, trim]]), []);
    }

    #[test]
    fn nothing_is_mended_with_an_older_version() {
        let mut two = listings(&[&[data(1, 7)], &[data(1, 5)]]);
        two[0].bad.insert((SnapshotNumber(1), 1));
        let result = found(&two);
        assert_eq!((result.fixes.len(), result.unrecoverable), (0, vec![at(1)]));
    }

    #[test]
    fn a_bad_copy_above_the_watermark_is_repaired_by_equals_only() {
        let mut two = listings(&[&[data(1, 107)], &[data(1, 107)]]);
        two[0].bad.insert((SnapshotNumber(1), 1));
        assert_eq!(found(&two).fixes[0].bad, peers(&[0]));
        let mut older = listings(&[&[data(1, 105)], &[data(1, 107)]]);
        older[0].bad.insert((SnapshotNumber(1), 1));
        assert_eq!(found(&older).fixes, vec![]);
    }
}
