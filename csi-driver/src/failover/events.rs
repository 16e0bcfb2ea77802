//! Kubernetes Events of pod failover.

use ashlar_kube::events::{EventQueue, EventType, node_reference};
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use kube::Resource as _;

use super::planner::{Obstacle, Plan};
use crate::error::Error;
use crate::kubernetes::Client;
use crate::kubernetes::objects::node_of;

/// A queue of Events.
pub struct Events(EventQueue);

impl Events {
    /// Starts the writer, which ends when the queue is dropped.
    pub fn start(api: &Client) -> Self {
        Self(EventQueue::start(
            api,
            "ashlar.io/pod-failover",
            "PodFailover",
        ))
    }

    /// A failover of a node has begun.
    pub fn started(&self, node: &str, plan: &Plan) {
        let (volumes, pods) = (plan.attachments.len(), plan.pods.len());
        let note = format!(
            "Kubernetes and Ashlar have both lost this node: fencing {volumes} volume(s) and \
             deleting {pods} pod(s)"
        );
        self.send(node_reference(node), "FailoverStarted", note);
    }

    /// A node is lost during a mass outage.
    pub fn suspended(&self, node: &str) {
        let note = "This node is lost, but its pods stay: more than half of the nodes are down, \
                    or were within the last minute";
        self.send(node_reference(node), "FailoverSuspended", note.to_owned());
    }

    /// An attempt to fail a node over has failed.
    pub fn failed(&self, node: &str, error: &Error) {
        self.send(
            node_reference(node),
            "FailoverError",
            format!("Retrying: {error}"),
        );
    }

    /// A pod was deleted.
    pub fn pod_deleted(&self, pod: &Pod) {
        let node = node_of(pod);
        let note = format!("Deleted because node {node} was lost; its volumes are fenced there");
        self.send(pod.object_ref(&()), "FailedOver", note);
    }

    /// A pod stays on a lost node.
    pub fn pod_skipped(&self, pod: &Pod, obstacle: Obstacle) {
        let (node, why) = (node_of(pod), obstacle.explanation());
        let note = format!("Node {node} is lost, but this pod stays: {why}");
        self.send(pod.object_ref(&()), "FailoverSkipped", note);
    }

    fn send(&self, object: ObjectReference, reason: &str, note: String) {
        self.0.send(object, EventType::Warning, reason, note);
    }
}
