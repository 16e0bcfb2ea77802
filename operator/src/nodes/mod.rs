//! Nodes: joins what Kubernetes and the metadata cluster know of each, and acts on it.

mod conditions;
mod departure;
mod file_system;
mod guard;
pub mod host_disk;
mod resource;
mod waiting;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use ashlar_kube::objects::{is_deleting, name_of, node_is_ready, node_of};
use ashlar_kube::{Cache, Object};
use ashlar_proto::rpc::metadata::{self as pb, Departure};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::json;
use tonic::Code;

use self::departure::{Facts, Step};
use self::guard::{Guard, NotCreated, Stance};
use self::waiting::Announcer;
use crate::context::{COMPONENT, Context, age_seconds, annotation, label};
use crate::members::plan::{Home, Member};
use crate::members::survey::Survey;
use crate::resources::StorageNode;
use crate::rounds::{Errors, repeat};
use crate::scheduling::is_cordoned;
use crate::{FAST, SLOW};

/// Everything that is known of one node name.
struct Sighting<'a> {
    name: &'a str,
    node: Option<&'a Node>,
    resource: Option<&'a StorageNode>,
    storage: Option<&'a Pod>,
    client: Option<&'a Pod>,
    guard: Guard,
    /// Why its guard could not be created.
    guard_problem: Option<String>,
    members: Vec<&'a Member>,
    /// Whether the metadata cluster has responded. The next three fields are empty otherwise.
    is_known: bool,
    registered: Option<&'a pb::Node>,
    disks: Vec<&'a pb::Disk>,
    departure: Departure,
    /// Why its disk file could not be created.
    file_problem: Option<&'a str>,
    /// Why its drain waits.
    waits_for: Option<String>,
}

impl Sighting<'_> {
    /// Whether it is or was a Kubernetes node. Machines outside may belong to the cluster too.
    fn is_in_kubernetes(&self) -> bool {
        self.node.is_some()
            || self.departure != Departure::None
            || self
                .resource
                .is_some_and(|resource| resource.status().in_kubernetes)
    }

    fn needs_guard(&self, cx: &Context) -> bool {
        let is_guarded = !self.is_known && !self.guard.is_absent();
        let holds_member = self.members.iter().any(|m| matches!(m.home, Home::Node(_)));
        let stores = self.storage.is_some() || !self.disks.is_empty() || holds_member;
        cx.config.guard_pod.is_some() && (stores || is_guarded)
    }

    /// Whether a drain could take this node away at any moment without asking.
    fn is_exposed(&self, cx: &Context) -> bool {
        let is_up = self
            .node
            .is_some_and(|node| node_is_ready(node) && !is_cordoned(node));
        is_up && self.needs_guard(cx) && !self.guard.holds()
    }
}

/// The metadata cluster's records.
#[derive(Default)]
struct Records {
    nodes: Vec<pb::Node>,
    disks: Vec<pb::Disk>,
    departures: Vec<pb::NodeDeparture>,
}

impl Records {
    async fn read(cx: &Context) -> anyhow::Result<Self> {
        let departures = match cx.metadata.departures().await {
            // The leader is of an older release, and has none.
            Err(error)
                if matches!(
                    error.status.code(),
                    Code::Unimplemented | Code::PermissionDenied
                ) =>
            {
                Vec::new()
            }
            departures => departures?,
        };
        let (nodes, disks) = (cx.metadata.nodes().await?, cx.metadata.disks().await?);
        Ok(Self {
            nodes,
            disks,
            departures,
        })
    }
}

pub async fn run(cx: &Context) {
    let guards = format!("{},{COMPONENT}={}", cx.config.selector(), guard::GUARD);
    let controller = Controller {
        cx,
        budgets: Cache::watch(cx.api.own(), &guards, |_| (), None),
        resources: Cache::watch(cx.api.own(), "", |_| (), None),
        file_problems: RefCell::default(),
        announcer: Announcer::default(),
    };
    let files = async {
        let Some(settings) = &cx.config.host_disk else {
            return;
        };
        let mut grown: Option<Instant> = None;
        repeat("disk-files", SLOW, async || {
            let grows = grown.is_none_or(|at| at.elapsed() >= host_disk::GROWTH_PAUSE);
            let problems = host_disk::round(cx, settings, grows).await?;
            grown = grows.then(Instant::now).or(grown);
            let mut errors = Errors::default();
            for (node, problem) in &problems {
                errors.note::<()>(node, Err(anyhow::anyhow!("{problem}")));
            }
            controller.file_problems.replace(problems);
            errors.finish()
        })
        .await;
    };
    tokio::join!(
        files,
        repeat("nodes", FAST, async || controller.round().await)
    );
}

struct Controller<'a> {
    cx: &'a Context,
    budgets: Cache<PodDisruptionBudget>,
    resources: Cache<StorageNode>,
    file_problems: RefCell<BTreeMap<String, String>>,
    announcer: Announcer,
}

fn by_name<K: Object>(objects: &[Arc<K>]) -> BTreeMap<&str, &K> {
    objects
        .iter()
        .map(|object| (name_of(&**object), &**object))
        .collect()
}

/// The newest pod on each node.
fn by_node(pods: &[Arc<Pod>]) -> BTreeMap<&str, &Pod> {
    let mut pods: Vec<&Pod> = pods
        .iter()
        .map(|pod| &**pod)
        .filter(|pod| !node_of(pod).is_empty())
        .collect();
    pods.sort_by_key(|pod| (!is_deleting(*pod), -age_seconds(*pod)));
    pods.into_iter().map(|pod| (node_of(pod), pod)).collect()
}

