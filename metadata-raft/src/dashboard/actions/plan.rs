//! The plan of an action: its command, what it destroys, and whether Kubernetes owns the setting.
//!
//! Invariants:
//! - A plan is made from the cluster's views, never from what the page says about them.
//! - A command names existing objects by id, so it never acts on a new one of the same name. Only
//!   schedules are named, after their id was checked.

use ashlar_proto::backup_request::MARKER;
use serde::Serialize;
use tonic::Status;

use super::forms::{Action, Form, Values, command_line};
use super::kubectl;
use super::subjects::{Backup, Snapshot, Subjects, Trashed, Views, Volume, time};
use crate::dashboard::view;

/// The label of everything that the CSI driver creates.
const CSI_NAME: &str = "csi.ashlar.io/name";
const MAY_BE_OWNED: &str = "A VolumeSnapshot may own it. If so, delete that instead.";
/// Volumes that the text of a purge names.
const NAMED_MAX: usize = 10;

#[derive(Serialize)]
pub(super) struct Plan {
    #[serde(skip)]
    pub form: &'static Form,
    #[serde(skip)]
    pub arguments: Vec<String>,
    /// The arguments of a command that stops what the first one started in the cluster.
    #[serde(skip)]
    pub stop: Option<Vec<String>>,
    /// See [`Subjects::state`].
    #[serde(skip)]
    state: Values,
    /// `arguments` for a shell.
    pub command: String,
    pub destroys: Option<Loss>,
    /// The commands that replace `command`, because Kubernetes owns the setting.
    pub kubectl: Option<String>,
    pub note: Option<String>,
}

#[derive(Serialize)]
pub(super) struct Loss {
    pub what: String,
    /// The name that confirms it.
    pub name: String,
}

impl Plan {
    pub async fn make(views: &Views<'_>, action: &str, given: &Values) -> Result<Self, Status> {
        let form = Form::named(action)?;
        let mut values = form.check(given)?;
        form.require(&values)?;
        let subjects = Subjects::bind(views, form.action, &mut values).await?;
        let mut arguments = form.arguments(&values);
        if form.action == Action::TrashEmpty {
            arguments.extend(subjects.trashed.iter().map(|volume| volume.id.clone()));
        }
        let mut plan = Self {
            form,
            stop: stop(form.action, &subjects),
            state: subjects.state(form.action),
            command: command_line("ashlar", &arguments),
            arguments,
            destroys: None,
            kubectl: None,
            note: None,
        };
        if let Some(volume) = &subjects.volume {
            plan.judge_volume(volume, subjects.snapshot.as_ref(), &values);
        }
        if let Some(volume) = &subjects.volume
            && let Some(claim) = &volume.claim
        {
            plan.judge_claim(volume, claim, &values)?;
        }
        if let Some(schedule) = &subjects.schedule {
            plan.judge_schedule(schedule, subjects.keep_for.as_deref(), &values);
        }
        if let (Action::SnapshotDelete, Some(snapshot)) = (form.action, &subjects.snapshot) {
            plan.judge_snapshot(snapshot);
        }
        if let (Action::BackupDelete, Some(id)) = (form.action, values.get("backup")) {
            plan.judge_backup(id, subjects.backup.as_ref());
        }
        if form.action == Action::TrashEmpty {
            plan.judge_trash(&subjects.trashed)?;
        }
        if let (Some(_), Some(path), Some(node)) =
            (values.get("format"), values.get("path"), &subjects.node)
        {
            let node = &node.name;
            let what = format!(
                "This formats {path} on node {node}. A disk that contains data is refused."
            );
            plan.destroy(path, what);
        }
        if plan.kubectl.is_some() {
            plan.destroys = None;
        }
        Ok(plan)
    }

    /// Describes a setting that is no longer as the form saw it.
    pub fn change_since(&self, seen: &Values) -> Option<String> {
        seen.iter().find_map(|(key, then)| {
            let now = self.state.get(key).map_or("unknown", String::as_str);
            (now != then).then(|| format!("{key} changed from {then} to {now}"))
        })
    }

