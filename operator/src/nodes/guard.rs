//! The objects that guard a node's drain (docs/internals/operator.md, "Drain guard").
//!
//! A drain evicts the *sentinel* pod at once, which tells it from a cordon. It cannot evict the
//! *guard* pod while its disruption budget exists.
//!
//! Invariant: the budget is created after both pods and deleted before them. So a budget without
//! its guard is an override.

use ashlar_kube::objects::{has_ended, is_deleting, name_of, phase};
use ashlar_kube::{ApiError, delete_uid};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};

use crate::context::{COMPONENT, Context, annotation, label, stable_hash};

pub const GUARD: &str = "drain-guard";
pub const SENTINEL: &str = "drain-sentinel";
/// On a budget: the name of its node, which may be too long for a label.
pub const NODE: &str = "ashlar.io/node";
/// On a guard: what its budget selects it by.
const KEY: &str = "ashlar.io/guard";
/// On both pods. Raise [`CURRENT`] to replace the pods of earlier releases.
const REVISION: &str = "ashlar.io/revision";
const CURRENT: &str = "2";
/// Random characters that the API server appends to a `generateName`.
const SUFFIX_CHARS: usize = 5;

/// The guard objects of one node.
#[derive(Default)]
pub struct Guard {
    pub pods: Vec<Pod>,
    pub budget: Option<PodDisruptionBudget>,
}

/// What they show.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stance {
    /// They are missing, or their guard has stopped.
    Incomplete,
    Standing,
    /// The sentinel is gone.
    Approached,
    /// The guard was deleted in spite of its budget.
    Overridden,
}

pub fn is_guard_pod(pod: &Pod) -> bool {
    matches!(label(pod, COMPONENT), Some(GUARD | SENTINEL))
}

/// On a Node whose guard cannot be created. The chart's admission policy then refuses its cordon.
pub fn unguarded_label(cx: &Context) -> String {
    format!("unguarded.ashlar.io/{}", cx.config.name)
}

/// The number of guard pods of a node. With two, the budget allows one disruption, which AKS and
/// Karpenter demand before they begin a drain. The drain then waits for the other pod.
pub fn pods_wanted(cx: &Context, node: &Node) -> usize {
    // Karpenter would also begin to consolidate nodes, whose data it does not see.
    let is_of_aks = label(node, "kubernetes.azure.com/cluster").is_some()
        && label(node, "karpenter.sh/nodepool").is_none();
    1 + usize::from(cx.config.spare_guard_pod.unwrap_or(is_of_aks))
}

fn budget_name(cx: &Context, node: &str) -> String {
    format!("{}-{GUARD}-{}", cx.config.name, stable_hash(node))
}

fn is_current(pod: &Pod) -> bool {
    annotation(pod, REVISION) == Some(CURRENT)
}

/// Why a pod of the guard was not created. The text is the same in every round.
#[derive(Debug, thiserror::Error)]
#[error("cannot create a pod of the drain guard: {0}")]
pub struct NotCreated(String);

async fn create_pod(
    cx: &Context,
    node: &str,
    component: &str,
    template: &Value,
) -> anyhow::Result<()> {
    // A drainer that goes through the pods in order must come to the sentinel first.
    let word = if component == GUARD {
        "guard"
    } else {
        "detect"
    };
    let prefix = format!("{}-drain-{word}-", cx.config.name);
    let mut pod = template.clone();
    pod["metadata"] = json!({
        "generateName": prefix,
        "labels": cx.labels(component),
        "annotations": { REVISION: CURRENT },
        "ownerReferences": cx.owner_references().await?,
    });
    pod["metadata"]["labels"][KEY] = json!(stable_hash(node));
    pod["spec"]["nodeName"] = json!(node);
    let Err(error) = cx.api.own::<Pod>().create(&pod).await else {
        return Ok(());
    };
    let text = error.to_string();
    let suffix = text
        .split_once(&prefix)
        .and_then(|(_, rest)| rest.get(..SUFFIX_CHARS));
    let suffix = suffix.filter(|suffix| suffix.chars().all(char::is_alphanumeric));
    let name = format!("{prefix}{}", suffix.unwrap_or_default());
    Err(NotCreated(text.replace(&name, &format!("{prefix}*"))).into())
}

impl Guard {
    /// Reads the budget first, so that a new one is never seen without its pods.
    pub async fn read(cx: &Context, node: &str) -> anyhow::Result<Self> {
        let budget = cx.api.own().get(&budget_name(cx, node)).await?;
        let mut pods = cx
            .api
            .own::<Pod>()
            .with_fields(&format!("spec.nodeName={node}"))
            .await?;
        let release = Some(cx.config.release.as_str());
        pods.retain(|pod| is_guard_pod(pod) && label(pod, "app.kubernetes.io/instance") == release);
        Ok(Self { pods, budget })
    }

    fn present(&self) -> impl Iterator<Item = &Pod> {
        self.pods.iter().filter(|pod| !is_deleting(*pod))
    }

