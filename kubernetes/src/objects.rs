//! Accessors for the optional fields of Kubernetes objects. An absent field reads as empty or false.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::Object;

/// An object's name.
pub fn name_of(object: &impl Object) -> &str {
    object.meta().name.as_deref().unwrap_or_default()
}

/// An object's UID.
pub fn uid_of(object: &impl Object) -> &str {
    object.meta().uid.as_deref().unwrap_or_default()
}

/// Whether an object's deletion has been requested.
pub fn is_deleting(object: &impl Object) -> bool {
    object.meta().deletion_timestamp.is_some()
}

/// Whether a node's Ready condition is True.
pub fn node_is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|s| &s.conditions).flatten();
    conditions.any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Whether a pod's Ready condition is True.
pub fn pod_is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|s| &s.conditions).flatten();
    conditions.any(|c| c.type_ == "Ready" && c.status == "True")
}

/// The node to which a pod is bound.
pub fn node_of(pod: &Pod) -> &str {
    let node = pod.spec.as_ref().and_then(|s| s.node_name.as_deref());
    node.unwrap_or_default()
}

/// Pending, Running, Succeeded, Failed or Unknown.
pub fn phase(pod: &Pod) -> &str {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    phase.unwrap_or_default()
}

/// Whether a pod is in a terminal phase.
pub fn has_ended(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// A pod's address in the same family as `other`.
pub fn address_like(pod: &Pod, other: IpAddr) -> Option<IpAddr> {
    let addresses = pod.status.iter().flat_map(|s| &s.pod_ips).flatten();
    let mut addresses = addresses.filter_map(|a| a.ip.parse().ok());
    addresses.find(|a: &IpAddr| a.is_ipv4() == other.is_ipv4())
}

/// A Service's cluster IP.
pub fn cluster_ip(service: &Service) -> Option<IpAddr> {
    service.spec.as_ref()?.cluster_ip.as_ref()?.parse().ok()
}

/// The first address of an EndpointSlice.
pub fn endpoint(slice: &EndpointSlice) -> Option<IpAddr> {
    let first = slice.endpoints.as_ref()?.first()?;
    first.addresses.first()?.parse().ok()
}
