//! The objects that guard a node's drain (docs/internals/operator.md, "Drain guard").
//!
//! A drain evicts the *sentinel* pod at once, which tells it from a cordon. It cannot evict the
//! *guard* pod while its disruption budget exists.
//!
//! Invariant: the budget is created after both pods and deleted before them. So a budget without
//! its guard is an override.

use ashlar_kube::objects::{has_ended, is_deleting, name_of, phase};
use ashlar_kube::{ApiError, delete_uid};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};

use crate::context::{COMPONENT, Context, label};

pub const GUARD: &str = "drain-guard";
pub const SENTINEL: &str = "drain-sentinel";
/// On a budget: the name of its node, which may be too long for a label.
pub const NODE: &str = "ashlar.io/node";
/// On a guard: what its budget selects it by.
const KEY: &str = "ashlar.io/guard";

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

fn key(node: &str) -> String {
    // FNV-1a, which unlike the standard hasher is the same in every release.
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    format!("{:016x}", node.bytes().fold(0xcbf2_9ce4_8422_2325, step))
}

fn budget_name(cx: &Context, node: &str) -> String {
    format!("{}-{GUARD}-{}", cx.config.name, key(node))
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

    fn pod(&self, component: &str) -> Option<&Pod> {
        let mut present = self.pods.iter().filter(|pod| !is_deleting(*pod));
        present.find(|pod| label(*pod, COMPONENT) == Some(component))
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
        if !has_guard {
            self.remove(cx).await?;
        }
        let missing = [
            (SENTINEL, !has_guard || self.pod(SENTINEL).is_none()),
            (GUARD, !has_guard),
        ];
        for (component, _) in missing.into_iter().filter(|(_, is_missing)| *is_missing) {
            let mut pod = template.clone();
            // A drainer that goes through the pods in order must come to the sentinel first.
            let word = if component == GUARD {
                "guard"
            } else {
                "detect"
            };
            pod["metadata"] = json!({
                "generateName": format!("{}-drain-{word}-", cx.config.name),
                "labels": cx.labels(component),
                "ownerReferences": owner,
            });
            pod["metadata"]["labels"][KEY] = json!(key(node));
            pod["spec"]["nodeName"] = json!(node);
            cx.api.own::<Pod>().create(&pod).await?;
        }
        let mut selector = cx.labels(GUARD);
        selector[KEY] = json!(key(node));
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
        for pod in self.pods.iter().filter(|pod| !is_deleting(*pod)) {
            cx.api
                .own::<Pod>()
                .delete(name_of(pod), &delete_uid(pod))
                .await?;
        }
        Ok(())
    }
}
