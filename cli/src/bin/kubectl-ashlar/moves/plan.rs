//! The plan of a command: the claims that it selects, and why some cannot move.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ashlar_cli::unstable::error::{CliError, Result};
use ashlar_platform::input::size;
use comfy_table::{Table, presets};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::Value;

use super::json::{
    annotation, capacity, claim_names, class, is_deleted, key, list, name, namespace, phase,
    request, text,
};
use super::record::{PREVIOUS, Record, Settings, Target};
use super::view::View;
use super::{Options, mover};
use crate::cluster::Cluster;
use crate::objects::is_named;
use crate::pod::NODE_PLUGIN;
use crate::{objects, space};

#[derive(Default)]
pub struct Plan {
    pub items: Vec<Item>,
    /// The mover's image.
    pub image: String,
    /// Reasons not to start.
    pub problems: Vec<String>,
    notes: Vec<String>,
}

pub struct Item {
    /// The claim's PersistentVolume, as the plan saw it.
    pub old: Value,
    pub record: Record,
    /// An earlier command has stored the record.
    pub is_resumed: bool,
    /// The class that it will have.
    to: String,
    users: Vec<String>,
}

impl Item {
    /// The temporary name and the size of a copy that has not begun.
    fn new_copy(&self) -> Option<(&str, u64)> {
        match &self.record.target {
            Target::Copy {
                name, size_bytes, ..
            } if !self.is_resumed => Some((name, *size_bytes)),
            _ => None,
        }
    }
}

impl Options {
    /// Whether the command names a claim, given the class of its volume.
    pub fn selects(&self, claim: &str, class: &str) -> bool {
        (self.names.is_empty() || self.names.iter().any(|name| is_named(claim, name)))
            && self.from_class.as_ref().is_none_or(|from| from == class)
    }
}

impl Plan {
    pub fn new(cluster: &Cluster<'_>, options: &Options, view: &View) -> Result<Self> {
        check_names(cluster, options, view)?;
        let mut plan = Self::default();
        let mut known = BTreeSet::from_iter(view.claims.iter().map(key));
        let mut unfinished = BTreeSet::new();
        for volume in &view.volumes {
            if let Some(record) = Record::of(volume)? {
                unfinished.insert(record.key());
                plan.resume(options, view, volume, record);
            }
        }
        known.extend(unfinished.iter().cloned());
        let is_unknown = |name: &&String| !known.iter().any(|claim| is_named(claim, name));
        if let Some(name) = options.names.iter().find(is_unknown) {
            let message = format!("{name} is no NAMESPACE/CLAIM, and no namespace with claims");
            return Err(CliError::not_found(message));
        }
        for claim in view.claims.iter().filter(|claim| !mover::is_mover(claim)) {
            let (key, volume) = (key(claim), view.volume_of(claim));
            let from = volume.map_or(class(claim), class);
            if options.cancel || unfinished.contains(&key) || !options.selects(&key, from) {
                continue;
            }
            if let Err(why) = plan.begin(options, view, claim) {
                match options.names.contains(&key) {
                    true => plan.problems.push(format!("{key} {why}")),
                    false => plan.notes.push(format!("{key} is left out: it {why}")),
                }
            }
        }
        if let Some(to) = &options.to {
            plan.check_target(cluster, options, view, to)?;
        }
        if options.undo {
            plan.check_companions(options, view);
        }
        Ok(plan)
    }

    fn add(&mut self, view: &View, old: &Value, record: Record, is_resumed: bool) {
        let to = match &record.target {
            Target::Copy { class, .. } => class.clone(),
            Target::Kept(kept) => Settings::of(view.volume(kept).unwrap_or(&Value::Null)).class,
        };
        let users = view.users(&record.claim).into_iter();
        self.items.push(Item {
            old: old.clone(),
            users: users.map(|pod| name(pod).to_owned()).collect(),
            record,
            is_resumed,
            to,
        });
    }