    fn destroy(&mut self, name: &str, what: String) {
        let name = name.to_owned();
        self.destroys = Some(Loss { what, name });
    }

    fn judge_volume(&mut self, volume: &Volume, snapshot: Option<&Snapshot>, values: &Values) {
        let name = &volume.name;
        let value = |field: &str| values.get(field).map_or("", String::as_str);
        let overwrites = |kind: &str, source: &str| {
            format!(
                "This overwrites volume {name} with {kind} {source}. Its current contents are \
                 lost, unless a snapshot or backup has them."
            )
        };
        let settings = volume.settings.as_ref();
        // A striped volume has more disks than replicas, so an older leader may ask without need.
        let replicas = settings.map_or(volume.replicas.len(), |s| s.replicas.into());
        let drops = value("replicas").parse().is_ok_and(|n: usize| n < replicas);
        let kept = match volume.snapshots.len() {
            0 => "",
            _ => " Its snapshots are kept, and so is their space.",
        };
        let what = match self.form.action {
            Action::Revert => overwrites("snapshot", snapshot.map_or("", |s| &s.name)),
            Action::RestoreInto => overwrites("backup", value("backup")),
            Action::Replicas if drops => format!(
                "This keeps {} of the replicas of volume {name}, and deletes any others after a \
                 scrub.",
                value("replicas")
            ),
            Action::VolumeDelete if settings.is_some_and(|s| s.trash_retention_seconds > 0) => {
                format!(
                    "This moves volume {name} to the trash. It uses its space until it expires or \
                     is purged, and then its data is lost.{kept}"
                )
            }
            Action::VolumeDelete | Action::TrashPurge => {
                format!("This deletes volume {name} and its data permanently.{kept}")
            }
            _ => return,
        };
        self.destroy(name, what);
    }

    fn judge_claim(&mut self, volume: &Volume, claim: &str, values: &Values) -> Result<(), Status> {
        let value = |field: &str| values.get(field).map_or("", String::as_str);
        let owns = format!("Kubernetes owns this setting of the claim {claim}.");
        self.note = Some(match self.form.action {
            Action::Expand => {
                self.kubectl = Some(kubectl::expand(claim, value("size"))?);
                owns
            }
            Action::Replicas | Action::Limits => {
                self.kubectl = Some(kubectl::modify(claim, values)?);
                format!("{owns} Before Kubernetes 1.34, use `ashlar volume set`.")
            }
            Action::VolumeDelete => {
                self.kubectl = Some(kubectl::delete_claim(claim, &volume.id));
                format!(
                    "Kubernetes owns this volume. This command deletes the claim {claim} if it \
                     still has the volume, and with it the data, unless the reclaim policy is \
                     Retain. If the claim is gone, run `ashlar volume delete {}`.",
                    volume.id
                )
            }
            Action::Revert | Action::RestoreInto => {
                format!("Stop the pods that use the claim {claim} first.")
            }
            Action::Clone => {
                let namespace = claim.split('/').next().unwrap_or_default();
                let name = value("name");
                kubectl::bind(name, &format!("{namespace}/{name}"))
            }
            Action::TrashRestore => {
                kubectl::bind(values.get("name").unwrap_or(&volume.name), claim)
            }
            _ => return Ok(()),
        });
        Ok(())
    }

    fn judge_snapshot(&mut self, snapshot: &Snapshot) {
        let (id, name, volume) = (&snapshot.id, &snapshot.name, &snapshot.volume);
        let mut what = format!("This deletes snapshot {name} of volume {volume} permanently.");
        if let Some(group) = &snapshot.group {
            what += &format!(" The group {group} then lacks this volume.");
        }
        self.destroy(name, what);
        let Some(labels) = &snapshot.labels else {
            self.note = Some(MAY_BE_OWNED.to_owned());
            return;
        };
        if labels.contains_key(CSI_NAME) {
            self.leave_to_volume_snapshot(id, &format!("snapshot delete {id}"));
        } else if snapshot.clones > 0 {
            let note = "Clones use it, so it frees no space until they are deleted or flattened.";
            self.note = Some(note.to_owned());
        }
    }

