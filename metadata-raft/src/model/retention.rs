//! What each schedule keeps, and which of its snapshots have expired (docs/internals/backup.md, J15).
//!
//! Invariants:
//! - The ages of a schedule are stored only while it exists and has some.
//! - The snapshots of a volume that is gone, or no longer selected, expire as if the schedule still
//!   took others. So a deleted volume can be recovered for as long as a deleted file.
//! - At a volume's snapshot space limit they age too, so that retention frees the space. A run then
//!   deletes only the oldest, because an outage may have expired many.
//! - No command calls [`State::retention`], because it parses the cron expression.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{SnapshotId, VolumeId};
use ashlar_proto::unstable::retention::{self, KeepFor, Point, Rule};

use super::{Schedule, ScheduleId, Snapshot, SnapshotState, State};
use crate::cron::Times;

/// What the leader knows at the end of a run.
#[derive(Default)]
pub(crate) struct AfterRun {
    /// The volumes that S13 has left out.
    pub at_limit: Vec<VolumeId>,
    /// The points that requests have chosen (RP6).
    pub held: BTreeSet<[u8; 16]>,
}

impl State {
    pub(crate) fn keep_for(&self, schedule: ScheduleId) -> KeepFor {
        self.keep_for.get(&schedule).copied().unwrap_or_default()
    }

    pub(super) fn set_keep_for(&mut self, schedule: ScheduleId, keep_for: KeepFor) {
        match keep_for.is_none() {
            true => self.keep_for.remove(&schedule),
            false => self.keep_for.insert(schedule, keep_for),
        };
    }

    pub(crate) fn retention(&self, schedule: &Schedule) -> Rule {
        let Some(keep_for) = self.keep_for.get(&schedule.id).copied() else {
            return Rule::count(schedule.keep);
        };
        let times = Times::parse(&schedule.cron);
        Rule {
            keep: schedule.keep,
            keep_for,
            interval_ms: times.map_or(0, |times| times.shortest_gap_ms(schedule.dealt_unix_ms)),
        }
    }

    /// The snapshots to delete at the end of a run, by the rule of that moment. The count of the
    /// run's start must not meet the ages of its end.
    pub(crate) fn outdated_after_run(
        &self,
        schedule: ScheduleId,
        run: &AfterRun,
    ) -> Vec<SnapshotId> {
        let current = self.schedules().by_id(schedule).filter(|s| !s.paused);
        current.map_or_else(Vec::new, |schedule| self.outdated(schedule, run))
    }

    /// The count for a backup worker that knows no ages. It must delete nothing that they keep.
    pub(crate) fn count_for_older_worker(&self, schedule: ScheduleId) -> u32 {
        let current = self.schedules().by_id(schedule);
        let by_count = current.filter(|_| self.keep_for(schedule).is_none());
        by_count.map_or(u32::MAX, |schedule| schedule.keep)
    }

    /// The snapshots that a schedule's newest run is to delete, once it has taken its own.
    pub fn outdated_snapshots(&self, schedule: &Schedule) -> Vec<SnapshotId> {
        self.outdated(schedule, &AfterRun::default())
    }

    fn outdated(&self, schedule: &Schedule, run: &AfterRun) -> Vec<SnapshotId> {
        let mut taken = BTreeMap::<VolumeId, Vec<&Snapshot>>::new();
        for snapshot in self.snapshots.iter().filter(|s| schedule.took(s)) {
            taken.entry(snapshot.volume).or_default().push(snapshot);
        }
        let rule = self.retention(schedule);
        let of_volume = |mut snapshots: Vec<&Snapshot>| {
            snapshots.sort_by_key(|s| s.number);
            self.outdated_of_volume(schedule, rule, &snapshots, run)
        };
        taken.into_values().flat_map(of_volume).collect()
    }

    fn outdated_of_volume(
        &self,
        schedule: &Schedule,
        mut rule: Rule,
        snapshots: &[&Snapshot],
        run: &AfterRun,
    ) -> Vec<SnapshotId> {
        let Some(newest) = snapshots.last() else {
            return Vec::new();
        };
        let (volume, mut idle_ms) = (self.volume(newest.volume), 0);
        let is_selected = volume.is_some_and(|v| schedule.target.selects(v));
        let is_at_limit = run.at_limit.contains(&newest.volume);
        if is_at_limit {
            let is_recent = |s: &&&Snapshot| schedule.runs_since(s) < u64::from(rule.keep);
            rule.keep = snapshots.iter().filter(is_recent).count().max(1) as u32;
        } else if !is_selected {
            // One less at most: many runs may have failed, and deleted nothing of other volumes.
            let counted = &snapshots[snapshots.len().saturating_sub(rule.keep as usize)..];
            if (counted.first()).is_some_and(|s| schedule.runs_since(s) >= u64::from(rule.keep)) {
                rule.keep = counted.len() as u32 - 1;
            }
        }
        if !is_selected || is_at_limit {
            // The clock and the number of runs must agree (K2).
            let now_unix_ms = schedule.last.as_ref().map_or(0, |run| run.began_unix_ms);
            let times = Times::parse(&schedule.cron)
                .ok()
                .filter(|_| !rule.keep_for.is_none());
            let mean_ms = times.map_or(0, |times| times.mean_gap_ms(schedule.dealt_unix_ms));
            let by_runs = schedule.runs_since(newest).saturating_mul(mean_ms);
            idle_ms = by_runs.min(now_unix_ms.saturating_sub(newest.created_unix_ms));
        }
        let is_in_use = |s: &Snapshot| {
            volume.is_some_and(|v| v.reverting == Some(s.id))
                || self.is_undo_of_lock(s.volume, s.id)
                || run.held.contains(&s.id.0)
        };
        let points = Vec::from_iter(snapshots.iter().map(|s| Point {
            taken_unix_ms: s.created_unix_ms,
            is_in_use: is_in_use(s),
        }));
        let expired = retention::expired(&rule, &points, idle_ms).into_iter();
        let mut outdated = Vec::from_iter(expired.map(|at| snapshots[at].id));
        let is_left_over = rule.keep == 0 && rule.is_beyond(idle_ms) && !is_in_use(newest);
        if is_left_over && (rule.keep_for.is_none() || !self.is_last_point(newest)) {
            outdated.push(newest.id);
        }
        if is_at_limit {
            outdated.truncate(1);
        }
        outdated
    }

    /// Whether a volume that still exists has no newer snapshot.
    fn is_last_point(&self, snapshot: &Snapshot) -> bool {
        let is_newer = |s: &Snapshot| {
            s.volume == snapshot.volume
                && s.number > snapshot.number
                && s.state == SnapshotState::Ready
                && !s.for_clone
        };
        self.volume(snapshot.volume).is_some_and(|v| !v.hidden)
            && !self.snapshots.iter().any(|s| is_newer(s))
    }
}