    fn resume(&mut self, options: &Options, view: &View, old: &Value, record: Record) {
        let key = record.key();
        if !options.selects(&key, &Settings::of(old).class) {
            return;
        }
        let finish = match &record.target {
            Target::Kept(_) if !options.undo => Some("--undo".to_owned()),
            Target::Copy { class, .. } if options.to.as_ref() != Some(class) => {
                Some(format!("--to {class}"))
            }
            _ => None,
        };
        let Some(finish) = finish.filter(|_| !options.cancel) else {
            return self.add(view, old, record, true);
        };
        (self.problems).push(format!(
            "{key} has an unfinished move; finish it with {finish}, or pass --cancel"
        ));
    }

    /// Adds a claim, or says why it cannot move.
    fn begin(
        &mut self,
        options: &Options,
        view: &View,
        claim: &Value,
    ) -> std::result::Result<(), String> {
        let (key, old) = (key(claim), view.volume_of(claim));
        let old = old.filter(|_| phase(claim) == "Bound" && !is_deleted(claim));
        let old = old.ok_or("is not bound, or is being deleted")?;
        let previous = annotation(old, PREVIOUS).filter(|name| !name.is_empty());
        let target = match (&options.to, previous) {
            (Some(to), _) if to == class(old) => {
                self.notes.push(format!("{key} is on {to} already"));
                return Ok(());
            }
            (None, None) => {
                self.notes.push(format!("{key} has no move to undo"));
                return Ok(());
            }
            (Some(to), _) => {
                let user = view
                    .users(claim)
                    .first()
                    .map(|pod| text(&pod["spec"]["nodeName"]));
                let id = uuid::Uuid::now_v7().simple().to_string();
                Target::Copy {
                    name: format!("ashlar-move-{}", &id[20..]),
                    class: to.clone(),
                    size_bytes: options.size.unwrap_or(capacity(old)).max(request(claim)),
                    node: user.or(options.node.as_deref()).map(str::to_owned),
                }
            }
            (None, Some(previous)) => {
                let kept = view.volume(previous);
                let kept = kept.filter(|kept| super::kept_for(kept) == Some(&key));
                let kept = kept.ok_or(format!("no longer has its old volume {previous}"))?;
                if capacity(kept) < request(claim) {
                    return Err("has outgrown its old volume; copy it back with --to".to_owned());
                }
                let time = kept["status"]["lastPhaseTransitionTime"].as_str();
                let time = time.unwrap_or("before the move");
                self.notes.push(format!(
                    "{key} returns to its data from {time}; --to copies today's instead"
                ));
                Target::Kept(previous.to_owned())
            }
        };
        check_claim(options, claim)?;
        let record = Record {
            claim: claim.clone(),
            target,
            outcome: None,
            is_accepted: false,
        };
        self.add(view, old, record, false);
        Ok(())
    }

    /// A database would find its old tables beside today's WAL.
    fn check_companions(&mut self, options: &Options, view: &View) {
        let undone = BTreeSet::from_iter(self.items.iter().map(|item| item.record.key()));
        for item in self.items.iter().filter(|item| !item.is_resumed) {
            let (claim, key) = (&item.record.claim, item.record.key());
            let companions = view.consumers(claim).into_iter().flat_map(claim_names);
            let mut companions = companions.map(|name| format!("{}/{name}", namespace(claim)));
            let other = companions.find(|other| !undone.contains(other));
            if let Some(other) = other.filter(|_| !options.names.contains(&key)) {
                self.problems.push(format!(
                    "{key} shares a pod with {other}, which would keep today's data; name the \
                     claim to undo it anyway"
                ));
            }
        }
    }

    /// A new volume that is tied to its mover's node must be where its pod can run.
    fn check_nodes(&mut self, options: &Options, target: Option<&StorageClass>) {
        let is_tied = target.is_none_or(|class| {
            let is_ours = class.provisioner == options.driver;
            class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
                && (!is_ours || objects::parameter(class, "placement") == Some("pinned"))
        });
        for item in self.items.iter().filter(|item| is_tied && !item.is_resumed) {
            let is_placed = !matches!(item.record.target, Target::Copy { node: None, .. });
            if !is_placed && item.old["spec"]["nodeAffinity"].is_null() {
                self.problems.push(format!(
                    "{} has no pod that shows where its new volume belongs; start one, or pass --node",
                    item.record.key()
                ));
            }
        }
    }