    fn judge_backup(&mut self, id: &str, listed: Option<&Backup>) {
        self.note = Some("Other backups stay complete. `ashlar backup gc` frees the space.".into());
        let Some(backup) = listed else {
            self.note = Some(MAY_BE_OWNED.to_owned());
            return self.destroy(id, format!("This deletes backup {id} permanently."));
        };
        let (volume, taken) = (&backup.volume, time(backup.snapshot_unix_ms));
        let what = format!("This deletes the backup of volume {volume} from {taken} permanently.");
        self.destroy(volume, what);
        if backup.schedule.as_deref() == Some(MARKER) {
            let delete = format!("backup delete {}", backup.id);
            self.leave_to_volume_snapshot(&backup.snapshot_id, &delete);
        }
    }

    fn leave_to_volume_snapshot(&mut self, snapshot_id: &str, otherwise: &str) {
        self.kubectl = Some(kubectl::find_volume_snapshot(snapshot_id));
        self.note = Some(format!(
            "Kubernetes owns it. Delete the VolumeSnapshot that this command finds. If there is \
             none, run `ashlar {otherwise}`."
        ));
    }

    fn judge_trash(&mut self, volumes: &[Trashed]) -> Result<(), Status> {
        if volumes.is_empty() {
            return Err(Status::failed_precondition("the trash is empty"));
        }
        let named = volumes.iter().take(NAMED_MAX);
        let named = named.map(|volume| volume.claim.as_deref().unwrap_or(&volume.name));
        let mut names = Vec::from_iter(named).join(", ");
        if volumes.len() > NAMED_MAX {
            names += &format!(" and {} more", volumes.len() - NAMED_MAX);
        }
        let what = format!(
            "This permanently deletes the data of these volumes in the trash: {names}. Their \
             snapshots are kept."
        );
        self.destroy("trash", what);
        Ok(())
    }

    fn judge_schedule(&mut self, schedule: &view::Schedule, ages: Option<&str>, values: &Values) {
        let (action, name) = (self.form.action, &schedule.name);
        let kept = if schedule.backup_to.is_some() {
            "backups"
        } else {
            "snapshots"
        };
        let keep = values.get("keep").and_then(|keep| keep.parse::<u32>().ok());
        let new_ages = values.get("keep-for").map(String::as_str);
        if action == Action::ScheduleDelete {
            self.destroy(name, format!("This deletes schedule {name}, so it makes no more {kept}. Existing ones are kept."));
        } else if keep.is_some_and(|keep| keep < schedule.keep)
            || (ages.is_some() && new_ages.is_some() && new_ages != ages)
        {
            let keep = keep.unwrap_or(schedule.keep);
            let ages = new_ages.or(ages).filter(|ages| *ages != "none");
            let more = ages.map_or(String::new(), |ages| format!(", and those for {ages}"));
            self.destroy(name, format!("The next run deletes all but the newest {keep} {kept} of each volume of schedule {name}{more}."));
        }
        let is_edit = matches!(action, Action::ScheduleUpdate | Action::ScheduleDelete);
        if is_edit && let Some(command) = kubectl::class_schedules(schedule) {
            self.kubectl = Some(command);
            self.note = Some(
                "A StorageClass or VolumeAttributesClass defines this schedule, and this command \
                 lists the former. Give a claim another VolumeAttributesClass to change it."
                    .to_owned(),
            );
        }
    }
}

/// The command that ends a drain or scrub, which would go on without the command that waits for it.
/// A drain that ran before the task stays.
fn stop(action: Action, subjects: &Subjects) -> Option<Vec<String>> {
    let back = match subjects.service() {
        Some("in_use") => Some("uncordon"),
        Some("cordoned") => Some("cordon"),
        _ => None,
    };
    let words = match action {
        Action::NodeDrain => ["node", back?, &subjects.node.as_ref()?.id],
        Action::DiskEvacuate => ["disk", back?, &subjects.disk.as_ref()?.id],
        Action::Scrub => ["scrub", "stop", &subjects.volume.as_ref()?.id],
        _ => return None,
    };
    Some(words.map(str::to_owned).into())
}
