//! The pods, claims and volumes of the metadata members, as the planner's [`Layout`].

use std::sync::Arc;

use ashlar_kube::objects::{is_deleting, name_of, node_is_ready, node_of, pod_is_ready, uid_of};
use k8s_openapi::api::core::v1::{
    Node, NodeSelector, ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod,
};

use super::plan::{Home, Host, Layout, Member};
use crate::context::{Context, age_seconds, annotation, label, seconds_since};
use crate::scheduling::{accepts, is_cordoned, selects};

/// On a member's volume: the member has left it, or is leaving.
pub const RETIRED: &str = "ashlar.io/retired";
/// Time for Kubernetes to give a new claim a default class or a waiting volume.
const BIND_SECONDS: i64 = 3;

/// The objects that decide where the members are.
pub struct Survey {
    pub nodes: Vec<Arc<Node>>,
    pub seats: Vec<Seat>,
}

/// The objects of one member.
pub struct Seat {
    pub ordinal: usize,
    pub pod_name: String,
    pub claim_name: String,
    pub pod: Option<Arc<Pod>>,
    pub claim: Option<Arc<PersistentVolumeClaim>>,
    /// The volumes that name the claim, bound to it or not.
    pub volumes: Vec<Arc<PersistentVolume>>,
    /// Whether only the operator can give the claim a volume: it names no class, or one of Ashlar's.
    pub needs_directory: bool,
}

pub fn claim_reference(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

pub fn is_retired(volume: &PersistentVolume) -> bool {
    annotation(volume, RETIRED).is_some()
}

fn affinity(volume: &PersistentVolume) -> Option<&NodeSelector> {
    volume
        .spec
        .as_ref()?
        .node_affinity
        .as_ref()?
        .required
        .as_ref()
}

impl Seat {
    /// Names the member's pod, even between its eviction and its replacement.
    pub fn pod_reference(&self, namespace: &str) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: Some(namespace.to_owned()),
            name: Some(self.pod_name.clone()),
            uid: self.pod.as_ref().and_then(|pod| pod.metadata.uid.clone()),
            ..ObjectReference::default()
        }
    }

    /// The volume that the claim is bound to.
    pub fn bound(&self) -> Option<&Arc<PersistentVolume>> {
        let name = self.claim.as_ref()?.spec.as_ref()?.volume_name.as_deref()?;
        self.volumes
            .iter()
            .find(|volume| name_of(&***volume) == name)
    }

    /// The volumes that are reserved for the claim, or were bound to an earlier one of its name.
    pub fn waiting(&self) -> impl Iterator<Item = &Arc<PersistentVolume>> {
        let bound = self.bound().map(|volume| uid_of(&**volume));
        let others = self
            .volumes
            .iter()
            .filter(move |volume| Some(uid_of(&***volume)) != bound);
        others.filter(|volume| !is_retired(volume) && !is_deleting(&***volume))
    }

    pub fn is_unbound(&self) -> bool {
        let volume = |claim: &PersistentVolumeClaim| claim.spec.as_ref()?.volume_name.clone();
        self.claim
            .as_ref()
            .is_some_and(|claim| volume(claim).is_none() && !is_deleting(&**claim))
    }
}

impl Survey {
    pub fn cached(cx: &Context) -> Self {
        let (claims, volumes) = (cx.claims.objects(), cx.volumes.objects());
        Self::new(
            cx,
            cx.nodes.objects(),
            &cx.pods_of("metadata"),
            &claims,
            &volumes,
        )
    }

    /// Reads everything again, as it must be before a change.
    pub async fn fresh(cx: &Context) -> anyhow::Result<Self> {
        fn shared<K>(objects: Vec<K>) -> Vec<Arc<K>> {
            objects.into_iter().map(Arc::new).collect()
        }
        let selector = format!(
            "{},app.kubernetes.io/component=metadata",
            cx.config.selector()
        );
        let pods = shared(cx.api.own().with_labels(&selector).await?);
        let claims = shared(cx.api.own().with_labels("").await?);
        let volumes = shared(cx.api.all().with_labels("").await?);
        let nodes = shared(cx.api.all().with_labels("").await?);
        Ok(Self::new(cx, nodes, &pods, &claims, &volumes))
    }

