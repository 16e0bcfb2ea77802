//! Checks the claims under "Why it is correct" in `docs/internals/mirroring.md`. It panics on a
//! violation.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::PointId;
use ashlar_proto::rpc::metadata::MirrorState;
use metadata_raft::model::mirror::{Mirror, MirrorRole, Point, PointKind};

use super::Counts;
use super::site::{Content, Site};

#[derive(Default)]
pub(super) struct Oracle {
    /// Each point as its primary took it, and its predecessor there.
    points: BTreeMap<PointId, (Content, Option<PointId>)>,
    /// The points that a transfer has delivered.
    shared: BTreeSet<PointId>,
    /// Each cluster's record at the last check.
    before: [Option<Mirror>; 2],
    /// What the last client wrote, in either cluster.
    pub written: Content,
    /// Whether any promotion was forced.
    pub is_forced: bool,
    /// Whether reports may overtake each other. A resync may then go back to an old point.
    pub is_reordered: bool,
    pub counts: Counts,
}

impl Oracle {
    /// Runs after every event.
    pub fn check(&mut self, sites: &[Site; 2]) {
        let writable = sites
            .iter()
            .filter(|s| s.role() == Some(MirrorRole::Primary));
        assert!(
            self.is_forced || writable.count() < 2,
            "two primaries without force"
        );
        for (side, site) in sites.iter().enumerate() {
            let Some(now) = site.mirror() else { continue };
            if let Some(before) = self.before[side]
                .take()
                .filter(|before| before.id == now.id)
            {
                self.check_change(site, &before, &now);
            }
            self.before[side] = Some(now);
        }
    }

    /// M16, after a fresh report: a healthy mirror has a standby with a whole and recent point.
    pub fn check_status(&self, sites: &[Site; 2], side: usize, now_unix_ms: u64) {
        let is_healthy = |m: &Mirror| !m.is_lagging(now_unix_ms) && !m.is_split();
        let Some(mirror) = sites[side].mirror().filter(is_healthy) else {
            return;
        };
        let is_usable = |site: &Site| {
            let point = site
                .mirror()
                .filter(|m| m.role == MirrorRole::Standby)?
                .points
                .pop()?;
            let is_recent = now_unix_ms <= point.created_unix_ms + 32_000
                || mirror.state() == MirrorState::HandedOver;
            Some(is_recent && site.content(&point.snapshots) == self.points.get(&point.id)?.0)
        };
        assert!(
            sites.iter().any(|site| is_usable(site) == Some(true)),
            "healthy without a usable point: {mirror:?}"
        );
    }

    fn check_change(&mut self, site: &Site, before: &Mirror, now: &Mirror) {
        let (newest, former) = (now.points.last(), before.points.last());
        if let Some(point) = newest.filter(|p| Some(*p) != former && !p.damaged) {
            let content = site.content(&point.snapshots);
            let taken = *self
                .points
                .entry(point.id)
                .or_insert((content, former.map(|p| p.id)));
            assert_eq!(content, taken.0, "a point differs from the primary's");
            self.shared
                .extend(before.transfer.as_ref().map(|_| point.id));
            if let Some(former) =
                former.filter(|_| before.transfer.is_some() && now.transfer.is_none())
            {
                self.check_replaced(site, before, former, point.id);
            }
        }
        let was_closed = matches!(before.role, MirrorRole::Standby | MirrorRole::Promoting);
        if was_closed && now.role == MirrorRole::Primary {
            if let Some(point) = newest.filter(|p| !p.damaged) {
                assert_eq!(
                    site.heads, self.points[&point.id].0,
                    "a promotion exposed something other than the newest point"
                );
            }
            assert!(
                self.is_forced || self.counts.damages > 0 || site.heads == self.written,
                "a planned failover lost writes"
            );
            self.counts.promotions += 1;
            self.counts.rollbacks += u64::from(before.role == MirrorRole::Promoting);
        }
        self.counts.splits += u64::from(now.is_split() && !before.is_split());
    }

    /// A received point descends from the one that it replaces, unless an operator gave that up.
    fn check_replaced(&mut self, site: &Site, before: &Mirror, former: &Point, new: PointId) {
        self.counts.transfers += 1;
        let has_base = before.transfer.as_ref().is_some_and(|t| t.base.is_some());
        assert!(
            has_base || self.is_reordered || self.counts.damages + self.counts.successions > 0,
            "a later transfer was not incremental"
        );
        if before.abandoned == Some(former.id) {
            let is_kept = |id| {
                site.state
                    .snapshots()
                    .get(id)
                    .is_some_and(|s| s.is_listed())
            };
            assert!(
                former.snapshots.iter().copied().all(is_kept),
                "a resync deleted the abandoned point"
            );
            self.counts.resyncs += 1;
        } else if former.kind == PointKind::Inherited {
            assert!(
                self.shared.contains(&former.id),
                "a successor overwrote a point that the peer never had"
            );
        } else {
            let mut line = std::iter::successors(Some(new), |id| self.points[id].1);
            assert!(
                line.any(|id| id == former.id),
                "a transfer overwrote diverged data"
            );
        }
    }
}
