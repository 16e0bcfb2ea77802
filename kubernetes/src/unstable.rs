//! Items for the other crates of this workspace. They may change in any release.

use k8s_openapi::api::core::v1::{Node, Pod, Taint};

use crate::objects::is_deleting;

/// On a claim that waits for the VolumeFork of the same name. The value is its uid.
pub const FORK_ANNOTATION: &str = "ashlar.io/fork";

/// Taints with which autoscalers cordon a node.
const REMOVAL_TAINTS: [&str; 2] = ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted"];

/// A node's taints.
pub fn taints(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|spec| &spec.taints).flatten()
}

/// Whether a node is cordoned, or about to be removed.
pub fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true)
        || is_deleting(node)
        || taints(node).any(|taint| REMOVAL_TAINTS.contains(&taint.key.as_str()))
}

/// What an init container left in its termination log.
pub fn init_report<'a>(pod: &'a Pod, container: &str) -> Option<&'a str> {
    let mut statuses = pod
        .status
        .as_ref()?
        .init_container_statuses
        .iter()
        .flatten();
    let state = statuses.find(|s| s.name == container)?.state.as_ref()?;
    let message = state.terminated.as_ref()?.message.as_deref()?.trim();
    (!message.is_empty()).then_some(message)
}

/// What the init container of an nbd-client pod found out about its node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KernelCheck<'a> {
    /// It found nothing, or has not run yet.
    Passed,
    /// Volumes get loop devices, for this reason.
    LoopDevices(&'a str),
    /// No volume can be attached, for this reason. The pod is ready nevertheless.
    Unsupported(&'a str),
}

impl<'a> KernelCheck<'a> {
    /// Reads the pod's status.
    pub fn of(client: &'a Pod) -> Self {
        let Some(report) = init_report(client, "check") else {
            return Self::Passed;
        };
        let fallback = report.strip_prefix("LoopDevices: ");
        fallback.map_or(Self::Unsupported(report), Self::LoopDevices)
    }
}