    fn check_target(
        &mut self,
        cluster: &Cluster<'_>,
        options: &Options,
        view: &View,
        to: &str,
    ) -> Result<()> {
        let classes: Vec<StorageClass> = cluster.list(&["storageclasses"])?;
        let target = classes.iter().find(|class| objects::name(*class) == to);
        // Static volumes need no StorageClass object.
        if target.is_none() && !view.volumes.iter().any(|volume| class(volume) == to) {
            let message =
                format!("there is no StorageClass {to}; see `kubectl get storageclasses`");
            return Err(CliError::not_found(message));
        }
        if self.items.is_empty() {
            return Ok(());
        }
        self.check_nodes(options, target);
        self.image = match &options.image {
            Some(image) => image.clone(),
            None => cluster.image(NODE_PLUGIN)?,
        };
        let new = self.items.iter();
        let new = Vec::from_iter(new.filter_map(|item| Some((item, item.new_copy()?))));
        let objects = new.iter().flat_map(|&(item, (name, size))| {
            let claim = &item.record.claim;
            let pod = mover::pod(claim, name, &self.image);
            [mover::claim(claim, name, to, size), pod]
        });
        if let Err(error) = cluster.send(&["create", "--dry-run=server"], &Vec::from_iter(objects))
        {
            let hint = "the mover runs as root, which the Pod Security level baseline allows";
            self.problems.push(format!("{}\n{hint}", error.message));
        }
        let keys = Vec::from_iter(new.iter().map(|(item, _)| item.record.key()));
        match target {
            _ if new.is_empty() => {}
            Some(class) if class.provisioner == options.driver => {
                let used = used_bytes(cluster, view, &keys);
                let need = |(&(_, (_, size)), claim): (&(_, (_, u64)), _)| space::Need {
                    claim: String::as_str(claim),
                    class,
                    data_bytes: used.get(claim).map_or(size, |used| size.min(*used)),
                    size_bytes: size,
                };
                let needs = Vec::from_iter(new.iter().zip(&keys).map(need));
                let verdict = space::check(cluster, &needs, options.ignore_space)?;
                self.notes.extend(verdict.notes);
                self.problems.extend(verdict.problems);
            }
            Some(class) if class.provisioner != "kubernetes.io/no-provisioner" => {}
            _ => {
                let is_free = |v: &&Value| class(v) == to && v["spec"]["claimRef"].is_null();
                let (free, needed) = (view.volumes.iter().filter(is_free).count(), new.len());
                (self.problems).extend((free < needed).then(|| {
                    format!("class {to} has {free} free PersistentVolumes, and {needed} are needed")
                }));
            }
        }
        Ok(())
    }
}

fn check_names(cluster: &Cluster<'_>, options: &Options, view: &View) -> Result<()> {
    if let Some(node) = &options.node
        && !cluster.names("nodes")?.contains(node)
    {
        return Err(CliError::not_found(format!("there is no node {node}")));
    }
    if let Some(from) = &options.from_class
        && !(view.volumes.iter()).any(|volume| Settings::of(volume).class == *from)
        && !cluster.names("storageclasses")?.contains(from)
    {
        return Err(CliError::not_found(format!(
            "there is no StorageClass {from}"
        )));
    }
    Ok(())
}

fn check_claim(options: &Options, claim: &Value) -> std::result::Result<(), &'static str> {
    let mut owners = list(&claim["metadata"]["ownerReferences"]).iter();
    let names_volume = annotation(claim, "pv.kubernetes.io/bound-by-controller").is_none();
    if claim["metadata"]["labels"]["app.kubernetes.io/name"] == "ashlar" {
        Err("belongs to Ashlar itself")
    } else if claim["spec"]["volumeMode"] == "Block" {
        Err("is a block volume; use `ashlar volume import` or `export`")
    } else if owners.any(|owner| owner["kind"] == "Pod") {
        Err("is ephemeral; change the class in its pod's template")
    } else if !text(&claim["spec"]["volumeAttributesClassName"]).is_empty() {
        Err("has a VolumeAttributesClass, which only its driver understands")
    } else if names_volume && !options.ignore_volume_name {
        Err("names its volume; remove volumeName from its manifest, and pass --ignore-volume-name")
    } else {
        Ok(())
    }
}

