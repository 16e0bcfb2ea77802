//! The objects that a form names, as the cluster's views show them now.
//!
//! Invariant: a lookup by id never finds another object with the same name.

use std::collections::BTreeMap;

use ashlar_platform::grpc::Caller;
use ashlar_platform::input::size::quantity;
use ashlar_proto::limits::Limits;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::weight::Weight;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tonic::Status;

use super::forms::{Action, Values};
use crate::dashboard::{Source, view};

/// The part of `v1/volume` that plans use. An older leader omits the options.
#[derive(Deserialize)]
pub(super) struct Volume {
    pub id: String,
    pub name: String,
    pub kind: String,
    pub claim: Option<String>,
    labels: BTreeMap<String, String>,
    pub replicas: Vec<view::Replica>,
    pub snapshots: Vec<Snapshot>,
    pub settings: Option<Settings>,
}

#[derive(Deserialize)]
pub(super) struct Settings {
    pub replicas: u8,
    min_replicas: u8,
    limits: Limits,
    pub trash_retention_seconds: u64,
}

#[derive(Clone, Deserialize)]
pub(super) struct Snapshot {
    pub id: String,
    pub name: String,
    pub volume: String,
    pub group: Option<String>,
    state: String,
    #[serde(default)]
    pub clones: u64,
    /// An older leader omits them.
    pub labels: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
pub(super) struct Backup {
    pub id: String,
    pub volume: String,
    #[serde(default)]
    pub snapshot_id: String,
    pub snapshot_unix_ms: u64,
    pub schedule: Option<String>,
}

#[derive(Deserialize)]
struct Schedule {
    id: Option<String>,
    keep_for: Option<String>,
    #[serde(flatten)]
    schedule: view::Schedule,
}

#[derive(Deserialize)]
pub(super) struct Trashed {
    pub id: String,
    pub name: String,
    pub claim: Option<String>,
    deleted_unix_ms: u64,
}

/// The cluster's views, as a caller may see them.
pub(super) struct Views<'a>(pub &'a Source, pub Caller);

impl Views<'_> {
    async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<T, Status> {
        let path = format!("v1/{path}");
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(query)
            .finish();
        let view = (self.0)(self.1.clone(), pb::GetViewRequest { path, query }).await?;
        serde_json::from_slice(&view.json).map_err(unreadable)
    }

    /// The list that a view has under `key`.
    async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
        key: &str,
    ) -> Result<Vec<T>, Status> {
        let mut view: BTreeMap<String, serde_json::Value> = self.get(path, query).await?;
        serde_json::from_value(view.remove(key).unwrap_or_default()).map_err(unreadable)
    }

    async fn snapshot(&self, text: &str) -> Result<Snapshot, Status> {
        // An older leader does not filter by id.
        for filter in [text, ""] {
            let query = [("filter", filter)];
            let all = self.list("snapshots", &query, "snapshots").await?;
            if let Some(found) = find_snapshot(&all, text) {
                return Ok(found);
            }
        }
        Err(missing("snapshot", text))
    }
}

fn unreadable(error: serde_json::Error) -> Status {
    Status::internal(format!("cannot read the leader's view: {error}"))
}

fn missing(kind: &str, text: &str) -> Status {
    Status::not_found(format!(
        "{kind} {text:?} does not exist; it may have been deleted since the page showed it"
    ))
}

/// A deleted snapshot stays listed until its replicas have dropped it, and its name is free.
fn find_snapshot(all: &[Snapshot], text: &str) -> Option<Snapshot> {
    let existing = || all.iter().filter(|snapshot| snapshot.state != "deleting");
    let by_id = existing().find(|snapshot| snapshot.id == text);
    let by_name = || existing().find(|snapshot| snapshot.name == text);
    by_id.or_else(by_name).cloned()
}

/// What the fields of one form name.
#[derive(Default)]
pub(super) struct Subjects {
    pub volume: Option<Volume>,
    pub snapshot: Option<Snapshot>,
    /// Known only if the default repository lists it.
    pub backup: Option<Backup>,
    pub schedule: Option<view::Schedule>,
    /// The schedule's retention by age, if it has one.
    pub keep_for: Option<String>,
    pub node: Option<view::Node>,
    pub disk: Option<view::Disk>,
    /// The most recently deleted first.
    pub trashed: Vec<Trashed>,
}

