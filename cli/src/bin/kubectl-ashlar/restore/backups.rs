//! The choice of each claim's backup, which keeps a group at one instant (P6).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::SystemTime;

use ashlar_proto::backup_request::MARKER;
use ashlar_proto::class_schedule::BACKUP_LABEL;
use ashlar_proto::labels::CLAIM_VOLUME_MODE;
use ashlar_proto::unstable::backup_order::{self, Point};
use ashlar_proto::unstable::retention::ClassRule;
use metadata_raft::unstable::Times;
use serde::Deserialize;

use super::format_time;

/// The output of `ashlar backup claims`.
#[derive(Deserialize)]
pub struct History {
    pub backups: Vec<Backup>,
    pub unreadable: Vec<String>,
}

#[derive(Deserialize, Clone, Default, Debug)]
pub struct Backup {
    pub id: String,
    pub claim: String,
    pub cluster_id: String,
    pub volume_id: String,
    /// An older release does not print it.
    #[serde(default)]
    pub snapshot_id: String,
    pub snapshot_unix_ms: u64,
    pub size_bytes: u64,
    pub data_bytes: Option<u64>,
    pub schedule: String,
    pub group_complete: bool,
    pub encrypted: bool,
    pub pool: String,
    pub labels: HashMap<String, String>,
}

impl Backup {
    fn is_scheduled(&self) -> bool {
        !["", MARKER].contains(&self.schedule.as_str())
    }

    fn point(&self) -> Point {
        let id = |text: &str| text.parse().unwrap_or_default();
        let point = Point {
            id: id(&self.id),
            volume: (id(&self.cluster_id), id(&self.volume_id)),
            snapshot: self.snapshot_id.parse().unwrap_or(id(&self.id)),
            taken_unix_ms: self.snapshot_unix_ms,
            ..Point::default()
        };
        point.with_labels(|name| self.labels.get(name))
    }

    /// The labels or annotations of the claim, by their prefix among the volume's labels.
    pub fn recorded(&self, prefix: &str) -> BTreeMap<String, String> {
        let own = |(key, value): (&String, &String)| {
            Some((key.strip_prefix(prefix)?.to_owned(), value.clone()))
        };
        self.labels.iter().filter_map(own).collect()
    }
}

fn now_unix_ms() -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.as_millis() as u64
}

/// Keeps the backups from up to an instant, without those that only a slow clock dates so.
pub fn retain_until(backups: &mut Vec<&Backup>, unix_ms: u64) {
    let mut later = BTreeMap::<&str, Vec<Point>>::new();
    for backup in backups.extract_if(.., |backup| backup.snapshot_unix_ms > unix_ms) {
        later.entry(&backup.claim).or_default().push(backup.point());
    }
    backups.retain(|backup| {
        let later = later.get(backup.claim.as_str());
        !later
            .is_some_and(|later| backup_order::may_be_later(&backup.point(), later, now_unix_ms()))
    });
}

/// Each claim's latest backup (B11), or the candidates if a wrong clock hides it.
pub fn latest<'a>(
    backups: &[&'a Backup],
) -> BTreeMap<&'a str, Result<&'a Backup, Vec<&'a Backup>>> {
    let mut by_claim = BTreeMap::<&str, Vec<&Backup>>::new();
    for backup in backups {
        by_claim.entry(&backup.claim).or_default().push(backup);
    }
    let choose = |all: Vec<&'a Backup>| {
        let points = Vec::from_iter(all.iter().map(|backup| backup.point()));
        match backup_order::latest(&points, now_unix_ms()) {
            Ok(at) => Ok(all[at.unwrap_or_default()]),
            Err(candidates) => Err(candidates.into_iter().map(|at| all[at]).collect()),
        }
    };
    let by_claim = by_claim.into_iter();
    by_claim.map(|(claim, all)| (claim, choose(all))).collect()
}

