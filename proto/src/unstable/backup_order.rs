//! The order of backups, and the choice of the latest (docs/internals/backup.md, B11).
//!
//! Invariant: a time never overrules a snapshot number, a base or a restore.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::settings::RESTORED_FROM;
use crate::backup_request::SOURCE_LABEL;

/// In a manifest: `SNAPSHOT_ID:NUMBER:RECOVERIES`. An older release copies it to a restored volume and so into
/// later backups, where the id no longer matches.
pub const NUMBER_LABEL: &str = "ashlar.io/snapshot-number";
/// In a listing: the id of the backup's base.
pub const BASE_LABEL: &str = "ashlar.io/backup-base";

/// A time beyond the present by more than this comes from a wrong clock.
const FUTURE_MS: u64 = 15 * 60 * 1000;

/// The facts that place a backup among others.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Point {
    /// The backup.
    pub id: Uuid,
    /// Its cluster and volume.
    pub volume: (Uuid, Uuid),
    /// Its snapshot.
    pub snapshot: Uuid,
    /// When that was taken, by the cluster's clock.
    pub taken_unix_ms: u64,
    /// The snapshot's number, unless an older release made the backup.
    pub number: Option<u32>,
    /// The upper half of the volume's epoch. A metadata recovery raises it, and may reuse numbers.
    pub recoveries: u32,
    /// The base of an incremental backup.
    pub base: Option<Uuid>,
    /// The backups that the volume's labels name as its source.
    pub sources: [Option<Uuid>; 2],
}

impl Point {
    /// Adds what the labels of a manifest or a listing record.
    #[must_use]
    pub fn with_labels<'a>(self, label: impl Fn(&str) -> Option<&'a String>) -> Self {
        let id = |name| label(name)?.parse::<Uuid>().ok();
        let number = label(NUMBER_LABEL).and_then(|value| value.split_once(':'));
        let number = number.filter(|(snapshot, _)| snapshot.parse() == Ok(self.snapshot));
        let numbers = number.and_then(|(_, numbers)| numbers.split_once(':'));
        let numbers = numbers.and_then(|(a, b)| a.parse().ok().zip(b.parse().ok()));
        Self {
            number: numbers.map(|(number, _)| number),
            recoveries: numbers.map_or(0, |(_, recoveries)| recoveries),
            base: self.base.or(id(BASE_LABEL)),
            sources: [id(RESTORED_FROM), id(SOURCE_LABEL)],
            ..self
        }
    }

    /// Within which snapshot numbers rise.
    fn series(&self) -> ((Uuid, Uuid), u32) {
        (self.volume, self.recoveries)
    }

    /// The order of two backups of one series, if both have a snapshot number.
    pub fn by_number(&self, other: &Self) -> Option<Ordering> {
        (self.series() == other.series()).then_some(self.number?.cmp(&other.number?))
    }
}

/// Whether a backup that is dated before some instant may be from after it, because it is newer
/// than one of the `later` ones. Those dated in the future prove nothing.
pub fn may_be_later(point: &Point, later: &[Point], now_unix_ms: u64) -> bool {
    let is_plausible = |other: &&Point| other.taken_unix_ms <= now_unix_ms + FUTURE_MS;
    let follows = |other: &Point| {
        point.by_number(other) == Some(Ordering::Greater) || point.base == Some(other.id)
    };
    later.iter().filter(is_plausible).any(follows)
}

/// The position of the latest backup, or `None` if there is no backup.
///
/// # Errors
/// The positions of the candidates, if only wrong clocks could decide between them.
pub fn latest(points: &[Point], now_unix_ms: u64) -> Result<Option<usize>, Vec<usize>> {
    let proofs = proofs(points);
    let older: BTreeSet<_> = proofs
        .iter()
        .map(|(older, _)| points[*older].snapshot)
        .collect();
    let mut candidates = Vec::from_iter(0..points.len());
    candidates.retain(|at| !older.contains(&points[*at].snapshot));
    let by_time = |at: &usize| (points[*at].taken_unix_ms, points[*at].id);
    let Some(newest) = candidates.iter().copied().max_by_key(by_time) else {
        // Manifests are input, and could form a cycle.
        return if points.is_empty() {
            Ok(None)
        } else {
            Err(Vec::from_iter(0..points.len()))
        };
    };
    let is_only = (candidates.iter()).all(|at| points[*at].snapshot == points[newest].snapshot);
    let is_inverted = |(older, newer): &(usize, usize)| by_time(older).0 > by_time(newer).0;
    let is_future = points[newest].taken_unix_ms > now_unix_ms.saturating_add(FUTURE_MS);
    match is_only || !(is_future || proofs.iter().any(is_inverted)) {
        true => Ok(Some(newest)),
        false => Err(candidates),
    }
}

