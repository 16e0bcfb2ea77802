//! Cordons, drains and deletions of nodes (docs/internals/operator.md, N1 to N4).
//!
//! Invariants:
//! - A guard goes only after Raft has recorded the approval. Any error leaves it in place.
//! - Every change follows a fresh read of the Node and its guard.

use ashlar_kube::events::{EventType, node_reference};
use ashlar_kube::objects::{is_deleting, node_of};
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata::{self as pb, Departure};
use ashlar_proto::unstable::affinity::pinned_node;
use ashlar_proto::unstable::claims;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::json;

use super::guard::{Guard, Stance, pods_wanted, unguarded_label};
use crate::context::{Context, label};
use crate::scheduling::{OVERRIDE, accepts, is_cordoned, is_overridden};

/// What decides a node's next step.
#[derive(Clone, Copy, Debug)]
pub struct Facts {
    /// `None` if there is no such Node.
    pub is_cordoned: Option<bool>,
    pub is_overridden: bool,
    /// `None` if the node has no guard objects.
    pub stance: Option<Stance>,
    pub needs_guard: bool,
    /// Whether the cluster knows it, and it has been a Kubernetes node.
    pub is_ours: bool,
    /// `None` while the metadata cluster is unavailable.
    pub recorded: Option<Departure>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Rest,
    Record(Departure),
    Guard,
    Unguard,
    /// A drain has reached the guard.
    Ask,
    /// Approve the drain without a check.
    Allow,
}

impl Facts {
    pub fn with(self, node: Option<&Node>, guard: &Guard) -> Self {
        Self {
            is_cordoned: node.map(is_cordoned),
            is_overridden: node.is_some_and(is_overridden),
            stance: (!guard.is_absent()).then(|| guard.stance()),
            ..self
        }
    }

    pub fn step(self) -> Step {
        let record = |wanted| {
            let differs = self.is_ours && self.recorded.is_some_and(|recorded| recorded != wanted);
            differs.then_some(Step::Record(wanted))
        };
        let unguard = self.stance.map(|_| Step::Unguard);
        let guard = (self.stance != Some(Stance::Standing)).then_some(Step::Guard);
        let guard = if self.needs_guard { guard } else { unguard };
        let step = match (self.is_cordoned, self.stance) {
            (None, _) => record(Departure::Deleted).or(unguard),
            (Some(false), _) => record(Departure::None).or(guard),
            _ if self.recorded == Some(Departure::Approved) => unguard,
            _ if self.is_overridden => (self.stance.is_some()
                || record(Departure::Approved).is_some())
            .then_some(Step::Allow),
            _ if !self.needs_guard => record(Departure::Cordoned).or(unguard),
            (_, Some(Stance::Overridden)) => self.recorded.map(|_| Step::Allow),
            (_, Some(Stance::Approached)) => Some(Step::Ask),
            // It may be approved.
            (_, None) if self.recorded.is_none() => None,
            _ => guard.or(record(Departure::Cordoned)),
        };
        step.unwrap_or(Step::Rest)
    }
}

/// Takes a node's next step. Returns why its drain waits, if it does. `obstacle` is a reason that
/// the metadata cluster cannot see.
pub async fn advance(
    cx: &Context,
    name: &str,
    facts: Facts,
    obstacle: impl AsyncFnOnce() -> anyhow::Result<Option<String>>,
) -> anyhow::Result<Option<String>> {
    let node = cx.api.all::<Node>().get(name).await?;
    let guard = Guard::read(cx, name).await?;
    let facts = facts.with(node.as_ref(), &guard);
    let wanted = node.as_ref().map_or(1, |node| pods_wanted(cx, node));
    let is_refused = node
        .as_ref()
        .is_some_and(|node| label(node, &unguarded_label(cx)).is_some());
    // An override in an outage leaves no record, only a node without a guard.
    let has_drained =
        facts.recorded == Some(Departure::Approved) || (facts.stance.is_none() && !is_refused);
    if let Some(node) = node.filter(|node| has_drained && facts.is_overridden && !is_cordoned(node))
    {
        let patch = json!({ "metadata": { "annotations": { OVERRIDE: null } } });
        cx.api.all::<Node>().patch(&node, patch).await?;
    }
    match facts.step() {
        Step::Rest => {
            if let Some(template) = &cx.config.guard_pod
                && facts.is_cordoned == Some(false)
                && guard.is_outdated(wanted)
            {
                guard.renew(cx, name, template, wanted).await?;
            }
        }
        Step::Record(departure) => {
            cx.metadata.set_departure(name, departure).await?;
            tracing::info!(node = name, ?departure, "recorded the state of a node");
        }
        Step::Guard => {
            if let Some(template) = &cx.config.guard_pod {
                guard.complete(cx, name, template).await?;
            }
        }
        // The approval was recorded, and the step that asked for it did not finish.
        Step::Unguard
            if facts.recorded == Some(Departure::Approved)
                && facts.is_cordoned == Some(true)
                && facts.stance == Some(Stance::Approached)
                && !facts.is_overridden =>
        {
            approve(cx, name, &guard).await?;
        }
        Step::Unguard => guard.remove(cx).await?,
        Step::Ask => return ask(cx, name, &guard, obstacle().await?).await,
        Step::Allow => {
            let recorded = cx.metadata.set_departure(name, Departure::Approved).await;
            // The annotation must work in an outage too. It stays, so the approval follows.
            if !facts.is_overridden {
                recorded?;
            }
            guard.remove(cx).await?;
            let note =
                "The drain guard was overridden. Volumes may lose their last replica".to_owned();
            if facts.stance.is_some() {
                cx.events.send(
                    node_reference(name),
                    EventType::Warning,
                    "DrainOverridden",
                    note,
                );
                move_operator_off(cx, name).await?;
            }
        }
    }
    Ok(None)
}