/// The newest backup of the cluster, if `backup`'s schedule should have run again by then and has
/// not. `all` are the cluster's backups. That is so after its namespace or last claim was deleted.
pub fn outlived_by<'a>(backup: &Backup, all: &[&'a Backup]) -> Option<&'a Backup> {
    let runs = all.iter().filter(|other| other.schedule == backup.schedule);
    let runs: BTreeSet<u64> = runs.map(|other| other.snapshot_unix_ms).collect();
    let last = *runs.last().filter(|_| backup.is_scheduled())?;
    let class = backup.labels.get(BACKUP_LABEL);
    let times = class.and_then(|label| Times::parse(ClassRule::parse(label)?.cron).ok());
    let pauses = runs.iter().zip(runs.iter().skip(1)).map(|(a, b)| b - a);
    // Only a class's schedule records its times.
    let due = match times {
        Some(times) => times.next(last)?,
        None => last + pauses.max().unwrap_or(1),
    };
    let newest = all.iter().max_by_key(|other| other.snapshot_unix_ms)?;
    (newest.snapshot_unix_ms >= due).then_some(*newest)
}

/// The chosen backups and the remarks on them, by claim.
#[derive(Default)]
pub struct Choice<'a> {
    pub backups: BTreeMap<&'a str, &'a Backup>,
    pub notes: BTreeMap<&'a str, String>,
    pub problems: Vec<String>,
}

/// The backups of snapshots that were taken together, by claim.
type Instant<'a> = BTreeMap<&'a str, &'a Backup>;

/// Chooses among backups of one cluster.
pub fn choose<'a>(backups: &[&'a Backup], ignore_groups: bool) -> Choice<'a> {
    let mut by_time = BTreeMap::<_, Instant<'a>>::new();
    for &backup in backups {
        let key = (backup.snapshot_unix_ms, &backup.schedule);
        let instant = by_time.entry(key).or_default();
        instant.insert(&backup.claim, backup);
    }
    let instants: Vec<_> = by_time.into_values().rev().collect();
    let mut choice = Choice::default();
    for (at, instant) in instants.iter().enumerate() {
        let mut members = instant.clone();
        members.retain(|claim, _| !choice.backups.contains_key(claim));
        if ignore_groups || members.is_empty() {
            choice.backups.extend(members);
        } else {
            choice.settle(members, &instants[at + 1..]);
        }
    }
    choice.check_schedules(ignore_groups);
    choice
}