/// Pairs of an older and a newer backup, from which the rest of the order follows.
fn proofs(points: &[Point]) -> Vec<(usize, usize)> {
    let by_id: BTreeMap<_, _> = points.iter().map(|point| point.id).zip(0..).collect();
    let find = |id: &Option<Uuid>| by_id.get(id.as_ref()?).copied();
    let (mut pairs, mut numbered) = (Vec::new(), BTreeMap::new());
    for (at, point) in points.iter().enumerate() {
        let sources = point.sources.iter().filter_map(find);
        let earlier = sources.filter(|source: &usize| points[*source].volume != point.volume);
        pairs.extend(earlier.chain(find(&point.base)).map(|older| (older, at)));
        numbered.extend(point.number.map(|number| ((point.series(), number), at)));
    }
    let next = numbered.iter().zip(numbered.iter().skip(1));
    let of_one_volume = next.filter(|((a, _), (b, _))| a.0 == b.0);
    pairs.extend(of_one_volume.map(|((_, older), (_, newer))| (*older, *newer)));
    pairs.retain(|(older, newer)| points[*older].snapshot != points[*newer].snapshot);
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1000;

    fn point(id: u128, volume: u128, number: Option<u32>, taken_unix_ms: u64) -> Point {
        Point {
            id: Uuid::from_u128(id),
            volume: (Uuid::nil(), Uuid::from_u128(volume)),
            snapshot: Uuid::from_u128(id),
            taken_unix_ms,
            number,
            ..Point::default()
        }
    }

    #[test]
    fn numbers_bases_and_restores_overrule_times() {
        let (ahead, later) = (point(1, 1, Some(1), u64::MAX), point(2, 1, Some(2), 5));
        assert_eq!(latest(&[ahead, later], NOW), Ok(Some(1)));
        let mut unnumbered = [point(1, 1, None, 900), point(2, 1, None, 5)];
        assert_eq!(latest(&unnumbered, NOW), Ok(Some(0)));
        unnumbered[1].base = Some(unnumbered[0].id);
        assert_eq!(latest(&unnumbered, NOW), Ok(Some(1)));
        let mut restored = point(3, 2, Some(1), 1);
        restored.sources[1] = Some(later.id);
        assert_eq!(latest(&[restored, ahead, later], NOW), Ok(Some(0)));
    }

    #[test]
    fn times_decide_only_while_nothing_shows_them_wrong() {
        let (first, other) = (point(1, 1, Some(1), 10), point(3, 2, Some(1), 30));
        assert_eq!(
            latest(&[first, point(2, 1, Some(2), 20), other], NOW),
            Ok(Some(2))
        );
        assert_eq!(
            latest(&[first, point(2, 1, Some(2), 5), other], NOW),
            Err(vec![1, 2])
        );
        assert_eq!(
            latest(&[point(1, 1, None, u64::MAX), other], NOW),
            Err(vec![0, 1])
        );
        assert_eq!(latest(&[], NOW), Ok(None));
    }

    #[test]
    fn numbers_from_before_a_recovery_say_nothing_about_later_ones() {
        let mut points = [point(1, 1, Some(4), 10), point(2, 1, Some(2), 20)];
        points[1].recoveries = 1;
        assert_eq!(latest(&points, NOW), Ok(Some(1)));
    }

    #[test]
    fn a_backup_that_follows_a_later_one_is_not_from_before_that() {
        let slow = point(3, 1, Some(3), 5);
        assert!(may_be_later(&slow, &[point(2, 1, Some(2), 12)], NOW));
        assert!(!may_be_later(&slow, &[point(2, 1, Some(2), u64::MAX)], NOW));
        assert!(!may_be_later(&slow, &[point(4, 1, Some(4), 12)], NOW));
    }

    #[test]
    fn a_number_that_was_copied_from_another_snapshot_does_not_count() {
        let own = point(1, 1, None, 0);
        let number = |snapshot: Uuid| {
            let value = format!("{snapshot}:7:0");
            own.with_labels(|name| (name == NUMBER_LABEL).then_some(&value))
                .number
        };
        assert_eq!([own.snapshot, Uuid::nil()].map(number), [Some(7), None]);
    }
}
