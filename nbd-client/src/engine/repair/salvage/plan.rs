//! The decisions of a salvage, as pure functions of the members' reports and listings.

use ashlar_proto::wire::{BlockState, Entry, Loss};

use crate::engine::common::{PeerId, PeerSet};

/// The members of a merge, and what each may lack.
#[derive(Debug, Default)]
pub(super) struct Reports(Vec<(PeerId, Loss)>);

/// A block to copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gap {
    pub entry: Entry,
    pub sources: PeerSet,
    pub missing: PeerSet,
}

impl Reports {
    /// `is_flat`: the volume never had a snapshot or a parent, so an absent block reads as zeroes.
    pub fn new(mut reports: Vec<(PeerId, Loss)>, is_flat: bool) -> Self {
        reports.retain_mut(|(_, loss)| {
            loss.marks.retain(|mark| !is_flat || *mark != Loss::ZEROES);
            is_flat || !loss.layering
        });
        Self(reports)
    }

    pub fn members(&self) -> PeerSet {
        self.0.iter().map(|(peer, _)| *peer).collect()
    }

    pub fn any_kept_tombstones(&self) -> bool {
        self.0.iter().any(|(_, loss)| !loss.layering)
    }

    /// Whether every block is left on one of these members.
    pub fn cover_all(&self, peers: PeerSet) -> bool {
        let losses = || {
            self.0
                .iter()
                .filter(|(p, _)| peers.contains(*p))
                .map(|(_, loss)| loss)
        };
        let is_common = |mark| losses().all(|loss| loss.marks.contains(mark));
        losses()
            .next()
            .is_some_and(|first| !first.marks.iter().any(is_common))
    }

    /// Compares the members' entries for one block. Returns what to copy, and the members that may
    /// lack the block even then. `shows_data` says whether the lower layers show data, and is
    /// updated for the next one.
    pub fn compare(
        &self,
        entries: &[(PeerId, Entry)],
        shows_data: &mut bool,
    ) -> (Option<Gap>, PeerSet) {
        let with = |test: &dyn Fn(&Entry) -> bool| -> PeerSet {
            entries
                .iter()
                .filter(|(_, e)| test(e))
                .map(|(peer, _)| *peer)
                .collect()
        };
        let intact = entries
            .iter()
            .map(|(_, e)| *e)
            .filter(|e| e.state != BlockState::Bad);
        let newest = intact.max_by_key(|e| e.version);
        let version = newest.map(|e| e.version).unwrap_or_default();
        let may_be_newer = with(&|e| e.version > version || e.version.is_zero());
        let others = self.members().without(may_be_newer);
        let is_trimmed = newest.is_some_and(|e| e.state == BlockState::Tombstone);
        let hides_data = std::mem::replace(shows_data, !is_trimmed);
        let gap = newest
            .filter(|_| !is_trimmed || hides_data)
            .map(|entry| Gap {
                entry,
                sources: with(&|e| e.version == version && e.state == BlockState::Data),
                missing: others.without(with(&|e| e.version == version)),
            });
        let is_certain = may_be_newer.is_empty() || self.cover_all(others);
        (
            gap.filter(|gap| !gap.missing.is_empty()),
            if is_certain { PeerSet::EMPTY } else { others },
        )
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::ids::Version;
    use ashlar_proto::wire::Cursor;

    use super::*;

    fn loss(layering: bool, marks: &[u16]) -> Loss {
        let mut loss = Loss::default();
        (loss.layering, loss.marks) = (layering, marks.to_vec());
        loss
    }

    fn entry(state: BlockState, version: Version) -> Entry {
        Entry {
            at: Cursor::default(),
            state,
            version,
            checksum: 0,
        }
    }

    /// Every combination of what three replicas can have of one flushed block, whose mark is 7.
    #[test]
    fn an_accepted_member_has_the_block_or_knows_that_it_is_corrupt() {
        let (old, new) = (Version::new(1, 1), Version::new(1, 2));
        let current = entry(BlockState::Data, new);
        let fates = [
            (Some(current), 0),
            (Some(current), 7),
            (None, 7),
            (Some(entry(BlockState::Data, old)), 7),
            (Some(entry(BlockState::Tombstone, old)), 7),
            (Some(entry(BlockState::Bad, new)), 0),
            (Some(entry(BlockState::Bad, Version::ZERO)), 0),
        ];
        for number in 0..fates.len().pow(3) {
            let fate = |p: PeerId| fates[number / fates.len().pow(p.into()) % fates.len()];
            let report = |p| (p, loss(false, &[fate(p).1, 10 + u16::from(p)]));
            let reports = Reports::new((0..3).map(report).collect(), true);
            let entries: Vec<_> = (0..3).filter_map(|p| Some((p, fate(p).0?))).collect();
            let (gap, doubted) = reports.compare(&entries, &mut false);
            let is_proved = reports.cover_all(reports.members());
            if (0..3).any(|p| fate(p) == fates[0]) && (0..3).all(|p| fate(p) != fates[6]) {
                assert!(is_proved && doubted.is_empty(), "{entries:?}");
            }
            for peer in (0..3).filter(|p| is_proved && !doubted.contains(*p)) {
                let copied = gap.filter(|gap| gap.missing.contains(peer));
                let result = copied.map(|gap| gap.entry).or(fate(peer).0);
                let is_right = |e: Entry| e == current || e.state == BlockState::Bad;
                assert!(result.is_some_and(is_right), "{peer} of {entries:?}");
            }
        }
    }

    #[test]
    fn a_tombstone_is_copied_only_if_it_hides_data() {
        let reports = Reports::new((0..2).map(|p| (p, loss(false, &[]))).collect(), false);
        let trimmed = [(0, entry(BlockState::Tombstone, Version::new(1, 2)))];
        let mut shows_data = true;
        let (gap, _) = reports.compare(&trimmed, &mut shows_data);
        assert_eq!(gap.map(|gap| gap.missing), Some(PeerSet::from_iter([1])));
        assert!(reports.compare(&trimmed, &mut shows_data).0.is_none());
    }

    #[test]
    fn zeroes_and_tombstones_matter_only_above_other_layers() {
        for loss in [loss(true, &[]), loss(false, &[Loss::ZEROES])] {
            for is_flat in [false, true] {
                let reports = Reports::new(vec![(0, loss.clone()), (1, loss.clone())], is_flat);
                assert_eq!(reports.cover_all(reports.members()), is_flat);
            }
        }
    }
}
