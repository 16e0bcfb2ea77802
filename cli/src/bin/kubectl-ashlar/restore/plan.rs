//! The plan of a restore: the claims to create, their classes and modes, and the space they need.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ashlar_cli::unstable::error::{CliError, Result};
use ashlar_platform::input::size;
use ashlar_proto::backup_request::{MEASURED_MAX, SOURCE_LABEL};
use ashlar_proto::class_schedule::BACKUP_LABEL;
use ashlar_proto::labels;
use comfy_table::{Table, presets};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;

use super::backups::{self, Backup, History};
use super::{Options, format_time};
use crate::cluster::Cluster;
use crate::objects::{annotation, class_name, is_bound, is_named, name, parameter};
use crate::space::{self, Need};

/// On a claim until its restore has ended: the backup's id.
pub const BACKUP_ANNOTATION: &str = "ashlar.io/restore-backup";
/// Likewise: the time of the newest backup that the restore considered, in milliseconds.
pub const UNTIL_ANNOTATION: &str = "ashlar.io/restore-until";

#[derive(Default)]
pub struct Plan {
    pub items: Vec<Item>,
    /// See [`UNTIL_ANNOTATION`].
    pub until_unix_ms: u64,
    /// The driver's StorageClasses.
    pub classes: Vec<StorageClass>,
    /// Reasons not to start.
    pub problems: Vec<String>,
    notes: Vec<String>,
}

/// A claim to restore.
pub struct Item {
    /// `NAMESPACE/NAME`.
    pub target: String,
    pub backup: Backup,
    /// An earlier run has created the claim.
    pub is_resumed: bool,
    pub class: String,
    pub attributes_class: Option<String>,
    pub access_modes: Vec<String>,
    pub volume_mode: String,
}

fn mapped<'a>(map: &'a [(String, String)], old: &'a str) -> &'a str {
    let pair = map.iter().find(|(from, _)| from == old);
    pair.map_or(old, |(_, to)| to)
}

fn target(options: &Options, claim: &str) -> String {
    let (namespace, name) = claim.split_once('/').unwrap_or_default();
    format!("{}/{name}", mapped(&options.map_namespace, namespace))
}

/// The backups of the claims that the options select.
fn select<'a>(options: &Options, all: &'a [Backup]) -> Result<Vec<&'a Backup>> {
    let namespaces = options.map_namespace.iter().map(|(old, _)| old);
    let named = [&options.names, &options.exclude, &options.block];
    for name in named.into_iter().flatten().chain(namespaces) {
        if !all.iter().any(|backup| is_named(&backup.claim, name)) {
            let message = format!("{name} has no backups; see `kubectl ashlar backup claims`");
            return Err(CliError::not_found(message));
        }
    }
    let is_selected = |backup: &&Backup| {
        let is_in = |names: &[String]| names.iter().any(|name| is_named(&backup.claim, name));
        let mut labels = backup.labels.clone();
        labels.extend(backup.recorded(labels::CLAIM_LABEL_PREFIX));
        (options.names.is_empty() || is_in(&options.names))
            && !is_in(&options.exclude)
            && options.selector.iter().all(|s| s.matches(&labels))
    };
    Ok(all.iter().filter(is_selected).collect())
}

/// The backup of a claim whose restore has not ended. The command that would have removed the
/// annotation may have been killed, so a backup of the new volume also ends it (P7).
fn unfinished_restore<'a>(
    name: &str,
    claim: &'a PersistentVolumeClaim,
    history: &[Backup],
) -> Option<&'a str> {
    let id = annotation(claim, BACKUP_ANNOTATION)?;
    let source = history.iter().find(|backup| backup.id == id);
    let until: Option<u64> = annotation(claim, UNTIL_ANNOTATION).and_then(|t| t.parse().ok());
    let is_of_new_volume = |backup: &Backup| {
        let is_later = Some(backup.snapshot_unix_ms) > until
            && source.is_none_or(|source| source.volume_id != backup.volume_id);
        let is_restored = backup.labels.get(SOURCE_LABEL).is_some_and(|s| s == id);
        backup.claim == name && (is_later || is_restored)
    };
    (!is_bound(claim) || !history.iter().any(is_of_new_volume)).then_some(id)
}