impl Subjects {
    /// Looks the objects up, and puts their ids into `values`. The CLI takes only a schedule's name.
    pub async fn bind(
        views: &Views<'_>,
        action: Action,
        values: &mut Values,
    ) -> Result<Self, Status> {
        let mut this = Self::default();
        if let Some(text) = values.get_mut("volume") {
            let volume: Volume = views.get("volume", &[("volume", text)]).await?;
            if matches!(volume.kind.as_str(), "trashed" | "deleted") {
                let why = format!("volume {} is {}", volume.name, volume.kind);
                return Err(Status::failed_precondition(why));
            }
            text.clone_from(&volume.id);
            this.volume = Some(volume);
        }
        if let Some(text) = values.get_mut("snapshot") {
            let snapshot = match &this.volume {
                Some(volume) => find_snapshot(&volume.snapshots, text)
                    .ok_or_else(|| missing("snapshot", text))?,
                None => views.snapshot(text).await?,
            };
            text.clone_from(&snapshot.id);
            this.snapshot = Some(snapshot);
        }
        if let (Action::BackupDelete, Some(text)) = (action, values.get("backup")) {
            // A cluster may have no default repository, or not have listed it yet.
            let all: Result<Vec<Backup>, _> = views.list("backups", &[], "backups").await;
            let mut all = all.unwrap_or_default();
            all.retain(|backup| backup.id.starts_with(text));
            this.backup = all.pop().filter(|_| all.is_empty());
        }
        if let Some(text) = values.get_mut("schedule") {
            let all: Vec<Schedule> = views.list("schedules", &[], "schedules").await?;
            let is_named = |s: &Schedule| s.id.as_ref() == Some(text) || s.schedule.name == *text;
            let found = all.into_iter().find(is_named);
            let found = found.ok_or_else(|| missing("schedule", text))?;
            text.clone_from(&found.schedule.name);
            (this.schedule, this.keep_for) = (Some(found.schedule), found.keep_for);
        }
        if let Some(text) = values.get_mut("node") {
            let all: Vec<view::Node> = views.list("nodes", &[], "nodes").await?;
            let found = all.into_iter().find(|n| n.id == *text || n.name == *text);
            let node = found.ok_or_else(|| missing("node", text))?;
            text.clone_from(&node.id);
            this.node = Some(node);
        }
        if let Some(text) = values.get("disk") {
            let all: Vec<view::Node> = views.list("nodes", &[], "nodes").await?;
            let mut disks = all.into_iter().flat_map(|node| node.disks);
            let found = disks.find(|disk| disk.id == *text);
            this.disk = Some(found.ok_or_else(|| missing("disk", text))?);
        }
        if action == Action::TrashEmpty || values.contains_key("id") {
            this.trashed = views.list("trash", &[], "volumes").await?;
        }
        if let Some(text) = values.get_mut("id") {
            // The view of the trash has only the newest.
            let volume: Volume = views.get("volume", &[("volume", text)]).await?;
            if volume.kind != "trashed" {
                let why = format!("volume {} is not in the trash", volume.name);
                return Err(Status::failed_precondition(why));
            }
            text.clone_from(&volume.id);
            this.trashed.retain(|trashed| trashed.id == volume.id);
            this.volume = Some(volume);
        }
        Ok(this)
    }

    /// `in_use`, `cordoned` or `draining`, of the node or disk.
    pub fn service(&self) -> Option<&str> {
        let node = self.node.as_ref().map(|node| node.service.as_str());
        node.or(self.disk.as_ref().map(|disk| disk.service.as_str()))
    }

    /// The settings that an action overwrites or relies on. A key that names a field of the form
    /// holds its current value.
    pub fn state(&self, action: Action) -> Values {
        let mut state = Values::new();
        let mut put = |key: &str, value: String| drop(state.insert(key.to_owned(), value));
        if let Some(volume) = &self.volume
            && let Some(settings) = &volume.settings
        {
            let limit = |value: u64, text: String| if value > 0 { text } else { "none".into() };
            let iops = |value: u64| limit(value, value.to_string());
            let rate = |value: u64| limit(value, format!("{}B/s", quantity(value)));
            match action {
                Action::Replicas => {
                    put("replicas", settings.replicas.to_string());
                    put("minimum for writes", settings.min_replicas.to_string());
                }
                Action::Limits => {
                    let limits = &settings.limits;
                    put("read-iops", iops(limits.read_iops));
                    put("write-iops", iops(limits.write_iops));
                    put("read-bandwidth", rate(limits.read_bytes_per_second));
                    put("write-bandwidth", rate(limits.write_bytes_per_second));
                    let weight = Weight::of_label(volume.labels.get(Weight::LABEL));
                    put("weight", weight.to_string());
                }
                Action::VolumeDelete => {
                    let is_on = settings.trash_retention_seconds > 0;
                    put("trash", if is_on { "on" } else { "off" }.to_owned());
                }
                _ => {}
            }
        }
        if let Some(schedule) = &self.schedule {
            if matches!(action, Action::ScheduleUpdate | Action::ScheduleDelete) {
                put("cron", schedule.cron.clone());
                put("keep", schedule.keep.to_string());
                put(
                    "keep-for",
                    self.keep_for.as_deref().unwrap_or("none").into(),
                );
                let labels = schedule.labels.iter().map(|(k, v)| format!("{k}={v}"));
                let selected = Vec::from_iter(schedule.volume.iter().cloned().chain(labels));
                put("selection", selected.join(","));
            } else {
                let state = if schedule.paused { "paused" } else { "active" };
                put("state", state.to_owned());
            }
        }
        if let Some(service) = self.service().filter(|_| action != Action::DiskAdd) {
            put("state", service.replace('_', " "));
        }
        // A volume that was restored and deleted again may have newer data.
        if let Some(last) = self.trashed.first() {
            put("last deletion", time(last.deleted_unix_ms));
        }
        state
    }
}

/// A time in UTC.
pub(super) fn time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok();
    let time = time.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| unix_ms.to_string(), |time| format!("{time:.0}"))
}