    /// A renewal has two pods of a component. The one that runs counts.
    pub fn pod(&self, component: &str) -> Option<&Pod> {
        let pods = self
            .present()
            .filter(|pod| label(*pod, COMPONENT) == Some(component));
        pods.max_by_key(|pod| (phase(pod) == "Running", !has_ended(pod)))
    }

    fn guard_pods(&self) -> Vec<&Pod> {
        let is_guard = |pod: &&Pod| label(*pod, COMPONENT) == Some(GUARD);
        self.present().filter(is_guard).collect()
    }

    /// Whether it stands, but with pods of an earlier release or without `wanted` live guard pods.
    pub fn is_outdated(&self, wanted: usize) -> bool {
        let guards = self.guard_pods();
        let is_whole = guards.len() == wanted && !guards.iter().any(|pod| has_ended(pod));
        self.stance() == Stance::Standing && !(is_whole && self.present().all(is_current))
    }

    /// Takes the next step in replacing outdated pods. An old pod leaves by eviction, so the budget
    /// keeps one guard even if a drain begins meanwhile.
    pub async fn renew(
        &self,
        cx: &Context,
        node: &str,
        template: &Value,
        wanted: usize,
    ) -> anyhow::Result<()> {
        let (pods, guards) = (cx.api.own::<Pod>(), self.guard_pods());
        if self.present().all(is_current) {
            match guards.iter().find(|pod| has_ended(pod)) {
                Some(ended) => pods.delete(name_of(*ended), &delete_uid(*ended)).await?,
                None if guards.len() < wanted => create_pod(cx, node, GUARD, template).await?,
                None => {
                    let spare = guards.iter().min_by_key(|pod| phase(pod) == "Running");
                    if let Some(spare) = spare.filter(|_| guards.len() > wanted) {
                        pods.evict(spare).await?;
                    }
                }
            }
        }
        for old in self.present().filter(|pod| !is_current(pod)) {
            let component = label(old, COMPONENT).unwrap_or_default();
            let is_successor =
                |pod: &&Pod| is_current(pod) && label(*pod, COMPONENT) == Some(component);
            match self.present().find(is_successor) {
                None => create_pod(cx, node, component, template).await?,
                Some(new) if has_ended(new) => pods.delete(name_of(new), &delete_uid(new)).await?,
                Some(new) if phase(new) == "Running" => pods.evict(old).await?,
                Some(_) => {}
            }
        }
        Ok(())
    }

    pub fn is_absent(&self) -> bool {
        self.budget.is_none() && self.pods.iter().all(is_deleting)
    }

    pub fn stance(&self) -> Stance {
        match (&self.budget, self.pod(GUARD), self.pod(SENTINEL)) {
            (None, ..) => Stance::Incomplete,
            (_, None, _) => Stance::Overridden,
            (_, Some(guard), _) if has_ended(guard) => Stance::Incomplete,
            (_, _, None) => Stance::Approached,
            _ => Stance::Standing,
        }
    }

    /// Whether an eviction would be refused. Kubernetes ignores the budget of a pending pod.
    pub fn holds(&self) -> bool {
        self.budget.is_some()
            && self
                .pod(GUARD)
                .is_some_and(|guard| phase(guard) == "Running")
    }

    /// Creates what is missing. A guard that holds is never replaced.
    pub async fn complete(&self, cx: &Context, node: &str, template: &Value) -> anyhow::Result<()> {
        let owner = cx.owner_references().await?;
        let has_guard = self.pod(GUARD).is_some_and(|guard| !has_ended(guard));
        // A lone sentinel stays, or a refused guard would have it recreated in every round.
        let starts_over = !has_guard && (self.budget.is_some() || self.present().any(has_ended));
        if starts_over {
            self.remove(cx).await?;
        }
        let missing = [
            (SENTINEL, starts_over || self.pod(SENTINEL).is_none()),
            (GUARD, !has_guard),
        ];
        for (component, _) in missing.into_iter().filter(|(_, is_missing)| *is_missing) {
            create_pod(cx, node, component, template).await?;
        }
        let mut selector = cx.labels(GUARD);
        selector[KEY] = json!(stable_hash(node));
        let budget = json!({
            "apiVersion": "policy/v1",
            "kind": "PodDisruptionBudget",
            "metadata": {
                "name": budget_name(cx, node),
                "labels": cx.labels(GUARD),
                "annotations": { NODE: node },
                "ownerReferences": owner,
            },
            "spec": { "minAvailable": 1, "selector": { "matchLabels": selector } },
        });
        match cx.api.own::<PodDisruptionBudget>().create(&budget).await {
            Ok(_) | Err(ApiError::Exists) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub async fn remove(&self, cx: &Context) -> anyhow::Result<()> {
        if let Some(budget) = &self.budget {
            let budgets = cx.api.own::<PodDisruptionBudget>();
            budgets.delete(name_of(budget), &delete_uid(budget)).await?;
        }
        for pod in self.present() {
            cx.api
                .own::<Pod>()
                .delete(name_of(pod), &delete_uid(pod))
                .await?;
        }
        Ok(())
    }
}