/// The cluster of some backups, if they have only one.
fn only_cluster<'a>(backups: impl Iterator<Item = &'a Backup>) -> Result<Option<String>> {
    let mut newest = BTreeMap::<&str, u64>::new();
    for backup in backups {
        let time = newest.entry(&backup.cluster_id).or_default();
        *time = backup.snapshot_unix_ms.max(*time);
    }
    if newest.len() <= 1 {
        return Ok(newest.into_keys().next().map(str::to_owned));
    }
    let line = |(id, time)| format!("\n  {id}  last backup {}", format_time(time));
    let lines: String = newest.into_iter().map(line).collect();
    let message = "several clusters have backed up these claims; select one with --cluster:";
    Err(CliError::usage(format!("{message}{lines}")))
}

impl Plan {
    pub fn new(cluster: &Cluster<'_>, options: &Options) -> Result<Self> {
        let history: History = cluster.ashlar(&["backup", "claims"])?;
        if !history.unreadable.is_empty() && !options.ignore_unreadable {
            let errors = history.unreadable.join("; ");
            let hint = "repair or delete them, or pass --ignore-unreadable";
            let message = format!("unreadable backups may be the latest: {errors}; {hint}");
            return Err(CliError::conflict(message));
        }
        let mut plan = Self {
            classes: cluster.list(&["storageclasses"])?,
            ..Self::default()
        };
        (plan.classes).retain(|class| class.provisioner == options.driver);
        let claims = cluster.claims()?;
        plan.add_items(options, &history.backups, &claims)?;
        if !plan.items.is_empty() {
            plan.check_kubernetes(cluster);
            plan.measure(cluster)?;
            plan.check_space(cluster, options)?;
        }
        Ok(plan)
    }