async fn ask(
    cx: &Context,
    name: &str,
    guard: &Guard,
    obstacle: Option<String>,
) -> anyhow::Result<Option<String>> {
    if obstacle.is_some() {
        return Ok(obstacle);
    }
    match cx.metadata.set_departure(name, Departure::Draining).await {
        Ok(verdict) if verdict.departure() == Departure::Approved => {
            approve(cx, name, guard).await.map(|()| None)
        }
        Ok(verdict) => Ok(Some(verdict.waits_for)),
        Err(error) => Ok(Some(error.to_string())),
    }
}

/// Lets an approved drain proceed. The event comes first, because the guard's absence ends the retries.
async fn approve(cx: &Context, name: &str, guard: &Guard) -> anyhow::Result<()> {
    let (type_, note) = approval(name, &cx.metadata.volumes().await?);
    (cx.events).send(node_reference(name), type_, "DrainApproved", note);
    guard.remove(cx).await?;
    tracing::info!(node = name, "approved a drain");
    move_operator_off(cx, name).await
}

/// The event of an approved drain, with the claims that the node's removal would lose (Y2).
fn approval(node: &str, volumes: &[pb::Volume]) -> (EventType, String) {
    let is_pinned = |v: &&pb::Volume| pinned_node(&v.name, &v.labels) == Some(node);
    let name = |v: &pb::Volume| {
        let id = VolumeId::from_slice(&v.volume_id).unwrap_or_default();
        let claim = claims::claim(id, |key| v.labels.get(key));
        claim.unwrap_or_else(|| v.name.clone())
    };
    let pinned = Vec::from_iter(volumes.iter().filter(is_pinned));
    if pinned.is_empty() {
        let note = "Every volume and the metadata can do without this node";
        return (EventType::Normal, note.to_owned());
    }
    let lost = pinned.iter().filter(|v| v.replicas == 1).count();
    let claims = Vec::from_iter(pinned.into_iter().map(name)).join(", ");
    let note = format!(
        "The node may reboot. Removing it or erasing its disks loses the only copy of {lost} \
         pinned volume(s). The pods of these claims run on no other node: {claims}"
    );
    (EventType::Warning, note)
}

/// The operator tolerates a cordon, so its pod may have returned to the node that is about to go.
async fn move_operator_off(cx: &Context, name: &str) -> anyhow::Result<()> {
    let nodes = cx.nodes.objects();
    for pod in cx.pods_of("operator") {
        let can_move = pod
            .spec
            .as_ref()
            .is_some_and(|spec| nodes.iter().any(|node| accepts(node, spec)));
        if node_of(&pod) == name && !is_deleting(&*pod) && can_move {
            cx.api.own::<Pod>().evict(&pod).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAINING: Facts = Facts {
        is_cordoned: Some(true),
        is_overridden: false,
        stance: Some(Stance::Approached),
        needs_guard: true,
        is_ours: true,
        recorded: Some(Departure::Cordoned),
    };

    fn step(change: impl FnOnce(&mut Facts)) -> Step {
        let mut facts = DRAINING;
        change(&mut facts);
        facts.step()
    }

    #[test]
    fn a_cordon_asks_nothing_and_a_drain_loses_its_guard_only_once_approved() {
        assert_eq!(step(|f| f.stance = Some(Stance::Standing)), Step::Rest);
        assert_eq!(step(|_| ()), Step::Ask);
        assert_eq!(step(|f| f.recorded = None), Step::Ask);
        assert_eq!(
            step(|f| f.recorded = Some(Departure::Approved)),
            Step::Unguard
        );
        assert_eq!(
            step(|f| (f.recorded, f.stance) = (Some(Departure::Approved), None)),
            Step::Rest
        );
        assert_eq!(step(|f| (f.recorded, f.stance) = (None, None)), Step::Rest);
        assert_eq!(step(|f| f.stance = None), Step::Guard);
    }

    #[test]
    fn both_overrides_are_recorded_so_that_other_drains_count_them() {
        assert_eq!(step(|f| f.is_overridden = true), Step::Allow);
        assert_eq!(
            step(|f| (f.is_overridden, f.recorded) = (true, None)),
            Step::Allow
        );
        assert_eq!(step(|f| f.stance = Some(Stance::Overridden)), Step::Allow);
    }

    #[test]
    fn a_node_that_returns_is_guarded_again_even_in_an_outage() {
        let back = |recorded| {
            step(|f| (f.is_cordoned, f.stance, f.recorded) = (Some(false), None, recorded))
        };
        assert_eq!(
            back(Some(Departure::Approved)),
            Step::Record(Departure::None)
        );
        assert_eq!(
            back(Some(Departure::Deleted)),
            Step::Record(Departure::None)
        );
        assert_eq!(back(Some(Departure::None)), Step::Guard);
        assert_eq!(back(None), Step::Guard);
    }

    #[test]
    fn only_a_former_kubernetes_node_counts_as_deleted() {
        assert_eq!(
            step(|f| f.is_cordoned = None),
            Step::Record(Departure::Deleted)
        );
        assert_eq!(
            step(|f| (f.is_cordoned, f.stance, f.is_ours) = (None, None, false)),
            Step::Rest
        );
    }
}