/// The used bytes of the claims that are mounted, as far as their kubelets tell.
fn used_bytes(cluster: &Cluster<'_>, view: &View, claims: &[String]) -> BTreeMap<String, u64> {
    let claims = claims.iter().filter_map(|key| view.claim(key));
    let users = claims.flat_map(|claim| view.users(claim));
    let mut used = BTreeMap::new();
    for node in BTreeSet::from_iter(users.map(|pod| text(&pod["spec"]["nodeName"]))) {
        let summary = cluster.raw(&format!("/api/v1/nodes/{node}/proxy/stats/summary"));
        let summary = summary.unwrap_or_default();
        for volume in list(&summary["pods"])
            .iter()
            .flat_map(|p| list(&p["volume"]))
        {
            let claim = &volume["pvcRef"];
            let key = format!("{}/{}", text(&claim["namespace"]), text(&claim["name"]));
            used.extend(volume["usedBytes"].as_u64().map(|bytes| (key, bytes)));
        }
    }
    used
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(["CLAIM", "ACTION", "FROM", "TO", "SIZE", "PODS"]);
        for item in &self.items {
            let (action, size) = match &item.record.target {
                Target::Copy { size_bytes, .. } => ("copy", size::format(*size_bytes)),
                Target::Kept(_) => ("undo", "-".to_owned()),
            };
            let action = if item.is_resumed {
                "unfinished"
            } else {
                action
            };
            table.add_row([
                item.record.key(),
                action.to_owned(),
                Settings::of(&item.old).class,
                item.to.clone(),
                size,
                item.users.join(","),
            ]);
        }
        match self.items.is_empty() {
            true => write!(f, "There is nothing to move.")?,
            false => write!(f, "{}", table.trim_fmt())?,
        }
        self.notes.iter().try_for_each(|note| write!(f, "\n{note}"))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::super::record::HELD;
    use super::*;

    fn options(line: &str) -> Options {
        Options::parse_from(line.split(' '))
    }

    /// A pod with the claims `data`, which has moved, and `wal`.
    fn shop() -> View {
        let claim = |name: &str| {
            let annotations = json!({ "pv.kubernetes.io/bound-by-controller": "yes" });
            json!({
                "metadata": { "namespace": "shop", "name": name, "annotations": annotations },
                "spec": { "volumeName": name },
                "status": { "phase": "Bound" },
            })
        };
        let volume = |name: &str, annotations: Value| json!({ "metadata": { "name": name, "annotations": annotations }, "status": { "phase": "Released" } });
        let kept = json!({ HELD: "", super::super::KEPT_ANNOTATION: "shop/data" });
        let volumes =
            ["data", "wal"].map(|name| json!({ "persistentVolumeClaim": { "claimName": name } }));
        View {
            volumes: vec![
                volume("data", json!({ PREVIOUS: "old" })),
                volume("wal", json!({})),
                volume("old", kept),
            ],
            claims: vec![claim("data"), claim("wal")],
            pods: vec![
                json!({ "metadata": { "namespace": "shop" }, "spec": { "volumes": volumes } }),
            ],
        }
    }

    fn begun(options: &Options, view: &View) -> Plan {
        let mut plan = Plan::default();
        assert_eq!(plan.begin(options, view, &view.claims[0]), Ok(()));
        plan
    }

    #[test]
    fn only_a_named_claim_is_undone_without_its_pods_other_claims() {
        for (line, problems) in [("move shop --undo", 1), ("move shop/data --undo", 0)] {
            let mut plan = begun(&options(line), &shop());
            plan.check_companions(&options(line), &shop());
            assert_eq!((plan.items.len(), plan.problems.len()), (1, problems));
        }
    }

    #[test]
    fn a_local_volume_for_a_stopped_workload_needs_a_node() {
        for (line, problems) in [("move shop --to a", 1), ("move shop --to a --node n", 0)] {
            let mut plan = begun(&options(line), &shop());
            plan.check_nodes(&options(line), None);
            assert_eq!(plan.problems.len(), problems);
        }
    }

    #[test]
    fn the_claim_of_a_metadata_member_stays() {
        let (mut claim, options) = (shop().claims.remove(0), options("move shop --to ashlar"));
        assert_eq!(check_claim(&options, &claim), Ok(()));
        claim["metadata"]["labels"] = json!({ "app.kubernetes.io/name": "ashlar" });
        assert!(check_claim(&options, &claim).is_err());
    }
}