    /// Chooses the backups of the claims that are missing or unfinished.
    fn add_items(
        &mut self,
        options: &Options,
        history: &[Backup],
        claims: &BTreeMap<String, PersistentVolumeClaim>,
    ) -> Result<()> {
        let mut backups = select(options, history)?;
        let unfinished: BTreeMap<_, _> = (claims.iter())
            .filter_map(|(name, claim)| Some((name, unfinished_restore(name, claim, history)?)))
            .collect();
        let existing = |backup: &Backup| claims.get(&target(options, &backup.claim));
        let begun = |backup: &Backup| unfinished.get(&target(options, &backup.claim)).copied();
        let is_foreign = |backup: &Backup| existing(backup).is_some() && begun(backup).is_none();
        let kept = backups.iter().filter(|backup| is_foreign(backup));
        let kept: BTreeSet<_> = kept.map(|backup| target(options, &backup.claim)).collect();
        for claim in &kept {
            self.notes
                .push(format!("{claim} exists, and is left alone"));
        }
        backups.retain(|backup| !is_foreign(backup));
        let wanted: BTreeSet<_> = backups.iter().map(|b| b.claim.as_str()).collect();
        let latest = backups::latest(&backups);

        // P7: a resumed restore sees the backups that its first run saw.
        let mut resumed = backups.clone();
        resumed.retain(|backup| begun(backup) == Some(backup.id.as_str()));
        let until = |b: &&Backup| annotation(existing(b)?, UNTIL_ANNOTATION)?.parse().ok();
        let until: Option<u64> = options.at.or(resumed.iter().filter_map(until).max());
        backups::retain_until(&mut backups, until.unwrap_or(u64::MAX));
        let source = match options.cluster {
            Some(id) => Some(id.to_string()),
            None if resumed.is_empty() => only_cluster(backups.iter().copied())?,
            None => only_cluster(resumed.iter().copied())?,
        };
        backups.retain(|backup| Some(&backup.cluster_id) == source.as_ref());
        if backups.is_empty() && (kept.is_empty() || !wanted.is_empty()) {
            let message = "no backup matches; see `kubectl ashlar backup claims`";
            return Err(CliError::not_found(message));
        }
        self.drop_misdated(&mut backups);
        let times = backups.iter().map(|backup| backup.snapshot_unix_ms);
        self.until_unix_ms = times.max().unwrap_or_default();

        let choice = backups::choose(&backups, options.ignore_groups);
        self.problems.extend(choice.problems);
        for claim in wanted.iter().filter(|c| !choice.backups.contains_key(*c)) {
            let note =
                format!("{claim} is not restored: it has no backup of that cluster and time");
            self.notes.push(note);
        }
        let notes = choice.notes.iter();
        (self.notes).extend(notes.map(|(claim, note)| format!("{claim} {note}")));
        let mut targets = BTreeSet::new();
        let of_source = history
            .iter()
            .filter(|b| Some(&b.cluster_id) == source.as_ref());
        let until = options.at.unwrap_or(u64::MAX);
        let of_source = Vec::from_iter(of_source.filter(|b| b.snapshot_unix_ms <= until));
        for backup in choice.backups.into_values() {
            if let Some(newest) = backups::outlived_by(backup, &of_source) {
                self.notes.push(format!(
                    "{} may be obsolete or deleted: its schedule stopped, while the cluster made \
                     backups until {}; --exclude leaves it out",
                    backup.claim,
                    format_time(newest.snapshot_unix_ms)
                ));
            }
            let item = self.item(options, backup, existing(backup));
            let newer = latest[backup.claim.as_str()].clone();
            let newer = newer.map_or_else(|candidates| candidates, |only| vec![only]);
            let is_passed_over = |other: &&Backup| {
                let mut notes = choice.notes.keys();
                other.snapshot_unix_ms != backup.snapshot_unix_ms
                    && !notes.any(|c| *c == other.claim)
            };
            self.notes
                .extend(newer.into_iter().filter(is_passed_over).map(|other| {
                    let (claim, time) = (&other.claim, format_time(other.snapshot_unix_ms));
                    format!(
                        "{claim} has a newer backup, {} of {time}, which is not used",
                        other.id
                    )
                }));
            if let Some(other) = begun(backup).filter(|id| *id != backup.id) {
                self.problems.push(format!(
                    "{} is from an unfinished restore of backup {other}; repeat the options of \
                     that restore, delete the claim, or --exclude it",
                    item.target
                ));
            }
            if !targets.insert(item.target.clone()) {
                let problem = format!("several claims are mapped to {}", item.target);
                self.problems.push(problem);
            }
            self.items.push(item);
        }
        Ok(())
    }

    /// Removes the backups that a wrong clock dates after their claim's latest, so that the times of
    /// the others can order the instants.
    fn drop_misdated(&mut self, backups: &mut Vec<&Backup>) {
        for (claim, latest) in backups::latest(backups) {
            match latest {
                Ok(latest) => backups
                    .retain(|b| b.claim != claim || b.snapshot_unix_ms <= latest.snapshot_unix_ms),
                Err(candidates) => {
                    let dated =
                        |b: &&Backup| format!("{} of {}", b.id, format_time(b.snapshot_unix_ms));
                    self.problems.push(format!(
                        "a clock was wrong, so the latest backup of {claim} is one of {}; choose \
                         with --at, or delete the others",
                        Vec::from_iter(candidates.iter().map(dated)).join(", ")
                    ));
                }
            }
        }
    }

