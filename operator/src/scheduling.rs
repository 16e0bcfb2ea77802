//! The scheduler's rules for nodes, as far as the operator needs them to choose one.

use ashlar_kube::objects::{name_of, node_is_ready};
pub use ashlar_kube::unstable::is_cordoned;
use ashlar_kube::unstable::taints;
use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, PodSpec, Taint, Toleration,
};

use crate::context::{annotation, label};

/// On a Node: its next drain waits for nothing.
pub const OVERRIDE: &str = "ashlar.io/allow-drain";

pub fn is_overridden(node: &Node) -> bool {
    annotation(node, OVERRIDE) == Some("true")
}

pub fn tolerates_cordon(pod: &PodSpec) -> bool {
    let cordon = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    pod.tolerations
        .iter()
        .flatten()
        .any(|t| tolerates(t, &cordon))
}

/// Whether a new pod with this node selector, node affinity and tolerations could run on a node.
pub fn accepts(node: &Node, pod: &PodSpec) -> bool {
    let mut wanted = pod.node_selector.iter().flatten();
    let affinity = pod.affinity.as_ref().and_then(|a| a.node_affinity.as_ref());
    let required = affinity.and_then(|a| {
        a.required_during_scheduling_ignored_during_execution
            .as_ref()
    });
    let is_tolerated = |taint: &Taint| {
        taint.effect == "PreferNoSchedule"
            || pod
                .tolerations
                .iter()
                .flatten()
                .any(|t| tolerates(t, taint))
    };
    node_is_ready(node)
        && !is_cordoned(node)
        && label(node, "kubernetes.io/os") != Some("windows")
        && wanted.all(|(key, value)| label(node, key) == Some(value))
        && required.is_none_or(|selector| selects(selector, node))
        && taints(node).all(is_tolerated)
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let fits = |own: &Option<String>, other: &str| {
        own.as_deref()
            .is_none_or(|own| own.is_empty() || own == other)
    };
    let value = |text: &Option<String>| text.clone().unwrap_or_default();
    fits(&toleration.key, &taint.key)
        && fits(&toleration.effect, &taint.effect)
        && (toleration.operator.as_deref() == Some("Exists")
            || value(&toleration.value) == value(&taint.value))
}

pub fn selects(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| {
        let mut labels = term.match_expressions.iter().flatten();
        let mut fields = term.match_fields.iter().flatten();
        labels.all(|r| holds(r, label(node, &r.key)))
            && fields.all(|r| holds(r, Some(name_of(node))))
    })
}

fn holds(requirement: &NodeSelectorRequirement, found: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let is_listed = found.is_some_and(|found| values.iter().any(|value| value == found));
    let numbers = || {
        Some((
            found?.parse::<i64>().ok()?,
            values.first()?.parse::<i64>().ok()?,
        ))
    };
    match requirement.operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => found.is_some(),
        "DoesNotExist" => found.is_none(),
        "Gt" => numbers().is_some_and(|(found, bound)| found > bound),
        "Lt" => numbers().is_some_and(|(found, bound)| found < bound),
        _ => false,
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn selectors_affinity_and_taints_all_count() {
        let node: Node = from_value(json!({
            "metadata": { "name": "a", "labels": { "kind": "fast", "cores": "8" } },
            "spec": { "taints": [{ "key": "storage", "value": "only", "effect": "NoSchedule" }] },
            "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
        }))
        .unwrap();
        let fits = |mut pod: Value| {
            pod["containers"] = json!([]);
            if pod["tolerations"].is_null() {
                pod["tolerations"] = json!([{ "operator": "Exists" }]);
            }
            accepts(&node, &from_value(pod).unwrap())
        };
        let needs = |key, operator, value| {
            let term = json!({ "matchExpressions": [{ "key": key, "operator": operator, "values": [value] }] });
            let required = json!({ "nodeSelectorTerms": [term] });
            fits(
                json!({ "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": required } } }),
            )
        };
        assert!(fits(json!({ "nodeSelector": { "kind": "fast" } })));
        assert!(!fits(json!({ "nodeSelector": { "kind": "slow" } })));
        assert!(fits(
            json!({ "tolerations": [{ "key": "storage", "value": "only" }] })
        ));
        assert!(!fits(
            json!({ "tolerations": [{ "key": "storage", "value": "other" }] })
        ));
        assert!(!fits(json!({ "tolerations": [] })));
        assert!(
            needs("kind", "In", "fast") && needs("zone", "NotIn", "x") && needs("cores", "Gt", "4")
        );
        assert!(!needs("kind", "NotIn", "fast") && !needs("cores", "Lt", "4"));
    }
}
