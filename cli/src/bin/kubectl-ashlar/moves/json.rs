//! Reading Kubernetes objects as JSON, which keeps the fields that `k8s-openapi` does not know.

use ashlar_platform::input::size::Convention;
use serde_json::Value;

/// A string, or an empty one.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// An array, or an empty one.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The bytes of a quantity, or 0.
fn bytes(value: &Value) -> u64 {
    let size = Convention::Kubernetes.size(text(value));
    size.map_or(0, |size| size.bytes)
}

/// Of a PersistentVolume.
pub fn capacity(volume: &Value) -> u64 {
    bytes(&volume["spec"]["capacity"]["storage"])
}

/// Of a claim.
pub fn request(claim: &Value) -> u64 {
    bytes(&claim["spec"]["resources"]["requests"]["storage"])
}

/// The names of the claims that a pod uses.
pub fn claim_names(pod: &Value) -> impl Iterator<Item = &str> {
    let volumes = list(&pod["spec"]["volumes"]).iter();
    volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
}

pub fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub fn namespace(object: &Value) -> &str {
    text(&object["metadata"]["namespace"])
}

/// `NAMESPACE/NAME`.
pub fn key(object: &Value) -> String {
    format!("{}/{}", namespace(object), name(object))
}

pub fn uid(object: &Value) -> &str {
    text(&object["metadata"]["uid"])
}

pub fn phase(object: &Value) -> &str {
    text(&object["status"]["phase"])
}

pub fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object["metadata"]["annotations"][key].as_str()
}

/// Of a claim or a PersistentVolume.
pub fn class(object: &Value) -> &str {
    text(&object["spec"]["storageClassName"])
}

pub fn is_deleted(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

pub fn has_ended(pod: &Value) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}