    fn item(
        &mut self,
        options: &Options,
        backup: &Backup,
        existing: Option<&PersistentVolumeClaim>,
    ) -> Item {
        let (claim, label) = (&backup.claim, |key: &str| backup.labels.get(key).cloned());
        let is_share = label("csi.ashlar.io/shareServer").is_some();
        let class = match existing {
            Some(existing) => Ok(class_name(existing).unwrap_or_default().to_owned()),
            None => self.class(options, backup),
        };
        let class = class.unwrap_or_else(|problem| {
            self.problems.push(format!("{claim}: {problem}"));
            "?".to_owned()
        });
        let access_modes = label(labels::CLAIM_ACCESS_MODES).unwrap_or_else(|| {
            let mode = if is_share { "Many" } else { "Once" };
            format!("ReadWrite{mode}")
        });
        let volume_mode = label(labels::CLAIM_VOLUME_MODE).unwrap_or_else(|| {
            if !is_share && options.block.iter().any(|name| is_named(claim, name)) {
                return "Block".to_owned();
            }
            let note = format!("{claim} has no recorded volume mode; pass --block if it was Block");
            self.notes.extend((!is_share).then_some(note));
            "Filesystem".to_owned()
        });
        Item {
            target: target(options, claim),
            backup: backup.clone(),
            is_resumed: existing.is_some(),
            class,
            attributes_class: label(labels::CLAIM_ATTRIBUTES_CLASS),
            access_modes: access_modes.split('+').map(str::to_owned).collect(),
            volume_mode,
        }
    }

    /// The recorded class, or else the one that fits the backup's labels best.
    fn class(&mut self, options: &Options, backup: &Backup) -> std::result::Result<String, String> {
        let fits = |class: &&StorageClass| {
            (parameter(class, "encryption") == Some("luks2")) == backup.encrypted
        };
        let encryption = if backup.encrypted { "with" } else { "without" };
        let recorded = backup.labels.get(labels::CLAIM_CLASS);
        let (named, option) = match recorded {
            Some(old) => (Some(mapped(&options.map_class, old)), "--map-class"),
            None => (options.class.as_deref(), "--class"),
        };
        let mut fitting = self.classes.iter().filter(fits);
        if let Some(named) = named {
            let found = fitting.find(|&class| name(class) == named);
            return found.map(|_| named.to_owned()).ok_or_else(|| {
                format!(
                    "{} has no StorageClass {named} {encryption} encryption; create it, or name \
                     another with {option}",
                    options.driver
                )
            });
        }
        let schedule = backup.labels.get(BACKUP_LABEL);
        let cron = schedule.and_then(|schedule| schedule.split(';').next());
        let score = |class: &StorageClass| {
            let default = annotation(class, "storageclass.kubernetes.io/is-default-class");
            (
                parameter(class, "backupSchedule").map(str::trim) == cron,
                parameter(class, "pool").is_none_or(|pool| pool == backup.pool),
                default == Some("true"),
            )
        };
        let best = fitting.clone().map(score).max();
        let best: Vec<_> = fitting.filter(|c| Some(score(c)) == best).collect();
        let [class] = best[..] else {
            return Err(format!(
                "the backup records no StorageClass; name one {encryption} encryption with --class"
            ));
        };
        let note = format!("{} has no recorded class; --class overrides", backup.claim);
        self.notes.push(note);
        Ok(name(class).to_owned())
    }

    fn check_kubernetes(&mut self, cluster: &Cluster<'_>) {
        if let Err(why) = cluster.names("volumesnapshotcontents.snapshot.storage.k8s.io") {
            let hint = "install the snapshot controller, and set the chart's snapshots.enabled";
            self.problems.push(format!("{why}; {hint}"));
        }
        if self.items.iter().all(|i| i.attributes_class.is_none()) {
            return;
        }
        // Kubernetes before 1.34 lacks the kind, or has it in beta.
        let known = cluster.names("volumeattributesclasses").unwrap_or_default();
        for item in &mut self.items {
            let is_missing = |class: &mut String| !known.contains(class);
            if let Some(class) = item.attributes_class.take_if(is_missing) {
                let note = format!("{} loses its VolumeAttributesClass {class}", item.target);
                self.notes.push(note + ", which does not exist");
            }
        }
    }