    fn new(
        cx: &Context,
        nodes: Vec<Arc<Node>>,
        pods: &[Arc<Pod>],
        claims: &[Arc<PersistentVolumeClaim>],
        volumes: &[Arc<PersistentVolume>],
    ) -> Self {
        let mut own_classes = cx.classes.objects();
        own_classes.retain(|class| class.provisioner == cx.config.driver_name);
        let needs_directory = |claim: &Arc<PersistentVolumeClaim>| {
            let class = claim
                .spec
                .as_ref()
                .and_then(|spec| spec.storage_class_name.as_deref());
            let class = class.unwrap_or_default();
            class.is_empty() || own_classes.iter().any(|own| name_of(&**own) == class)
        };
        let seat = |ordinal| {
            let pod_name = format!("{}-metadata-{ordinal}", cx.config.name);
            let claim_name = format!("data-{pod_name}");
            let names_claim = |volume: &&Arc<PersistentVolume>| {
                claim_reference(volume).is_some_and(|claim| {
                    claim.name.as_ref() == Some(&claim_name)
                        && claim.namespace.as_deref() == Some(cx.api.namespace())
                })
            };
            let claim = claims.iter().find(|claim| name_of(&***claim) == claim_name);
            Seat {
                ordinal,
                pod: pods
                    .iter()
                    .find(|pod| name_of(&***pod) == pod_name)
                    .cloned(),
                claim: claim.cloned(),
                needs_directory: claim.is_some_and(needs_directory),
                volumes: volumes.iter().filter(names_claim).cloned().collect(),
                pod_name,
                claim_name,
            }
        };
        let seats = (1..=cx.config.members.count).map(seat).collect();
        Self { nodes, seats }
    }

    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes
            .iter()
            .map(|node| &**node)
            .find(|node| name_of(*node) == name)
    }

    pub fn layout(&self, cx: &Context) -> Layout {
        let patience = cx.config.members.replace_after_seconds;
        let template = self
            .seats
            .iter()
            .find_map(|seat| seat.pod.as_ref()?.spec.as_ref());
        let storage = cx.pods_of("storage");
        let host = |node: &Arc<Node>| Host {
            name: name_of(&**node).to_owned(),
            zone: label(&**node, "topology.kubernetes.io/zone").map(str::to_owned),
            accepts: template.is_some_and(|pod| accepts(node, pod)),
            is_cordoned: is_cordoned(node),
            is_ready: node_is_ready(node),
            is_dead: down_seconds(node).is_some_and(|seconds| seconds >= patience),
            has_storage: storage.iter().any(|pod| node_of(pod) == name_of(&**node)),
        };
        let member = |seat: &Seat| {
            let pod = seat.pod.as_deref();
            let scheduled = pod.map(node_of).filter(|node| !node.is_empty());
            let reserved = seat
                .waiting()
                .find_map(|volume| match self.home_of(volume) {
                    Home::Node(node) => Some(node),
                    _ => None,
                });
            let is_up = scheduled
                .and_then(|node| self.node(node))
                .is_some_and(node_is_ready);
            Member {
                ordinal: seat.ordinal,
                home: self.home(seat),
                node: scheduled.map(str::to_owned).or(reserved),
                is_scheduled: scheduled.is_some(),
                is_ready: is_up && pod.is_some_and(|pod| pod_is_ready(pod) && !is_deleting(pod)),
                is_overdue: pod.is_some_and(|pod| age_seconds(pod) >= patience),
            }
        };
        Layout {
            hosts: self.nodes.iter().map(host).collect(),
            members: self.seats.iter().map(member).collect(),
        }
    }

    fn home(&self, seat: &Seat) -> Home {
        let Some(claim) = seat.claim.as_deref().filter(|claim| !is_deleting(*claim)) else {
            return Home::Changing;
        };
        let is_neglected =
            seat.is_unbound() && seat.needs_directory && seat.waiting().next().is_none();
        match seat.bound() {
            Some(volume) if !is_retired(volume) => self.home_of(volume),
            None if is_neglected && age_seconds(claim) >= BIND_SECONDS => Home::Missing,
            _ => Home::Changing,
        }
    }

    fn home_of(&self, volume: &PersistentVolume) -> Home {
        let Some(selector) = affinity(volume) else {
            return Home::Network;
        };
        let terms = selector.node_selector_terms.iter();
        let mut keys = terms.flat_map(|term| term.match_expressions.iter().flatten());
        // The only node of a zone may be replaced by one that mounts the same volume.
        let is_zonal = keys.any(|r| r.key.ends_with("/zone") || r.key.ends_with("/region"));
        let mut nodes = self.nodes.iter().filter(|node| selects(selector, node));
        match (nodes.next(), nodes.next()) {
            (None, _) => Home::Deleted,
            (Some(node), None) if !is_zonal => Home::Node(name_of(&**node).to_owned()),
            _ => Home::Network,
        }
    }
}

/// For how long a node has not been Ready.
fn down_seconds(node: &Node) -> Option<i64> {
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    let ready = conditions.find(|c| c.type_ == "Ready" && c.status != "True")?;
    Some(seconds_since(ready.last_transition_time.as_ref()?))
}