impl<'a> Choice<'a> {
    /// Takes the latest backups of `members`, unless their group lacks one. Then it leaves them for
    /// one of the `older` instants, newest first, that has the whole group.
    fn settle(&mut self, members: Instant<'a>, older: &[Instant<'a>]) {
        let Some(&newest) = members.values().next() else {
            return;
        };
        let (mut missing, mut left) = (BTreeSet::new(), BTreeSet::new());
        let is_shared = |i: &&Instant<'a>| members.keys().any(|claim| i.contains_key(claim));
        for (&claim, backup) in older.iter().filter(is_shared).flatten() {
            if members.contains_key(claim) || self.backups.contains_key(claim) {
                continue;
            }
            match newest.group_complete && newest.schedule == backup.schedule {
                true => left.insert(claim),
                false => missing.insert(claim),
            };
        }
        missing.retain(|claim| !left.contains(claim));
        let time = format_time(newest.snapshot_unix_ms);
        let names = |claims: Vec<&str>| claims.join(", ");
        let lacking = names(missing.iter().copied().collect());
        let is_whole = |instant: &Instant<'a>| {
            let mut group = members.keys().chain(&missing);
            group.all(|claim| instant.contains_key(claim))
        };
        if !missing.is_empty() && older.iter().any(is_whole) {
            for &claim in members.keys() {
                let note = format!("has a backup of {time}, but its group lacks {lacking} then");
                self.notes.entry(claim).or_insert(note);
            }
            return;
        }
        if !missing.is_empty() {
            self.problems.push(format!(
                "no instant has backups of both {} and {lacking}, which were backed up together; \
                 pass an earlier --at, --exclude some, or pass --ignore-groups",
                names(members.keys().copied().collect())
            ));
        }
        self.backups.extend(members);
    }

    /// Reports the claims that are behind others of their schedule. Retention may have deleted
    /// every instant that they shared.
    fn check_schedules(&mut self, ignore_groups: bool) {
        let mut scheduled: Vec<_> = self.backups.values().copied().collect();
        scheduled.retain(|backup| backup.is_scheduled());
        scheduled.sort_by_key(|backup| backup.snapshot_unix_ms);
        let newest: BTreeMap<_, _> = scheduled.iter().map(|b| (&b.schedule, *b)).collect();
        let may_refuse = !ignore_groups && self.problems.is_empty();
        for backup in &scheduled {
            let newest = newest[&backup.schedule];
            if newest.snapshot_unix_ms == backup.snapshot_unix_ms {
                continue;
            }
            let time = format_time(newest.snapshot_unix_ms);
            let note = format!("is not in its schedule's backup of {time}");
            // Releases that record no modes do not record whether a run was complete either.
            let is_cut_off =
                !newest.group_complete && newest.labels.contains_key(CLAIM_VOLUME_MODE);
            if is_cut_off && may_refuse {
                let hint = "which is incomplete; --exclude it, or pass --ignore-groups";
                self.problems
                    .push(format!("{} {note}, {hint}", backup.claim));
            } else {
                self.notes
                    .insert(&backup.claim, note + ", so it may be obsolete");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each instant has its claims as letters, its schedule, and whether it is complete.
    fn chosen(instants: &[(&str, &str, bool)], ignore_groups: bool) -> (Vec<u64>, usize) {
        let mut all = Vec::new();
        for (time, (claims, schedule, group_complete)) in (1..).zip(instants) {
            all.extend(claims.chars().map(|claim| Backup {
                claim: claim.to_string(),
                snapshot_unix_ms: time,
                schedule: (*schedule).to_owned(),
                group_complete: *group_complete,
                labels: [(CLAIM_VOLUME_MODE.to_owned(), "Block".to_owned())].into(),
                ..Backup::default()
            }));
        }
        let choice = choose(&Vec::from_iter(&all), ignore_groups);
        let times = choice.backups.values().map(|b| b.snapshot_unix_ms);
        (times.collect(), choice.problems.len())
    }

    #[test]
    fn a_group_stays_at_one_instant() {
        let whole = ("ab", "nightly", true);
        let cut_off = ("a", "nightly", false);
        let other = ("c", "hourly", true);
        let failing = [whole, whole, cut_off, cut_off, other];
        assert_eq!(chosen(&failing, false), (vec![2, 2, 5], 0));
        assert_eq!(chosen(&failing, true), (vec![4, 2, 5], 0));
        let manual = [whole, ("a", "VolumeSnapshot", false), ("b", "", true)];
        assert_eq!(chosen(&manual, false), (vec![1, 1], 0));
    }

    #[test]
    fn a_deleted_claim_does_not_hold_its_group_back() {
        let instants = [("ab", "nightly", true), ("a", "nightly", true)];
        assert_eq!(chosen(&instants, false), (vec![2, 1], 0));
    }

    #[test]
    fn a_schedule_has_stopped_if_others_ran_after_it_was_due() {
        const HOUR_MS: u64 = 3_600_000;
        let made = |schedule: &str, hour: u64| Backup {
            schedule: schedule.to_owned(),
            snapshot_unix_ms: hour * HOUR_MS,
            labels: [(BACKUP_LABEL.to_owned(), "0 0 * * *;1;shop".to_owned())].into(),
            ..Backup::default()
        };
        let has_stopped = |schedule: &str, newest_hour: u64| {
            let (own, other) = (made(schedule, 24), made("other", newest_hour));
            outlived_by(&own, &[&own, &other]).is_some()
        };
        assert!(has_stopped("daily", 49));
        assert!(!has_stopped("daily", 47) && !has_stopped("", 49));
    }

    #[test]
    fn a_group_without_a_common_instant_is_a_problem() {
        let instants = [("ab", "nightly", true), ("ac", "nightly", false)];
        assert_eq!(chosen(&instants, false).1, 1);
        let expired = [("b", "nightly", false), ("a", "nightly", false)];
        assert_eq!(chosen(&expired, false).1, 1);
        assert_eq!(chosen(&expired, true), (vec![2, 1], 0));
    }
}