    fn measure(&mut self, cluster: &Cluster<'_>) -> Result<()> {
        for items in self.items.chunks_mut(MEASURED_MAX) {
            let ids: Vec<_> = items.iter().map(|item| item.backup.id.as_str()).collect();
            let option = format!("--measure={}", ids.join(","));
            let measured: History = cluster.ashlar(&["backup", "claims", &option])?;
            for item in items {
                let same = measured.backups.iter().find(|b| b.id == item.backup.id);
                item.backup.data_bytes = same.and_then(|backup| backup.data_bytes);
            }
        }
        Ok(())
    }

    fn check_space(&mut self, cluster: &Cluster<'_>, options: &Options) -> Result<()> {
        let new = self.items.iter().filter(|item| !item.is_resumed);
        let needs = new.filter_map(|item| {
            Some(Need {
                claim: &item.target,
                class: self.classes.iter().find(|&c| name(c) == item.class)?,
                data_bytes: item.data_bytes(),
                size_bytes: item.backup.size_bytes,
            })
        });
        let verdict = space::check(cluster, &Vec::from_iter(needs), options.ignore_space)?;
        self.notes.extend(verdict.notes);
        self.problems.extend(verdict.problems);
        Ok(())
    }
}

impl Item {
    pub fn data_bytes(&self) -> u64 {
        self.backup.data_bytes.unwrap_or(self.backup.size_bytes)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header([
            "CLAIM", "ACTION", "CLASS", "MODES", "SIZE", "DATA", "TAKEN", "BACKUP",
        ]);
        for item in &self.items {
            let action = if item.is_resumed { "resume" } else { "create" };
            table.add_row([
                item.target.clone(),
                action.to_owned(),
                item.class.clone(),
                format!("{},{}", item.volume_mode, item.access_modes.join(",")),
                size::format(item.backup.size_bytes),
                size::format(item.data_bytes()),
                format_time(item.backup.snapshot_unix_ms),
                item.backup.id.clone(),
            ]);
        }
        match self.items.first() {
            Some(item) => {
                let source = &item.backup.cluster_id;
                write!(f, "Backups of cluster {source}:\n{}", table.trim_fmt())?;
            }
            None => write!(f, "There is nothing to restore.")?,
        }
        self.notes.iter().try_for_each(|note| write!(f, "\n{note}"))
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_backup_without_a_record_gets_the_class_and_modes_that_its_labels_suggest() {
        let class = |name: &str, parameters| {
            let class = json!({ "metadata": { "name": name }, "parameters": parameters });
            serde_json::from_value(class).unwrap()
        };
        let mut plan = Plan {
            classes: vec![
                class("plain", json!({})),
                class("nightly", json!({ "backupSchedule": "0 3 * * *" })),
                class("secret", json!({ "encryption": "luks2" })),
            ],
            ..Plan::default()
        };
        let options = Options::parse_from(["restore", "--all", "--block=shop/raw"]);
        let mut restored = |claim: &str, encrypted, (key, value): (&str, &str)| {
            let backup = Backup {
                claim: claim.to_owned(),
                encrypted,
                labels: [(key.to_owned(), value.to_owned())].into(),
                ..Backup::default()
            };
            let item = plan.item(&options, &backup, None);
            [item.class, item.volume_mode, item.access_modes.concat()].join(" ")
        };
        let scheduled = restored("shop/raw", false, (BACKUP_LABEL, "0 3 * * *;7;shop"));
        assert_eq!(scheduled, "nightly Block ReadWriteOnce");
        let share = restored("shop/web", true, ("csi.ashlar.io/shareServer", "auto"));
        assert_eq!(share, "secret Filesystem ReadWriteMany");
        let gone = restored("shop/old", false, (labels::CLAIM_CLASS, "gone"));
        assert_eq!(
            (&*gone, plan.problems.len()),
            ("? Filesystem ReadWriteOnce", 1)
        );
    }
}