impl Controller<'_> {
    async fn round(&self) -> anyhow::Result<()> {
        tokio::join!(self.budgets.ready(), self.resources.ready());
        let (cx, mut errors) = (self.cx, Errors::default());
        let records = errors.note("metadata", Records::read(cx).await);
        let (is_known, records) = (records.is_some(), records.unwrap_or_default());
        let (nodes, resources) = (cx.nodes.objects(), self.resources.objects());
        let (storage, clients) = (cx.pods_of("storage"), cx.pods_of("nbd-client"));
        let (nodes, resources) = (by_name(&nodes), by_name(&resources));
        let (storage, clients) = (by_node(&storage), by_node(&clients));
        let (mut guards, problems) = (self.guards(), self.file_problems.borrow().clone());
        let members = Survey::cached(cx).layout(cx).members;

        let mut names: BTreeSet<String> = guards.keys().cloned().collect();
        names.extend(
            nodes
                .keys()
                .chain(resources.keys())
                .map(|name| (*name).to_owned()),
        );
        names.extend(records.nodes.iter().map(|node| node.name.clone()));
        let mut all = Vec::new();
        for name in &names {
            let departure = records.departures.iter().find(|d| d.node_name == *name);
            all.push(Sighting {
                name,
                node: nodes.get(name.as_str()).copied(),
                resource: resources.get(name.as_str()).copied(),
                storage: storage.get(name.as_str()).copied(),
                client: clients.get(name.as_str()).copied(),
                guard: guards.remove(name).unwrap_or_default(),
                guard_problem: None,
                members: members
                    .iter()
                    .filter(|m| m.place() == Some(name.as_str()))
                    .collect(),
                is_known,
                registered: records.nodes.iter().find(|node| node.name == *name),
                disks: records
                    .disks
                    .iter()
                    .filter(|disk| disk.node_name == *name)
                    .collect(),
                departure: departure.map_or(Departure::None, pb::NodeDeparture::departure),
                file_problem: problems.get(name).map(String::as_str),
                waits_for: None,
            });
        }
        // A node that has returned keeps others waiting until its guard holds again.
        let exposed = all
            .iter()
            .find(|seen| seen.is_exposed(cx))
            .map(|seen| seen.name);
        for seen in &mut all {
            let outcome = advance(cx, seen, exposed).await;
            let refusal = outcome
                .as_ref()
                .err()
                .filter(|error| error.is::<NotCreated>());
            seen.guard_problem = refusal.map(ToString::to_string);
            seen.waits_for = errors.note(seen.name, outcome).flatten();
        }
        for seen in &all {
            errors.note(seen.name, mark_unguarded(cx, seen).await);
            errors.note(seen.name, resource::publish(cx, seen).await);
        }
        self.announcer.announce(cx, &all).await;
        errors.finish()
    }

    fn guards(&self) -> BTreeMap<String, Guard> {
        let mut guards = BTreeMap::<String, Guard>::new();
        for budget in self.budgets.objects() {
            let node = annotation(&*budget, guard::NODE)
                .unwrap_or_default()
                .to_owned();
            guards.entry(node).or_default().budget = Some((*budget).clone());
        }
        for pod in self
            .cx
            .pods
            .objects()
            .into_iter()
            .filter(|pod| guard::is_guard_pod(pod))
        {
            guards
                .entry(node_of(&pod).to_owned())
                .or_default()
                .pods
                .push((*pod).clone());
        }
        guards
    }
}

/// Labels a Node from the refusal of its guard until the guard exists or is no longer needed.
async fn mark_unguarded(cx: &Context, seen: &Sighting<'_>) -> anyhow::Result<()> {
    let Some(node) = seen.node else {
        return Ok(());
    };
    let key = guard::unguarded_label(cx);
    let is_marked = label(node, &key).is_some();
    let has_guard = matches!(seen.guard.stance(), Stance::Standing | Stance::Approached);
    let is_unguarded =
        (is_marked || seen.guard_problem.is_some()) && !has_guard && seen.needs_guard(cx);
    if is_unguarded != is_marked {
        let change = json!({ "metadata": { "labels": { key: is_unguarded.then_some("true") } } });
        cx.api.all::<Node>().patch(node, change).await?;
    }
    Ok(())
}

async fn advance(
    cx: &Context,
    seen: &Sighting<'_>,
    exposed: Option<&str>,
) -> anyhow::Result<Option<String>> {
    let facts = Facts {
        is_cordoned: None,
        is_overridden: false,
        stance: None,
        needs_guard: seen.needs_guard(cx),
        is_ours: seen.registered.is_some() && seen.is_in_kubernetes(),
        recorded: seen.is_known.then_some(seen.departure),
    };
    let is_outdated =
        |node| !is_cordoned(node) && seen.guard.is_outdated(guard::pods_wanted(cx, node));
    if facts.with(seen.node, &seen.guard).step() == Step::Rest
        && !seen.node.is_some_and(is_outdated)
    {
        return Ok(None);
    }
    let obstacle = async || {
        if let Some(other) = exposed {
            return Ok(Some(format!(
                "the drain guard of node {other} is not running yet"
            )));
        }
        Ok(Survey::fresh(cx).await?.layout(cx).obstacle(seen.name))
    };
    departure::advance(cx, seen.name, facts, obstacle).await
}
