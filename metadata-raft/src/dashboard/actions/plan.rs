//! The plan of an action: its command, what it destroys, and whether Kubernetes owns the setting.
//!
//! Invariants:
//! - A plan is made from the cluster's views, never from what the page says about them.
//! - A command that destroys data names its volume and snapshot by id, so the confirmation does not
//!   pass to a new one of the same name.

use ashlar_platform::grpc::Caller;
use ashlar_proto::rpc::metadata as pb;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::forms::{Action, Form, Values, command_line};
use super::kubectl;
use crate::dashboard::{Source, view};

#[derive(Serialize)]
pub(super) struct Plan {
    #[serde(skip)]
    pub form: &'static Form,
    #[serde(skip)]
    pub arguments: Vec<String>,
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

/// The part of `v1/volume` that plans use.
#[derive(Deserialize)]
struct Volume {
    id: String,
    name: String,
    kind: String,
    claim: Option<String>,
    replicas: Vec<view::Replica>,
    snapshots: Vec<Named>,
}

#[derive(Deserialize)]
struct Named {
    id: String,
    name: String,
}

/// The cluster's views, as a caller may see them.
pub(super) struct Views<'a>(pub &'a Source, pub Caller);

impl Views<'_> {
    async fn get<T: DeserializeOwned>(&self, path: &str, query: String) -> Result<T, Status> {
        let path = format!("v1/{path}");
        let view = (self.0)(self.1.clone(), pb::GetViewRequest { path, query }).await?;
        serde_json::from_slice(&view.json)
            .map_err(|error| Status::internal(format!("cannot read the leader's view: {error}")))
    }

    async fn volume(&self, name: &str) -> Result<Volume, Status> {
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair("volume", name)
            .finish();
        self.get("volume", query).await
    }

    async fn schedule(&self, name: &str) -> Result<view::Schedule, Status> {
        let all: view::Schedules = self.get("schedules", String::new()).await?;
        let found = all.schedules.into_iter().find(|s| s.name == name);
        found.ok_or_else(|| Status::not_found(format!("schedule {name:?} does not exist")))
    }
}

impl Plan {
    pub async fn make(views: &Views<'_>, action: &str, given: &Values) -> Result<Self, Status> {
        let form = Form::named(action)?;
        let mut values = form.check(given)?;
        let mut plan = Self {
            form,
            arguments: Vec::new(),
            command: String::new(),
            destroys: None,
            kubectl: None,
            note: None,
        };
        if let Some(name) = values.get("volume") {
            let volume = views.volume(name).await?;
            plan.judge_volume(&volume, &values)?;
            // The CLI takes a name that looks like an id for one.
            let is_like_id = uuid::Uuid::parse_str(&volume.name).is_ok();
            let is_bound = is_like_id || plan.destroys.is_some();
            let name = if is_bound { volume.id } else { volume.name };
            values.insert("volume".to_owned(), name);
            if let Some(snapshot) = values.get_mut("snapshot")
                && let Some(found) = volume.snapshots.iter().find(|s| s.name == *snapshot)
            {
                snapshot.clone_from(&found.id);
            }
        }
        if let Some(name) = values.get("schedule") {
            plan.judge_schedule(&views.schedule(name).await?, &values);
        }
        if let (Action::TrashRestore, Some(id)) = (form.action, values.get("id")) {
            let volume = views.volume(id).await?;
            let name = values.get("name").unwrap_or(&volume.name);
            plan.note = volume.claim.map(|claim| kubectl::bind(name, &claim));
        }
        if let (Some(_), Some(path), Some(node)) =
            (values.get("format"), values.get("path"), values.get("node"))
        {
            plan.destroy(
                path,
                format!(
                    "This formats {path} on node {node}. A disk that contains data is refused."
                ),
            );
        }
        plan.arguments = form.arguments(&values);
        plan.command = command_line("ashlar", &plan.arguments);
        Ok(plan)
    }

    fn destroy(&mut self, name: &str, what: String) {
        let name = name.to_owned();
        self.destroys = Some(Loss { what, name });
    }

    fn judge_volume(&mut self, volume: &Volume, values: &Values) -> Result<(), Status> {
        let (action, name) = (self.form.action, &volume.name);
        // Its name may belong to another volume by now.
        if matches!(volume.kind.as_str(), "trashed" | "deleted") {
            return Err(Status::failed_precondition(format!(
                "volume {name} is {}",
                volume.kind
            )));
        }
        let value = |field: &str| values.get(field).map_or("", String::as_str);
        let overwrites = |source: &str| {
            format!(
                "This overwrites volume {name} with {source} {}. Its current contents are lost, \
                 unless a snapshot or backup has them.",
                value(source)
            )
        };
        // A striped volume has more disks than replicas, so this may ask without need.
        let may_drop = value("replicas")
            .parse()
            .is_ok_and(|count: usize| count < volume.replicas.len());
        match action {
            Action::Revert => self.destroy(name, overwrites("snapshot")),
            Action::RestoreInto => self.destroy(name, overwrites("backup")),
            Action::Replicas if may_drop => {
                let count = value("replicas");
                self.destroy(name, format!("This keeps {count} of the replicas of volume {name}, and deletes any others after a scrub."));
            }
            _ => {}
        }
        let Some(claim) = &volume.claim else {
            return Ok(());
        };
        let owns = format!("Kubernetes owns this setting of the claim {claim}.");
        match action {
            Action::Expand => {
                self.kubectl = Some(kubectl::expand(claim, value("size"))?);
                self.note = Some(owns);
            }
            Action::Replicas | Action::Limits => {
                self.kubectl = Some(kubectl::modify(claim, values)?);
                self.note = Some(format!(
                    "{owns} Before Kubernetes 1.34, use `ashlar volume set`."
                ));
            }
            Action::Revert | Action::RestoreInto => {
                self.note = Some(format!("Stop the pods that use the claim {claim} first."));
            }
            Action::Clone => {
                let namespace = claim.split('/').next().unwrap_or_default();
                let name = value("name");
                self.note = Some(kubectl::bind(name, &format!("{namespace}/{name}")));
            }
            _ => {}
        }
        Ok(())
    }

    fn judge_schedule(&mut self, schedule: &view::Schedule, values: &Values) {
        let (action, name) = (self.form.action, &schedule.name);
        let kept = if schedule.backup_to.is_some() {
            "backups"
        } else {
            "snapshots"
        };
        let keep = values.get("keep").and_then(|keep| keep.parse::<u32>().ok());
        if action == Action::ScheduleDelete {
            self.destroy(name, format!("This deletes schedule {name}, so it makes no more {kept}. Existing ones are kept."));
        } else if let Some(keep) = keep.filter(|keep| *keep < schedule.keep) {
            self.destroy(name, format!("The next run deletes all but the newest {keep} {kept} of each volume of schedule {name}."));
        }
        let is_edit = matches!(action, Action::ScheduleUpdate | Action::ScheduleDelete);
        if is_edit && let Some(command) = kubectl::class_schedules(schedule) {
            (self.kubectl, self.destroys) = (Some(command), None);
            self.note = Some(
                "A StorageClass defines this schedule, and this command shows which. Recreate the \
                 class to change the schedule of new claims."
                    .to_owned(),
            );
        }
    }
}
